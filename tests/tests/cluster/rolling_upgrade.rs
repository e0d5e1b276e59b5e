//! `kvctl upgrade run` restarts each node once, and no request fails meanwhile. It stops at the first problem, and the
//! next run resumes there.
//!
//! Not here: replication between builds, and rollback (`upgrade`).

use std::time::Duration;

use anyhow::{Result, ensure};
use kv_proto::levels::NEWEST;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::rolling::{RESTART, run};
use kv_tests::cluster::settings::Settings;
use kv_tests::load::Load;
use kv_tests::servers::released;
use kv_tests::wait;

#[tokio::test(flavor = "multi_thread")]
async fn every_node_is_restarted_once_and_no_request_fails() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    cluster.voters(3).await?;
    kvctl::expect(&cluster.endpoints(), &["keyspace", "create", "idle"], 0).await?;
    ensure!(run(&mut cluster, RESTART, &[], 0).await?.0.is_empty(), "nodes of this build were restarted");
    ensure!(run(&mut cluster, RESTART, &["--all", "--dry-run"], 0).await?.0.is_empty(), "a dry run restarted nodes");
    for number in 1..=3 {
        cluster.node_mut(number).set_known_level(Some(NEWEST + 1));
    }
    let load = Load { writers: 3, ..Load::default() }.start(&cluster.client().await?);
    let (restarted, messages) = run(&mut cluster, RESTART, &["--all", "--pause=0s", "--node-timeout=60s"], 0).await?;
    ensure!(restarted == [1, 2, 3], "{messages}");
    ensure!(cluster.admin().await?.catalog().await?.feature_level == NEWEST, "--all finished the upgrade");
    ensure!(run(&mut cluster, RESTART, &["--node-timeout=60s"], 0).await?.0.is_empty());
    wait::until("the upgrade to be finished", Duration::from_secs(60), || async {
        ensure!(cluster.admin().await?.catalog().await?.feature_level == NEWEST + 1);
        Ok(())
    })
    .await?;
    let figures = load.verify().await?;
    ensure!(figures.not_applied + figures.unknown == 0, "requests failed: {figures}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_upgrade_stops_at_the_first_problem() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    cluster.voters(3).await?;
    for (restart, timeout, expected) in [
        ("exit 7", "60s", "the restart command failed"),
        ("exec sleep 60", "100ms", "did not end within"),
        ("true", "2s", "has not restarted"),
        (RESTART, "60s", "instead of \"9.9.9\""),
    ] {
        let (_, messages) = run(&mut cluster, restart, &["--to=9.9.9", "--node-timeout", timeout], 1).await?;
        ensure!(messages.contains(expected) && messages.matches("restarting node").count() == 1, "{messages}");
    }
    cluster.ready().await?;
    kvctl::expect(&cluster.endpoints(), &["keyspace", "create", "single", "--replicas=1"], 0).await?;
    let (restarted, messages) = run(&mut cluster, RESTART, &["--all"], 1).await?;
    ensure!(restarted.is_empty() && messages.contains("--allow-downtime"), "{messages}");
    cluster.node_mut(3).stop().await?;
    let (restarted, messages) = run(&mut cluster, RESTART, &["--all", "--allow-downtime", "--timeout=4s"], 1).await?;
    ensure!(restarted.is_empty() && messages.contains("does not respond"), "{messages}");
    cluster.restart(3).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 10bc577"]
async fn release_10bc577_is_upgraded_under_load_without_a_failed_request() -> Result<()> {
    upgrade_under_load(released::SECOND, 10).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 07e7b54f"]
async fn release_07e7b54f_is_upgraded_under_load_without_a_failed_request() -> Result<()> {
    upgrade_under_load(released::THIRD, 15).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release e55afe38"]
async fn release_e55afe38_is_upgraded_under_load_without_a_failed_request() -> Result<()> {
    upgrade_under_load(released::FOURTH, 21).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: builds release 7a65a026"]
async fn release_7a65a026_is_upgraded_under_load_without_a_failed_request() -> Result<()> {
    upgrade_under_load(released::FIFTH, 25).await
}

/// `level` is the feature level of the release.
async fn upgrade_under_load(release: &str, level: u32) -> Result<()> {
    let Some(old) = released::binaries(release)? else { return Ok(()) };
    let mut cluster = Cluster::start(Settings { binaries: Some(old), ..Settings::default() }).await?;
    cluster.voters(3).await?;
    kvctl::expect(&cluster.endpoints(), &["keyspace", "create", "idle"], 0).await?;
    wait::until("a shard to hibernate", Duration::from_secs(120), || async {
        ensure!(cluster.admin().await?.node_status().await?.replicas.iter().any(|replica| replica.hibernated));
        Ok(())
    })
    .await?;
    let load = Load { rounds_max: 100_000, ..Load::default() }.start(&cluster.client().await?);
    load.progress(200).await?;

    // The command fails at the second node, and the next run resumes there.
    let directory = tempfile::tempdir()?;
    let once = format!("mkdir '{}/used' && {RESTART}", directory.path().display());
    let (first, messages) = run(&mut cluster, &once, &["--node-timeout=60s"], 1).await?;
    ensure!(first.len() == 1 && messages.contains("the restart command failed"), "{messages}");
    ensure!(cluster.admin().await?.catalog().await?.feature_level == level);
    let (rest, messages) = run(&mut cluster, RESTART, &["--node-timeout=60s"], 0).await?;
    ensure!(rest.len() == 2 && rest.iter().all(|number| !first.contains(number)), "{messages}");

    load.progress(200).await?;
    ensure!(cluster.admin().await?.catalog().await?.feature_level == NEWEST);
    load.verify_unnoticed().await?;
    cluster.finish().await
}
