//! The leak check: one node of an encrypted cluster runs under Valgrind through the soak's load and steps, and must exit
//! without a lost block or an invalid memory access.
//!
//! A negative control follows, in which some blocks are not freed: Valgrind must report those of Rust and of RocksDB.
//!
//! Not here: memory that grows but stays reachable (resources); Valgrind itself (memcheck).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_tier::HANG_TIMEOUT;
use serde_json::json;
use tokio::time::sleep;

use super::load::{Load, Pace};
use super::memcheck::{self, Report};
use super::schedule::Step;
use super::{grpc, redis, steps};
use crate::cluster::Cluster;
use crate::recorder::Recorder;
use crate::settings::Settings;
use crate::{http, kvctl, replicas, runs, secured};

const CHECKED_NODE: usize = 1;
/// Valgrind runs one thread at a time, and slowly.
const PACE: Pace = Pace { rate: 5, timeout: HANG_TIMEOUT };
const STEP_INTERVAL: Duration = Duration::from_secs(4);
const STEPS: [Step; 6] = [
    Step::Split(grpc::KEYSPACE),
    Step::Kill { node: 2, downtime: Duration::from_secs(5) },
    Step::Split(redis::KEYSPACE),
    Step::Merge(grpc::KEYSPACE),
    Step::Merge(redis::KEYSPACE),
    Step::Backup,
];
/// Commands of kvctl for features that the load does not use.
const COMMANDS: [&str; 5] = [
    "keyspace create temporary",
    "--keyspace temporary put key value",
    "--keyspace temporary lock name -- true",
    "--keyspace temporary scan",
    "keyspace delete temporary --yes",
];
const HTTP_PATHS: [&str; 2] = ["/metrics", "/v1/keyspaces/soak/keys?limit=10"];

/// Runs the check, and writes `leaks.jsonl` and Valgrind's reports to `output`.
pub async fn run(output: &Path) -> Result<()> {
    let checked = output.join("checked");
    let control = output.join("control");
    memcheck::install(&checked, &[])?;
    memcheck::install(&control, &["-DPLANT_LEAKS"])?;
    let lines = ["flush_interval = \"5s\"", "shutdown_timeout = \"60s\""];
    let settings = lines.into_iter().fold(Settings::default().shards(1).encrypted().rare_elections(), Settings::line);
    let mut cluster = Cluster::start(settings).await?;
    // The load has no credentials.
    kvctl::expect(&cluster.endpoints(), &["security", "disable"], 0).await?;
    cluster.node_mut(CHECKED_NODE).set_binaries(Some(checked.clone()));
    let redis_addresses = cluster.enable_redis_ports().await?;

    let load = Load::start(&cluster, redis_addresses, PACE, output).await?;
    let tally = Arc::clone(&load.tally);
    for step in STEPS {
        cluster.admin().await?.lead_all(CHECKED_NODE as u64).await;
        sleep(STEP_INTERVAL).await;
        steps::run(&mut cluster, step, &tally).await;
    }
    tally.attempt("using other features", use_other_features(&cluster).await);
    load.stop().await;
    let report = stop(&mut cluster, &checked).await?;
    println!("{tally}\nchecked: {report:?}");
    if report.lost_bytes + report.memory_errors > 0 {
        tally.violation(&format!("Valgrind found leaks or errors: see {}/report", checked.display()));
    }
    let mut runs = vec![tally.summary("leaks"), json!({"kind": "memcheck", "checked": report})];
    runs::replace(&output.join("leaks.jsonl"), &runs)?;

    cluster.node_mut(CHECKED_NODE).set_binaries(Some(control.clone()));
    cluster.restart(CHECKED_NODE).await?;
    let planted = stop(&mut cluster, &control).await?;
    println!("control: {planted:?}");
    runs.push(json!({"kind": "memcheck", "control": planted}));
    runs::replace(&output.join("leaks.jsonl"), &runs)?;
    ensure!(planted.rust_leaks > 0 && planted.rocksdb_leaks > 0, "Valgrind missed the planted leaks");
    ensure!(tally.is_clean(), "the leak check failed: {tally}");
    cluster.finish_storm().await
}

async fn use_other_features(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(CHECKED_NODE);
    secured::rotate_storage_keys(&cluster.client().await?).await?;
    for command in COMMANDS {
        kvctl::expect(&[node.address()], &Vec::from_iter(command.split(' ')), 0).await?;
    }
    for path in HTTP_PATHS {
        let (status, body) = http::get(&node.http_address(), path).await?;
        ensure!(status == 200, "{path} answers {status}: {body}");
    }
    replicas::check_all(cluster, &Recorder::new(0)).await
}

async fn stop(cluster: &mut Cluster, directory: &Path) -> Result<Report> {
    let status = cluster.node_mut(CHECKED_NODE).stop().await?;
    ensure!(status.success(), "the node stopped with {status}: see {}/report", directory.display());
    Report::read(directory)
}
