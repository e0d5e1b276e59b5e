//! A keyspace's first consumer group gives it a retention, so that the group keeps its changes while it is stopped.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::TryStreamExt as _;
use kv_client::Keyspace;
use kv_proto::pb::admin::v1::ReplicaStatus;
use kv_tests::cluster::settings::Settings;
use kv_tests::command_output::CommandOutput;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use tokio::time::timeout;

use crate::combinations::site::{Site, refusal};

/// Returns a keyspace's retention in seconds.
async fn retention(site: &Site, name: &str) -> Result<u64> {
    let keyspaces = site.cluster.admin().await?.catalog().await?.keyspaces;
    Ok(keyspaces.iter().find(|keyspace| keyspace.name == name).context("the keyspace is missing")?.retention_seconds)
}

/// Restarts every node, so that earlier changes exist only on disk.
async fn empty_change_buffers(site: &mut Site) -> Result<()> {
    site.cluster.kill_all().await?;
    site.cluster.start_all().await
}

/// Creates a group that reads nothing, while all shards are written to.
async fn create_amid_writes(keyspace: &Keyspace, name: &str) -> Result<()> {
    let is_created = Cell::new(false);
    let create = async {
        keyspace.consumer(name).prefix("order/").parts(2).await?.leave().await;
        is_created.set(true);
        anyhow::Ok(())
    };
    let write = async {
        for number in (0..).take_while(|_| !is_created.get()) {
            keyspace.put(format!("other/{number}"), "").await?;
        }
        anyhow::Ok(())
    };
    tokio::try_join!(create, write).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_group_in_a_busy_keyspace_keeps_its_changes_through_splits_and_restarts() -> Result<()> {
    let mut site = Site::start(Settings::default().nodes(5).shards(3).expect_crashes()).await?;
    let shop = site.client.keyspace("default");
    create_amid_writes(&shop, "mails").await?;
    ensure!(retention(&site, "default").await? == 3600);
    let mut orders: BTreeSet<Bytes> = (0..24).map(|number| format!("order/{number}").into()).collect();
    for key in &orders {
        shop.put(key.clone(), "paid").await?;
    }
    wait::until("the event", HANG_TIMEOUT, || async {
        let (_, events) = http::get(&site.cluster.node(5).http_address(), "/v1/events?limit=1000").await?;
        ensure!(events.contains("Keyspace default got a retention of 3600 s for its first consumer group"), "{events}");
        Ok(())
    })
    .await?;
    site.split_all("default").await?;
    empty_change_buffers(&mut site).await?;

    let mails = shop.consumer("mails").await?;
    while !orders.is_empty() {
        let delivery = timeout(HANG_TIMEOUT, mails.next()).await??;
        ensure!(delivery.events().iter().all(|event| orders.remove(event.key())), "a change was delivered twice");
        delivery.acknowledge().await?;
    }
    mails.leave().await;
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn any_writer_turns_retention_on_once_and_an_operators_choice_stands() -> Result<()> {
    let site = Site::start(Settings::default().secure().nodes(1).shards(1)).await?;
    site.run("tenant create acme --encrypted").await?;
    site.keyspace("shop", "--range --tenant acme").await?;
    let reader = site.user("reader", "shop", &["read:shop:app/"]).await?.client.keyspace("shop");
    let writer = site.user("writer", "shop", &["read,write:shop:app/"]).await?.client.keyspace("shop");
    let denial = refusal(reader.consumer("app/mails").prefix("app/").await)?;
    ensure!(denial.contains("write") && retention(&site, "shop").await? == 0, "{denial}");

    writer.consumer("app/mails").prefix("app/").await?.leave().await;
    ensure!(retention(&site, "shop").await? == 3600);
    let audit = site.run("audit query is_for_consumers").await?;
    ensure!(audit.contains("writer") && audit.contains("UpdateKeyspace"), "{audit}");

    site.run("keyspace update shop --retention 0s --yes").await?;
    writer.consumer("app/index").prefix("app/").await?.leave().await;
    ensure!(retention(&site, "shop").await? == 0);
    wait::until("doctor's note", HANG_TIMEOUT, || async {
        let report = CommandOutput::of(&mut site.command(None, "doctor --quick")?).await?.stdout;
        ensure!(report.contains("kvctl keyspace update shop --retention 1h"), "{report}");
        Ok(())
    })
    .await?;

    let plain = site.keyspace("plain", "--range").await?;
    site.run("keyspace update plain --retention 0s").await?;
    plain.consumer("mails").await?.leave().await;
    ensure!(retention(&site, "plain").await? == 0);
    site.keyspace("short", "--retention 1m").await?.consumer("mails").await?.leave().await;
    ensure!(retention(&site, "short").await? == 60);
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retention_of_0_in_an_applied_file_stands_for_new_and_existing_keyspaces() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1).shards(1)).await?;
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("cluster.yaml");
    std::fs::write(&file, "keyspaces: {default: {retention: 0}, cache: {retention: 0}}")?;
    let apply = format!("apply {}", file.display());
    site.run(&apply).await?;
    for name in ["default", "cache"] {
        site.client.keyspace(name).consumer("mails").await?.leave().await;
        ensure!(retention(&site, name).await? == 0, "a consumer group has given {name} a retention");
    }
    let again = site.run(&apply).await?;
    ensure!(again.contains("the cluster matches the file"), "{again}");
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_a_quota_refuses_changes_no_retention() -> Result<()> {
    /// Shorter than the retry delay that a tenant at its quota receives, so the client returns the error immediately.
    const NO_RETRY: Duration = Duration::from_secs(8);
    let site = Site::start(Settings::default().secure().nodes(1).shards(1).line("flush_interval = \"500ms\"")).await?;
    site.run("tenant create acme --encrypted --bytes 10000").await?;
    let shop = site.keyspace("shop", "--range --tenant acme").await?;
    shop.put("large", vec![0; 100_000]).await?;
    wait::until("the quota to be reached", HANG_TIMEOUT, || async {
        refusal(shop.put("small", "").timeout(NO_RETRY).await)
    })
    .await?;
    let creation = shop.batch().require_absent("consumer:{a}").put("consumer:{a}", "1 ").put("consumer:{a}:part:0", "");
    let error = refusal(creation.timeout(NO_RETRY).await)?;
    ensure!(error.contains("space of tenant") && retention(&site, "shop").await? == 0, "{error}");
    site.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_client_that_races_for_the_first_group_must_take_new_positions() -> Result<()> {
    let site = Site::start(Settings::default().nodes(1).shards(2)).await?;
    let other = site.cluster.client().await?;
    let mut applied = Vec::new();
    for client in [&site.client, &other, &other] {
        let batch = client.batch().require_absent("consumer:{a}").put("consumer:{a}", "1 ");
        applied.push(batch.put("consumer:{a}:part:0", "").await?.applied());
    }
    ensure!(applied == [false, false, true], "{applied:?}");
    site.cluster.finish().await
}

/// Returns the status of each shard's leader, in key order.
async fn leaders(site: &Site, keyspace: &str) -> Result<Vec<ReplicaStatus>> {
    let shards = site.cluster.admin().await?.shards(keyspace).await?;
    let leaders = shards.into_iter().map(|shard| shard.replicas.into_iter().find(|replica| replica.role == "leader"));
    leaders.collect::<Option<_>>().context("a shard has no leader")
}

#[ignore = "long tier: the controller splits and merges by sizes that it measures every 30 s"]
#[tokio::test(flavor = "multi_thread")]
async fn idle_shards_with_a_retention_are_merged_and_keep_the_positions_of_their_watchers() -> Result<()> {
    let within = 5 * HANG_TIMEOUT;
    let settings = Settings::default().nodes(5).shards(1).line("merge_after = \"1s\"").line("flush_interval = \"1s\"");
    let mut site = Site::start(settings.expect_crashes()).await?;
    let shop = site.keyspace("shop", "--range --retention 5s").await?;
    site.run("keyspace update shop --split-size 1MiB").await?;
    for number in 0..24 {
        shop.put(format!("order/{number:02}"), (0..1 << 16).map(|_| rand::random()).collect::<Vec<u8>>()).await?;
    }
    wait::until("an automatic split", within, || async {
        ensure!(leaders(&site, "shop").await?.len() > 1);
        Ok(())
    })
    .await?;
    shop.put("z", "the last write, in the last shard").await?;
    site.run("keyspace update shop --split-size 1GiB").await?;

    wait::until("every shard to commit after the last write", within, || async {
        let leaders = leaders(&site, "shop").await?;
        let last_change = leaders.iter().map(|leader| leader.last_change_timestamp).max();
        ensure!(leaders.iter().all(|leader| Some(leader.last_commit_timestamp) >= last_change), "{leaders:?}");
        Ok(())
    })
    .await?;
    let position = shop.watch().await?.position();
    wait::until("the automatic merges", within, || async {
        ensure!(leaders(&site, "shop").await?.len() == 1);
        Ok(())
    })
    .await?;
    empty_change_buffers(&mut site).await?;
    let mut changes = shop.watch().after(position).await?;
    shop.put("after", "the merge").await?;
    let commit = timeout(HANG_TIMEOUT, changes.try_next()).await??.context("the watch ended")?;
    ensure!(commit.events.iter().map(|event| event.key()).eq(["after"]), "{commit:?}");
    drop(changes);
    site.cluster.finish().await
}
