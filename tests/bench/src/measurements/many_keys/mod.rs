//! Benchmarks single servers whose small keys do not fit their caches: YCSB beside Kvrocks, the operations that read
//! their key from a slow disk, and work whose cost must not follow the size of the database.
//!
//! Invariants: every server holds the same keys, and has the same delay for its disk reads.
//!
//! Not here: a cluster with many keys (`bulk::hundred_million`), large values on disk (`bulk::on_disk`).

mod rates;
mod costs;
mod targets;
mod node;

use std::time::Duration;

use anyhow::Result;
use kv_load::{Chooser, Distribution, Plan};
use kv_tests::faults::bad_disk::BadDisk;

use self::node::Node;
use self::rates::Systems;
use self::targets::RespTarget;
use crate::measurements::footprint;
use crate::measurements::redis::servers::{Program, Servers};
use crate::results::Results;
use crate::rounds::Rounds;
use crate::shapes::KEY_BYTES;
use crate::storage::{QUIET_INTERVAL, check_disk_space, compactions_finished};

pub(crate) const NAME: &str = "many-keys";
/// Fewer keys would fit the caches too well to be published.
pub(crate) const DEFAULT_KEYS: u64 = 2_000_000;

const VALUE_BYTES: usize = 150;
const CALLERS: usize = 64;
const BUDGET_MIB: u32 = 256;
const READ_DELAY: Duration = Duration::from_micros(500);
const LOAD_BATCH: u64 = 1000;
/// Three servers with their logs and compactions in progress.
const DISK_BYTES_PER_KEY: u64 = 1500;
const KVROCKS: &str = "kvrocks";

/// Runs the benchmark.
pub(crate) async fn measure(lines: &[String], keys: u64, rounds: Rounds, kvrocks: Option<Program>) -> Result<Results> {
    check_disk_space(DISK_BYTES_PER_KEY * keys)?;
    let directory = tempfile::Builder::new().prefix("kv-bench-disk-").tempdir()?;
    let disk = BadDisk::new(directory.path())?;
    let plan = Plan {
        chooser: Chooser::new(Distribution::Uniform, keys),
        clients: CALLERS,
        keys,
        key_bytes: KEY_BYTES,
        value_bytes: VALUE_BYTES,
        ..footprint::plan()
    };
    let mut results = Results::default();

    eprintln!("loading {keys} keys into each server");
    let native = Node::with_range_keyspace(lines, &plan, &disk).await?;
    let redis = Node::with_redis_database(lines, &plan, &disk).await?;
    let mut peer = None;
    if let Some(program) = kvrocks {
        results.set_name(KVROCKS, &program.version);
        peer = Some(start_kvrocks(program, &plan, &disk).await?);
    }
    let systems = Systems { native: &native, redis: &redis, kvrocks: peer.as_ref(), disk: &disk };
    disk.delay_table_reads(READ_DELAY)?;
    results.merge(systems.ycsb(&plan, rounds).await?);
    results.merge(systems.operations(&plan, rounds).await?);
    disk.disarm()?;
    native.stop().await?;
    if let Some(peer) = peer {
        peer.stop().await?;
    }

    results.merge(rounds.repeat(async || costs::queue(lines).await).await?);
    results.merge(costs::expiry(lines, keys).await?);
    // By now, the Redis database has long finished the background work that its writes caused.
    results.merge(costs::idle_redis(&redis).await?);
    results.merge(costs::flush_database(&redis).await?);
    redis.stop().await?;
    results
        .set_parameter("keys", keys as f64)
        .set_parameter("value_bytes", VALUE_BYTES as f64)
        .set_parameter("callers", CALLERS as f64)
        .set_parameter("budget_mib", BUDGET_MIB)
        .set_parameter("delay_us", READ_DELAY.as_micros() as f64);
    Ok(results)
}

async fn start_kvrocks(program: Program, plan: &Plan, disk: &BadDisk) -> Result<Servers> {
    let server = Servers::start(&program.limited_kvrocks(BUDGET_MIB, disk.library()), 0).await?;
    kv_load::load_keys(plan, &RespTarget::connect(server.address()).await?, LOAD_BATCH, |_| ()).await?;
    compactions_finished(&server.pids(), QUIET_INTERVAL).await?;
    Ok(server)
}
