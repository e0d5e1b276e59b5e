//! The keyspace setting `fast_failover`: its defaults, its feature level, its copies, and its effect on lease reads.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use kv_client::Consistency;
use kv_proto::levels::FAST_FAILOVER;
use kv_tests::clients::kvctl;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;
use serde_json::Value;

const READS: u64 = 20;

async fn run(cluster: &Cluster, command: &str, code: i32) -> Result<String> {
    let ran = kvctl::expect(&cluster.endpoints(), &command.split_whitespace().collect::<Vec<_>>(), code).await?;
    Ok(if code == 0 { ran.stdout } else { ran.stdout + &ran.stderr })
}

async fn rest(cluster: &Cluster, method: &str, path: &str, body: &str) -> Result<String> {
    Ok(http::send(&cluster.node(1).http_address(), method, path, body).await?.body)
}

/// Compares the sorted names of the keyspaces with and without fast failover.
async fn ensure_settings(cluster: &Cluster, on: &[&str], off: &[&str]) -> Result<()> {
    let listed: Value = serde_json::from_str(&run(cluster, "-o json keyspace list", 0).await?)?;
    let keyspaces = listed.get("keyspaces").and_then(Value::as_array).context("no keyspaces")?;
    for (is_on, expected) in [(true, on), (false, off)] {
        let matching = keyspaces.iter().filter(|keyspace| keyspace["fast_failover"] == is_on);
        let mut names: Vec<_> = matching.filter_map(|keyspace| keyspace["name"].as_str()).collect();
        names.sort_unstable();
        ensure!(names == expected, "fast_failover is {is_on} in {names:?}, expected {expected:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn lease_reads_follow_the_setting_in_both_halves_of_a_split() -> Result<()> {
    let cluster = Cluster::start(Settings::default().shards(1)).await?;
    run(&cluster, "keyspace create orders --range", 0).await?;
    let mut admin = cluster.admin().await?;
    let shard = admin.first_shard("orders").await?;
    admin.split_and_wait(shard, "m").await?;
    let keyspace = cluster.client().await?.keyspace("orders");
    for mode in ["on", "off", "on"] {
        run(&cluster, &format!("keyspace update orders --fast-failover {mode}"), 0).await?;
        wait::until(&format!("lease reads with fast failover {mode}"), HANG_TIMEOUT, || async {
            let before = cluster.counter_total("kv_read_rounds_total").await?;
            for (_, key) in (0..READS).zip(["a", "z"].into_iter().cycle()) {
                keyspace.get(key).consistency(Consistency::Lease).await?;
            }
            let rounds = cluster.counter_total("kv_read_rounds_total").await? - before;
            ensure!(if mode == "on" { rounds >= READS } else { rounds == 0 }, "{rounds} quorum rounds");
            Ok(())
        })
        .await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_tool_can_opt_out_and_a_restore_keeps_the_choice() -> Result<()> {
    let cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    ensure_settings(&cluster, &["default", "system"], &[]).await?;
    let directory = tempfile::tempdir()?;
    let path = directory.path().display();
    fs::write(format!("{path}/kv.yaml"), "keyspaces: {declared: {fast_failover: off}, plain: {}}")?;
    run(&cluster, &format!("apply {path}/kv.yaml --yes"), 0).await?;
    run(&cluster, "keyspace create store --etcd --fast-failover off", 0).await?;
    rest(&cluster, "POST", "/v1/keyspaces", r#"{"name": "posted", "fast_failover": false}"#).await?;
    rest(&cluster, "PATCH", "/v1/keyspaces/default", r#"{"fast_failover": false}"#).await?;
    run(&cluster, &format!("backup create {path}/backups"), 0).await?;

    let restored = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    run(&restored, &format!("backup restore {path}/backups"), 0).await?;
    // This restore replaces the store with a staging keyspace.
    run(&cluster, &format!("backup restore {path}/backups --only store --replace --yes"), 0).await?;
    for cluster in [cluster, restored] {
        let off = ["declared", "default", "posted", "store"];
        wait::until("the settings", HANG_TIMEOUT, || ensure_settings(&cluster, &["plain", "system"], &off)).await?;
        cluster.finish().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn fast_failover_is_refused_before_an_upgrade_and_stays_off_until_it_is_requested() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().nodes(1).shards(1)).await?;
    cluster.node_mut(1).kill().await?;
    cluster.node(1).wipe()?;
    cluster.node_mut(1).set_known_level(Some(FAST_FAILOVER - 1));
    cluster.restart(1).await?;
    wait::until("the default keyspace", HANG_TIMEOUT, || ensure_settings(&cluster, &[], &["default", "system"]))
        .await?;
    let directory = tempfile::tempdir()?;
    let file = directory.path().join("kv.yaml");
    fs::write(&file, "keyspaces: {default: {fast_failover: on}}")?;
    let apply = format!("apply {} --yes", file.display());
    for refusal in [
        run(&cluster, "keyspace create new --fast-failover on", 1).await?,
        run(&cluster, "keyspace update system --fast-failover on", 1).await?,
        run(&cluster, &apply, 2).await?,
        rest(&cluster, "POST", "/v1/keyspaces", r#"{"name": "new", "fast_failover": true}"#).await?,
        rest(&cluster, "PATCH", "/v1/keyspaces/default", r#"{"fast_failover": true}"#).await?,
    ] {
        ensure!(refusal.contains("feature level 24"), "{refusal}");
    }

    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_known_level(None);
    cluster.restart(1).await?;
    wait::until("the upgrade to finish", HANG_TIMEOUT, || run(&cluster, "upgrade finish", 0)).await?;
    let finished = kvctl::expect(&cluster.endpoints(), &["upgrade", "finish"], 0).await?;
    ensure!(finished.stderr.contains("--fast-failover on"), "{}", finished.stderr);
    run(&cluster, "keyspace create new", 0).await?;
    ensure_settings(&cluster, &["new"], &["default", "system"]).await?;
    run(&cluster, "keyspace update system --fast-failover on", 0).await?;
    run(&cluster, &apply, 0).await?;
    ensure_settings(&cluster, &["default", "new", "system"], &[]).await?;
    cluster.finish().await
}
