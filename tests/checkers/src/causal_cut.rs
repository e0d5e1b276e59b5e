//! Checks causal consistency of commit timestamps (monotonic writes, and writes follow reads).
//!
//! Each write of a process must get a higher version than every version that the process has observed before, in any
//! shard. A snapshot that contains an effect then also contains its cause. The checker replays the operations of each
//! process in order and tracks the highest version observed.
//!
//! Invariants: only the responses to a process's own requests count as causes. The guarantee assumes bounded clock
//! skew, so a history is checked only up to its first clock fault.
//!
//! Not here: the order within one shard (monotonic_commits); the completeness of a snapshot (consistent_cut).

use std::collections::HashMap;

use crate::history::{Fault, History, Operation};
use crate::violation::Violation;

const PROPERTY: &str = "causal_cut";

/// The time of the first clock fault, or `u64::MAX` if there was none.
fn first_clock_fault(history: &History) -> u64 {
    let of_clocks = |fault: &&Fault| ["clock", "drift"].iter().any(|kind| fault.what.starts_with(kind));
    history.faults.iter().filter(of_clocks).map(|fault| fault.at).min().unwrap_or(u64::MAX)
}

/// Checks every process. Returns the number of writes that followed an observed version, and the violations.
#[must_use]
pub fn check(history: &History) -> (usize, Vec<Violation>) {
    let until = first_clock_fault(history);
    let mut operations: Vec<&Operation> =
        history.operations.iter().filter(|operation| operation.complete.is_some_and(|at| at < until)).collect();
    operations.sort_by_key(|operation| operation.invoke);
    let mut observed: HashMap<u64, u64> = HashMap::new();
    let (mut judged, mut violations) = (0, Vec::new());
    for operation in operations {
        let observed = observed.entry(operation.process).or_default();
        if let Some(version) = operation.outcome.written().filter(|_| *observed > 0) {
            judged += 1;
            if version <= *observed {
                let Operation { process, invoke, .. } = operation;
                let message =
                    format!("process {process} wrote version {version} at {invoke}, after it had observed {observed}");
                violations.push(Violation::new(PROPERTY, message));
            }
        }
        *observed = operation.outcome.latest().max(*observed);
    }
    (judged, violations)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Call, Outcome, Versioned};

    fn operation(process: u64, invoke: u64, outcome: Outcome) -> Operation {
        let call = Call::read(&format!("key {invoke}"));
        Operation { process, shard: Some(invoke), invoke, complete: Some(invoke + 1), call, outcome }
    }

    fn found(version: u64) -> Outcome {
        Outcome::Found { entry: Some(Versioned { value: String::new(), version }) }
    }

    fn judged(operations: Vec<Operation>) -> (usize, usize) {
        let (judged, violations) = check(&History { operations, ..History::default() });
        (judged, violations.len())
    }

    #[test]
    fn a_write_with_a_version_below_an_observed_one_is_caught() {
        let written = |version| Outcome::Written { version };
        let effect = |version| vec![operation(1, 1, found(7)), operation(1, 3, written(version))];
        assert_eq!(judged(effect(8)), (1, 0));
        assert_eq!(judged(effect(7)), (1, 1));
        assert_eq!(judged(vec![operation(1, 3, written(4)), operation(1, 1, written(5))]), (1, 1), "of writes as well");
    }

    #[test]
    fn versions_observed_by_other_processes_are_not_causes() {
        assert_eq!(judged(vec![operation(1, 1, found(7)), operation(2, 3, Outcome::Written { version: 6 })]), (0, 0));
    }
}
