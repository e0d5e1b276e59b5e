//! The running totals of a soak, which the load, the checkers and the steps share.
//!
//! Invariants: problems are printed when they occur and only counted here, so memory does not grow with the requests.
//!
//! Not here: the definition of a served request (availability).

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use anyhow::Result;
use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::availability::{Availability, Completion};

/// The most violations that are printed.
const VIOLATIONS_SHOWN: u64 = 100;

#[derive(Debug)]
pub(super) struct Tally {
    pub(super) began: Instant,
    totals: Mutex<Totals>,
    protocols: Mutex<BTreeMap<&'static str, Availability>>,
}

#[derive(Clone, Debug, Default, Serialize)]
struct Totals {
    kind: &'static str,
    seconds: u64,
    operations: usize,
    judged: BTreeMap<&'static str, usize>,
    steps: BTreeMap<&'static str, u64>,
    faults: BTreeMap<&'static str, u64>,
    failed_steps: u64,
    violations: u64,
}

impl Tally {
    pub(super) fn new() -> Self {
        Self { began: Instant::now(), totals: Mutex::default(), protocols: Mutex::default() }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Prints a line with the time since the start of the load.
    pub(super) fn print(&self, text: &str) {
        let seconds = self.elapsed().as_secs();
        println!("{:2}:{:02}:{:02}  {text}", seconds / 3600, seconds / 60 % 60, seconds % 60);
    }

    /// Counts a request that ends now, and prints the first failure of each second.
    pub(super) fn request(&self, protocol: &'static str, due: Duration, timeout: Duration, result: Result<()>) {
        let completion = Completion { due, ended: self.elapsed(), timeout, is_success: result.is_ok() };
        let is_first_failure = self.protocols.lock().entry(protocol).or_default().add(completion);
        if is_first_failure {
            let reason = result.err().map_or_else(|| "answered too late".to_owned(), |error| format!("{error:#}"));
            self.print(&format!("{protocol} did not serve second {}: {reason}", due.as_secs()));
        }
    }

    /// Counts operations that were judged, and how many items each checker examined for them.
    pub(super) fn judged(&self, operations: usize, checkers: &[(&'static str, usize)]) {
        let mut totals = self.totals.lock();
        totals.operations += operations;
        for (checker, items) in checkers {
            *totals.judged.entry(*checker).or_default() += items;
        }
    }

    /// Counts operations that one checker judged, and the violations that it found.
    pub(super) fn verdict<V: fmt::Display>(
        &self,
        checker: &'static str,
        operations: usize,
        violations: impl IntoIterator<Item = V>,
    ) {
        self.judged(operations, &[(checker, operations)]);
        violations.into_iter().for_each(|violation| self.violation(&format!("{checker}: {violation}")));
    }

    pub(super) fn violation(&self, text: &str) {
        let mut totals = self.totals.lock();
        totals.violations += 1;
        if totals.violations <= VIOLATIONS_SHOWN {
            self.print(&format!("VIOLATION {text}"));
        }
    }

    /// Counts an error as a failed step. Returns whether there was none.
    pub(super) fn attempt(&self, description: &str, result: Result<()>) -> bool {
        let Err(error) = result else { return true };
        self.totals.lock().failed_steps += 1;
        self.print(&format!("FAILED {description}: {error:#}"));
        false
    }

    pub(super) fn completed_step(&self, name: &'static str) {
        *self.totals.lock().steps.entry(name).or_default() += 1;
    }

    pub(super) fn fault(&self, name: &'static str) {
        *self.totals.lock().faults.entry(name).or_default() += 1;
    }

    pub(super) fn is_clean(&self) -> bool {
        let totals = self.totals.lock();
        totals.violations + totals.failed_steps == 0
    }

    /// The totals as a run of this kind.
    pub(super) fn summary(&self, kind: &'static str) -> Value {
        let totals = Totals { kind, seconds: self.elapsed().as_secs(), ..self.totals.lock().clone() };
        json!(totals)
    }

    /// One run for each protocol.
    pub(super) fn availability(&self) -> Vec<Value> {
        self.protocols.lock().iter().map(|(protocol, availability)| availability.summary(protocol)).collect()
    }

    /// Describes each limit on availability that a protocol has missed.
    pub(super) fn missed_limits(&self) -> Vec<String> {
        self.protocols.lock().iter().flat_map(|(protocol, availability)| availability.missed_limits(protocol)).collect()
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (protocol, availability) in self.protocols.lock().iter() {
            write!(f, "{protocol}: {} requests, {} not served; ", availability.requests, availability.failed)?;
        }
        let Totals { operations, violations, failed_steps, .. } = *self.totals.lock();
        write!(f, "{operations} operations checked, {violations} violations, {failed_steps} failed steps")
    }
}
