//! Statistics of a history: operation counts and client latencies.
//!
//! Not here: correctness (verdict).

use std::collections::HashSet;
use std::fmt;
use std::time::Duration;

use crate::history::{ApplyStatus, Call, History, Mode, Operation, Outcome};

/// Counts and times of a history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The number of operations.
    pub operations: usize,
    /// Requests and committed transactions whose result the checkers compare with the rest of the history. Failed
    /// requests and reads of one key with unbounded staleness do not count, because almost any result of theirs passes.
    pub checked: usize,
    /// Acknowledged writes.
    pub acknowledged: usize,
    /// Completed reads, including refused conditional writes.
    pub read: usize,
    /// Requests that failed and were not applied.
    pub not_applied: usize,
    /// Requests of unknown outcome.
    pub unknown: usize,
    /// The longest interval without an acknowledged write, over all processes.
    pub longest_gap: Duration,
    /// The highest latency of a request, whether it succeeded or failed.
    pub slowest: Duration,
    /// A sample of the distinct failure reasons.
    pub reasons: Vec<String>,
}

impl Statistics {
    /// Computes the statistics of a history.
    #[must_use]
    pub fn of(history: &History) -> Self {
        let operations = || history.operations.iter();
        let apply_status =
            |apply_status| operations().filter(|operation| operation.outcome.apply_status() == apply_status).count();
        let written = || operations().filter(|operation| operation.outcome.written().is_some());
        let mut ends: Vec<u64> = written().filter_map(|operation| operation.complete).collect();
        ends.sort_unstable();
        let gaps = ends.iter().zip(ends.iter().skip(1)).map(|(one, next)| next - one);
        let times = operations().filter_map(|operation| Some(operation.complete?.saturating_sub(operation.invoke)));
        Self {
            operations: history.operations.len(),
            checked: checked(history),
            acknowledged: ends.len(),
            read: apply_status(ApplyStatus::Applied) - written().count(),
            not_applied: apply_status(ApplyStatus::NotApplied),
            unknown: apply_status(ApplyStatus::Unknown),
            longest_gap: Duration::from_nanos(gaps.max().unwrap_or_default()),
            slowest: Duration::from_nanos(times.max().unwrap_or_default()),
            reasons: reasons(history),
        }
    }
}

fn checked(history: &History) -> usize {
    let is_unconstrained = |call: &Call| {
        matches!(call, Call::Read { mode: Mode::Stale { max_ms: 0 }, .. })
            || matches!(call, Call::ReadMany { keys, mode: Mode::Stale { max_ms: 0 } } if keys.len() == 1)
    };
    // A read of several keys may be recorded once for each key, but it was one request.
    let requests: HashSet<(u64, u64)> = history
        .operations
        .iter()
        .filter(|operation| {
            operation.outcome.apply_status() == ApplyStatus::Applied && !is_unconstrained(&operation.call)
        })
        .map(|operation| (operation.process, operation.invoke))
        .collect();
    let committed =
        history.transactions.iter().filter(|transaction| transaction.outcome.apply_status() == ApplyStatus::Applied);
    requests.len() + committed.count()
}

fn reasons(history: &History) -> Vec<String> {
    let reason = |operation: &Operation| match &operation.outcome {
        Outcome::NotApplied { reason } | Outcome::Unknown { reason } => Some(reason.clone()),
        Outcome::Written { .. } | Outcome::Refused { .. } | Outcome::Found { .. } | Outcome::Listed { .. } => None,
    };
    let mut reasons: Vec<String> = history.operations.iter().filter_map(reason).collect();
    reasons.sort();
    reasons.dedup();
    reasons.truncate(5);
    reasons
}

impl fmt::Display for Statistics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} operations: {} writes acknowledged, {} reads, {} not applied, {} unknown; longest gap {:?}, slowest {:?}",
            self.operations,
            self.acknowledged,
            self.read,
            self.not_applied,
            self.unknown,
            self.longest_gap,
            self.slowest
        )?;
        self.reasons.iter().try_for_each(|reason| write!(f, "\n  requests returned: {reason}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_requests_with_a_constrained_result_count_as_checked() {
        let at = |invoke, call, outcome| Operation { process: 1, shard: None, invoke, complete: None, call, outcome };
        let stale = |max_ms| Call::Read { key: "a".into(), mode: Mode::Stale { max_ms } };
        let part = |key: &str| Call::ReadMany { keys: vec![key.into()], mode: Mode::Linearizable };
        let operations = vec![
            at(1, stale(500), Outcome::Found { entry: None }),
            at(2, stale(0), Outcome::Found { entry: None }),
            at(3, Call::read("a"), Outcome::NotApplied { reason: "x".into() }),
            at(4, Call::Delete { key: "a".into() }, Outcome::Unknown { reason: "x".into() }),
            at(5, part("a"), Outcome::Listed { entries: vec![] }),
            at(5, part("b"), Outcome::Listed { entries: vec![] }),
        ];
        assert_eq!(Statistics::of(&History { operations, ..History::default() }).checked, 2);
    }

    #[test]
    fn the_longest_gap_counts_acknowledged_writes_of_all_processes() {
        let at = |time: u64, outcome| Operation {
            process: time,
            shard: None,
            invoke: time - 1,
            complete: Some(time),
            call: Call::Write { key: format!("k{time}"), value: "v".into() },
            outcome,
        };
        let done = || Outcome::Written { version: 1 };
        let failed = Outcome::NotApplied { reason: "x".into() };
        let operations = vec![at(10, done()), at(400, failed), at(900, done()), at(20, done())];
        let figures = Statistics::of(&History { operations, ..History::default() });
        assert_eq!(figures.longest_gap, Duration::from_nanos(880));
        assert_eq!(figures.slowest, Duration::from_nanos(1));
        assert_eq!((figures.acknowledged, figures.read, figures.not_applied, figures.unknown), (3, 0, 1, 0));
    }
}
