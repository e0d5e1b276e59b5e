//! Runs, and the totals of their figures.
//!
//! A run is one line of JSON, with the fields that docs/testing/README.md lists.
//!
//! Not here: choosing the runs for each total (goals, sections).

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Map, Value};

/// The kind of run that tests the checkers against a deliberately faulty server. Its operations prove nothing about the
/// product.
pub(super) const NEGATIVE_CONTROL: &str = "negative-control";

/// One line of a part's runs.
#[derive(Debug, Deserialize)]
pub(super) struct Run {
    pub(super) kind: String,
    /// Its stage was repeated, so only its violations count.
    #[serde(default)]
    pub(super) superseded: bool,
    /// Its `operations` include requests that no checker judged. Copied from its part.
    #[serde(skip)]
    pub(super) includes_unjudged: bool,
    #[serde(flatten)]
    fields: Map<String, Value>,
}

impl Run {
    /// Whether this run recorded a history of the product's operations.
    pub(super) fn has_history(&self) -> bool {
        self.kind != NEGATIVE_CONTROL && self.count("operations") > 0
    }

    /// Whether this run has a history, and a checker judged every operation that it counts.
    pub(super) fn is_judged(&self) -> bool {
        self.has_history() && !self.includes_unjudged
    }

    /// A figure; 0 if the run lacks it.
    pub(super) fn count(&self, name: &str) -> u64 {
        self.fields.get(name).and_then(Value::as_u64).unwrap_or_default()
    }

    pub(super) fn text(&self, name: &str) -> &str {
        self.fields.get(name).and_then(Value::as_str).unwrap_or_default()
    }
}

/// Several runs. A figure that none of them has is 0.
#[derive(Debug, Default)]
pub(super) struct Sum<'r> {
    pub(super) runs: Vec<&'r Run>,
}

impl<'r> Sum<'r> {
    pub(super) fn of(runs: impl IntoIterator<Item = &'r Run>) -> Self {
        Self { runs: runs.into_iter().collect() }
    }

    pub(super) fn only(&self, is_wanted: impl Fn(&Run) -> bool) -> Self {
        Self::of(self.runs.iter().copied().filter(|run| is_wanted(run)))
    }

    pub(super) fn of_kind(&self, kind: &str) -> Self {
        self.only(|run| run.kind == kind)
    }

    pub(super) fn grouped(&self, key: impl Fn(&'r Run) -> &'r str) -> BTreeMap<&'r str, Self> {
        let mut groups: BTreeMap<&str, Self> = BTreeMap::new();
        for &run in &self.runs {
            groups.entry(key(run)).or_default().runs.push(run);
        }
        groups
    }

    pub(super) fn count(&self) -> u64 {
        self.runs.len() as u64
    }

    pub(super) fn total(&self, name: &str) -> u64 {
        self.values(name).sum()
    }

    pub(super) fn least(&self, name: &str) -> u64 {
        self.values(name).min().unwrap_or_default()
    }

    pub(super) fn most(&self, name: &str) -> u64 {
        self.values(name).max().unwrap_or_default()
    }

    fn values(&self, name: &str) -> impl Iterator<Item = u64> {
        self.runs.iter().filter_map(move |run| run.fields.get(name)?.as_u64())
    }

    /// The totals of a field that maps names to counts, without those that are 0.
    pub(super) fn counts(&self, field: &str) -> BTreeMap<&'r str, u64> {
        let mut totals: BTreeMap<&str, u64> = BTreeMap::new();
        for (name, count) in self.runs.iter().filter_map(|&run| run.fields.get(field)?.as_object()).flatten() {
            *totals.entry(name.as_str()).or_default() += count.as_u64().unwrap_or_default();
        }
        totals.retain(|_, total| *total > 0);
        totals
    }

    /// One of the [`Sum::counts`].
    pub(super) fn entry(&self, field: &str, name: &str) -> u64 {
        self.counts(field).get(name).copied().unwrap_or_default()
    }

    /// The operations whose result a checker judged.
    pub(super) fn checked(&self) -> u64 {
        self.only(Run::is_judged).total("operations")
    }

    /// The injected faults. The simulation also lists how many of them completed, as `NAME_done`.
    pub(super) fn faults(&self) -> u64 {
        self.counts("faults").iter().filter(|(name, _)| !name.ends_with("_done")).map(|(_, count)| count).sum()
    }
}
