//! Checks linearizability (Herlihy and Wing) of each key, modelled as a register with writes, deletes and
//! compare-and-sets. Reads, lease reads and refused compare-and-sets must return the value of the last preceding write.
//!
//! Linearizability is a local property, so each key is checked separately: by [`zones`] if its values are unique and it
//! is never deleted, and by the search in [`wgl`] otherwise.
//!
//! A bounded-staleness read is checked as if it had been invoked earlier by its bound.
//!
//! Invariants: a write of unknown outcome takes effect at any time after its invocation, or never. A write that failed
//! as not applied never takes effect.
//!
//! Not here: counters (exactly_once), reads at a commit timestamp (consistent_cut), scans (complete_scans).

pub mod wgl;
pub mod zones;

use std::collections::BTreeMap;

use crate::history::{ApplyStatus, Call, History, Operation, Outcome, Versioned};
use crate::violation::{UNDECIDED, Violation};

const PROPERTY: &str = "linearizability";

/// The search budget for one key, a few seconds of work. A key that exceeds it is undecided.
const STEPS_MAX: usize = 2_000_000;

/// One operation on one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step<'h> {
    /// When the operation was invoked.
    pub invoke: i64,
    /// When the operation completed; [`i64::MAX`] if its outcome is unknown.
    pub complete: i64,
    /// The operation's effect on the register.
    pub action: Action<'h>,
    /// Whether the operation was applied.
    pub apply_status: ApplyStatus,
}

/// An operation on a register. `None` is the absent key, which is the initial state of every register.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action<'h> {
    /// Returned this value.
    Read(Option<&'h str>),
    /// Wrote this value.
    Write(Option<&'h str>),
    /// A compare-and-set that was refused although it returned the expected value. No state explains that.
    SpuriousRefusal,
    /// Atomically replaced the first value with the second.
    Swap(Option<&'h str>, &'h str),
}

/// The result of a linearizability check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Judgement {
    /// The number of steps checked, over all keys.
    pub steps: usize,
    /// The violations, sorted by key.
    pub violations: Vec<Violation>,
}

/// Checks every key.
#[must_use]
pub fn check(history: &History) -> Judgement {
    let keys = by_key(history);
    let mut judgement = Judgement::default();
    for (key, steps) in keys {
        judgement.steps += steps.len();
        if let Err(why) = check_key(&steps) {
            judgement.violations.push(Violation::new(PROPERTY, format!("key {key}: {why}")));
        }
    }
    judgement
}

/// Uses the fast algorithm if values are unique and the key is never deleted, and the search otherwise.
fn check_key(steps: &[Step<'_>]) -> Result<(), String> {
    match zones::check(steps) {
        Err(zones::Fault::NotApplicable) => match wgl::check(steps, STEPS_MAX) {
            wgl::Answer::Linearizable => Ok(()),
            wgl::Answer::NotLinearizable => {
                Err(format!("no order of its {} operations explains the responses", steps.len()))
            }
            wgl::Answer::Undecided => Err(format!("{UNDECIDED} after {STEPS_MAX} steps of the search")),
        },
        Err(zones::Fault::Violated(why)) => Err(why),
        Ok(()) => Ok(()),
    }
}

/// The steps on each register. Counters are left out: two increments may both have tried to write the same number.
fn by_key(history: &History) -> BTreeMap<&str, Vec<Step<'_>>> {
    let mut keys: BTreeMap<&str, Vec<Step<'_>>> = BTreeMap::new();
    for operation in &history.operations {
        for (key, step) in steps(operation) {
            keys.entry(key).or_default().push(step);
        }
    }
    for operation in &history.operations {
        if let Call::Increment { key, .. } = &operation.call {
            keys.remove(key.as_str());
        }
    }
    keys
}

fn steps(operation: &Operation) -> Vec<(&str, Step<'_>)> {
    match &operation.call {
        Call::Read { key, mode } => {
            let (Outcome::Found { entry }, Some(staleness)) = (&operation.outcome, mode.max_staleness_nanos()) else {
                return vec![];
            };
            vec![(key, read(operation, value(entry.as_ref()), staleness))]
        }
        Call::ReadMany { keys, mode } => {
            let (Outcome::Listed { entries }, Some(staleness)) = (&operation.outcome, mode.max_staleness_nanos())
            else {
                return vec![];
            };
            let found = |key: &String| entries.iter().find(|entry| entry.key == *key);
            let seen = |key: &String| found(key).map(|entry| entry.value.as_str());
            keys.iter().map(|key| (key.as_str(), read(operation, seen(key), staleness))).collect()
        }
        Call::Write { key, value } => vec![(key, write(operation, Action::Write(Some(value))))],
        Call::Delete { key } => vec![(key, write(operation, Action::Write(None)))],
        Call::WriteMany { entries } => {
            entries.iter().map(|(key, value)| (key.as_str(), write(operation, Action::Write(Some(value))))).collect()
        }
        Call::CompareAndSet { key, expect, set } => {
            let step = if let Outcome::Refused { current } = &operation.outcome {
                refusal(operation, value(current.as_ref()), expect.as_deref())
            } else {
                write(operation, Action::Swap(expect.as_deref(), set))
            };
            vec![(key, step)]
        }
        Call::Scan { .. } | Call::Increment { .. } => vec![],
    }
}

fn value(entry: Option<&Versioned>) -> Option<&str> {
    entry.map(|entry| entry.value.as_str())
}

fn read<'h>(operation: &Operation, seen: Option<&'h str>, staleness: u64) -> Step<'h> {
    let step = write(operation, Action::Read(seen));
    Step { invoke: step.invoke.saturating_sub_unsigned(staleness), ..step }
}

/// Models a refused compare-and-set as a read. A refusal that returned the expected value is always a violation.
fn refusal<'h>(operation: &Operation, seen: Option<&'h str>, expected: Option<&str>) -> Step<'h> {
    let step = read(operation, seen, 0);
    if seen == expected { Step { action: Action::SpuriousRefusal, ..step } } else { step }
}

fn write<'h>(operation: &Operation, action: Action<'h>) -> Step<'h> {
    let time = |at: u64| i64::try_from(at).unwrap_or(i64::MAX);
    Step {
        invoke: time(operation.invoke),
        complete: time(operation.completed_at()),
        action,
        apply_status: operation.outcome.apply_status(),
    }
}

#[cfg(test)]
mod tests;
