//! Benchmarks bulk operations on small and on large values: load, overwrite, backup, restore, node replacement and
//! range deletion, and gets from disk. Optionally runs the same phases on another build, and the load on Kvrocks.
//!
//! Not here: throughput and latency on data larger than memory (`on_disk`).

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

use super::meter::{Counters, Reading, Settling};
use super::model::{Content, Model, Space};
use super::nodes::{Build, Sharding};
use super::runner::{Scenario, bounded, default_timeout};
use super::steps::Background::ColdStart;
use super::steps::Measure::{CpuPerReplica, PeakMemory, Rate, StoredPerPeer, StoredPerValue, Time, WriteAmplification};
use super::steps::{Phase, Step};
use crate::measurements::footprint::high_water_mib;
use crate::measurements::redis::servers::{Program, Servers};
use crate::results::{BASELINE, KV, Recorder, Results};
use crate::storage::{QUIET_INTERVAL, check_disk_space};

pub(crate) const NAME: &str = "large-data";
pub(crate) const DEFAULT_MIB: u64 = 1024;
/// A smaller run is a trial, which shows that the phases work and keeps its waits short.
pub(crate) const MEASURED_MIB_MIN: u64 = 128;

/// Disk space in percent of the data: three replicas with compactions in progress, and for all phases also the
/// overwritten values, a replica in transit and the backup.
const LOAD_DISK_PERCENT: u64 = 350;
const PHASES_DISK_PERCENT: u64 = 600;
/// Has the nodes' default flush interval.
const SETTLING: Settling = Settling { flush_interval: Duration::from_secs(30), quiet_interval: QUIET_INTERVAL };
const TRIAL_SETTLING: Settling =
    Settling { flush_interval: Duration::from_millis(250), quiet_interval: Duration::from_millis(500) };
const GET_DURATION: Duration = Duration::from_secs(5);
const TRIAL_GET_DURATION: Duration = Duration::from_millis(400);
const KVROCKS: &str = "kvrocks";

/// A data set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Values {
    /// 1 KiB of compressible text
    Small,
    /// 32 KiB of base64
    Large,
}

/// A phase that `--phases` can select.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Selectable {
    /// Always runs
    Load,
    Get,
    Replace,
    Overwrite,
    Backup,
    Restore,
    /// Includes reading the first key afterwards
    Delete,
}

/// Returns whether a phase is selected, or needed by one that is. An empty selection means all phases.
fn runs(selected: &[Selectable], phase: Selectable) -> bool {
    let has = |phase| selected.is_empty() || selected.contains(&phase);
    match phase {
        Selectable::Load => true,
        Selectable::Backup => has(phase) || has(Selectable::Restore),
        // The backup's snapshot would slow down a deletion on the first cluster.
        Selectable::Restore => has(phase) || (has(Selectable::Backup) && has(Selectable::Delete)),
        Selectable::Get | Selectable::Replace | Selectable::Overwrite | Selectable::Delete => has(phase),
    }
}

/// The other build of a comparison.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Baseline<'a> {
    pub(crate) name: &'a str,
    /// Contains kv-node and kvctl.
    pub(crate) directory: &'a Path,
}

/// The options from the command line.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Options<'a> {
    /// Further lines of every node's configuration file.
    pub(crate) lines: &'a [String],
    /// The size of the large values. The small ones have half of it.
    pub(crate) data_mib: u64,
    /// The size of a second load of large values.
    pub(crate) larger_mib: Option<u64>,
    /// `None` selects both data sets.
    pub(crate) values: Option<Values>,
    /// Empty selects all phases.
    pub(crate) phases: &'a [Selectable],
    pub(crate) baseline: Option<Baseline<'a>>,
}

impl Options<'_> {
    pub(crate) fn is_trial(&self) -> bool {
        self.data_mib < MEASURED_MIB_MIN
    }

    fn settling(&self) -> Settling {
        if self.is_trial() { TRIAL_SETTLING } else { SETTLING }
    }

    /// Describes the build in `directory`, or this build.
    fn build(&self, directory: Option<&Path>) -> Result<Build> {
        let flush_interval = format!("flush_interval = \"{}ms\"", self.settling().flush_interval.as_millis());
        // A consistency check would charge its reads to whichever phase is running.
        Build::new(directory, self.lines, &[flush_interval, "check_interval = \"0s\"".to_owned()])
    }

    /// The backup is the last step on its cluster, because its snapshot stays pinned for a while, and writes copy the
    /// old values meanwhile.
    fn steps(&self) -> Vec<Step> {
        let get_duration = if self.is_trial() { TRIAL_GET_DURATION } else { GET_DURATION };
        let replace = Step::new(Phase::Replace, &[Rate, StoredPerPeer]).under(ColdStart).settled().verified();
        let all = [
            (Selectable::Load, write_step(Phase::Load)),
            (Selectable::Get, Step::new(Phase::Get(get_duration), &[])),
            (Selectable::Replace, replace),
            (Selectable::Overwrite, write_step(Phase::Overwrite)),
            (Selectable::Backup, Step::new(Phase::Backup, &[Rate]).under(ColdStart)),
            (Selectable::Restore, write_step(Phase::Restore)),
            (Selectable::Delete, Step::new(Phase::Delete, &[Time])),
            // The first key is read before the deletion is verified, so that compactions get no time to help it.
            (Selectable::Delete, Step::new(Phase::FirstKey, &[Time]).verified()),
        ];
        all.into_iter().filter(|(phase, _)| runs(self.phases, *phase)).map(|(_, step)| step).collect()
    }
}

