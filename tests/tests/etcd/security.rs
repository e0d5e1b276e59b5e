//! Prefix roles, the audit log, quotas and encryption at rest apply to etcd clients.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use kv_tests::cluster::Cluster;
use kv_tests::files::files_below;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::pb::request_op::Request;
use kv_workloads::etcd::{EtcdClient, pb, revision_of};
use tokio::time::timeout;
use tonic::Code;

use super::support::{
    STORE, anonymous, await_alarm, connect, create, deletion, denied, events, expect_events, largest_value, one_node,
    prints, put, range, run, watch, watch_request,
};

/// Connects as a new user that may read and write `/app/`, read `/public/`, and write `/inbox/`.
async fn limited_user(cluster: &Cluster, name: &str) -> Result<EtcdClient> {
    let directory = tempfile::tempdir()?;
    let key = directory.path().join("key");
    let grants = "--grant read,write:store:/app/ --grant read:store:/public/ --grant write:store:/inbox/";
    run(cluster, &format!("role create {name} {grants}"), 0).await?;
    run(cluster, &format!("user create {name} --no-password --role {name}"), 0).await?;
    run(cluster, &format!("key create {name} --out {}", key.display()), 0).await?;
    anonymous(cluster, STORE)
        .await?
        .with_metadata("authorization", &format!("Bearer {}", fs::read_to_string(key)?.trim()))
}

