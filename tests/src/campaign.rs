//! Accumulates the figures of a test that runs many rounds, and records them as one line for docs/results/tests.md.
//!
//! Invariants: a campaign that is dropped without [`Campaign::finish`] records its figures as `aborted`, which
//! the report never presents as harmless.
//!
//! Not here: storing the line (runs), and generating the page (`scripts/results`).

use std::collections::BTreeMap;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use kv_checkers::statistics::Statistics;
use serde_json::{Map, Value, json};

use crate::runs;

/// A count or a duration: the value of the environment variable, or else the default of the tier.
#[must_use]
pub fn setting(variable: &str, gate: u64, long: u64) -> u64 {
    std::env::var(variable).ok().and_then(|text| text.parse().ok()).unwrap_or(kv_tier::choose(gate, long))
}

/// The error of a verification in which the checkers found violations.
#[derive(Debug)]
pub(crate) struct Violations {
    pub(crate) count: usize,
    pub(crate) verdict: String,
}

impl fmt::Display for Violations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the checkers found violations:\n{}", self.verdict)
    }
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
    violations: usize,
    missed_times: Vec<Value>,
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
            violations: 0,
            missed_times: Vec::new(),
            details: Map::new(),
            is_reported: false,
        }
    }

    /// Counts an injected fault.
    pub fn fault(&mut self, name: impl Into<String>) {
        *self.faults.entry(name.into()).or_default() += 1;
    }

    /// Adds the figures of a verified history. If the verification failed, counts its violations and returns its error.
    pub fn judged(&mut self, verification: Result<Statistics>) -> Result<()> {
        if let Err(error) = &verification
            && let Some(violations) = error.downcast_ref::<Violations>()
        {
            self.count_violations(violations.count);
        }
        let figures = verification?;
        self.operations += figures.checked;
        self.acknowledged += figures.acknowledged;
        self.unknown += figures.unknown;
        Ok(())
    }

    /// Counts the violations that a checker found. The report presents them as broken guarantees.
    pub fn count_violations(&mut self, count: usize) {
        self.violations += count;
    }

    /// Notes an event that took longer than its limit. The test continues, so that its other checks still run, and
    /// [`Campaign::finish`] fails. The report prints `event` as the subject of "took".
    pub fn check_time(&mut self, event: &str, took: Duration, limit: Duration) {
        if took > limit {
            let milliseconds = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
            let (took_ms, limit_ms) = (milliseconds(took), milliseconds(limit));
            self.missed_times.push(json!({"event": event, "took_ms": took_ms, "limit_ms": limit_ms}));
        }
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

    /// Ends the campaign: prints its figures, and records them for the report. Fails if a time was missed.
    pub fn finish(mut self) -> Result<()> {
        self.report()?;
        ensure!(self.missed_times.is_empty(), "time limits were missed: {}", json!(self.missed_times));
        Ok(())
    }

    fn report(&mut self) -> Result<()> {
        self.is_reported = true;
        let mut run = json!({
            "seconds": self.began.elapsed().as_secs(),
            "operations": self.operations,
            "acknowledged": self.acknowledged,
            "unknown": self.unknown,
            "read_back": self.read_back,
            "faults": self.faults,
            "judged": self.judged,
            "violations": self.violations,
            "missed_times": self.missed_times,
        });
        run.as_object_mut().context("a run is an object")?.append(&mut self.details);
        println!("{run}");
        runs::record(self.kind, run)
    }
}

impl Drop for Campaign {
    fn drop(&mut self) {
        if self.is_reported {
            return;
        }
        self.describe(json!({"aborted": 1}));
        if let Err(error) = self.report() {
            eprintln!("could not record the figures of a failed test: {error:#}");
        }
    }
}
