//! Retention of old versions, and snapshots.
//!
//! With retention, a watch resumes after splits and an outage of all nodes, and delivers the missed changes with their
//! previous values. A snapshot can be read from any replica that has it, and for as long as it is prolonged.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::TryStreamExt as _;
use kv_client::latest::admin::UpdateKeyspaceRequest;
use kv_client::{Client, Commit, Event, Snapshot, WatchStream};
use kv_tests::clients::admin::with_change_timeout;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::replicas;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, limit};
use kv_workloads::recorder::Recorder;
use tokio::time::{Instant, sleep_until, timeout};

const EVENT_TIMEOUT: Duration = Duration::from_secs(20);

/// Longer than any test runs.
const HOUR: Duration = Duration::from_secs(3600);

async fn next(changes: &mut WatchStream) -> Result<Commit> {
    timeout(limit(EVENT_TIMEOUT), changes.try_next())
        .await
        .context("no change was delivered")??
        .context("the watch ended")
}

/// Sets the retention of `default`, and waits until all its shards keep old versions.
async fn keep(cluster: &Cluster, client: &Client, seconds: u64) -> Result<()> {
    let name = "default".to_owned();
    let request = UpdateKeyspaceRequest { name, retention_seconds: Some(seconds), ..Default::default() };
    cluster.admin().await?.service().update_keyspace(with_change_timeout(request)).await?;
    wait::until("all shards to keep old versions", limit(EVENT_TIMEOUT), async || {
        let mut changes = client.watch().previous().await?;
        for key in 0..16 {
            client.put(format!("probe/{key}"), "old").await?;
            client.put(format!("probe/{key}"), "new").await?;
        }
        let mut kept = 0;
        for _ in 0..32 {
            kept += next(&mut changes).await?.previous.iter().flatten().filter(|before| before.value == "old").count();
        }
        ensure!(kept >= 16, "only {kept} of 16 previous values were kept");
        Ok(())
    })
    .await
}

/// The last read succeeds without a quorum or a leader.
#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_is_read_from_any_replica_that_has_it() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;
    client.put("a", "1").await?;
    let snapshot = client.snapshot().keep(HOUR).await?;
    client.put("a", "2").await?;
    // A replica that has reported its checksum has applied all earlier entries.
    replicas::check_all(&cluster, &Recorder::new(0)).await?;
    for _ in 0..6 {
        ensure!(snapshot.get("a").await?.is_some_and(|entry| entry.value == "1"));
    }
    for node in 1..=2 {
        cluster.node_mut(node).kill().await?;
    }
    let alone = snapshot.get("a").await?.context("the remaining replica lacks the key")?;
    ensure!(alone.value == "1");
    cluster.start_missing().await?;
    cluster.ready().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_resumes_with_previous_values_after_all_nodes_restart() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(2)).await?;
    let client = cluster.client().await?;
    client.put("a", "1").await?;
    let refused =
        client.watch().key("a").previous().await.err().context("previous values were offered without retention")?;
    ensure!(refused.to_string().contains("keeps old versions"), "{refused}");
    keep(&cluster, &client, 3600).await?;

    let mut changes = client.watch().key("a").previous().await?;
    client.put("a", "2").await?;
    let commit = next(&mut changes).await?;
    ensure!(commit.previous.iter().flatten().any(|before| before.value == "1"), "{commit:?}");
    let position = changes.position();
    drop(changes);
    client.put("a", "3").await?;
    client.delete("a").await?;
    let mut admin = cluster.admin().await?;
    for shard in admin.shard_ids("default").await? {
        admin.split_and_wait(shard, "").await?;
    }
    for node in 1..=3 {
        cluster.node_mut(node).kill().await?;
    }
    cluster.start_missing().await?;
    cluster.ready().await?;

    let client = cluster.client().await?;
    let mut received = Vec::new();
    let mut changes = client.watch().key("a").previous().after(position.clone()).await?;
    while received.len() < 2 {
        let commit = next(&mut changes).await?;
        let before = commit.previous.iter().flatten().map(|before| before.value.clone());
        received.extend(before.zip(commit.events.iter().map(|event| event.value().cloned())));
    }
    ensure!(received == [("2".into(), Some("3".into())), ("3".into(), None)], "{received:?}");
    let mut deleted = client.watch().key("a").only_deletes().after(position).await?;
    ensure!(matches!(next(&mut deleted).await?.events.as_slice(), [Event::Deleted { .. }]));
    cluster.finish().await
}

