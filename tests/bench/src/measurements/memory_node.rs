//! Benchmarks `kv-node --dev`: the time from starting the process to its first writes, and its memory under overwrites.
//!
//! Not here: the memory of durable nodes (`footprint`).

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kv_client::Consistency;
use kv_load::{Chooser, ClusterTarget, Distribution, Plan};
use kv_tests::servers::dev_node::DevNode;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::markdown::{header, line};
use crate::measurements::footprint::{self, raise, resident};
use crate::record::{most, whole};
use crate::smoke::Size;

const STARTS: Size<usize> = Size { full: 21, smoke: 3 };
const KEYS: u64 = 100_000;
const CLIENTS: usize = 64;

/// The load runs in consecutive periods, whose peaks show whether memory use keeps growing.
const PERIODS: u32 = 3;
const PERIOD_DURATION: Size<Duration> = Size { full: Duration::from_secs(20), smoke: Duration::from_secs(1) };

/// Returns the results as a Markdown table.
pub(crate) async fn measure() -> Result<String> {
    let mut table = header(2, &["measure", "result"]);
    first_writes(&mut table).await?;
    overwrites(&mut table).await?;
    Ok(table)
}

async fn first_writes(table: &mut String) -> Result<()> {
    let mut grpc = Vec::new();
    let mut redis = Vec::new();
    for _ in 0..STARTS.get() {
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
        let (median, slowest) = times.get(STARTS.get() / 2).zip(times.last()).context("no start was measured")?;
        let result = format!("median {} ms, slowest {} ms", median.as_millis(), slowest.as_millis());
        line(table, &[format!("first {protocol} write"), result]);
    }
    Ok(())
}

async fn overwrites(table: &mut String) -> Result<()> {
    let node = DevNode::start(&mut DevNode::command()?).await?;
    let pids = [node.process.id().context("the node has exited")?];
    line(table, &["memory, empty", &format!("{:.0} MiB", most(&resident(&pids)?))]);
    let client = node.client().await?;
    let targets = [ClusterTarget::new(client.keyspace("default"), Consistency::Linearizable)];
    for period in 1..=PERIODS {
        let chooser = Chooser::new(Distribution::Uniform, KEYS);
        let plan = Plan { chooser, keys: KEYS, clients: CLIENTS, duration: PERIOD_DURATION.get(), ..footprint::plan() };
        let mut peak = [0.0];
        let sample = |_, _| raise(&mut peak, resident(&pids).unwrap_or_default());
        let stats = kv_load::run(plan, &targets, &pids, sample).await?.all();
        let result = format!("{:.0} MiB; {} puts, {} failed", most(&peak), whole(stats.done as f64), stats.failed);
        line(table, &[format!("peak memory, period {period}"), result]);
    }
    Ok(())
}
