//! Benchmarks `kv-node --dev`: the time from starting the process to its first writes, and its memory under overwrites.
//!
//! Not here: the memory of durable nodes (`footprint`).

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kv_client::Consistency;
use kv_load::{Chooser, ClusterTarget, Distribution, Plan};
use kv_tests::dev_node::DevNode;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::footprint::{self, raise, resident};

const STARTS: usize = 21;
const KEYS: u64 = 100_000;
const CLIENTS: usize = 64;

/// The load runs in consecutive periods, whose peaks show whether memory use keeps growing.
const PERIODS: u32 = 3;
const PERIOD_DURATION: Duration = Duration::from_secs(20);

/// Measures and prints the results.
pub(crate) async fn measure() -> Result<()> {
    first_writes().await?;
    overwrites().await
}

async fn first_writes() -> Result<()> {
    let mut grpc = Vec::new();
    let mut redis = Vec::new();
    for _ in 0..STARTS {
        let start = Instant::now();
        let mut node = DevNode::start(&mut DevNode::command()?).await?;
        node.client().await?.put("key", "value").await?;
        grpc.push(start.elapsed());
        let mut connection = TcpStream::connect(&node.redis).await?;
        connection.write_all(b"SET key value\r\n").await?;
        ensure!(connection.read_u8().await? == b'+', "SET failed");
        redis.push(start.elapsed());
        node.process.kill().await?;
    }
    for (protocol, mut times) in [("gRPC", grpc), ("Redis", redis)] {
        times.sort_unstable();
        let (median, slowest) = times.get(STARTS / 2).zip(times.last()).context("no start was measured")?;
        println!("first {protocol} write: median {median:.0?}, slowest {slowest:.0?} of {STARTS} starts");
    }
    Ok(())
}

async fn overwrites() -> Result<()> {
    let node = DevNode::start(&mut DevNode::command()?).await?;
    let pids = [node.process.id().context("the node has exited")?];
    println!("empty: {:?} MiB resident", resident(&pids)?);
    let client = node.client().await?;
    let targets = [ClusterTarget::new(client.keyspace("default"), Consistency::Linearizable)];
    for period in 1..=PERIODS {
        let chooser = Chooser::new(Distribution::Uniform, KEYS);
        let plan = Plan { chooser, keys: KEYS, clients: CLIENTS, duration: PERIOD_DURATION, ..footprint::plan() };
        let mut peak = [0.0];
        let sample = |_, _| raise(&mut peak, resident(&pids).unwrap_or_default());
        let stats = kv_load::run(plan, &targets, &pids, sample).await?.all();
        println!("period {period}: {} puts, {} failed, at most {peak:?} MiB resident", stats.done, stats.failed);
    }
    Ok(())
}