/// A brief snapshot with `a` = 2 that was prolonged before it expired, and the time by which it would have expired.
///
/// If the machine is too slow to prolong it in time, another one is taken that lasts twice as long.
async fn prolonged_snapshot(client: &Client) -> Result<(Snapshot, Instant)> {
    let mut brief = Duration::from_secs(1);
    loop {
        client.put("a", "2").await?;
        let requested_at = Instant::now();
        let snapshot = client.snapshot().keep(brief).await?;
        let unprolonged = Instant::now() + brief;
        client.put("a", "3").await?;
        let prolonged = client.snapshot().keep(HOUR).prolonging(&snapshot).await;
        if requested_at.elapsed() < brief {
            prolonged?;
            return Ok((snapshot, unprolonged));
        }
        ensure!(brief < HANG_TIMEOUT, "no snapshot was prolonged within {brief:?}");
        brief *= 2;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renewal_pins_a_snapshot_that_only_the_retention_has_kept() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    let client = cluster.client().await?;
    let endpoints = cluster.endpoints();
    // With several shards, the renewal is a transaction.
    for (name, shards) in [("one", "1"), ("three", "3")] {
        kvctl::expect(&endpoints, &["keyspace", "create", name, "--shards", shards, "--retention", "1h"], 0).await?;
        let keyspace = client.keyspace(name);
        let mut snapshots = Vec::new();
        for value in ["1", "2"] {
            keyspace.put("a", value).await?;
            let snapshot = keyspace.snapshot().keep(HOUR).await?;
            snapshot.release().await?;
            snapshots.push(snapshot);
        }
        let [unpinned, renewed] = snapshots.as_slice() else { anyhow::bail!("two snapshots were taken") };
        keyspace.put("a", "3").await?;
        renewed.renew(HOUR).await?;
        kvctl::expect(&endpoints, &["keyspace", "update", name, "--retention", "0", "--yes"], 0).await?;
        wait::until("the retention to end", limit(EVENT_TIMEOUT * 2), async || {
            keyspace.put("a", "later").await?;
            ensure!(unpinned.get("a").await.is_err(), "the unpinned snapshot is still readable");
            Ok(())
        })
        .await?;
        ensure!(renewed.get("a").await?.is_some_and(|entry| entry.value == "2"), "the renewed snapshot has changed");
        unpinned.renew(HOUR).await?;
        ensure!(unpinned.get("a").await.is_err(), "a renewal has revived a collected snapshot");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_can_be_read_for_as_long_as_it_is_prolonged() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(3)).await?;
    let client = cluster.client().await?;
    client.put("a", "1").await?;
    let first = client.snapshot().keep(Duration::from_secs(1)).await?;
    let (second, unprolonged) = prolonged_snapshot(&client).await?;
    for number in 4..6 {
        client.put("a", number.to_string()).await?;
        client.snapshot().keep(HOUR).prolonging(&second).await?;
    }
    sleep_until(unprolonged).await;
    wait::until("the first snapshot to expire", limit(EVENT_TIMEOUT * 2), async || {
        client.put("a", "later").await?;
        ensure!(first.get("a").await.is_err(), "the snapshot is still readable");
        Ok(())
    })
    .await?;
    ensure!(second.get("a").await?.is_some_and(|entry| entry.value == "2"), "the prolonged snapshot has changed");
    cluster.finish().await
}
