//! A keyspace grows from one shard to many and a cluster from three nodes to five, and both shrink again.
//!
//! The controller makes every split, merge and replica move by itself. No request of the load fails, no value is lost,
//! and the replicas stay equal.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kv_client::Client;
use kv_proto::pb::admin::v1 as pb;
use kv_proto::pb::admin::v1::NodeState;
use kv_tests::campaign::{Campaign, setting};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::replicas;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::Load;
use kv_tests::wait;
use kv_workloads::recorder::Recorder;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

/// The size above which a shard splits while the keyspace grows.
const SPLIT_BYTES: u64 = 1 << 20;
const VALUE_BYTES: usize = 8 << 10;
const WRITES_AT_ONCE: usize = 8;
/// Generous, because sizes are measured twice a minute, and shards are split or moved one at a time.
const WAIT_TIMEOUT: Duration = Duration::from_secs(1200);

/// The controller starts a merge only after some seconds without changes, so each merge has its own timeout.
const MERGE_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The number of shards that the keyspace grows to.
fn goal() -> usize {
    usize::try_from(setting("GROWTH_SHARDS", 8, 40)).unwrap_or(usize::MAX)
}

/// The incompressible value of the key with this number.
fn value(number: usize) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    StdRng::seed_from_u64(number as u64).fill(&mut value[..]);
    value
}

/// Writes keys from number 0 on until the keyspace has this many shards, and returns the number of writes.
async fn fill(client: &Client, cluster: &Cluster, shards: usize) -> Result<usize> {
    let keys = client.keyspace("default");
    let last = Instant::now() + WAIT_TIMEOUT;
    let mut written = 0;
    loop {
        let count = cluster.admin().await?.shards("default").await?.len();
        if count >= shards {
            return Ok(written);
        }
        ensure!(Instant::now() < last, "{count} shards after {written} values");
        // Writes a little more than these shards hold, and then waits for the splits.
        let most = shards * usize::try_from(SPLIT_BYTES)? / VALUE_BYTES * 5 / 4;
        if written >= most {
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        let puts = stream::iter(written..written + 64).map(|number| {
            let keys = keys.clone();
            async move { keys.put(format!("fill/{number}"), value(number)).await }
        });
        puts.buffer_unordered(WRITES_AT_ONCE).try_for_each(|_| async { Ok(()) }).await?;
        written += 64;
    }
}

async fn split_above(cluster: &Cluster, bytes: u64) -> Result<()> {
    let name = "default".to_owned();
    let request = pb::UpdateKeyspaceRequest { name, split_bytes: Some(bytes), ..Default::default() };
    cluster.admin().await?.service().update_keyspace(request).await?;
    Ok(())
}

/// Waits until each of the five nodes has a replica of at least a fifth of the shards.
async fn all_nodes_have_replicas(cluster: &Cluster) -> Result<()> {
    wait::until("the new nodes to be given replicas", WAIT_TIMEOUT, || async {
        let shards = cluster.admin().await?.catalog().await?.shards;
        for node in 1..=5 {
            let has = |shard: &&pb::Shard| shard.replicas.iter().any(|replica| replica.node_id == node);
            let count = shards.iter().filter(has).count();
            ensure!(count * 5 >= shards.len(), "node {node} has {count} of {} shards", shards.len());
        }
        Ok(())
    })
    .await
}

async fn drain_and_remove(cluster: &mut Cluster, node: usize) -> Result<()> {
    let node_id = node as u64;
    cluster.admin().await?.service().drain_node(pb::DrainNodeRequest { node_id, force: vec![] }).await?;
    wait::until(&format!("node {node} to be drained"), WAIT_TIMEOUT, || async {
        let state = cluster.admin().await?.node(node_id).await?.state();
        ensure!(state == NodeState::Drained, "node {node} is {state:?}");
        Ok(())
    })
    .await?;
    cluster.admin().await?.service().remove_node(pb::RemoveNodeRequest { node_id, force: vec![] }).await?;
    cluster.node_mut(node).kill().await
}

/// Waits until the controller has merged the keyspace into one shard.
async fn merge_all(cluster: &Cluster) -> Result<()> {
    let mut shards = cluster.admin().await?.shards("default").await?.len();
    while shards > 1 {
        shards = wait::until("another merge", MERGE_TIMEOUT, || async move {
            tokio::time::sleep(POLL_INTERVAL).await;
            let left = cluster.admin().await?.shards("default").await?.len();
            ensure!(left < shards, "there are {left} shards");
            Ok(left)
        })
        .await?;
    }
    Ok(())
}

#[ignore = "long tier: splits and merges dozens of shards, which takes minutes"]
#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_and_its_cluster_grow_and_shrink_without_a_failed_request() -> Result<()> {
    let settings = Settings::default().shards(1).line("merge_after = \"5s\"").line("flush_interval = \"1s\"");
    let mut cluster = Cluster::start(settings.expect("this node is no longer a member")).await?;
    let (client, goal, mut campaign) = (cluster.client().await?, goal(), Campaign::new("growth"));
    let load = Load { writers: 6, pace: Duration::from_millis(100), ..Load::default() };
    let load = load.start(&client);
    load.progress(100).await?;
    split_above(&cluster, SPLIT_BYTES).await?;
    let half = fill(&client, &cluster, goal / 2).await?;
    for _ in 0..2 {
        cluster.join_node().await?;
    }
    let whole = fill(&client, &cluster, goal).await?;
    let filled = half.max(whole);
    all_nodes_have_replicas(&cluster).await?;
    let most = cluster.admin().await?.shards("default").await?.len();
    println!("{most} shards on 5 nodes");

    split_above(&cluster, 1 << 40).await?;
    for node in [5, 4] {
        drain_and_remove(&mut cluster, node).await?;
    }
    merge_all(&cluster).await?;
    load.progress(100).await?;
    campaign.judged(load.verify_unnoticed().await)?;
    let entries = client.keyspace("default").scan().prefix("fill/").stream();
    let mut entries = std::pin::pin!(entries);
    let mut found_values = 0;
    while let Some(entry) = entries.try_next().await.context("scanning")? {
        let key = std::str::from_utf8(&entry.key)?;
        let number: usize = key.trim_start_matches("fill/").parse()?;
        ensure!(entry.value == value(number), "{key} has the wrong value");
        found_values += 1;
    }
    ensure!(found_values == filled, "{found_values} of {filled} values are left");
    replicas::check_all(&cluster, &Recorder::new(0)).await?;
    campaign.read_back((half + whole) as u64, filled as u64);
    campaign.finish()?;
    cluster.finish().await
}