/// Returns a transaction whose condition holds, because its key does not exist.
fn txn(compared: &'static str, success: Request, failure: Request) -> pb::TxnRequest {
    let target_union = Some(pb::compare::TargetUnion::Version(0));
    pb::TxnRequest {
        compare: vec![pb::Compare { key: compared.into(), target_union, ..Default::default() }],
        success: vec![pb::RequestOp { request: Some(success) }],
        failure: vec![pb::RequestOp { request: Some(failure) }],
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_role_limits_every_part_of_an_etcd_request() -> Result<()> {
    let cluster = Cluster::start(one_node().secure()).await?;
    let operator = create(&cluster, "").await?;
    let ann = limited_user(&cluster, "ann").await?;
    let bob = limited_user(&cluster, "bob").await?;
    ensure!(anonymous(&cluster, STORE).await?.get("/app/a").await.is_err());
    let mut own = watch(&ann, "/app/", 0).await?;
    operator.put("/secret", "v").await?;
    ann.put("/inbox/a", "v").await?;
    let allowed = || Request::RequestPut(put("/app/a", 0));
    ensure!(ann.call(txn("/public/x", allowed(), Request::RequestRange(range("/public/")))).await?.succeeded);
    expect_events(&mut own, &["PUT /app/a 4"]).await?;

    denied("a read", ann.get("/secret").await)?;
    denied("a wider count", ann.call(pb::RangeRequest { count_only: true, ..range("/app") }).await)?;
    denied("a put", ann.put("/public/a", "v").await)?;
    denied("a wider deletion", ann.call(deletion("/")).await)?;
    denied("a compaction", ann.call(pb::CompactionRequest { revision: 2, physical: false }).await)?;
    denied("a condition", ann.call(txn("/inbox/x", allowed(), allowed())).await)?;
    for forbidden in [
        Request::RequestRange(range("/secret")),
        Request::RequestPut(put("/public/a", 0)),
        Request::RequestPut(pb::PutRequest { prev_kv: true, ..put("/inbox/a", 0) }),
        Request::RequestDeleteRange(pb::DeleteRangeRequest { prev_kv: true, ..deletion("/inbox/") }),
        Request::RequestTxn(txn("/secret", allowed(), allowed())),
    ] {
        let what = format!("{forbidden:?}");
        denied(&what, ann.call(txn("/app/x", forbidden.clone(), allowed())).await)?;
        denied(&what, ann.call(txn("/app/x", allowed(), forbidden)).await)?;
    }
    for (prefix, start_revision) in [("/", 0), ("/inbox/", 1)] {
        let refusal =
            timeout(HANG_TIMEOUT, ann.watch(watch_request(prefix, start_revision)).await?.receive()).await??;
        ensure!(refusal.canceled && refusal.cancel_reason.contains("permission denied"), "{refusal:?}");
    }
    ensure!(revision_of(operator.call(range("/")).await?.header) == 4, "a denied request changed a key");

    let id = ann.call(pb::LeaseGrantRequest { id: 0, ttl: 600 }).await?.id;
    ann.call(put("/app/leased", id)).await?;
    denied("another's lease", bob.call(put("/app/b", id)).await)?;
    denied("its keys", bob.call(pb::LeaseTimeToLiveRequest { id, keys: true }).await)?;
    denied("its revocation", bob.call(pb::LeaseRevokeRequest { id }).await)?;
    denied("its renewal", async { bob.keep_alive(id).await?.receive().await }.await)?;
    ensure!(ann.keep_alive(id).await?.receive().await?.ttl == 600);
    ann.call(pb::LeaseRevokeRequest { id }).await?;
    expect_events(&mut own, &["PUT /app/leased 5", "DELETE /app/leased 6"]).await?;

    run(&cluster, "role delete ann", 0).await?;
    denied("a read without the role", ann.get("/app/a").await)?;
    operator.put("/app/later", "v").await?;
    let ended = timeout(HANG_TIMEOUT, own.receive()).await?;
    ensure!(ended.as_ref().ok().is_none_or(|response| response.canceled && response.events.is_empty()), "{ended:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_audit_log_names_the_user_and_the_keys_of_etcd_requests_but_no_value() -> Result<()> {
    let cluster = Cluster::start(one_node().secure()).await?;
    create(&cluster, "--audit writes").await?;
    let ann = limited_user(&cluster, "ann").await?;
    ann.get("/app/unaudited").await?;
    ann.put("/app/written", "confidential").await?;
    ann.call(deletion("/app/deleted")).await?;
    denied("a read", ann.get("/denied").await)?;
    run(&cluster, "keyspace update store --audit all", 0).await?;
    ann.get("/app/read").await?;
    watch(&ann, "/app/watched", 0).await?;
    for (key, call) in
        [("written", "etcd_write"), ("deleted", "etcd_write"), ("read", "etcd_read"), ("watched", "etcd_watch")]
    {
        let query = format!("-o json audit query ann --key /app/{key}");
        wait::until("the audit record", HANG_TIMEOUT, || prints(&cluster, &query, 0, call)).await?;
    }
    let log = run(&cluster, "-o json audit query ann", 0).await?;
    ensure!(log.contains("/denied") && !log.contains("confidential"), "{log}");
    ensure!(log.matches("etcd_read").count() == 2, "only the denied and the last read belong in the log: {log}");
    prints(&cluster, "-o json audit query CreateKeyspace", 0, "etcd=true").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_tenant_raises_nospace_until_its_deletions_have_passed_the_retention() -> Result<()> {
    let mut cluster = Cluster::start(one_node().line("flush_interval = \"200ms\"")).await?;
    run(&cluster, "tenant create acme", 0).await?;
    let etcd = create(&cluster, "--tenant acme --retention 1s").await?;
    for number in 0..4 {
        etcd.put(&format!("/large/{number}"), largest_value(number).slice(..300_000)).await?;
    }
    run(&cluster, "tenant update acme --bytes 600000", 0).await?;
    // The size survives a restart.
    cluster.node_mut(1).stop().await?;
    cluster.restart(1).await?;
    let etcd = connect(&cluster, 1).await?;
    await_alarm(&etcd, true).await?;
    let refusal = etcd.put("/small", "v").await.err().context("a write above the quota succeeded")?;
    ensure!(refusal.code() == Code::ResourceExhausted, "{refusal}");
    ensure!(refusal.message() == "etcdserver: mvcc: database space exceeded", "{refusal}");

    // Kubernetes deletes in a transaction. No later write follows, so the deletion stays the latest revision.
    let delete = txn("/absent", Request::RequestDeleteRange(deletion("/large/")), Request::RequestRange(range("/")));
    ensure!(etcd.call(delete).await?.succeeded);
    await_alarm(&etcd, false).await?;
    etcd.put("/small", "v").await?;
    cluster.finish().await
}

/// Random texts, which compression leaves as they are.
const SECRETS: [&str; 3] = ["/Zq8vK2mXw5RbT7nJ", "Hc4YpL9dGs1UfE6a", "Wo3NiB0xMt8CzV5k"];

fn count_secrets(directory: &Path) -> Result<usize> {
    let mut found = [false; SECRETS.len()];
    for file in files_below(directory)? {
        let content = fs::read(file)?;
        let text = String::from_utf8_lossy(&content);
        found.iter_mut().zip(SECRETS).for_each(|(found, secret)| *found |= text.contains(secret));
    }
    Ok(found.into_iter().filter(|found| *found).count())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_keyspace_is_encrypted_at_rest_but_not_with_a_tenants_keys() -> Result<()> {
    let [key, old, new] = SECRETS;
    // The cluster without encryption shows that the search finds plaintext.
    for (settings, readable) in [(one_node().secure(), SECRETS.len()), (one_node().encrypted(), 0)] {
        let mut cluster = Cluster::start(settings).await?;
        run(&cluster, "tenant create sealed --encrypted", 0).await?;
        prints(&cluster, "keyspace create store --etcd --tenant sealed", 2, "encryption at rest").await?;
        let etcd = create(&cluster, "").await?;
        let id = etcd.call(pb::LeaseGrantRequest { id: 0, ttl: 600 }).await?.id;
        etcd.put(key, old).await?;
        etcd.call(pb::PutRequest { value: new.into(), ..put(key, id) }).await?;
        cluster.node_mut(1).stop().await?;
        ensure!(count_secrets(&cluster.node(1).data_dir())? == readable);

        cluster.restart(1).await?;
        let etcd = connect(&cluster, 1).await?;
        let event = events(&mut watch(&etcd, "/", 3).await?, 1).await?.remove(0);
        ensure!(event.prev_kv.is_some_and(|kv| kv.value == old) && event.kv.is_some_and(|kv| kv.value == new));
        ensure!(etcd.call(pb::LeaseTimeToLiveRequest { id, keys: true }).await?.keys == [key]);
        cluster.finish().await?;
    }
    Ok(())
}
