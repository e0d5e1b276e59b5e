//! kvctl against a real cluster: its output, its exit codes, and the findings of `doctor`.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_tests::clients::kvctl::expect;
use kv_tests::cluster::Cluster;
use kv_tests::gate::eventually;
use kv_tests::ports::free_port;
use kv_tests::source_tree::workspace;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, limit};
use serde_json::Value;
use tokio::time::timeout;

/// Runs a check that must pass. The check reports a node that responds slowly, so the gate retries it.
async fn passes(endpoints: &[String], check: &str) -> Result<()> {
    let arguments = [check];
    eventually(&format!("kvctl {check} to pass"), || expect(endpoints, &arguments, 0)).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn data_is_written_and_read_from_any_endpoint() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    for (n, node) in cluster.nodes().enumerate() {
        let (only, key) = ([node.address()], format!("key{n}"));
        expect(&only, &["put", &key, "one"], 0).await?;
        ensure!(expect(&only, &["get", &key], 0).await?.stdout.contains("one"));
        expect(&only, &["cas", &key, "--expect", "one", "--set", "two"], 0).await?;
        expect(&only, &["cas", &key, "--expect", "one", "--set", "three"], 1).await?;
        ensure!(expect(&only, &["get", &key], 0).await?.stdout.contains("two"));
        ensure!(expect(&only, &["scan", "--prefix", &key], 0).await?.stdout.contains(&key));
        expect(&only, &["del", &key], 0).await?;
        expect(&only, &["get", &key], 1).await?;
    }
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn exit_codes_distinguish_the_kinds_of_failure() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let endpoints = cluster.endpoints();
    expect(&endpoints, &["put", "only-a-key"], 2).await?;
    expect(&endpoints, &["put", "", "empty key"], 2).await?;
    expect(&endpoints, &["-k", "nowhere", "get", "a"], 1).await?;
    expect(&[format!("127.0.0.1:{}", free_port()?)], &["--timeout", "1s", "get", "a"], 3).await?;
    // The HTTP port of a node.
    let ran = expect(&[cluster.node(1).http_address()], &["put", "a", "b"], 2).await?;
    ensure!(ran.stderr.contains("does not speak gRPC") && ran.stderr.contains("nothing was applied"), "{}", ran.stderr);
    expect(&endpoints, &["put", "a", "--value-file", "/no/such/file"], 6).await?;
    cluster.finish().await
}

/// The gate does not run `scripts/dist`, so this test checks that kvctl accepts the script's profiling loads.
#[tokio::test(flavor = "multi_thread")]
async fn kvctl_accepts_the_profiling_loads_of_the_release_build() -> Result<()> {
    let script = workspace().join("scripts/dist");
    let script = fs::read_to_string(script)?;
    let (_, loads) = script.split_once("LOADS=(\n").context("the script has no LOADS")?;
    let (loads, _) = loads.split_once("\n)").context("LOADS is not terminated")?;
    for load in loads.lines() {
        let words: Vec<_> = load.trim().trim_matches('"').split(' ').collect();
        let bench = words.get(2..).context("shards, seconds, load")?;
        // kvctl prints its help only if the preceding arguments are valid.
        expect(&[], &[&["bench"], bench, &["--help"]].concat(), 0).await.context(load.to_owned())?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_shards_and_keyspaces_are_listed_as_tables_and_as_json() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let endpoints = cluster.endpoints();
    for arguments in [["node", "list"], ["shard", "list"], ["keyspace", "list"]] {
        let table = expect(&endpoints, &arguments, 0).await?.stdout;
        ensure!(table.lines().count() > 1, "{arguments:?} prints {table}");
        let json = expect(&endpoints, &[&["-o", "json"], &arguments[..]].concat(), 0).await?.stdout;
        serde_json::from_str::<Value>(&json).with_context(|| format!("{arguments:?} prints no JSON: {json}"))?;
    }
    expect(&endpoints, &["status"], 0).await?;
    passes(&endpoints, "health").await?;
    passes(&endpoints, "doctor").await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_reports_a_dead_node_with_a_remedy() -> Result<()> {
    let mut cluster = Cluster::of_three().await?;
    let endpoints = cluster.endpoints();
    cluster.node_mut(3).kill().await?;
    eventually("doctor to name the dead node", || async {
        let found = expect(&endpoints, &["doctor"], 5).await?.stdout;
        ensure!(found.contains("node 3"), "{found}");
        ensure!(found.contains("kv-node --data-dir"), "no remedy is suggested: {found}");
        Ok(())
    })
    .await?;
    cluster.restart(3).await?;
    // A peer reports node 3 as down until the backoff of its circuit breaker has passed.
    wait::until("doctor to pass after the restart", HANG_TIMEOUT, || expect(&endpoints, &["doctor"], 0)).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unknown_shard_is_reported_without_waiting_for_the_timeout() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let endpoints = cluster.endpoints();
    // The longest timeout. If kvctl waited for it, the exit code would be 3.
    let arguments = ["--timeout", "1m", "shard", "describe", "999999"];
    let ran = timeout(limit(Duration::from_secs(40)), expect(&endpoints, &arguments, 1)).await??;
    ensure!(ran.stderr.contains("999999"), "{}", ran.stderr);
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keyspace_is_created_used_and_deleted() -> Result<()> {
    let cluster = Cluster::of_three().await?;
    let endpoints = cluster.endpoints();
    expect(&endpoints, &["keyspace", "create", "users", "--shards", "2"], 0).await?;
    expect(&endpoints, &["keyspace", "create", "users", "--shards", "2"], 1).await?;
    expect(&endpoints, &["-k", "users", "put", "a", "b"], 0).await?;
    expect(&endpoints, &["get", "a"], 1).await?;
    expect(&endpoints, &["keyspace", "delete", "users", "--yes"], 0).await?;
    // The deletion reaches the nodes one after the other.
    wait::until("every node to apply the deletion", limit(Duration::from_secs(10)), || async {
        expect(&endpoints, &["-k", "users", "get", "a"], 1).await
    })
    .await?;
    cluster.finish().await
}
