//! Benchmarks a data set of ten times the memory budget: reads, writes, scans, write amplification and the time to
//! replace a node.
//!
//! Invariants: after loading, the nodes' data files are continually evicted from the page cache, so that the machine's
//! spare memory does not stand in for the disk.
//!
//! Not here: operating a cluster with much more data (large), the cost of bulk operations (`large_data`).

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kv_client::{Client, Consistency};
use kv_load::{Answer, Chooser, ClusterTarget, Distribution, Mix, Operation, Plan, Target, Workload};
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind, ReplicaRole};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;

use crate::measurements::footprint::{cpu_seconds, pids, resident, watch_memory};
use crate::measurements::versus::run_round;
use crate::record::{LoadSamples, OnDisk, rounded};
use crate::rounds::Rounds;
use crate::shapes::KEY_BYTES;
use crate::smoke::Size;
use crate::storage::{self, BACKGROUND_TIMEOUT, QUIET_INTERVAL, stored_mib, uncached, written_mib};

/// The workloads, with their names in the results.
pub(crate) const LOADS: [(&str, Workload); 3] =
    [(GET, Workload::Get), ("scan", Workload::Scan), ("put", Workload::Put)];
pub(crate) const GET: &str = "get";

/// The size of the values as a multiple of the memory budget.
const DATA_FACTOR: u64 = 10;
/// The baseline's data, which fits in the caches of the smallest budget.
pub(crate) const CACHED_MIB: u64 = 8;
/// Replicas, compactions in progress and logs, as a multiple of the data.
const DISK_FACTOR: u64 = 5;
/// Long values, so that the time goes into data rather than requests.
const VALUE_BYTES: usize = 4096;
const LOAD_BATCH: u64 = 64;
const CLIENTS: usize = 64;
/// A range keyspace, because every scan of a hash keyspace would start with the same cached rows.
const KEYSPACE: &str = "large";
/// Divide the reversed keys evenly among five shards.
const SPLIT_KEYS: [&str; 4] = ["2", "4", "6", "8"];
const SCAN_KEYS: usize = 100;
/// Scans in flight. Their pages together fit the share of the smallest budget for responses.
const SCAN_CLIENTS: usize = 8;
/// Outlasts a write stall during loading.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(60);
const REPAIR_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The node that loses its data, and the id under which it joins again.
pub(crate) const LOST_NODE: usize = 3;
pub(crate) const NEW_NODE_ID: u64 = 4;

/// Reverses each key, which scatters consecutive keys. Loading in key order would need almost no compaction.
#[derive(Clone)]
struct ReversedKeys(ClusterTarget);

impl Target for ReversedKeys {
    type Error = kv_client::Error;

    async fn operate(&self, mut operation: Operation) -> Result<Answer, Self::Error> {
        let reverse = |key: &mut Bytes| *key = key.iter().rev().copied().collect();
        match &mut operation {
            Operation::Get(key)
            | Operation::Put(key, _)
            | Operation::CompareAndSet(key, _)
            | Operation::ReadModifyWrite(key, _)
            | Operation::Scan(key, _) => reverse(key),
            Operation::Batch(entries) => entries.iter_mut().for_each(|(key, _)| reverse(key)),
        }
        self.0.operate(operation).await
    }
}

/// Runs the benchmark on three nodes with `budget_mib` of memory each.
pub(crate) async fn measure(lines: &[String], budget_mib: u64, rounds: Rounds) -> Result<OnDisk> {
    let sets_budget = lines.iter().any(|line| line.trim_start().starts_with("memory_budget"));
    ensure!(!sets_budget, "the data size follows the memory budget: pass --budget-mib instead of --set");
    let data_mib = Size { full: DATA_FACTOR * budget_mib, smoke: 16 }.get();
    storage::check_disk_space(DISK_FACTOR * (data_mib << 20))?;
    let cached_loads = measure_cached(lines, budget_mib, rounds).await?;
    let (mut cluster, client, target) = start(lines, budget_mib).await?;
    let plan = plan(data_mib << 20);
    let pids = pids(&cluster);
    let directories: Vec<PathBuf> = cluster.nodes().map(NodeProcess::data_dir).collect();
    let peak = Mutex::new(resident(&pids)?);
    let mut results = OnDisk { budget_mib, data_mib, cached_loads, ..OnDisk::default() };
    let work = async {
        let started = Instant::now();
        let written_before = written_mib(&pids)?;
        let cpu_before = cpu_seconds(&cluster)?;
        kv_load::load_keys(&plan, &target, LOAD_BATCH, |_| ()).await.context("loading")?;
        results.load_seconds = rounded(started.elapsed().as_secs_f64());
        storage::compactions_finished(&pids, QUIET_INTERVAL).await?;
        results.load_cpu_seconds = rounded(cpu_seconds(&cluster)? - cpu_before);
        results.written_mib = rounded(written_mib(&pids)? - written_before);
        results.stored_mib = rounded(stored_mib(&directories));
        eprintln!("  loaded {data_mib} MiB in {} s; a node wrote {} MiB", results.load_seconds, results.written_mib);
        uncached(&directories, run_loads(&plan, rounds, &target, &pids)).await
    };
    let loads = tokio::select! {
        done = work => done?,
        ended = watch_memory(&pids, &peak) => return Err(ended),
    };
    results.peak_mib = peak.into_inner().unwrap_or_default();
    client.close().await;
    results.replace_seconds = rounded(uncached(&directories, replace_node(&mut cluster)).await?.as_secs_f64());
    eprintln!("  replaced a node in {} s", results.replace_seconds);
    cluster.discard().await?;
    Ok(OnDisk { loads, ..results })
}

