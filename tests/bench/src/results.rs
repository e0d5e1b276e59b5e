//! The one format of all benchmark results, as saved in docs/bench/results.json.
//!
//! A row is one measure of one system under one load, with a figure for each round:
//!
//! ```text
//! results.of("put-256", KV).add("p99", "µs", 17839.0);
//! {"load":"put-256","measure":"p99","unit":"µs","system":"kv","rounds":[17839.0]}
//! ```
//!
//! Invariants: a row has at least one figure, and every figure is finite.
//!
//! Not here: tables, wording and goals (scripts/results/bench.py, which selects rows by their names).

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};

use crate::machine::Machine;
use crate::statistics::median;

/// The system under test.
pub(crate) const KV: &str = "kv";
/// The other system of a comparison whose baseline varies, such as another build.
pub(crate) const BASELINE: &str = "baseline";
/// The load of a figure that covers all loads.
pub(crate) const WHOLE_RUN: &str = "whole run";
/// The measure that counts failed operations.
pub(crate) const FAILED: &str = "failed";
/// The measure of the data that the mean node flushed and compacted in a write round.
pub(crate) const FLUSHED: &str = "flushed";
/// The measure of throughput whose spread shows a disturbed run.
pub(crate) const REQUESTS: &str = "requests";

/// Far finer than the noise, and keeps the saved file readable.
const SIGNIFICANT_DIGITS: usize = 7;

/// The results of one benchmark, and their circumstances.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Run {
    pub(crate) benchmark: String,
    pub(crate) date: String,
    pub(crate) machine: Machine,
    /// The options that affected the figures. Only the journal has them, because they include local paths.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) options: String,
    pub(crate) round_count: u64,
    /// 0 if a round does a fixed amount of work.
    pub(crate) round_seconds: f64,
    /// The nodes' `flush_interval`, if it was shortened to fit into a round.
    pub(crate) flush_seconds: Option<u64>,
    pub(crate) conditions: Option<Conditions>,
    /// The factor on the limits for disturbances with which the run was published.
    pub(crate) tolerance: f64,
    pub(crate) results: Results,
}

/// The state of the machine during a run. Percentages are of all CPUs.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Conditions {
    pub(crate) steal_percent: f64,
    pub(crate) others_percent: f64,
    /// The time of a fixed computation: the mean of before and after the run.
    pub(crate) calibration_us: f64,
}

/// The output of a benchmark, or of one of its rounds.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Results {
    /// The sizes and rates that the description of the run states.
    parameters: BTreeMap<String, f64>,
    /// The titles of systems, such as their product and version.
    names: BTreeMap<String, String>,
    /// The reasons why phases or checks failed. They are published, and fail the command.
    pub(crate) failures: Vec<String>,
    /// The failures of another build, which do not fail the command.
    pub(crate) baseline_failures: Vec<String>,
    /// A caveat that was added to the saved file. The next run of the benchmark drops it.
    remark: String,
    /// In the order of their first figure, which is also their order in tables.
    rows: Vec<Row>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Row {
    load: String,
    measure: String,
    unit: String,
    system: String,
    rounds: Vec<f64>,
}

/// Adds figures to the rows of one load and system.
pub(crate) struct Recorder<'a> {
    rows: &'a mut Vec<Row>,
    load: &'a str,
    system: &'a str,
}

impl Run {
    pub(crate) fn starting_now(benchmark: &str, machine: &Machine) -> Self {
        let date = kv_proto::datetime::format_seconds(std::time::SystemTime::now());
        Self { benchmark: benchmark.to_owned(), date, machine: machine.clone(), ..Self::default() }
    }
}

impl Results {
    pub(crate) fn of<'a>(&'a mut self, load: &'a str, system: &'a str) -> Recorder<'a> {
        Recorder { rows: &mut self.rows, load, system }
    }

    pub(crate) fn set_parameter(&mut self, name: &str, value: impl Into<f64>) -> &mut Self {
        self.parameters.insert(name.to_owned(), value.into());
        self
    }

    pub(crate) fn set_name(&mut self, system: &str, title: &str) {
        self.names.insert(system.to_owned(), title.to_owned());
    }

    /// Appends the results of a later round, or of other loads.
    pub(crate) fn merge(&mut self, later: Self) {
        self.parameters.extend(later.parameters);
        self.names.extend(later.names);
        self.failures.extend(later.failures);
        self.baseline_failures.extend(later.baseline_failures);
        for row in later.rows {
            self.of(&row.load, &row.system).add_all(&row.measure, &row.unit, row.rounds);
        }
    }

    /// Prints the rows to standard error, so that an interrupted benchmark leaves its figures in the log.
    pub(crate) fn log(&self) {
        for rows in self.rows.chunk_by(|one, next| (&one.load, &one.system) == (&next.load, &next.system)) {
            let Some(Row { load, system, .. }) = rows.first() else { continue };
            let figure = |row: &Row| format!("{} {:.2?} {}", row.measure, row.rounds, row.unit).trim_end().to_owned();
            eprintln!("  {load} ({system}): {}", rows.iter().map(figure).collect::<Vec<_>>().join(", "));
        }
        self.failures.iter().for_each(|reason| eprintln!("  FAILED, {reason}"));
    }

    /// Returns the mean deviation of a round's throughput from its median, for the median series. One erratic series
    /// is a property of its system, whereas a disturbance affects most of them.
    pub(crate) fn spread_percent(&self) -> f64 {
        median(self.rows.iter().filter(|row| row.measure == REQUESTS).filter_map(|row| {
            let usual = median(row.rounds.iter().copied());
            let deviations: f64 = row.rounds.iter().map(|rate| (rate - usual).abs()).sum();
            (usual > 0.0).then(|| 100.0 * deviations / usual / row.rounds.len() as f64)
        }))
    }

    /// Empty if it was not measured.
    pub(crate) fn rounds(&self, load: &str, measure: &str, system: &str) -> &[f64] {
        self.rows.iter().find(|row| row.is(load, measure, system)).map_or(&[], |row| &row.rounds)
    }
}

