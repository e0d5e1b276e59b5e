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

use crate::markdown::{header, line, number, spread};
use crate::measurements::footprint::{self, raise, resident};
use crate::record::most;
use crate::rounds::{Rounds, by_row};
use crate::smoke::Size;

const STARTS: Size<u64> = Size { full: 21, smoke: 3 };
const KEYS: u64 = 100_000;
const CLIENTS: usize = 64;
/// The titles of the figures of [`first_writes`], and then of [`overwrites`].
const ROWS: [&str; 6] = [
    "first gRPC write, ms",
    "first Redis write, ms",
    "memory when empty, MiB",
    "peak memory under puts, MiB",
    "puts per second",
    "failed puts",
];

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

/// Returns the results as a Markdown table.
pub(crate) async fn measure(rounds: Rounds) -> Result<String> {
    let memory = column(Storage::Memory, rounds).await?;
    let disk = column(Storage::Disk, rounds).await?;
    let mut table = header(1, &["measure", "`--dev`", "one node on disk"]);
    for ((title, memory), disk) in ROWS.into_iter().zip(memory).zip(disk) {
        line(&mut table, &[title, &spread(&memory, number), &spread(&disk, number)]);
    }
    Ok(table)
}

/// Returns the rounds of each row. The rounds of puts share a node, so that their range shows any growth of its memory.
async fn column(storage: Storage, rounds: Rounds) -> Result<Vec<Vec<f64>>> {
    let starts = Rounds { count: STARTS.get(), ..rounds };
    let starts = starts.repeat(async || with_node(storage, first_writes).await).await?;
    let puts = with_node(storage, async |node| rounds.repeat(async || overwrites(&node, rounds).await).await).await?;
    Ok([by_row(&starts), by_row(&puts)].concat())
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

async fn first_writes(node: Node) -> Result<Vec<f64>> {
    let empty_mib = most(&resident(&node.pids)?);
    node.client.put("key", "value").await?;
    let grpc_ms = node.started.elapsed().as_millis() as f64;
    let mut connection = TcpStream::connect(&node.redis_address).await?;
    connection.write_all(b"SET key value\r\n").await?;
    ensure!(connection.read_u8().await? == b'+', "SET failed");
    Ok(vec![grpc_ms, node.started.elapsed().as_millis() as f64, empty_mib])
}

async fn overwrites(node: &Node, rounds: Rounds) -> Result<Vec<f64>> {
    let targets = [ClusterTarget::new(node.client.keyspace("default"), Consistency::Linearizable)];
    let chooser = Chooser::new(Distribution::Uniform, KEYS);
    let plan = Plan { chooser, keys: KEYS, clients: CLIENTS, duration: rounds.duration, ..footprint::plan() };
    let mut peak = resident(&node.pids)?;
    let sample = |_, _| raise(&mut peak, resident(&node.pids).unwrap_or_default());
    let report = kv_load::run(plan, &targets, &node.pids, sample).await?;
    Ok(vec![most(&peak), report.per_second(report.all().done), report.all().failed as f64])
}