/// Measures the baseline.
async fn measure_cached(lines: &[String], budget_mib: u64, rounds: Rounds) -> Result<LoadSamples> {
    let (cluster, client, target) = start(lines, budget_mib).await?;
    let plan = plan(CACHED_MIB << 20);
    kv_load::load_keys(&plan, &target, LOAD_BATCH, |_| ()).await.context("loading the baseline")?;
    let loads = run_loads(&plan, rounds, &target, &pids(&cluster)).await?;
    client.close().await;
    cluster.discard().await?;
    Ok(loads)
}

async fn start(lines: &[String], budget_mib: u64) -> Result<(Cluster, Client, ReversedKeys)> {
    let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(1) };
    let cluster = Cluster::start(settings.line(format!("memory_budget = \"{budget_mib}MiB\""))).await?;
    let keyspace = CreateKeyspaceRequest {
        name: KEYSPACE.to_owned(),
        kind: KeyspaceKind::Range.into(),
        split_keys: SPLIT_KEYS.map(Bytes::from).into(),
        ..CreateKeyspaceRequest::default()
    };
    cluster.admin().await?.create_keyspace(keyspace).await?;
    let client = Client::builder().endpoints(cluster.endpoints()).timeout(CLIENT_TIMEOUT).connect().await?;
    let target = ReversedKeys(ClusterTarget::new(client.keyspace(KEYSPACE), Consistency::Linearizable));
    Ok((cluster, client, target))
}

/// Returns uniform puts and gets over keys whose values total `data_bytes`. The caller sets the durations.
pub(crate) fn plan(data_bytes: u64) -> Plan {
    let keys = data_bytes / VALUE_BYTES as u64;
    Plan {
        mix: Mix::of(Workload::YcsbA, 50),
        chooser: Chooser::new(Distribution::Uniform, keys),
        latest: false,
        clients: CLIENTS,
        keys,
        key_bytes: KEY_BYTES,
        value_bytes: VALUE_BYTES,
        batch: 1,
        page: 1,
        rate: None,
        warm_up: Duration::ZERO,
        duration: Duration::ZERO,
        seed: 1,
    }
}

/// Runs all rounds of one workload before the next, so that the puts' compactions are not charged to reads.
async fn run_loads(base: &Plan, rounds: Rounds, target: &ReversedKeys, pids: &[u32]) -> Result<LoadSamples> {
    let mut loads = LoadSamples::new();
    for (name, workload) in LOADS {
        for round in 0..rounds.count {
            let plan = Plan {
                mix: Mix::of(workload, 0),
                clients: if workload == Workload::Scan { SCAN_CLIENTS } else { base.clients },
                page: SCAN_KEYS,
                warm_up: rounds.warm_up,
                duration: if workload == Workload::Put { rounds.duration } else { rounds.read_duration() },
                seed: 1_000_000 * round,
                ..base.clone()
            };
            let sample = run_round("kv", name, plan, std::slice::from_ref(target), pids).await?;
            loads.entry(name.to_owned()).or_default().push(sample);
        }
    }
    Ok(loads)
}

/// Wipes a node. Returns the time from its restart until it is a voter of every shard.
pub(crate) async fn replace_node(cluster: &mut Cluster) -> Result<Duration> {
    cluster.node_mut(LOST_NODE).kill().await?;
    // Removing gigabytes takes long enough to delay the requests of a concurrent load.
    let directory = cluster.node(LOST_NODE).data_dir();
    tokio::task::spawn_blocking(|| std::fs::remove_dir_all(directory)).await??;
    let started = Instant::now();
    cluster.node_mut(LOST_NODE).start().await?;
    let cluster = &*cluster;
    wait::until("the new node to be a voter of every shard", BACKGROUND_TIMEOUT, || async {
        tokio::time::sleep(REPAIR_POLL_INTERVAL).await;
        for shard in cluster.admin().await?.catalog().await?.shards {
            let replica = shard.replicas.iter().find(|replica| replica.node_id == NEW_NODE_ID);
            let is_voter = replica.is_some_and(|replica| replica.role() == ReplicaRole::Voter);
            ensure!(is_voter, "shard {} has no voter on the new node", shard.shard_id);
        }
        Ok(())
    })
    .await?;
    Ok(started.elapsed())
}
