//! Graceful stops and restarts.
//!
//! A stopping node closes its port and transfers its leaderships before it exits, so no request fails or waits for an
//! election. A restarted cluster has all its data, and needs only one election per shard.

mod dns;
mod restored_disks;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, ShardListing};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::load::Load;
use kv_tests::{http, wait};
use kv_tier::{HANG_TIMEOUT, choose, is_long};

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_cluster_restarts_from_disk_with_all_its_data() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let load = Load::default().start(&cluster.client().await?);
    load.progress(choose(300, 1_000)).await?;
    let load = load.stop().await?;
    for number in [1, 2, 3] {
        let status = cluster.node_mut(number).stop().await?;
        ensure!(status.success(), "node {number} stopped with {status}");
    }
    cluster.start_all().await?;
    load.verify(&cluster.client().await?).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn after_all_nodes_restart_each_shard_holds_one_election_and_a_watch_starts() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    let mut admin = cluster.admin().await?;
    let wide = CreateKeyspaceRequest { name: "wide".to_owned(), shards: choose(30, 300), ..Default::default() };
    admin.create_keyspace(wide).await?;
    let before = hibernated_leaders(&cluster).await?;
    cluster.kill_all().await?;
    cluster.start_all().await?;

    let keyspace = cluster.client().await?.keyspace("wide");
    let mut watch = keyspace.watch().await?;
    keyspace.put("key", "value").await?;
    tokio::time::timeout(HANG_TIMEOUT, watch.next()).await?.context("the watch ended")??;
    let after = hibernated_leaders(&cluster).await?;
    let expected: Vec<_> = before.into_iter().map(|(node, term)| (node, term + 1)).collect();
    ensure!(after == expected, "nodes and terms of the leaders: {after:?}, expected {expected:?}");
    cluster.finish().await
}

/// Waits until all shards of the keyspace `wide` hibernate, and returns the node and term of each leader.
async fn hibernated_leaders(cluster: &Cluster) -> Result<Vec<(u64, u64)>> {
    wait::until("all shards to hibernate under their preferred leaders", HANG_TIMEOUT, || async {
        let leader = |listing: ShardListing| {
            let preferred = listing.shard?.preferred_leader_replica_id;
            let leader = listing.replicas.into_iter().find(|replica| replica.replica_id == preferred)?;
            (leader.role == "leader" && leader.hibernated).then_some((leader.node_id, leader.term))
        };
        let shards = cluster.admin().await?.shards("wide").await?;
        shards.into_iter().map(leader).collect::<Option<_>>().context("a shard is awake or led by another replica")
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_stop_signals_that_arrive_together_stop_a_node_cleanly() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let node = cluster.node_mut(1);
    // Two kinds, because the kernel merges pending signals of one kind.
    node.pause()?;
    node.send_sigterm()?;
    node.interrupt()?;
    node.resume()?;
    let status = node.stopped().await?;
    ensure!(status.success(), "node 1 stopped with {status}");
    cluster.restart(1).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_node_transfers_its_leadership_first() -> Result<()> {
    // An election would take at least this long, so a shorter wait proves that there was none.
    let without_election = Duration::from_secs(5);
    let mut cluster = Cluster::start(Settings::default().rare_elections()).await?;
    let load = Load::default().start(&cluster.client().await?);
    load.progress(choose(100, 300)).await?;
    let mut handed_over = false;
    for number in [1, 2, 3] {
        let status = cluster.node_mut(number).stop().await?;
        ensure!(status.success(), "node {number} stopped with {status}");
        let log = std::fs::read_to_string(cluster.node(number).log())?;
        let (_, stopping) = log.rsplit_once("stopping: transferring leadership").context("the stop is not logged")?;
        handed_over |= stopping.contains("transferring leadership");
        load.progress(choose(100, 200)).await?;
        cluster.restart(number).await?;
        load.progress(100).await?;
    }
    let report = load.verify().await?;
    ensure!(report.not_applied + report.unknown == 0, "requests failed: {report}");
    ensure!(handed_over, "no stopping node started a leader transfer");
    ensure!(!is_long() || report.slowest < without_election, "a request waited for an election: {:?}", report.slowest);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: must observe the node during a leader transfer of two seconds"]
async fn a_stopping_node_refuses_connections_while_it_transfers_leadership() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    // The followers do not respond, so the leader transfer lasts until its timeout.
    cluster.node(2).pause()?;
    cluster.node(3).pause()?;
    let (address, http_address) = (cluster.node(1).address(), cluster.node(1).http_address());
    let closed = wait::until("the port to be closed", Duration::from_secs(30), || async {
        let (status, body) = http::get(&http_address, "/readyz").await.context("the process ended first")?;
        ensure!(status == 503 && body.contains("stopping"), "{status}: {body}");
        ensure!(tokio::net::TcpStream::connect(&address).await.is_err(), "the node still accepts connections");
        Ok(())
    });
    cluster.node(1).send_sigterm()?;
    closed.await?;
    cluster.node(2).resume()?;
    cluster.node(3).resume()?;
    let status = cluster.node_mut(1).stopped().await?;
    ensure!(status.success(), "node 1 stopped with {status}");
    cluster.restart(1).await?;
    cluster.finish().await
}
