//! Nodes crash or pause under load. No acknowledged write is lost, no write is applied twice, and a failover delays
//! requests only briefly. A minority acknowledges no write.

mod held_requests;
mod sick_nodes;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::http;
use kv_tests::load::Load;
use kv_tests::open_metrics::Exposition;
use kv_tier::choose;

fn load() -> Load {
    Load { writers: choose(3, 12), ..Load::default() }
}

/// The node that leads most shards of the default keyspace.
async fn busiest_leader(cluster: &Cluster) -> Result<usize> {
    let mut led: BTreeMap<u64, usize> = BTreeMap::new();
    for listing in cluster.admin().await?.shards("default").await? {
        for replica in listing.replicas.iter().filter(|replica| replica.role == "leader") {
            *led.entry(replica.node_id).or_default() += 1;
        }
    }
    let (node, _) = led.into_iter().max_by_key(|(_, shards)| *shards).context("no shard has a leader")?;
    Ok(usize::try_from(node)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_crash_loses_no_write_and_delays_requests_at_most_two_seconds() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let load = load().start(&cluster.client().await?);
    load.progress(choose(100, 500)).await?;
    let leader = busiest_leader(&cluster).await?;
    cluster.node_mut(leader).kill().await?;
    load.progress(choose(100, 500)).await?;
    cluster.restart(leader).await?;
    load.progress(choose(50, 200)).await?;
    load.verify_unnoticed().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_in_turn_may_be_killed_under_load() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let load = load().start(&cluster.client().await?);
    for number in 1..=3 {
        load.progress(choose(50, 200)).await?;
        cluster.node_mut(number).kill().await?;
        load.progress(choose(50, 200)).await?;
        // Does not wait for readiness, so the next node may be killed before this one has caught up.
        cluster.node_mut(number).start().await?;
    }
    load.progress(choose(50, 200)).await?;
    load.verify().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_acknowledged_write_is_lost_when_all_nodes_are_killed_at_once() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let load = load().start(&cluster.client().await?);
    for _ in 0..2 {
        load.progress(choose(100, 400)).await?;
        cluster.kill_all().await?;
        cluster.start_all().await?;
    }
    load.progress(choose(50, 200)).await?;
    load.verify().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_leader_is_replaced_and_rejoins_when_it_resumes() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let load = load().start(&cluster.client().await?);
    load.progress(choose(100, 300)).await?;
    let leader = busiest_leader(&cluster).await?;
    cluster.node_mut(leader).pause()?;
    load.progress(choose(100, 300)).await?;
    cluster.node_mut(leader).resume()?;
    cluster.ready().await?;
    load.progress(choose(100, 300)).await?;
    load.verify().await?;
    cluster.finish().await
}

/// Returns how many read rounds of a node fell back to consensus, because votes alone did not confirm them.
async fn rounds_by_consensus(cluster: &Cluster, number: usize) -> Result<f64> {
    let (_, text) = http::get(&cluster.node(number).http_address(), "/metrics").await?;
    Exposition::parse(&text)?.value("kv_read_rounds_by_consensus_total", &[])
}

/// Pauses each follower in turn, so one of them is the follower that the leader contacts first. A paused node keeps its
/// connections, and causes no election.
#[tokio::test(flavor = "multi_thread")]
async fn reads_are_confirmed_by_votes_while_one_follower_is_paused() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(1).rare_elections()).await?;
    let client = cluster.client().await?;
    client.put("a", "1").await?;
    let leader = busiest_leader(&cluster).await?;
    let reads: u32 = choose(100, 300);
    // A slow machine delays some votes. If the leader waited for the paused follower, every round would fall back to
    // consensus.
    let allowed = f64::from(choose(reads / 4, 2));
    for follower in (1..=3).filter(|number| *number != leader) {
        let before = rounds_by_consensus(&cluster, leader).await?;
        cluster.node(follower).pause()?;
        for _ in 0..reads {
            ensure!(client.get("a").await?.is_some());
        }
        cluster.node(follower).resume()?;
        let left = rounds_by_consensus(&cluster, leader).await? - before;
        ensure!(left <= allowed, "{left} rounds fell back to consensus while node {follower} was paused");
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn writes_fail_without_a_quorum_and_succeed_once_it_returns() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;
    client.put("before", "x").await?;
    cluster.node_mut(2).kill().await?;
    cluster.node_mut(3).kill().await?;
    let refused = client.put("without", "quorum").timeout(Duration::from_secs(1)).await;
    ensure!(refused.is_err(), "a minority acknowledged a write");
    cluster.restart(2).await?;
    client.put("after", "x").await?;
    ensure!(client.get("before").await?.is_some());
    cluster.restart(3).await?;
    cluster.finish().await
}