impl Row {
    fn is(&self, load: &str, measure: &str, system: &str) -> bool {
        self.load == load && self.measure == measure && self.system == system
    }
}

impl Recorder<'_> {
    /// Appends a round. Skips a figure that JSON cannot hold, such as the cost per operation if all of them failed.
    pub(crate) fn add(&mut self, measure: &str, unit: &str, figure: f64) -> &mut Self {
        if !figure.is_finite() {
            return self;
        }
        let figure = format!("{figure:.*e}", SIGNIFICANT_DIGITS - 1).parse().unwrap_or(figure);
        if let Some(row) = self.rows.iter_mut().find(|row| row.is(self.load, measure, self.system)) {
            row.rounds.push(figure);
        } else {
            let [load, measure, unit, system] = [self.load, measure, unit, self.system].map(str::to_owned);
            self.rows.push(Row { load, measure, unit, system, rounds: vec![figure] });
        }
        self
    }

    /// Appends any number of rounds.
    pub(crate) fn add_all(&mut self, measure: &str, unit: &str, figures: impl IntoIterator<Item = f64>) -> &mut Self {
        figures.into_iter().fold(self, |rows, figure| rows.add(measure, unit, figure))
    }

    /// Appends the p50 and the p99 of one round's latencies. Fails if there are none.
    pub(crate) fn add_percentiles(&mut self, unit: &str, mut latencies: Vec<f64>) -> Result<&mut Self> {
        ensure!(!latencies.is_empty(), "no latency was recorded for {} ({})", self.load, self.system);
        latencies.sort_unstable_by(f64::total_cmp);
        let at = |percent: usize| latencies.get(latencies.len() * percent / 100).copied();
        Ok(self.add_all("p50", unit, at(50)).add_all("p99", unit, at(99)))
    }
}

/// Reads the saved runs. There are none if the file does not exist.
pub(crate) fn load(file: &Path) -> Result<Vec<Run>> {
    if !file.exists() {
        return Ok(Vec::new());
    }
    let text = fs::read_to_string(file).with_context(|| format!("reading {}", file.display()))?;
    serde_json::from_str(&text).with_context(|| format!("{} is not a valid benchmark results file", file.display()))
}

/// Replaces the file atomically. Each row gets its own line, so that a diff shows which figures changed.
pub(crate) fn save(file: &Path, runs: &[Run]) -> Result<()> {
    let runs = runs.iter().map(serde_json::to_string).collect::<Result<Vec<_>, _>>()?;
    let text = format!("[\n{}]\n", runs.join(",\n").replace("{\"load\":", "\n  {\"load\":"));
    let temporary = file.with_extension(format!("{}.tmp", std::process::id()));
    let written = fs::write(&temporary, text).and_then(|()| fs::rename(&temporary, file));
    written.with_context(|| format!("writing {}", file.display()))
}

#[cfg(test)]
mod tests {
    use kv_tests::source_tree::workspace;

    use super::*;

    #[test]
    fn saving_the_published_results_changes_no_byte() {
        let published = workspace().join("docs/bench/results.json");
        let directory = tempfile::tempdir().unwrap();
        let copy = directory.path().join("results.json");
        assert!(load(&copy).unwrap().is_empty());
        save(&copy, &load(&published).unwrap()).unwrap();
        assert!(fs::read(copy).unwrap() == fs::read(published).unwrap());
    }

    #[test]
    fn a_measure_without_finite_figures_has_no_row() {
        let mut results = Results::default();
        results.of("put", KV).add_all("CPU", "µs", [f64::NAN, f64::INFINITY]).add_all(FLUSHED, "MiB", None);
        assert!(results.of("put", KV).add_percentiles("ms", Vec::new()).is_err());
        assert!(results.rows.is_empty());
    }

    #[test]
    fn percentiles_come_from_the_sorted_latencies() {
        let mut results = Results::default();
        results.of("put", KV).add_percentiles("ms", (0..200).rev().map(f64::from).collect()).unwrap();
        assert_eq!(["p50", "p99"].map(|measure| results.rounds("put", measure, KV)), [[100.0], [198.0]]);
    }
}
