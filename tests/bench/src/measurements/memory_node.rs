//! Benchmarks `kv-node --dev`: the time from starting the process to its first writes, and its memory under overwrites.
//! The baseline is a single node with a data directory.
//!
//! Not here: the memory of a cluster (`footprint`).

use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use kv_client::{Client, Consistency};
use kv_load::{Chooser, ClusterTarget, Distribution, Plan};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::ports::free_port;
use kv_tests::servers::dev_node::DevNode;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::measurements::footprint::{self, raise, resident};
use crate::results::{BASELINE, FAILED, KV, Results};
use crate::rounds::Rounds;
use crate::smoke::Size;
use crate::statistics::{median, most};

const STARTS: Size<u64> = Size { full: 21, smoke: 3 };
const KEYS: u64 = 100_000;
const CLIENTS: usize = 64;

#[derive(Clone, Copy)]
enum Storage {
    Memory,
    Disk,
}

/// The handles of a running node.
struct Node {
    client: Client,
    redis_address: String,
    pids: Vec<u32>,
    started: Instant,
}

/// The measurements of one start. The times count from the start of the process.
struct Start {
    grpc_ms: f64,
    redis_ms: f64,
    empty_mib: f64,
}

/// Runs the benchmark. The rounds of puts share a node, so that their range shows any growth of its memory.
pub(crate) async fn measure(rounds: Rounds) -> Result<Results> {
    let mut results = Results::default();
    for (system, storage) in [(KV, Storage::Memory), (BASELINE, Storage::Disk)] {
        let mut starts = Vec::new();
        for _ in 0..STARTS.get() {
            starts.push(with_node(storage, first_writes).await?);
        }
        let (grpc_ms, redis_ms): (Vec<_>, Vec<_>) = starts.iter().map(|start| (start.grpc_ms, start.redis_ms)).unzip();
        for (load, times) in [("first gRPC write", grpc_ms), ("first Redis write", redis_ms)] {
            results
                .of(load, system)
                .add(&format!("median of {} starts", times.len()), "ms", median(times.iter().copied()))
                .add("slowest start", "ms", most(&times));
        }
        results.of("empty", system).add("memory", "MiB", median(starts.iter().map(|start| start.empty_mib)));
        let puts = async |node| rounds.repeat(async || overwrites(system, &node, rounds).await).await;
        results.merge(with_node(storage, puts).await?);
    }
    Ok(results)
}

/// Runs `work` on a new node.
async fn with_node<T>(storage: Storage, work: impl AsyncFnOnce(Node) -> Result<T>) -> Result<T> {
    let started = Instant::now();
    match storage {
        Storage::Memory => {
            let mut node = DevNode::start(&mut DevNode::command()?).await?;
            let pids = vec![node.process.id().context("the node has exited")?];
            let redis_address = node.redis.clone();
            let result = work(Node { client: node.client().await?, redis_address, pids, started }).await?;
            node.process.kill().await?;
            Ok(result)
        }
        Storage::Disk => {
            let redis_address = format!("127.0.0.1:{}", free_port()?);
            let settings = Settings::default().nodes(1).shards(1).line(format!("redis_listen = {redis_address:?}"));
            let cluster = Cluster::start(settings).await?;
            let pids = footprint::pids(&cluster);
            let result = work(Node { client: cluster.client().await?, redis_address, pids, started }).await?;
            cluster.discard().await?;
            Ok(result)
        }
    }
}

async fn first_writes(node: Node) -> Result<Start> {
    let empty_mib = most(&resident(&node.pids)?);
    node.client.put("key", "value").await?;
    let grpc_ms = node.started.elapsed().as_millis() as f64;
    let mut connection = TcpStream::connect(&node.redis_address).await?;
    connection.write_all(b"SET key value\r\n").await?;
    ensure!(connection.read_u8().await? == b'+', "SET failed");
    Ok(Start { grpc_ms, redis_ms: node.started.elapsed().as_millis() as f64, empty_mib })
}

async fn overwrites(system: &str, node: &Node, rounds: Rounds) -> Result<Results> {
    let targets = [ClusterTarget::new(node.client.keyspace("default"), Consistency::Linearizable)];
    let chooser = Chooser::new(Distribution::Uniform, KEYS);
    let plan = Plan { chooser, keys: KEYS, clients: CLIENTS, duration: rounds.duration, ..footprint::plan() };
    let mut peak = resident(&node.pids)?;
    let sample = |_, _| raise(&mut peak, resident(&node.pids).unwrap_or_default());
    let report = kv_load::run(plan, &targets, &node.pids, sample).await?;
    let puts = report.all();
    let mut results = Results::default();
    results
        .of("put", system)
        .add("peak memory", "MiB", most(&peak))
        .add("count", "", puts.done as f64)
        .add("throughput", "/s", report.per_second(puts.done))
        .add(FAILED, "", puts.failed as f64);
    Ok(results)
}
