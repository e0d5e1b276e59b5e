//! Benchmarks a data set of ten times the memory budget: reads, writes, scans, write amplification and the time to
//! replace a node.
//!
//! Not here: operating a cluster with much more data (large), the cost of bulk operations (`large_data`).

use anyhow::{Result, ensure};

use super::model::{Content, Model, Space};
use super::nodes::{Build, Sharding};
use super::runner::Scenario;
use super::steps::Background::Eviction;
use super::steps::Measure::{Cpu, PeakMemory, Rate, Stored, Time, WriteAmplification};
use super::steps::{Phase, Step};
use crate::results::{KV, Results};
use crate::rounds::Rounds;
use crate::smoke::Size;
use crate::storage::check_disk_space;

/// The size of the values as a multiple of the memory budget.
const DATA_FACTOR: u64 = 10;
/// The baseline's data, which fits in the caches of the smallest budget.
const CACHED_MIB: u64 = 8;
/// Replicas, compactions in progress and logs, as a multiple of the data.
const DISK_FACTOR: u64 = 5;
const SHARDS: u64 = 5;

/// Runs the benchmark on three nodes with `budget_mib` of memory each.
pub(crate) async fn measure(lines: &[String], budget_mib: u64, rounds: Rounds) -> Result<Results> {
    let sets_budget = lines.iter().any(|line| line.trim_start().starts_with("memory_budget"));
    ensure!(!sets_budget, "the data size follows the memory budget: pass --budget-mib instead of --set");
    let data_mib = Size { full: DATA_FACTOR * budget_mib, smoke: 16 }.get();
    check_disk_space(DISK_FACTOR * (data_mib << 20))?;
    let build = Build::new(None, lines, &[format!("memory_budget = \"{budget_mib}MiB\"")])?;
    let cached: &[Step] = &[Step::new(Phase::Load, &[]), Step::new(Phase::Requests(rounds), &[])];
    let requests = Step::new(Phase::Requests(rounds), &[PeakMemory]).under(Eviction);
    let on_disk = &[
        Step::new(Phase::Load, &[Time, Rate, Cpu, WriteAmplification, Stored]).settled().verified(),
        Step { name: "load and requests", keeps_peak: true, ..requests },
        Step::new(Phase::Replace, &[Time, Rate]).under(Eviction),
    ];
    let mut results = Results::default();
    for (system, mib, steps) in [("cached", CACHED_MIB, cached), (KV, data_mib, on_disk)] {
        // A range keyspace, because every scan of a hash keyspace would start with the same cached rows.
        let model = Model::new(&[Space::Range], Content::Medium, mib << 20);
        results.merge(Scenario { system, ..Scenario::new(&build, &model, Sharding::Even(SHARDS)) }.run(steps).await?);
        // As in the rest of the standard set, a failed attempt is repeated and not published.
        ensure!(results.failures.is_empty(), "{}", results.failures.join("; "));
    }
    results
        .set_parameter("budget_mib", budget_mib as f64)
        .set_parameter("data_mib", data_mib as f64)
        .set_parameter("cached_mib", CACHED_MIB as f64);
    Ok(results)
}
