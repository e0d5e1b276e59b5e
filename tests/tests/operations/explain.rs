//! `kvctl explain` names what was done to a cluster.
//!
//! Not here: spans, and the same through REST (tests/web).

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::Trace;
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::faults::bad_disk::{BadDisk, Fault, Rule};
use kv_tests::wait;

const WITHIN: Duration = Duration::from_secs(60);

async fn explain(cluster: &Cluster, id: &str) -> Result<String> {
    let said = expect(&cluster.endpoints(), &["explain", id], 0).await?.stdout;
    println!("{said}");
    Ok(said)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_delayed_disk_of_a_follower_is_named() -> Result<()> {
    let (mut cluster, folder) =
        (Cluster::start(Settings::default().shards(1).expect_crashes()).await?, tempfile::tempdir()?);
    let disk = BadDisk::new(&folder.path().join("disk"))?;
    cluster.node_mut(2).stop().await?;
    cluster.node_mut(2).preload(Some(disk.library()));
    cluster.restart(2).await?;
    let slow = kv_tests::clients::admin::Admin::to(&cluster.node(2).address()).await?.node_status().await?.node_id;
    // With three, the majority does not wait for one.
    cluster.node_mut(3).stop().await?;
    let client = cluster.client().await?;
    let id = wait::until("a write that node 1 leads, without an election", WITHIN, || async {
        disk.disarm()?;
        cluster.admin().await?.lead_all(1).await;
        client.put("key", "before").await?;
        disk.arm(Rule { fault: Fault::Slow, part: "/data/log/", suffix: "", skip: 0, times: u32::MAX })?;
        let trace = Trace::new();
        trace.scope(client.put("key", "value")).await?;
        let said = explain(&cluster, &trace.id()).await?;
        ensure!(said.contains("on node 1") && said.contains("waiting for the disks of a majority"), "{said}");
        Ok(trace.id())
    })
    .await?;
    disk.disarm()?;
    let said = explain(&cluster, &id).await?;
    ensure!(said.contains(&format!("the disk of node {slow}, a follower, took up to")), "{said}");
    ensure!(expect(&cluster.endpoints(), &["slow"], 0).await?.stdout.contains(&id));
    cluster.restart(3).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_election_is_named_with_its_winner() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1).expect_crashes()).await?;
    expect(&cluster.endpoints(), &["balance", "pause"], 0).await?;
    wait::until("node 1 leads", WITHIN, || async {
        cluster.admin().await?.lead_all(1).await;
        ensure!(cluster.admin().await?.leader(2).await? == 1);
        Ok(())
    })
    .await?;
    let (client, trace) = (cluster.client().await?, Trace::new());
    client.put("key", "before").await?;
    cluster.node_mut(1).kill().await?;
    trace.scope(client.put("key", "value").timeout(WITHIN)).await?;
    let (said, winner) = (explain(&cluster, &trace.id()).await?, cluster.admin().await?.leader(2).await?);
    ensure!(said.contains(&format!("shard 2 held an election, which node {winner} won")), "{said}");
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
