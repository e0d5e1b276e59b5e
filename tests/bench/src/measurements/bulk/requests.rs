//! The phases that send single requests for random keys of the range keyspace, as fast as the nodes respond.
//!
//! Not here: the checked load at a fixed rate (mixed).

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kv_load::{Chooser, Distribution, Mix, Plan, Workload};

use super::model::{Model, Space};
use super::nodes::Nodes;
use crate::measurements::footprint;
use crate::measurements::versus::run_round;
use crate::results::{Recorder, Results};
use crate::rounds::Rounds;
use crate::sample::Sample;
use crate::storage::uncached;

/// The workloads, with their names in the results.
pub(super) const LOADS: [(&str, Workload); 3] =
    [("get", Workload::Get), ("scan", Workload::Scan), ("put", Workload::Put)];
const CLIENTS: usize = 64;
const SCAN_KEYS: usize = 100;
/// Scans in flight. Their pages together fit the share of the smallest budget for responses.
const SCAN_CLIENTS: usize = 8;
/// The values that the cached gets read.
const CACHED_BYTES: u64 = 4 << 20;

/// Runs all rounds of one workload before the next, so that the puts' compactions are not charged to reads.
pub(super) async fn throughput(nodes: &Nodes, model: &Model, rounds: Rounds, system: &str) -> Result<Results> {
    let mut results = Results::default();
    for (load, workload) in LOADS {
        for round in 0..rounds.count {
            let plan = Plan {
                value_bytes: model.value_bytes() as usize,
                warm_up: rounds.warm_up,
                duration: if workload == Workload::Put { rounds.duration } else { rounds.read_duration() },
                seed: 1_000_000 * round,
                ..plan(workload, model.keys())
            };
            let sample = run_round(system, load, plan, &[nodes.target(Space::Range)], &nodes.pids()).await?;
            sample.record(results.of(load, system));
        }
    }
    Ok(results)
}

/// Records the CPU time of gets of a few keys, and then of all keys without the page cache.
pub(super) async fn get_costs(nodes: &Nodes, model: &Model, duration: Duration, mut rows: Recorder<'_>) -> Result<()> {
    let cached_us = get_cpu_us(nodes, model.keys().min(CACHED_BYTES / model.value_bytes()), duration).await?;
    let disk_us = uncached(&nodes.directories(), get_cpu_us(nodes, model.keys(), duration)).await?;
    rows.add("CPU if cached", "µs", cached_us).add("CPU from disk", "µs", disk_us);
    Ok(())
}

/// Reads the first `keys` keys at random. Returns the CPU time of all nodes per get.
async fn get_cpu_us(nodes: &Nodes, keys: u64, duration: Duration) -> Result<f64> {
    let plan = Plan { warm_up: duration / 2, duration, ..plan(Workload::Get, keys) };
    let report = kv_load::run(plan, &[nodes.target(Space::Range)], &nodes.pids(), |_, _| ()).await?;
    let gets = report.all();
    if let Some(failure) = &gets.failure {
        bail!("{} gets failed, the first with: {failure}", gets.failed);
    }
    ensure!(!gets.latency.is_empty(), "no get began within {duration:?}");
    ensure!(gets.keys == gets.done, "only {} of {} gets found their key", gets.keys, gets.done);
    Ok(Sample::from(&report).nodes_us)
}

/// kv-load spells its keys as the model does. The caller sets the durations.
fn plan(workload: Workload, keys: u64) -> Plan {
    Plan {
        mix: Mix::of(workload, 0),
        chooser: Chooser::new(Distribution::Uniform, keys),
        keys,
        clients: if workload == Workload::Scan { SCAN_CLIENTS } else { CLIENTS },
        page: SCAN_KEYS,
        ..footprint::plan()
    }
}
