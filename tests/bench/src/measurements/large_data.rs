//! Benchmarks bulk operations on small and on large values: load, overwrite, backup, restore, node replacement and
//! range deletion, and gets from disk. Optionally runs the same phases on another build, and the load on Kvrocks.
//!
//! Invariants:
//! - only one system runs at a time;
//! - a failed phase has no figures, and neither have the phases that depend on it.
//!
//! Not here: the tables (`large_data_report`), throughput and latency on data larger than memory (`on_disk`).

mod nodes;
mod cost;
mod content;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_tests::cluster::settings::Settings;
use kv_tests::load::data_set::DataSet;
use kv_tests::servers::node::binary;
use tokio::time::timeout;

use self::content::Content;
use self::cost::{Timing, write_cost};
use self::nodes::{Build, Nodes};
use crate::measurements::redis::servers::{Program, Servers};
use crate::record::large_data::{DataSetResults, Figures, LargeData, Phase, Phases};
use crate::record::rounded;
use crate::storage::check_disk_space;

pub(crate) const NAME: &str = "large-data";
pub(crate) const DEFAULT_MIB: u64 = 1024;
/// A smaller run is a trial, which shows that the phases work and keeps its waits short.
pub(crate) const MEASURED_MIB_MIN: u64 = 128;

const LARGE_VALUE_BYTES: usize = 32 << 10;
/// Disk space in percent of the data: three replicas with compactions in progress, and for all phases also the
/// overwritten values, a replica in transit and the backup.
const LOAD_DISK_PERCENT: u64 = 350;
const PHASES_DISK_PERCENT: u64 = 600;
/// A phase counts as hanging after this time, plus one second for each MiB of its data.
const PHASE_TIMEOUT: Duration = Duration::from_secs(600);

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

    fn timing(&self) -> Timing {
        if self.is_trial() { Timing::TRIAL } else { Timing::FULL }
    }

    /// Describes the build in `directory`, or this build.
    fn build(&self, directory: Option<&Path>) -> Result<Build> {
        let kvctl = directory.map_or_else(|| binary("kvctl"), |directory| Ok(directory.join("kvctl")))?;
        for program in [kvctl.with_file_name("kv-node"), kvctl.clone()] {
            ensure!(program.is_file(), "{} is missing: large-data needs kv-node and kvctl", program.display());
        }
        for setting in ["check_interval", "flush_interval"] {
            let is_set = self.lines.iter().any(|line| line.trim_start().starts_with(setting));
            ensure!(!is_set, "large-data sets {setting} itself: leave it out of --set");
        }
        let timing = self.timing();
        let settings =
            Settings { lines: self.lines.to_vec(), binaries: directory.map(PathBuf::from), ..Settings::default() };
        // A consistency check would charge its reads to whichever phase is running.
        let settings = settings.shards(1).line("check_interval = \"0s\"");
        let settings = settings.line(format!("flush_interval = \"{}ms\"", timing.flush_interval.as_millis()));
        Ok(Build { settings, kvctl, timing })
    }
}

impl Values {
    fn title(self) -> &'static str {
        match self {
            Self::Small => "1 KiB of text",
            Self::Large => "32 KiB of base64",
        }
    }

    fn content(self, mib: u64) -> Content {
        Content::new(match self {
            Self::Small => DataSet::text_bytes(mib << 20),
            Self::Large => DataSet::random_bytes(mib << 20).with_value_bytes(LARGE_VALUE_BYTES),
        })
    }
}

/// Runs the benchmark. The failure of a phase is a result, whereas a cluster that cannot start is an error.
pub(crate) async fn measure(options: &Options<'_>, kvrocks: Option<Program>) -> Result<LargeData> {
    let larger_percent = LOAD_DISK_PERCENT * options.larger_mib.unwrap_or(0);
    check_disk_space((larger_percent.max(PHASES_DISK_PERCENT * options.data_mib) << 20) / 100)?;
    let this = options.build(None)?;
    let baseline = options.baseline.map(|baseline| options.build(Some(baseline.directory))).transpose()?;
    let kvrocks = kvrocks.map(Program::unsynced_kvrocks);
    let mut results = LargeData {
        baseline: options.baseline.map(|baseline| baseline.name.to_owned()),
        kvrocks: kvrocks.as_ref().map(|program| program.version.clone()),
        data_sets: Vec::new(),
    };
    let sizes = [(Values::Small, options.data_mib / 2, None), (Values::Large, options.data_mib, options.larger_mib)];
    for (values, mib, larger_mib) in sizes {
        if options.values.is_some_and(|only| only != values) {
            continue;
        }
        let content = values.content(mib);
        let larger = larger_mib.map(|mib| values.content(mib));
        let title = values.title();
        let mut set =
            DataSetResults { values: title.to_owned(), keys: content.keys(), mib, larger_mib, ..Default::default() };
        eprintln!("  {title}, this build");
        set.this = measure_build(&this, options.phases, &content, larger.as_ref()).await?;
        if let Some(baseline) = &baseline {
            eprintln!("  {title}, the other build");
            set.baseline = measure_build(baseline, options.phases, &content, larger.as_ref()).await?;
        }
        if let Some(program) = &kvrocks {
            eprintln!("  {title}, {}", program.version);
            let load = bounded(&content, load_kvrocks(program, &content, options.timing())).await;
            record(&mut set.kvrocks, Phase::Load, load);
        }
        results.data_sets.push(set);
    }
    Ok(results)
}

