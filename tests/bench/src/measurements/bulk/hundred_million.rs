//! Operates one cluster with a hundred million small keys: a load with splits, a saturating load from disk, a backup,
//! a crash and a node replacement. Then verifies every key and compares the replicas. The long tier runs it too.
//!
//! Not here: many gigabytes in larger values (large), the cost of single operations on small keys (`many_keys`).

use std::time::{Duration, Instant};

use anyhow::Result;
use serde_json::json;

use super::mixed::CALLERS;
use super::model::{Content, Model, Space, TINY_BYTES};
use super::nodes::{Build, Sharding};
use super::runner::Scenario;
use super::steps::Background::{Eviction, MixedLoad};
use super::steps::Measure::{Cpu, KeyRate, PeakMemory, Shards, Stored, Time};
use super::steps::{Phase, Step};
use crate::results::Results;
use crate::storage::check_disk_space;

pub(crate) const NAME: &str = "hundred-million";
pub(crate) const DEFAULT_KEYS: u64 = 100_000_000;
/// A smaller run is a trial, which shows that the phases work and keeps its waits short.
pub(crate) const MEASURED_KEYS_MIN: u64 = 10_000_000;
/// Fewer keys would not make both keyspaces split.
pub(crate) const KEYS_MIN: u64 = 200_000;

const BUDGET_MIB: f64 = 1024.0;
/// A key takes about 50 bytes in the bottom level of a replica. This allows for three replicas with their upper levels
/// and compactions in progress, and for the backup.
const DISK_BYTES_PER_KEY: u64 = 290;
/// For the Raft logs, and the free space below which a node refuses writes.
const DISK_BYTES_FIXED: u64 = 2 << 30;
/// Shards split at this size for each key of the run, so that each keyspace ends with a few shards at any size.
const SPLIT_BYTES_PER_KEY: u64 = 10;
/// The request rate of the mixed load.
const REQUESTS_PER_SECOND: u32 = 200;
/// The length of the phases that only serve requests.
const SERVING_DURATION: Duration = Duration::from_secs(60);
const TRIAL_SERVING_DURATION: Duration = Duration::from_secs(3);
/// The time for which the killed node stays down.
const DOWNTIME: Duration = Duration::from_secs(20);
const TRIAL_DOWNTIME: Duration = Duration::from_secs(2);
/// A phase counts as hanging after this time, plus that of all keys at [`KEYS_PER_SECOND_MIN`].
const PHASE_TIMEOUT: Duration = Duration::from_secs(300);
const KEYS_PER_SECOND_MIN: u64 = 15_000;

/// Only the saturating load writes keys that expire, because the backup must have an exact number of keys.
fn steps(is_trial: bool) -> [Step; 10] {
    let of_all_keys = &[Time, KeyRate, Cpu, PeakMemory, Stored, Shards];
    let of_waiting = &[Time, Cpu, PeakMemory, Stored, Shards];
    let (serving, downtime) =
        if is_trial { (TRIAL_SERVING_DURATION, TRIAL_DOWNTIME) } else { (SERVING_DURATION, DOWNTIME) };
    [
        Step::new(Phase::Load, of_all_keys).under(MixedLoad),
        Step::new(Phase::Settle, of_waiting),
        Step::new(Phase::Pause(serving), of_waiting).under(MixedLoad),
        Step::new(Phase::Saturate(serving), of_waiting).under(Eviction),
        Step::new(Phase::Backup, of_all_keys).under(MixedLoad),
        Step::new(Phase::VerifyBackup, of_all_keys),
        Step::new(Phase::Crash(downtime), &[Time, PeakMemory, Stored, Shards]).under(MixedLoad),
        Step::new(Phase::Replace, &[Time, KeyRate, PeakMemory, Stored, Shards]).under(MixedLoad),
        Step::new(Phase::VerifyKeys, of_all_keys),
        Step::new(Phase::CompareReplicas, of_all_keys),
    ]
}

/// Runs the benchmark. The failure of a phase is a result, whereas a cluster that cannot start is an error.
pub(crate) async fn measure(lines: &[String], keys: u64) -> Result<Results> {
    check_disk_space(DISK_BYTES_FIXED + DISK_BYTES_PER_KEY * keys)?;
    let is_trial = keys < MEASURED_KEYS_MIN;
    let mut own = vec![
        format!("memory_budget = \"{BUDGET_MIB:.0}MiB\""),
        // The last phase orders the only consistency checks, and runs them at full speed.
        "check_interval = \"0s\"".to_owned(),
        "check_bytes_per_second = 0".to_owned(),
    ];
    // Splits follow the size of the files, and a trial writes too little to cause a flush.
    own.extend(is_trial.then(|| "flush_interval = \"500ms\"".to_owned()));
    let build = Build::new(None, lines, &own)?;
    let model = Model::new(&Space::ALL, Content::Tiny, keys * TINY_BYTES as u64);
    let scenario = Scenario {
        mixed_rate: Some(REQUESTS_PER_SECOND),
        has_ttls: true,
        memory_limit_mib: Some(BUDGET_MIB),
        phase_timeout: PHASE_TIMEOUT + Duration::from_secs(keys / KEYS_PER_SECOND_MIN),
        ..Scenario::new(&build, &model, Sharding::Growing { split_bytes: Some(SPLIT_BYTES_PER_KEY * keys) })
    };
    let began = Instant::now();
    let mut results = scenario.run(&steps(is_trial)).await?;
    let (seconds, read_back) = (began.elapsed().as_secs(), model.verified_keys());
    kv_tests::runs::record(NAME, json!({"seconds": seconds, "keys": model.total_keys(), "read_back": read_back}))?;
    results
        .set_parameter("keys", model.total_keys() as f64)
        .set_parameter("value_bytes", TINY_BYTES as f64)
        .set_parameter("budget_mib", BUDGET_MIB)
        .set_parameter("rate", REQUESTS_PER_SECOND)
        .set_parameter("callers", CALLERS as f64);
    Ok(results)
}
