//! `kvctl explain` names the cause of a slow request: a follower's slow disk, or an election.
//!
//! Spans and the REST equivalent are tested in tests/web.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::Trace;
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::{BadDisk, Fault, Rule};
use kv_tests::wait;

const TIMEOUT: Duration = Duration::from_secs(60);

async fn explain(cluster: &Cluster, id: &str) -> Result<String> {
    let output = expect(&cluster.endpoints(), &["explain", id], 0).await?.stdout;
    println!("{output}");
    Ok(output)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_delayed_disk_of_a_follower_is_named() -> Result<()> {
    let (mut cluster, directory) =
        (Cluster::start(Settings::default().shards(1).expect_crashes()).await?, tempfile::tempdir()?);
    let disk = BadDisk::new(&directory.path().join("disk"))?;
    cluster.node_mut(2).stop().await?;
    cluster.node_mut(2).preload(Some(disk.library()));
    cluster.restart(2).await?;
    let slow = kv_tests::clients::admin::Admin::to(&cluster.node(2).address()).await?.node_status().await?.node_id;
    // With all three nodes up, the quorum would not wait for the slow follower.
    cluster.node_mut(3).stop().await?;
    let client = cluster.client().await?;
    let id = wait::until("a write that node 1 leads, without an election", TIMEOUT, || async {
        disk.disarm()?;
        cluster.admin().await?.lead_all(1).await;
        client.put("key", "before").await?;
        disk.arm(Rule { fault: Fault::Slow, part: "/data/log/", suffix: "", skip: 0, times: u32::MAX })?;
        let trace = Trace::new();
        trace.scope(client.put("key", "value")).await?;
        let output = explain(&cluster, &trace.id()).await?;
        ensure!(output.contains("on node 1") && output.contains("waiting for the disks of a majority"), "{output}");
        Ok(trace.id())
    })
    .await?;
    disk.disarm()?;
    let output = explain(&cluster, &id).await?;
    ensure!(output.contains(&format!("the disk of node {slow}, a follower, took up to")), "{output}");
    ensure!(expect(&cluster.endpoints(), &["slow"], 0).await?.stdout.contains(&id));
    cluster.restart(3).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_election_is_named_with_its_winner() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1).expect_crashes()).await?;
    expect(&cluster.endpoints(), &["balance", "pause"], 0).await?;
    wait::until("node 1 to lead", TIMEOUT, || async {
        cluster.admin().await?.lead_all(1).await;
        ensure!(cluster.admin().await?.leader(2).await? == 1);
        Ok(())
    })
    .await?;
    let (client, trace) = (cluster.client().await?, Trace::new());
    client.put("key", "before").await?;
    cluster.node_mut(1).kill().await?;
    trace.scope(client.put("key", "value").timeout(TIMEOUT)).await?;
    let (output, winner) = (explain(&cluster, &trace.id()).await?, cluster.admin().await?.leader(2).await?);
    ensure!(output.contains(&format!("shard 2 held an election, which node {winner} won")), "{output}");
    let ran = expect(&cluster.endpoints(), &["--trace", "--timeout", "60s", "put", "key", "value"], 0).await?;
    let id = ran.stderr.trim().strip_prefix("request id: ").context("no id")?;
    ensure!(explain(&cluster, id).await?.contains(" put took "));
    ensure!(
        expect(&cluster.endpoints(), &["explain", &format!("{winner}-1")], 1)
            .await?
            .stdout
            .starts_with("No reachable node")
    );
    cluster.restart(1).await?;
    cluster.finish().await
}
