//! Operates one cluster with data much larger than its memory: a load with splits, a backup, a node replacement and a
//! rolling restart, all under a mixed load. Then verifies every key and compares the replicas.
//!
//! Not here: the cost of each bulk operation on an otherwise idle cluster (`large_data`).

use std::time::Duration;

use anyhow::Result;

use super::model::{Content, Model, Space};
use super::nodes::{Build, Sharding};
use super::runner::Scenario;
use super::steps::Background::MixedLoad;
use super::steps::Measure::{Cpu, PeakMemory, Rate, Shards, Stored, Time};
use super::steps::{Phase, Step};
use crate::results::Results;
use crate::smoke::Size;
use crate::statistics::rounded;
use crate::storage::{MEBIBYTE, check_disk_space};

pub(crate) const NAME: &str = "large";
/// From this size on, both keyspaces outgrow the default split size.
pub(crate) const DEFAULT_GIB: f64 = 10.0;
/// A smaller run is a trial, which shows that the phases work.
pub(crate) const MEASURED_GIB_MIN: f64 = 1.0;
pub(crate) const GIB_MIN: f64 = 0.01;

const BUDGET_MIB: f64 = 512.0;
/// Disk space as a multiple of the data: three replicas, and either the backup or the room that a new replica needs.
const DISK_FACTOR: u64 = 4;
/// Below the default size, shards split at the data's size divided by this, as they do at the default size.
const SPLIT_DIVISOR: u64 = 5;
/// The request rate of the mixed load.
const REQUESTS_PER_SECOND: u32 = 200;
const TRIAL_REQUESTS_PER_SECOND: u32 = 40;
/// A phase counts as hanging after this time, plus that of its data at [`MIB_PER_SECOND_MIN`].
const PHASE_TIMEOUT: Duration = Duration::from_secs(180);
const MIB_PER_SECOND_MIN: f64 = 4.0;
const BASELINE_DURATION: Size<Duration> = Size { full: Duration::from_secs(40), smoke: Duration::from_secs(1) };

fn steps() -> [Step; 9] {
    let of_all_data = &[Time, Rate, Cpu, PeakMemory, Stored, Shards];
    let of_waiting = &[Time, Cpu, PeakMemory, Stored, Shards];
    [
        Step::new(Phase::Load, of_all_data).under(MixedLoad),
        Step::new(Phase::Settle, of_waiting),
        Step::new(Phase::Pause(BASELINE_DURATION.get()), of_waiting).under(MixedLoad),
        Step::new(Phase::Backup, of_all_data).under(MixedLoad),
        Step::new(Phase::VerifyBackup, of_all_data),
        Step::new(Phase::Replace, &[Time, Rate, PeakMemory, Stored, Shards]).under(MixedLoad),
        Step::new(Phase::Restart, &[Time, PeakMemory, Stored, Shards]).under(MixedLoad),
        Step::new(Phase::VerifyKeys, of_all_data),
        Step::new(Phase::CompareReplicas, of_all_data),
    ]
}

/// Runs the benchmark. The failure of a phase is a result, whereas a cluster that cannot start is an error.
pub(crate) async fn measure(lines: &[String], gib: f64) -> Result<Results> {
    let data_bytes = (gib * 1024.0 * MEBIBYTE) as u64;
    check_disk_space(DISK_FACTOR * data_bytes)?;
    let is_trial = gib < MEASURED_GIB_MIN;
    let mut own = vec![
        format!("memory_budget = \"{BUDGET_MIB:.0}MiB\""),
        // The last phase orders the only consistency checks, and runs them at full speed.
        "check_interval = \"0s\"".to_owned(),
        "check_bytes_per_second = 0".to_owned(),
    ];
    // Splits follow the size of the files, and a trial writes too little to cause a flush.
    own.extend(is_trial.then(|| "flush_interval = \"500ms\"".to_owned()));
    let build = Build::new(None, lines, &own)?;
    let model = Model::new(&Space::ALL, Content::Mixed, data_bytes);
    let split_bytes = (gib < DEFAULT_GIB).then_some(data_bytes / SPLIT_DIVISOR);
    let scenario = Scenario {
        mixed_rate: Some(if is_trial { TRIAL_REQUESTS_PER_SECOND } else { REQUESTS_PER_SECOND }),
        memory_limit_mib: Some(BUDGET_MIB),
        phase_timeout: PHASE_TIMEOUT + Duration::from_secs_f64(model.mib() / MIB_PER_SECOND_MIN),
        ..Scenario::new(&build, &model, Sharding::Growing { split_bytes })
    };
    let mut results = scenario.run(&steps()).await?;
    results
        .set_parameter("data_mib", rounded(model.mib()))
        .set_parameter("keys", model.total_keys() as f64)
        .set_parameter("budget_mib", BUDGET_MIB);
    Ok(results)
}
