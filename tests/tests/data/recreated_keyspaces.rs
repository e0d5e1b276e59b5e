//! A long operation fails if its keyspace is deleted and created again, instead of reporting success with keys missing.
//! A backup of all keyspaces starts again.
//!
//! Not here: watches (`watch_lineage`), and resumed backups (`backup::resumed_backups`).

use std::future::poll_fn;
use std::pin::pin;
use std::process::Stdio;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::Poll;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_backup::create::{self, create};
use kv_backup::listing;
use kv_backup::progress::Progress;
use kv_backup::restore::{self, restore};
use kv_backup::target::Target;
use kv_client::{Keyspace, Transaction};
use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::{DeleteRangeRequest, ScanRequest, Session};
use kv_tests::clients::{kvctl, raw};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use tokio::io::AsyncWriteExt as _;
use tokio::time::timeout;

const CREATE_ORDERS: [&str; 5] = ["keyspace", "create", "orders", "--shards", "1"];

async fn single_node() -> Result<Cluster> {
    Cluster::start(Settings::default().nodes(1).shards(1)).await
}

/// Returns a handle of a new client, so that no other handle refreshes its routes.
async fn orders_with_cached_routes(cluster: &Cluster) -> Result<Keyspace> {
    let orders = cluster.client().await?.keyspace("orders");
    orders.routes().await?;
    Ok(orders)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_within_a_range_of_the_deleted_keyspace_fails() -> Result<()> {
    let cluster = single_node().await?;
    kvctl::expect(&cluster.endpoints(), &CREATE_ORDERS, 0).await?;
    let orders = cluster.client().await?.keyspace("orders");
    let range = orders.routes().await?.shards().first().context("no shard")?.range().clone();
    let scan = orders.scan().within(range.clone());
    orders.put("old", "v").await?;
    ensure!(scan.clone().count().await? == 1);
    let other = orders_with_cached_routes(&cluster).await?;
    kvctl::recreate_keyspace(&cluster.endpoints(), "orders").await?;

    // The first scan of each client begins with the routes of the deleted keyspace.
    let paged = scan.clone().page(None).await.err();
    let streamed = other.scan().within(range).stream().try_next().await.err();
    for error in [paged, streamed, scan.clone().page(None).await.err(), scan.count().await.err()] {
        let error = error.context("the scan has succeeded")?;
        ensure!(error.to_string().contains("a deleted one of this name"), "{error}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_scan_with_stale_routes_reads_the_new_keyspace_unless_it_reads_a_snapshot() -> Result<()> {
    let cluster = single_node().await?;
    kvctl::expect(&cluster.endpoints(), &CREATE_ORDERS, 0).await?;
    let paged = orders_with_cached_routes(&cluster).await?;
    let streamed = orders_with_cached_routes(&cluster).await?;
    let ranged = orders_with_cached_routes(&cluster).await?;
    let snapshot = orders_with_cached_routes(&cluster).await?.snapshot().await?;
    kvctl::recreate_keyspace(&cluster.endpoints(), "orders").await?;
    let orders = orders_with_cached_routes(&cluster).await?;
    orders.put("new", "v").await?;
    let range = orders.routes().await?.shards().first().context("no shard")?.range().clone();

    ensure!(paged.scan().page(None).await?.entries.len() == 1);
    ensure!(streamed.scan().stream().try_collect::<Vec<_>>().await?.len() == 1);
    ensure!(ranged.scan().within(range).count().await? == 1);
    let error = snapshot.scan().page(None).await.err().context("the snapshot scan has succeeded")?;
    ensure!(error.to_string().contains("deleted and created again during the scan"), "{error}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_only_transaction_does_not_apply_its_snapshot_to_the_next_keyspace() -> Result<()> {
    let cluster = single_node().await?;
    let endpoints = &cluster.endpoints();
    kvctl::expect(endpoints, &CREATE_ORDERS, 0).await?;
    let orders = orders_with_cached_routes(&cluster).await?;
    let other = &orders_with_cached_routes(&cluster).await?;
    let runs = &AtomicU32::new(0);
    let transaction = orders.transaction(move |run: Transaction| async move {
        let first = run.get("a").await?;
        // The first run conflicts, so the second reads a snapshot.
        let earlier_runs = runs.fetch_add(1, Ordering::Relaxed);
        if earlier_runs == 1 {
            kvctl::recreate_keyspace(endpoints, "orders").await?;
        }
        if earlier_runs < 2 {
            other.batch().put("a", "v").put("b", "v").await?;
        }
        anyhow::Ok([first, run.get("b").await?])
    });
    match transaction.timeout(HANG_TIMEOUT).versioned().await {
        // If the snapshot has timed out on a busy machine, a third run has read the new keyspace.
        Ok((entries, _)) => ensure!(entries.iter().all(Option::is_some), "{entries:?}"),
        Err(error) => ensure!(error.to_string().contains("deleted and created again"), "{error}"),
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_receives_nothing_from_the_next_group_of_its_name() -> Result<()> {
    let cluster = single_node().await?;
    kvctl::expect(&cluster.endpoints(), &CREATE_ORDERS, 0).await?;
    let stale = cluster.client().await?.keyspace("orders").consumer("mails").prefix("old/").await?;
    kvctl::recreate_keyspace(&cluster.endpoints(), "orders").await?;
    let orders = cluster.client().await?.keyspace("orders");
    orders.consumer("mails").prefix("new/").await?.leave().await;
    orders.put("old/1", "v").await?;
    let refusal = async {
        loop {
            let error = stale.next().await.err().context("the stale member has received a delivery")?;
            if error.to_string().contains("created again with another prefix") {
                return anyhow::Ok(());
            }
        }
    };
    timeout(HANG_TIMEOUT, refusal).await.context("the stale member was not refused")??;
    stale.leave().await;
    cluster.finish().await
}

/// The keyspace `default` has the same id in every cluster, and after it is created again.
#[tokio::test(flavor = "multi_thread")]
async fn a_cursor_is_refused_in_another_cluster_and_in_the_next_keyspace_with_its_id() -> Result<()> {
    let (cluster, rebuilt) = tokio::try_join!(single_node(), single_node())?;
    cluster.client().await?.batch().put("a", "v").put("b", "v").await?;
    let mut kv = raw::kv(&cluster.node(1).address()).await?;
    let mut scan = ScanRequest { header: raw::header(), page_size: 1, ..Default::default() };
    scan.cursor = kv.scan(scan.clone()).await?.into_inner().cursor;
    ensure!(kv.scan(scan.clone()).await?.into_inner().entries.len() == 1);
    // With a session, the first step of a deletion only lists its keys.
    let mut deletion = DeleteRangeRequest { header: raw::header(), all: true, ..Default::default() };
    deletion.header.get_or_insert_default().session =
        Some(Session { client_id: vec![1; 16].into(), sequence: 1, lowest_unfinished: 0 });
    deletion.cursor = kv.delete_range(deletion.clone()).await?.into_inner().cursor;

    kvctl::recreate_keyspace(&cluster.endpoints(), "default").await?;
    for mut kv in [raw::kv(&rebuilt.node(1).address()).await?, kv] {
        ensure!(raw::refusal(kv.scan(scan.clone()).await)? == ServiceError::CursorMismatch);
        ensure!(raw::refusal(kv.delete_range(deletion.clone()).await)? == ServiceError::CursorMismatch);
    }
    rebuilt.finish().await?;
    cluster.finish().await
}

/// Returns the identity that the console's form for the keyspace `default` submits, as fields of a JSON object.
async fn console_form(address: &str, verb: &str) -> Result<String> {
    let (_, page) = http::get(address, "/console/keyspaces").await?;
    let start = format!("keyspace/{verb}?id=default");
    let query = page.split_once(&start).and_then(|(_, rest)| rest.split('"').next()).context("no button")?;
    let (_, form) = http::get(address, &format!("/console/forms/{start}{}", query.replace("&amp;", "&"))).await?;
    let field = |name: &str| {
        let value = form.split_once(&format!(r#"name="{name}" data-type="json" value=""#));
        let value = value.and_then(|(_, rest)| rest.split('"').next()).with_context(|| form.clone())?;
        anyhow::Ok(format!(r#""{name}": {value}"#))
    };
    Ok(format!("{}, {}", field("keyspace_id")?, field("generation")?))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_form_of_the_console_changes_only_the_keyspace_that_its_page_listed() -> Result<()> {
    let cluster = single_node().await?;
    let address = cluster.node(1).http_address();
    let mut outdated = Vec::new();
    for (verb, method, field) in
        [("failover", "PATCH", r#""fast_failover": false"#), ("delete", "DELETE", r#""confirm": "default""#)]
    {
        let identity =
            wait::until("the page to list the keyspace", HANG_TIMEOUT, || console_form(&address, verb)).await?;
        outdated.push((verb, method, field, identity));
    }
    kvctl::recreate_keyspace(&cluster.endpoints(), "default").await?;
    for (verb, method, field, identity) in outdated {
        let submit = async |identity: &str| {
            http::send(&address, method, "/v1/keyspaces/default", &format!("{{{field}, {identity}}}")).await
        };
        let refused = submit(&identity).await?;
        ensure!(refused.body.contains("after the request was prepared"), "{refused:?}");
        wait::until("a new form to be accepted", HANG_TIMEOUT, || async {
            let response = submit(&console_form(&address, verb).await?).await?;
            ensure!(response.status == 200, "{response:?}");
            Ok(())
        })
        .await?;
    }
    cluster.finish().await
}

/// The runtime has one thread, so no response can arrive while the restore is being polled.
#[tokio::test]
async fn a_restore_fails_if_its_keyspace_is_recreated_meanwhile() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let target = Target::open(&directory.path().display().to_string(), true)?;
    let cluster = single_node().await?;
    let client = cluster.client().await?;
    client.put("a", "v").await?;
    let manifest = create(&client, &target, &create::Options::default(), &Progress::default()).await?;
    let renamed = [("default".to_owned(), "orders".to_owned())].into();
    let options = restore::Options { renamed, ..restore::Options::default() };
    let progress = Progress::default();
    let mut restoring = pin!(restore(&client, &target, manifest, &options, &progress));

    // The restore is suspended after it has written the key, while it restores the keyspace's settings.
    wait::suspend_when(restoring.as_mut(), || progress.has_written() && progress.entries() > 0).await?;
    kvctl::recreate_keyspace(&cluster.endpoints(), "orders").await?;

    let error = restoring.await.err().context("the restore has succeeded without its key")?.to_string();
    // On a slow machine, the suspended request may fail by itself.
    ensure!(error.contains("deleted and created again") || error.starts_with("restore the settings"), "{error}");
    cluster.finish().await
}

/// The backup is suspended after more and more of its steps, until it finishes before the deletion.
#[tokio::test]
async fn a_backup_of_all_keyspaces_succeeds_whenever_one_of_them_is_deleted() -> Result<()> {
    let cluster = single_node().await?;
    let client = cluster.client().await?;
    let (options, progress) = (create::Options::default(), Progress::default());
    for steps in std::iter::successors(Some(3_u32), |steps| Some(steps + steps.div_ceil(kv_tier::choose(2, 10)))) {
        let directory = tempfile::tempdir()?;
        let target = Target::open(&directory.path().display().to_string(), true)?;
        let name = format!("orders{steps}");
        kvctl::expect(&cluster.endpoints(), &["keyspace", "create", &name, "--shards", "1", "--retention", "1h"], 0)
            .await?;
        let mut backup = create(&client, &target, &options, &progress);
        let mut polls = 0;
        let suspended = poll_fn(|context| {
            polls += 1;
            if polls > steps { Poll::Ready(None) } else { backup.as_mut().poll(context).map(Some) }
        });
        if let Some(finished) = timeout(HANG_TIMEOUT, suspended).await? {
            ensure!(finished?.keyspaces.contains_key(&name));
            break;
        }
        kvctl::expect(&cluster.endpoints(), &["keyspace", "delete", &name, "--yes"], 0).await?;
        let manifest = timeout(HANG_TIMEOUT, backup).await?.with_context(|| format!("after {steps} steps"))?;
        let listed = listing::list(&target).await?;
        ensure!(manifest.keyspaces.contains_key("default") && listed.len() == 1, "after {steps} steps: {listed:?}");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_fails_if_its_keyspace_is_recreated_meanwhile() -> Result<()> {
    let cluster = single_node().await?;
    let endpoints = cluster.endpoints();
    kvctl::expect(&endpoints, &CREATE_ORDERS, 0).await?;
    let mut command = kvctl::command(&endpoints, &[])?;
    command.args(["-k", "orders", "import", "-", "--format", "jsonl"]);
    let mut running = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let mut input = running.stdin.take().context("the standard input of kvctl")?;
    // A pipe holds less than this, so the import has begun. The line is incomplete, so no write is in flight.
    let unfinished = format!(r#"{{"key":"a","value":"{}"#, "v".repeat(900_000));
    timeout(HANG_TIMEOUT, input.write_all(unfinished.as_bytes())).await??;
    kvctl::recreate_keyspace(&endpoints, "orders").await?;
    input.write_all(b"\"}\n").await?;
    drop(input);

    let output = timeout(HANG_TIMEOUT, running.wait_with_output()).await??;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.code() == Some(1) && stderr.contains("deleted and created again"), "{stderr}");
    cluster.finish().await
}