/// Runs the phases on one build. The restore and the larger load get new clusters, as the first load has.
async fn measure_build(
    build: &Build,
    selected: &[Selectable],
    content: &Content,
    larger: Option<&Content>,
) -> Result<Phases> {
    let mut phases = Phases::new();
    let directory = tempfile::Builder::new().prefix("kv-bench-backup-").tempdir()?;
    let backup = directory.path().to_str().context("the temporary directory's path is not UTF-8")?;
    let mut nodes = Nodes::start(build, content.clone()).await?;
    load_and_back_up(&mut nodes, selected, content, backup, &mut phases).await;
    let backed_up = nodes.content().clone();
    nodes.stop(phases.values().any(Result::is_err)).await?;

    if runs(selected, Selectable::Restore) && phases.get(&Phase::Backup).is_some_and(Result::is_ok) {
        let mut nodes = Nodes::start(build, backed_up).await?;
        let is_restored = record(&mut phases, Phase::Restore, bounded(content, nodes.restore(backup)).await);
        if is_restored && runs(selected, Selectable::Delete) {
            delete(&mut nodes, content, &mut phases).await;
        }
        nodes.stop(phases.values().any(Result::is_err)).await?;
    }
    directory.close()?;

    if let Some(larger) = larger {
        let nodes = Nodes::start(build, larger.clone()).await?;
        let is_ok = record(&mut phases, Phase::LargerLoad, bounded(larger, nodes.load()).await);
        nodes.stop(!is_ok).await?;
    }
    Ok(phases)
}

/// Stops at the first failure that leaves the data or the cluster in an unknown state.
///
/// The backup comes last, because its snapshot stays pinned for a while, and writes copy the old values meanwhile.
async fn load_and_back_up(
    nodes: &mut Nodes,
    selected: &[Selectable],
    content: &Content,
    backup: &str,
    phases: &mut Phases,
) {
    if !record(phases, Phase::Load, bounded(content, nodes.load()).await) {
        return;
    }
    if runs(selected, Selectable::Get) {
        record(phases, Phase::Get, bounded(content, nodes.get()).await);
    }
    if runs(selected, Selectable::Replace) && !record(phases, Phase::Replace, bounded(content, nodes.replace()).await) {
        return;
    }
    if runs(selected, Selectable::Overwrite)
        && !record(phases, Phase::Overwrite, bounded(content, nodes.overwrite()).await)
    {
        return;
    }
    if runs(selected, Selectable::Backup) {
        record(phases, Phase::Backup, bounded(content, nodes.back_up(backup)).await);
    } else if runs(selected, Selectable::Delete) {
        delete(nodes, content, phases).await;
    }
}

async fn delete(nodes: &mut Nodes, content: &Content, phases: &mut Phases) {
    let mut deletion = bounded(content, nodes.delete()).await;
    if deletion.is_ok() {
        // The first key is read before the deletion is verified, so that compactions get no time to help it.
        record(phases, Phase::FirstKey, bounded(content, nodes.first_key()).await);
        deletion = bounded(content, nodes.verify()).await.and(deletion);
    }
    record(phases, Phase::Delete, deletion);
}

async fn load_kvrocks(program: &Program, content: &Content, timing: Timing) -> Result<Figures> {
    let server = Servers::start(program, 0).await?;
    // Kvrocks has no periodic flush to wait for.
    let timing = Timing { flush_interval: Duration::ZERO, ..timing };
    let figures = write_cost(&server.pids(), content.mib(), timing, server.load(content.batches())).await;
    server.stop().await?;
    figures
}

/// Fails a phase that hangs.
async fn bounded<T>(content: &Content, phase: impl Future<Output = Result<T>>) -> Result<T> {
    let limit = PHASE_TIMEOUT + Duration::from_secs_f64(content.mib());
    timeout(limit, Box::pin(phase)).await.with_context(|| format!("it did not finish within {limit:.0?}"))?
}

/// Saves and prints the outcome of a phase. Returns whether it succeeded.
fn record(phases: &mut Phases, phase: Phase, outcome: Result<Figures>) -> bool {
    let outcome: Result<Figures, String> = match outcome {
        Ok(figures) => Ok(figures.into_iter().map(|(figure, value)| (figure, rounded(value))).collect()),
        Err(error) => Err(format!("{error:#}")),
    };
    match &outcome {
        Ok(figures) => eprintln!("    {}: {figures:?}", phase.name()),
        Err(reason) => eprintln!("    {} FAILED: {reason}", phase.name()),
    }
    let is_ok = outcome.is_ok();
    phases.insert(phase, outcome);
    is_ok
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::Selectable::{Backup, Delete, Get, Load, Restore};
    use super::*;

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
