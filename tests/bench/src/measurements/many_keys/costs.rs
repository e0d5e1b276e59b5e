//! Measures work whose cost must follow the request, and not the size of the database or of its garbage. Each
//! measurement but that of `FLUSHDB` has a baseline on the same node. Disk reads are not delayed.
//!
//! Not here: rates (rates).

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use kv_client::Keyspace;
use kv_resp::Reply;
use kv_tests::wait;
use tokio::time::{interval, sleep};

use super::LOAD_BATCH;
use super::node::{Node, ROWS};
use crate::measurements::redis::connection::Connection;
use crate::results::{BASELINE, KV, Results};
use crate::shapes::KEY_BYTES;
use crate::smoke::Size;
use crate::storage::{BACKGROUND_TIMEOUT, QUIET_INTERVAL, compactions_finished};

const FINISHED_JOBS: Size<u64> = Size { full: 40_000, smoke: 400 };
/// The jobs that wait in the queue, and that a worker takes at once.
const BACKLOG: u64 = 100;
/// The kernel counts CPU time in steps of 10 ms, so the polls must take much longer.
const POLLING: Size<Duration> = Size { full: Duration::from_secs(1), smoke: Duration::from_millis(100) };

const EXPIRED_KEYS: Size<u64> = Size { full: 20, smoke: 2 };
const SHORT_TTL: Duration = Duration::from_millis(100);
const LONG_TTL: Duration = Duration::from_secs(30 * 24 * 3600);
const BATCHES_IN_FLIGHT: usize = 8;
const EXPIRED_COUNTER: &str = "kv_keys_expired_total";

/// Two periods of the sweep for unreferenced pages.
const IDLE_SECONDS: Size<u64> = Size { full: 30, smoke: 1 };
/// The time between two keys that expire, and between two `SET` commands.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// Measures the CPU time of a poll for a queue's first job, at first and after many jobs were finished.
pub(super) async fn queue(lines: &[String]) -> Result<Results> {
    // A flush would let compactions remove the finished jobs.
    let node = Node::empty(lines, &["flush_interval = \"5m\""]).await?;
    let queue = &node.keyspace;
    let mut results = Results::default();
    push_jobs(queue, 0).await?;
    results.of("queue", BASELINE).add("CPU", "µs", poll_us(&node, 0).await?);
    for first in (0..FINISHED_JOBS.get()).step_by(BACKLOG as usize) {
        push_jobs(queue, first + BACKLOG).await?;
        let jobs: Vec<_> = queue.scan().prefix("job:").limit(BACKLOG as usize).stream().try_collect().await?;
        jobs.into_iter().fold(queue.batch(), |batch, job| batch.delete(job.key)).await?;
    }
    results.of("queue", KV).add("CPU", "µs", poll_us(&node, FINISHED_JOBS.get()).await?);
    results.set_parameter("jobs", FINISHED_JOBS.get() as f64);
    node.stop().await?;
    Ok(results)
}

fn job(number: u64) -> String {
    format!("job:{number:020}")
}

async fn push_jobs(queue: &Keyspace, first: u64) -> Result<()> {
    (first..first + BACKLOG).fold(queue.batch(), |batch, number| batch.put(job(number), "resize")).await?;
    Ok(())
}

/// Fails unless every poll returns the job `first`.
async fn poll_us(node: &Node, first: u64) -> Result<f64> {
    let (began, before, mut polls) = (Instant::now(), node.cpu_seconds()?, 0);
    while began.elapsed() < POLLING.get() {
        let found = node.keyspace.scan().prefix("job:").limit(1).stream().try_next().await?;
        ensure!(found.is_some_and(|entry| entry.key == job(first)), "a poll did not return job {first}");
        polls += 1;
    }
    Ok((node.cpu_seconds()? - before) * 1e6 / f64::from(polls))
}

/// Measures the CPU time to expire a few keys beside many with a long TTL: in one shard, and after a split between them.
pub(super) async fn expiry(lines: &[String], keys: u64) -> Result<Results> {
    let mut node = Node::empty(lines, &[]).await?;
    let batches = stream::iter((0..keys).step_by(LOAD_BATCH as usize)).map(|first| {
        let keys = (first..keys.min(first + LOAD_BATCH)).map(|number| kv_load::key(number, KEY_BYTES));
        keys.fold(node.keyspace.batch(), |batch, key| batch.put_for(key, "session", LONG_TTL)).into_future()
    });
    batches.buffer_unordered(BATCHES_IN_FLIGHT).try_for_each(|_| async { Ok(()) }).await?;
    let mut results = Results::default();
    node.restart().await?;
    results.of("expiry", BASELINE).add("CPU", "ms", expiry_ms(&node).await?);
    let mut admin = node.cluster.admin().await?;
    let shard = admin.first_shard(ROWS).await?;
    admin.split_and_wait(shard, "l").await?;
    node.restart().await?;
    results.of("expiry", KV).add("CPU", "ms", expiry_ms(&node).await?);
    results.set_parameter("expired_keys", EXPIRED_KEYS.get() as f64);
    node.stop().await?;
    Ok(results)
}

/// The node must have expired no key since its start.
async fn expiry_ms(node: &Node) -> Result<f64> {
    let before = node.cpu_seconds()?;
    for number in 0..EXPIRED_KEYS.get() {
        node.keyspace.put(format!("price:{number}"), "42").ttl(SHORT_TTL).await?;
        sleep(WRITE_INTERVAL).await;
    }
    wait::until("the expired keys to be removed", BACKGROUND_TIMEOUT, || async {
        sleep(WRITE_INTERVAL).await;
        let removed = node.cluster.counter_total(EXPIRED_COUNTER).await?;
        ensure!(removed >= EXPIRED_KEYS.get(), "{removed} are");
        Ok(())
    })
    .await?;
    Ok((node.cpu_seconds()? - before) * 1e3)
}

/// Measures the CPU use of a node with a large Redis database: without requests, and with one `SET` a second.
pub(super) async fn idle_redis(node: &Node) -> Result<Results> {
    compactions_finished(&node.pids(), QUIET_INTERVAL).await?;
    let mut connection = Connection::open(node.redis_address()?).await?;
    let mut results = Results::default();
    for system in [BASELINE, KV] {
        let (began, before) = (Instant::now(), node.cpu_seconds()?);
        let mut ticks = interval(WRITE_INTERVAL);
        // The first tick is immediate.
        for _ in 0..=IDLE_SECONDS.get() {
            ticks.tick().await;
            if system == KV {
                connection.ask(&["SET", "heartbeat", "1"]).await?;
            }
        }
        let cores = (node.cpu_seconds()? - before) / began.elapsed().as_secs_f64();
        results.of("idle Redis", system).add("CPU", "% of a core", 100.0 * cores);
    }
    Ok(results)
}

/// Measures the time until `FLUSHDB ASYNC` replies. Fails unless the database is then empty.
pub(super) async fn flush_database(node: &Node) -> Result<Results> {
    let mut connection = Connection::open(node.redis_address()?).await?;
    let began = Instant::now();
    connection.call(&[b"FLUSHDB", b"ASYNC"], BACKGROUND_TIMEOUT).await?;
    let mut results = Results::default();
    results.of("FLUSHDB", KV).add("time", "ms", began.elapsed().as_secs_f64() * 1e3);
    let size = connection.call(&[b"DBSIZE"], BACKGROUND_TIMEOUT).await?;
    ensure!(size == Reply::Integer(0), "DBSIZE replied with {size:?} after FLUSHDB");
    Ok(results)
}
