//! Benchmarks write latency during repeated shard splits, for keys that move to the new shard and keys that stay.
//!
//! Not here: correctness (`tests/tests/cluster/splits.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use kv_client::Keyspace;
use kv_client::latest::admin::{CreateKeyspaceRequest, KeyspaceKind, ListActionsRequest, SplitShardRequest};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;

use crate::results::{KV, Results};
use crate::smoke::Size;

/// The number of splits.
const SPLITS: Size<u64> = Size { full: 100, smoke: 3 };
/// The number of slowest splits that are printed.
const SLOWEST_REPORTED: usize = 3;
/// Keys between two split points.
const KEYS: u64 = 1_000;
/// Half write keys that move, and half keys that stay. They keep the nodes busy without saturating the CPUs, which
/// would distort latencies.
const WRITERS: u64 = 16;
/// Each writer's delay between writes.
const WRITE_INTERVAL: Duration = Duration::from_millis(5);
/// The delay before each split.
const SPLIT_INTERVAL: Duration = Duration::from_millis(200);

/// A write: whether its key moves with the next split, when it began, and how long it took.
type Write = (bool, Instant, Duration);

fn key(number: u64) -> String {
    format!("{number:012}")
}

/// Runs the benchmark.
pub(crate) async fn measure(lines: &[String]) -> Result<Results> {
    let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(0) };
    let cluster = Cluster::start(settings).await?;
    let client = cluster.client().await?;
    let admin = client.admin().latest();
    let kind = KeyspaceKind::Range.into();
    admin.create_keyspace(CreateKeyspaceRequest { name: "cut".into(), kind, ..Default::default() }).await?;
    let round = Arc::new(AtomicU64::new(1));
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        writers.spawn(write(client.keyspace("cut"), writer, Arc::clone(&round), Arc::clone(&stop)));
    }
    let mut shard_id = client.keyspace("cut").routes().await?.shards().first().context("it has a shard")?.shard().0;
    let mut cuts = Vec::new();
    for number in 1..=SPLITS.get() {
        round.store(number, Ordering::Relaxed);
        tokio::time::sleep(SPLIT_INTERVAL).await;
        let begun = Instant::now();
        let at = key(number * KEYS).into();
        let action = admin.split_shard(SplitShardRequest { shard_id, at, epoch: 0 }).await?.action;
        let action = action.context("a split is an action")?;
        while admin
            .list_actions(ListActionsRequest { running: true })
            .await?
            .actions
            .iter()
            .any(|one| one.action_id == action.action_id)
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        cuts.push((begun, Instant::now()));
        shard_id = action.new_shard_id;
    }
    stop.store(true, Ordering::Relaxed);
    let mut writes: Vec<Write> = Vec::new();
    while let Some(written) = writers.join_next().await {
        writes.extend(written??);
    }
    client.close().await;
    cluster.discard().await?;
    report_slowest(&writes, &cuts);
    // Baseline: an equally long period just before each split.
    let calm: Vec<_> =
        cuts.iter().map(|(begun, ended)| (*begun - (*ended - *begun).min(SPLIT_INTERVAL), *begun)).collect();
    let mut results = Results::default();
    results.set_parameter("splits", SPLITS.get() as f64);
    for (system, periods, moves) in
        [("before the split", &calm, true), ("the key moves", &cuts, true), ("the key stays", &cuts, false)]
    {
        let slowest = periods.iter().map(|period| longest(&writes, *period, moves)).collect();
        results.of("slowest put", system).add_percentiles("ms", slowest)?;
    }
    let seconds = cuts.first().context("no splits were recorded")?.0.elapsed().as_secs_f64();
    results.of("put", KV).add("throughput", "/s", writes.len() as f64 / seconds);
    Ok(results)
}

/// Prints the numbers of the splits with the longest pauses. A number that recurs between runs is not noise.
fn report_slowest(writes: &[Write], splits: &[(Instant, Instant)]) {
    let mut pauses: Vec<(u64, f64)> = (1..).zip(splits.iter().map(|split| longest(writes, *split, true))).collect();
    pauses.sort_unstable_by(|(_, one), (_, other)| other.total_cmp(one));
    for (number, pause_ms) in pauses.into_iter().take(SLOWEST_REPORTED) {
        eprintln!("  split {number} paused writes for {pause_ms:.1} ms");
    }
}

/// Returns the latency in milliseconds of the slowest write in flight during a period.
fn longest(writes: &[Write], (begun, ended): (Instant, Instant), moves: bool) -> f64 {
    let during = writes.iter().filter(|(moved, at, took)| *moved == moves && *at < ended && *at + *took > begun);
    during.map(|(_, _, took)| took.as_secs_f64() * 1e3).fold(0.0, f64::max)
}

async fn write(keys: Keyspace, writer: u64, round: Arc<AtomicU64>, stop: Arc<AtomicBool>) -> Result<Vec<Write>> {
    let moves = writer.is_multiple_of(2);
    let mut written = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let first = (round.load(Ordering::Relaxed) - u64::from(!moves)) * KEYS;
        let begun = Instant::now();
        keys.put(key(first + (written.len() as u64 * 37 + writer) % KEYS), [b'v'; 128]).await?;
        written.push((moves, begun, begun.elapsed()));
        tokio::time::sleep(WRITE_INTERVAL).await;
    }
    Ok(written)
}