fn write_step(phase: Phase) -> Step {
    Step::new(phase, &[Rate, CpuPerReplica, WriteAmplification, PeakMemory, StoredPerValue]).settled().verified()
}

/// Runs one round. The failure of a phase is a result, whereas a cluster that cannot start is an error.
pub(crate) async fn measure(options: &Options<'_>, kvrocks: Option<Program>) -> Result<Results> {
    let larger_percent = LOAD_DISK_PERCENT * options.larger_mib.unwrap_or(0);
    check_disk_space((larger_percent.max(PHASES_DISK_PERCENT * options.data_mib) << 20) / 100)?;
    let mut results = Results::default();
    let mut builds = vec![(KV, options.build(None)?)];
    if let Some(baseline) = options.baseline {
        results.set_name(BASELINE, baseline.name);
        builds.push((BASELINE, options.build(Some(baseline.directory))?));
    }
    let kvrocks = kvrocks.map(Program::unsynced_kvrocks);
    for (values, name, content, mib, larger_mib) in [
        (Values::Small, "small", Content::Small, options.data_mib / 2, None),
        (Values::Large, "large", Content::Large, options.data_mib, options.larger_mib),
    ] {
        if options.values.is_some_and(|only| only != values) {
            continue;
        }
        let (prefix, settling) = (&format!("{name} values: "), options.settling());
        let model = |mib: u64| Model::new(&[Space::Range], content, mib << 20);
        results.set_parameter(&format!("{name}_keys"), model(mib).keys() as f64);
        results.set_parameter(&format!("{name}_mib"), mib as f64);
        let mut clusters = vec![(mib, options.steps())];
        if let Some(mib) = larger_mib {
            results.set_parameter("larger_mib", mib as f64);
            clusters.push((mib, vec![Step { name: "larger load", ..write_step(Phase::Load) }]));
        }
        for (system, build) in &builds {
            for (mib, steps) in &clusters {
                let model = model(*mib);
                let scenario = Scenario { system, prefix, settling, ..Scenario::new(build, &model, Sharding::Single) };
                let other_build = options.baseline.filter(|_| *system == BASELINE);
                results.merge(attribute_failures(scenario.run(steps).await?, other_build));
            }
        }
        if let Some(program) = &kvrocks {
            results.set_name(KVROCKS, &program.version);
            let (model, load) = (model(mib), format!("{prefix}load"));
            let work = load_kvrocks(program, &model, settling, results.of(&load, KVROCKS));
            if let Err(error) = bounded(default_timeout(&model), work).await {
                results.failures.push(format!("{}, {load}: {error:#}", program.version));
            }
        }
    }
    Ok(results)
}

/// Moves the failures of the other build to those that do not fail the command.
fn attribute_failures(mut results: Results, other_build: Option<Baseline<'_>>) -> Results {
    if let Some(Baseline { name, .. }) = other_build {
        results.baseline_failures.extend(results.failures.drain(..).map(|reason| format!("{name}, {reason}")));
    }
    results
}

async fn load_kvrocks(program: &Program, model: &Model, settling: Settling, rows: Recorder<'_>) -> Result<()> {
    let server = Servers::start(program, 0).await?;
    let before = Counters::read(server.pids())?;
    let began = Instant::now();
    server.load(model.batches().map(|positions| model.entries(Space::Range, positions))).await?;
    let duration = began.elapsed();
    // Kvrocks has no periodic flush to wait for.
    Settling { flush_interval: Duration::ZERO, ..settling }.wait(&server.pids()).await?;
    let used = Counters::read(server.pids())?.since(&before);
    let peak_mib = server.pids().into_iter().find_map(high_water_mib).context("Kvrocks has exited")?;
    server.stop().await?;
    let reading =
        Reading { duration, handled_mib: model.mib(), keys: model.total_keys(), used, peak_mib, stored: None };
    reading.record(&[Rate, CpuPerReplica, WriteAmplification, PeakMemory], rows)
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::Selectable::{Backup, Delete, Get, Load, Restore};
    use super::*;

    #[test]
    fn a_failure_fails_the_run_unless_it_is_the_other_builds() {
        let mut failed = Results::default();
        failed.failures.push("restore: timed out".to_owned());
        assert_eq!(attribute_failures(failed.clone(), None).failures, failed.failures);
        let other = attribute_failures(failed, Some(Baseline { name: "old", directory: Path::new("old") }));
        assert!(other.failures.is_empty());
        assert_eq!(other.baseline_failures, ["old, restore: timed out"]);
    }

    #[test]
    fn a_selection_includes_the_phases_that_it_needs() {
        let all = Selectable::value_variants();
        let run =
            |selected: &[Selectable]| all.iter().copied().filter(|phase| runs(selected, *phase)).collect::<Vec<_>>();
        assert_eq!(run(&[]), all);
        assert_eq!(run(&[Delete, Get]), [Load, Get, Delete]);
        assert_eq!(run(&[Restore]), [Load, Backup, Restore]);
        assert_eq!(run(&[Backup, Delete]), [Load, Backup, Restore, Delete]);
    }
}
