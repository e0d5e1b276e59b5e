//! The tools name a real node that is sick, and its cause, also when that node is their only endpoint.
//!
//! Not here: the table of all states and outputs (kvctl's test `assessment`).

use anyhow::{Result, ensure};
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::BadDisk;
use kv_tests::faults::network::rules::{Rule, outbound};
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;

/// Waits until kvctl at a healthy and at the sick node 3, and node 1's console, show `cause`.
async fn await_reports(cluster: &Cluster, cause: &str, health_code: i32) -> Result<()> {
    // No call of doctor may wait for its timeout.
    let commands = [("health", health_code), ("status", 0), ("shard list", 0), ("--timeout 1m doctor --quick", 5)];
    let reports = [1, 3].into_iter().flat_map(|node| commands.map(|command| (node, command)));
    let reports = reports.map(|(node, (line, code))| async move {
        let endpoints = [cluster.node(node).address()];
        let arguments: Vec<&str> = line.split(' ').collect();
        wait::until(&format!("kvctl {line} at node {node} to name the cause"), HANG_TIMEOUT, || async {
            let shown = expect(&endpoints, &arguments, code).await?.stdout;
            ensure!(shown.contains(cause) && !shown.contains("no quorum") && !shown.contains("node remove"), "{shown}");
            Ok(())
        })
        .await
    });
    futures::future::try_join_all(reports).await?;
    wait::until("the console to name the cause", HANG_TIMEOUT, || async {
        let (_, page) = http::get(&cluster.node(1).http_address(), "/console/alerts").await?;
        ensure!(page.contains(cause), "{page}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_disk_is_critical_until_it_recovers() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let disk = BadDisk::new(directory.path())?;
    let mut cluster = Cluster::start(Settings::default().shards(1).production_timeouts()).await?;
    cluster.node_mut(3).stop().await?;
    cluster.node_mut(3).preload(Some(disk.library()));
    cluster.restart(3).await?;
    let endpoints = [cluster.node(1).address()];
    disk.hang_syncs()?;
    wait::until("a write that starts a sync", HANG_TIMEOUT, || expect(&endpoints, &["put", "key", "value"], 0)).await?;
    await_reports(&cluster, "is sick: its disk hangs", 5).await?;

    disk.disarm()?;
    wait::until("health to pass again", HANG_TIMEOUT, || expect(&endpoints, &["health"], 0)).await?;
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_cannot_open_connections_does_not_make_the_others_look_down() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(1).production_timeouts().breakable()).await?;
    let Some(network) = cluster.network() else { anyhow::bail!("the cluster has no breakable network") };
    network.rules().begin(outbound(3, 3, Rule::dropped()));
    await_reports(&cluster, "is sick: it cannot connect to the other nodes", 0).await?;
    network.rules().heal();
    cluster.finish_storm().await
}
