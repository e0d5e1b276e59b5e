//! `kvctl disk` and `kvctl compact` on real nodes.
//!
//! Not here: the space that returns by itself (`disks::space_bound`); REST, permissions and the console (tests/web).

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_tests::clients::kvctl;
use kv_tests::cluster::settings::Settings;
use kv_tests::cluster::{Cluster, data_files};
use kv_tests::servers::released;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::Value;

const VALUES: u64 = 16;
const VALUE_BYTES: usize = 128 << 10;
const KEYSPACE_BYTES: u64 = VALUES * VALUE_BYTES as u64;

/// Runs kvctl against node 1, and returns all its output.
async fn text(cluster: &Cluster, line: &str, code: i32) -> Result<String> {
    let output = kvctl::expect(&[cluster.node(1).address()], &line.split(' ').collect::<Vec<_>>(), code).await?;
    Ok(output.stdout + &output.stderr)
}

async fn json(cluster: &Cluster, line: &str, code: i32) -> Result<Value> {
    Ok(serde_json::from_str(&text(cluster, &format!("-o json {line}"), code).await?)?)
}

fn number(document: &Value, path: &str) -> Result<u64> {
    document.pointer(path).and_then(Value::as_u64).with_context(|| format!("no {path} in {document}"))
}

fn states<'a>(document: &'a Value, list: &str) -> Vec<&'a str> {
    let nodes = document.get(list).and_then(Value::as_array).into_iter().flatten();
    nodes.filter_map(|node| node.get("state")?.as_str()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn disk_explains_the_files_and_compact_frees_only_garbage_on_a_read_only_node() -> Result<()> {
    let settings = Settings::default().nodes(1).shards(1).line("flush_interval = \"10m\"");
    let cluster = Cluster::start(settings).await?;
    let client = cluster.client().await?;
    let mut value = vec![0_u8; VALUE_BYTES];
    StdRng::seed_from_u64(kv_tier::seed()).fill(&mut value[..]);
    for (name, retention) in [("live", "0s"), ("retained", "1h"), ("pinned", "0s"), ("garbage", "0s")] {
        text(&cluster, &format!("keyspace create {name} --shards 1 --retention {retention}"), 0).await?;
        for key in 0..VALUES {
            client.keyspace(name).put(key.to_string(), value.clone()).await?;
        }
    }
    text(&cluster, "compact", 0).await?;
    ensure!(data_files::bytes(cluster.node(1))? >= 4 * KEYSPACE_BYTES, "the compaction did not flush");
    let snapshot = client.keyspace("pinned").snapshot().keep(Duration::from_secs(600)).await?;
    for name in ["retained", "pinned", "garbage"] {
        client.keyspace(name).delete_all().await?;
    }

    // Half of the minimum stays free, however the other tests fill the disk.
    let free = number(&json(&cluster, "disk", 0).await?, "/nodes/0/disk_free_bytes")?;
    text(&cluster, &format!("settings set disk_free_min={}MiB", (free >> 20) * 3 / 2), 0).await?;
    let advice = wait::until("a full disk", HANG_TIMEOUT, || async {
        ensure!(cluster.counter_total("kv_read_only").await? == 1);
        text(&cluster, "doctor", 5).await
    });
    let advice = advice.await?;
    ensure!(advice.contains("kvctl disk --node 1") && advice.contains("kvctl compact --node 1"), "{advice}");
    ensure!(states(&json(&cluster, "compact --node 1", 0).await?, "nodes") == ["finished"]);
    let is_near = |found: u64, expected: u64| found.abs_diff(expected) < KEYSPACE_BYTES / 4;
    let usage = json(&cluster, "disk", 0).await?;
    ensure!(is_near(number(&usage, "/nodes/0/data/total_bytes")?, 3 * KEYSPACE_BYTES), "{usage}");
    // RocksDB may be writing the output of a compaction of its own.
    wait::until("the files to agree", HANG_TIMEOUT, || async {
        let bytes = data_files::bytes(cluster.node(1))?;
        ensure!(is_near(bytes, 3 * KEYSPACE_BYTES), "the files have {bytes} bytes");
        Ok(())
    })
    .await?;
    ensure!(snapshot.get("0").await?.is_some_and(|entry| entry.value == value));

    ensure!(number(&usage, "/nodes/0/log_bytes")? > 0 && number(&usage, "/nodes/0/other_bytes")? > 0, "{usage}");
    let keyspaces = usage.get("keyspaces").and_then(Value::as_array).context("no keyspaces")?;
    for kind in ["live", "retained", "pinned"] {
        let keyspace = keyspaces.iter().find(|one| one.get("keyspace").is_some_and(|name| name == kind));
        ensure!(is_near(number(keyspace.context(kind)?, &format!("/data/{kind}_bytes"))?, KEYSPACE_BYTES), "{usage}");
        wait::until("the metric to agree", HANG_TIMEOUT, || async {
            let found = cluster.counter_total(&format!("kv_disk_used_bytes{{kind=\"{kind}\"}}")).await?;
            ensure!(is_near(found, KEYSPACE_BYTES), "{found} bytes are {kind}");
            Ok(())
        })
        .await?;
    }
    let table = text(&cluster, "disk", 0).await?;
    let small = table.lines().find(|line| line.starts_with("default ")).context("no row of the default keyspace")?;
    ensure!(small.matches("< 1 MiB").count() == 2, "USED and LIVE are estimates: {table}");
    ensure!(table.contains("Keyspace pinned is pinned by") && table.contains("Node 1 is read-only"), "{table}");
    cluster.finish_storm().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_down_or_unknown_is_named() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(1)).await?;
    cluster.node_mut(3).kill().await?;
    let usage = json(&cluster, "disk", 0).await?;
    ensure!(states(&usage, "missing_nodes") == ["unavailable"] && number(&usage, "/nodes/1/node")? == 2, "{usage}");
    ensure!(text(&cluster, "disk --node 3", 3).await?.starts_with("Node 3 is not included"));
    ensure!(states(&json(&cluster, "compact", 5).await?, "nodes") == ["finished", "finished", "unavailable"]);
    ensure!(states(&json(&cluster, "compact --node 2 --no-wait", 0).await?, "nodes") == ["running"]);
    let refusal = text(&cluster, "compact --node 1,9", 1).await?;
    ensure!(refusal.contains('9'), "{refusal}");
    cluster.discard().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long tier: needs a released build"]
async fn a_node_of_an_older_build_is_named() -> Result<()> {
    let Some(binaries) = released::binaries(released::FOURTH)? else { return Ok(()) };
    let mut cluster = Cluster::start(Settings { binaries: Some(binaries), ..Settings::default().shards(1) }).await?;
    for command in ["disk", "compact"] {
        ensure!(text(&cluster, command, 1).await?.contains("upgrade every node"));
    }
    cluster.node_mut(1).stop().await?;
    cluster.node_mut(1).set_binaries(None);
    cluster.restart(1).await?;
    ensure!(states(&json(&cluster, "disk", 0).await?, "missing_nodes") == ["older", "older"]);
    ensure!(states(&json(&cluster, "compact", 5).await?, "nodes") == ["finished", "older", "older"]);
    cluster.discard().await
}
