//! The leak check: one node of an encrypted cluster runs under Valgrind through the soak's load and steps, and must
//! exit without a lost block or an invalid memory access.
//!
//! A negative control follows, in which some blocks are not freed: Valgrind must report those of Rust, of RocksDB and
//! of kv-env.
//!
//! Not here: memory that grows but stays reachable (resources); Valgrind itself (memcheck); the etcd load.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use kv_tier::HANG_TIMEOUT;
use kv_workloads::recorder::Recorder;
use serde_json::json;
use tokio::time::sleep;

use super::load::{Load, Pace};
use super::memcheck::{self, Report};
use super::schedule::Step;
use super::{grpc, redis, steps};
use crate::clients::kvctl;
use crate::cluster::Cluster;
use crate::cluster::replicas;
use crate::cluster::settings::Settings;
use crate::{http, runs, wait};

const CHECKED_NODE: usize = 1;
/// Valgrind runs one thread at a time, and slowly.
const PACE: Pace = Pace { rate: 5, timeout: HANG_TIMEOUT };
/// Valgrind first translates the program, which takes half a minute of CPU time.
const START_TIMEOUT: Duration = Duration::from_secs(600);
const STEP_INTERVAL: Duration = Duration::from_secs(4);
const STEPS: [Step; 6] = [
    Step::Split(grpc::KEYSPACE),
    Step::Kill { node: 2, downtime: Duration::from_secs(5) },
    Step::Split(redis::KEYSPACE),
    Step::Merge(grpc::KEYSPACE),
    Step::Merge(redis::KEYSPACE),
    Step::Backup,
];
/// Commands of kvctl for features that the load does not use, above all those that run the C++ of kv-env. `DIRECTORY`
/// is temporary, and `SHARD` is the shard of the keyspace `copy`.
const COMMANDS: [&str; 22] = [
    // Ingestion.
    "keyspace create small --range",
    "-k small bench get --keys 6000 --value-bytes 1024 --clients 2 --warm-up 0s --duration 1s --keep",
    "backup create DIRECTORY --only small",
    "backup restore DIRECTORY --rename small=copy",
    "-k copy scan",
    // Blob files, and their garbage. Meanwhile the nodes purge the log of `copy`.
    "keyspace create large --range",
    "-k large bench put --keys 64 --value-bytes 16384 --clients 2 --rate 20 --warm-up 0s --duration 20s --keep",
    "-k large lock name -- true",
    // A snapshot that the checked node receives, and one that it sends.
    "shard remove-replica SHARD --node 1 --force quorum",
    "shard add-learner SHARD --node 1",
    "shard promote SHARD --node 1",
    "shard transfer-leader SHARD --to 1",
    "shard remove-replica SHARD --node 3 --force quorum",
    "shard add-learner SHARD --node 3",
    "shard promote SHARD --node 3",
    // A range tombstone, which a scan skips.
    "-k copy del --all --yes",
    "-k copy scan",
    "redis EVAL return(cjson.encode({cmsgpack.pack(1)})) 0",
    // All files are read and written again.
    "encryption rotate",
    "encryption status --wait",
    "-k large scan",
    "keyspace delete small --yes",
];
/// Metrics of the checked node that show that the commands reached the code that they are meant for.
const EVIDENCE: [&str; 4] = [
    "kv_data_blob_files",
    "kv_data_ingested_files_total",
    "kv_snapshots_installed_total",
    "kv_snapshot_sent_bytes_total",
];
const HTTP_PATHS: [&str; 2] = ["/metrics", "/v1/keyspaces/soak/keys?limit=10"];

/// Runs the check, and writes `leaks.jsonl` and Valgrind's reports to `output`.
pub async fn run(output: &Path) -> Result<()> {
    let checked = output.join("checked");
    let control = output.join("control");
    memcheck::install(&checked, &[])?;
    memcheck::install(&control, &["-DPLANT_LEAKS"])?;
    // With so short a log, a new replica needs a snapshot. With so small a write buffer, a small restore is ingested.
    let lines = [
        "flush_interval = \"5s\"",
        "shutdown_timeout = \"60s\"",
        "log_entries_kept = 2",
        "data_write_buffer = \"4MiB\"",
    ];
    let settings = lines.into_iter().fold(Settings::default().shards(1).encrypted().rare_elections(), Settings::line);
    let mut cluster = Cluster::start(settings).await?;
    // The load has no credentials.
    kvctl::expect(&cluster.endpoints(), &["security", "disable"], 0).await?;
    let redis_addresses = cluster.enable_redis_ports().await?;
    cluster.node_mut(CHECKED_NODE).kill().await?;
    start(&mut cluster, &checked).await?;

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

    start(&mut cluster, &control).await?;
    let planted = stop(&mut cluster, &control).await?;
    println!("control: {planted:?}");
    runs.push(json!({"kind": "memcheck", "control": planted}));
    runs::replace(&output.join("leaks.jsonl"), &runs)?;
    ensure!(
        planted.rust_leaks > 0 && planted.rocksdb_leaks > 0 && planted.env_leaks > 0,
        "Valgrind missed the planted leaks"
    );
    ensure!(tally.is_clean(), "the leak check failed: {tally}");
    cluster.finish_storm().await
}

async fn use_other_features(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(CHECKED_NODE);
    let directory = tempfile::tempdir()?;
    for command in COMMANDS {
        let mut arguments = Vec::new();
        for word in command.split(' ') {
            arguments.push(match word {
                "DIRECTORY" => directory.path().to_string_lossy().into_owned(),
                "SHARD" => cluster.admin().await?.first_shard("copy").await?.to_string(),
                _ => word.to_owned(),
            });
        }
        kvctl::expect(&[node.address()], &Vec::from_iter(arguments.iter().map(String::as_str)), 0).await?;
    }
    for metric in EVIDENCE {
        ensure!(cluster.counter_of_node(CHECKED_NODE, metric).await? > 0, "{metric} is 0");
    }
    for path in HTTP_PATHS {
        let (status, body) = http::get(&node.http_address(), path).await?;
        ensure!(status == 200, "{path} answers {status}: {body}");
    }
    replicas::check_all(cluster, &Recorder::new(0)).await
}

async fn start(cluster: &mut Cluster, directory: &Path) -> Result<()> {
    let node = cluster.node_mut(CHECKED_NODE);
    node.set_binaries(Some(directory.to_owned()));
    node.start().await?;
    wait::until("the checked node to start", START_TIMEOUT, || cluster.ready()).await
}

async fn stop(cluster: &mut Cluster, directory: &Path) -> Result<Report> {
    let status = cluster.node_mut(CHECKED_NODE).stop().await?;
    ensure!(status.success(), "the node stopped with {status}: see {}/report", directory.display());
    Report::read(directory)
}
