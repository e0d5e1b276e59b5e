//! Accumulates the figures of a test that runs many rounds, and records them as one line for docs/results/tests.md.
//!
//! Invariants: a campaign that is dropped without [`Campaign::finish`] records its figures with a violation.
//!
//! Not here: storing the line (runs), and generating the page (report).

use std::collections::BTreeMap;
use std::time::Instant;

use anyhow::{Context as _, Result};
use kv_checkers::statistics::Statistics;
use serde_json::{Map, Value, json};

use crate::runs;

/// A count or a duration: the value of the environment variable, or else the default of the tier.
#[must_use]
pub fn setting(variable: &str, gate: u64, long: u64) -> u64 {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(kv_tier::choose(gate, long))
}

/// The faults injected and the operations checked so far.
#[derive(Debug)]
pub struct Campaign {
    kind: &'static str,
    began: Instant,
    faults: BTreeMap<String, u64>,
    operations: usize,
    acknowledged: usize,
    unknown: usize,
    read_back: u64,
    judged: BTreeMap<&'static str, usize>,
    details: Map<String, Value>,
    is_reported: bool,
}

impl Campaign {
    /// Starts a campaign. The report sums up runs by `kind`.
    #[must_use]
    pub fn new(kind: &'static str) -> Self {
        let (began, faults) = (Instant::now(), BTreeMap::new());
        Self {
            kind,
            began,
            faults,
            operations: 0,
            acknowledged: 0,
            unknown: 0,
            read_back: 0,
            judged: BTreeMap::new(),
            details: Map::new(),
            is_reported: false,
        }
    }

    /// Counts an injected fault.
    pub fn fault(&mut self, name: impl Into<String>) {
        *self.faults.entry(name.into()).or_default() += 1;
    }

    /// Adds the figures of a history in which the checkers found no violation.
    pub fn judged(&mut self, figures: &Statistics) {
        self.operations += figures.checked;
        self.acknowledged += figures.acknowledged;
        self.unknown += figures.unknown;
    }

    /// Counts answered operations that only this checker judged.
    pub fn judged_by(&mut self, checker: &'static str, operations: usize) {
        self.operations += operations;
        *self.judged.entry(checker).or_default() += operations;
    }

    /// Adds the fields of a JSON object to the run's line. They replace figures of the same name.
    pub fn describe(&mut self, fields: Value) {
        if let Value::Object(fields) = fields {
            self.details.extend(fields);
        }
    }

    /// Counts the acknowledged writes of a load without a history, and the values that the test read back and compared.
    /// No checker judged them, so they do not count as operations.
    pub fn read_back(&mut self, acknowledged: u64, read_back: u64) {
        self.acknowledged += usize::try_from(acknowledged).unwrap_or(usize::MAX);
        self.read_back += read_back;
    }

    /// Ends the campaign without a violation: prints its figures, and records them for the report.
    pub fn finish(mut self) -> Result<()> {
        self.report(0)
    }

    fn report(&mut self, violations: u64) -> Result<()> {
        self.is_reported = true;
        let mut run = json!({
            "seconds": self.began.elapsed().as_secs(),
            "operations": self.operations,
            "acknowledged": self.acknowledged,
            "unknown": self.unknown,
            "read_back": self.read_back,
            "faults": self.faults,
            "judged": self.judged,
        });
        let found = self.details.get("violations").and_then(Value::as_u64).unwrap_or(0);
        self.describe(json!({"violations": violations.max(found)}));
        run.as_object_mut().context("a run is an object")?.append(&mut self.details);
        println!("{run}");
        runs::record(self.kind, run)
    }
}

impl Drop for Campaign {
    fn drop(&mut self) {
        if !self.is_reported
            && let Err(error) = self.report(1)
        {
            eprintln!("could not record the figures of a failed test: {error:#}");
        }
    }
}
