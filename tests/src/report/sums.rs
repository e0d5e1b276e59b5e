//! Runs, and their figures added up.
//!
//! A run is one line of JSON. `operations` counts only operations that a checker verified from a history; a test without a
//! history reports `acknowledged` and `read_back`.
//!
//! A line with `runs` summarises that many runs: its counts are totals, its times and rates are the worst, and an array
//! lists several values of one figure (`"nodes":[3,5]`).
//!
//! Not here: which runs are added up for what (report, goals).

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result};
use serde_json::{Map, Value};

/// The kind of run that tests the checkers against a deliberately faulty server. Its operations say nothing of the product.
pub(super) const NEGATIVE_CONTROL: &str = "negative-control";

/// One line of a part's runs.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) kind: String,
    commit: String,
    fields: Map<String, Value>,
}

impl Run {
    /// Parses a line. The run has the commit of its part unless it names its own.
    pub(super) fn parse(line: &str, part_commit: &str) -> Result<Self> {
        let fields: Map<String, Value> = serde_json::from_str(line)?;
        let kind = fields.get("kind").and_then(Value::as_str).context("it has no kind")?.to_owned();
        let commit = fields.get("commit").and_then(Value::as_str).unwrap_or(part_commit).to_owned();
        Ok(Self { kind, commit, fields })
    }

    /// Whether a checker verified a history of the product in this run.
    pub(super) fn is_judged(&self) -> bool {
        self.kind != NEGATIVE_CONTROL && self.count("operations").is_some_and(|operations| operations > 0)
    }

    fn count(&self, name: &str) -> Option<u64> {
        self.fields.get(name).and_then(Value::as_u64)
    }
}

/// Several runs added up.
#[derive(Debug, Default)]
pub(super) struct Sum {
    pub(super) runs: u64,
    pub(super) commits: BTreeSet<String>,
    pub(super) seeds: Vec<u64>,
    figures: BTreeMap<String, Figure>,
    pub(super) faults: BTreeMap<String, u64>,
    pub(super) judged: BTreeMap<String, u64>,
}

/// The values that runs reported under one name.
#[derive(Clone, Copy, Debug)]
struct Figure {
    total: u64,
    least: u64,
    most: u64,
}

impl Sum {
    pub(super) fn of<'r>(runs: impl IntoIterator<Item = &'r Run>) -> Self {
        let mut sum = Self::default();
        for run in runs {
            sum.add(run);
        }
        sum
    }

    fn add(&mut self, run: &Run) {
        self.runs += run.count("runs").unwrap_or(1);
        self.commits.insert(run.commit.clone());
        for (name, value) in &run.fields {
            let values = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
            let numbers = values.iter().filter_map(Value::as_u64);
            match name.as_str() {
                "seed" => self.seeds.extend(numbers),
                "faults" => add_all(&mut self.faults, value),
                "judged" => add_all(&mut self.judged, value),
                _ => numbers.for_each(|number| self.note(name, number)),
            }
        }
    }

    fn note(&mut self, name: &str, value: u64) {
        let figure = self.figures.entry(name.to_owned()).or_insert(Figure { total: 0, least: value, most: value });
        figure.total += value;
        figure.least = figure.least.min(value);
        figure.most = figure.most.max(value);
    }

    /// The total over all runs; 0 if no run reports the figure.
    pub(super) fn total(&self, name: &str) -> u64 {
        self.figures.get(name).map_or(0, |figure| figure.total)
    }

    /// The smallest and the largest value that a run reports.
    pub(super) fn bounds(&self, name: &str) -> Option<(u64, u64)> {
        self.figures.get(name).map(|figure| (figure.least, figure.most))
    }

    /// The largest value of each time, in milliseconds.
    pub(super) fn longest(&self) -> impl Iterator<Item = (&str, u64)> {
        let times = self.figures.iter().filter_map(|(name, figure)| Some((name.strip_suffix("_ms")?, figure.most)));
        times.filter(|(_, most)| *most > 0)
    }

    pub(super) fn faults(&self) -> u64 {
        self.faults.values().sum()
    }
}

fn add_all(to: &mut BTreeMap<String, u64>, counts: &Value) {
    for (name, count) in counts.as_object().into_iter().flatten() {
        *to.entry(name.clone()).or_default() += count.as_u64().unwrap_or_default();
    }
}

/// Adds up the runs of each kind.
pub(super) fn by_kind<'r>(runs: impl IntoIterator<Item = &'r Run>) -> BTreeMap<&'r str, Sum> {
    let mut sums: BTreeMap<&str, Sum> = BTreeMap::new();
    for run in runs {
        sums.entry(run.kind.as_str()).or_default().add(run);
    }
    sums
}
