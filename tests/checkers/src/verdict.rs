//! Runs all checkers on one history and combines their results.
//!
//! Not here: the properties (one module each).

use std::fmt;

use crate::history::History;
use crate::statistics::Statistics;
use crate::violation::Violation;
use crate::{
    caches_follow, causal_cut, complete_scans, consistent_cut, equal_replicas, exactly_once, feed_complete, fenced,
    lease_bounds, linearizability, monotonic_commits, nothing_lost, serializability,
};

/// The most violations printed for one history. Checking the history file again finds them all.
const PRINTED_VIOLATIONS_MAX: usize = 20;

/// The combined result of all checkers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    /// The statistics of the history.
    pub figures: Statistics,
    /// The number of items that each checker examined, by checker name. A count of 0 proves nothing.
    pub judged: Vec<(&'static str, usize)>,
    /// The violations that the checkers found.
    pub violations: Vec<Violation>,
}

/// Runs all checkers.
#[must_use]
pub fn judge(history: &History) -> Verdict {
    let linear = linearizability::check(history);
    let causal = causal_cut::check(history);
    let lacks_sound_clocks = causal.0 == 0 && !history.faults.is_empty();
    let checks = [
        ("linearizability", (linear.steps, linear.violations)),
        ("exactly_once", exactly_once::check(history)),
        ("nothing_lost", nothing_lost::check(history)),
        ("monotonic_commits", monotonic_commits::check(history)),
        ("consistent_cut", consistent_cut::check(history)),
        ("causal_cut", causal),
        ("complete_scans", complete_scans::check(history)),
        ("serializability", serializability::check(history)),
        ("feed_complete", feed_complete::check(history)),
        ("caches_follow", caches_follow::check(history)),
        ("fenced", fenced::check(history)),
        ("lease_bounds", lease_bounds::check(history)),
        ("equal_replicas", equal_replicas::check(history)),
    ];
    // Omits the checkers that have no input: the workload had no transactions, watchers, caches, locks or leases, or a
    // clock fault came before any causally ordered write.
    let absent = [
        ("causal_cut", lacks_sound_clocks),
        ("serializability", history.transactions.is_empty()),
        ("feed_complete", history.feeds.is_empty()),
        ("caches_follow", history.caches.is_empty()),
        ("fenced", history.turns.is_empty()),
        ("lease_bounds", history.leases.is_empty()),
    ];
    let mut verdict = Verdict { figures: Statistics::of(history), ..Verdict::default() };
    for (property, (judged, violations)) in checks {
        if absent.contains(&(property, true)) {
            continue;
        }
        verdict.judged.push((property, judged));
        verdict.violations.extend(violations);
    }
    verdict
}

impl Verdict {
    /// The number of items that the named checker examined.
    #[must_use]
    pub fn judged(&self, property: &str) -> usize {
        self.judged.iter().find(|(name, _)| *name == property).map_or(0, |(_, judged)| *judged)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.figures)?;
        let judged: Vec<String> = self.judged.iter().map(|(name, judged)| format!("{name} {judged}")).collect();
        write!(f, "judged: {}; violations: {}", judged.join(", "), self.violations.len())?;
        self.violations.iter().take(PRINTED_VIOLATIONS_MAX).try_for_each(|violation| write!(f, "\n  {violation}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Call, Operation, Outcome};

    #[test]
    fn the_verdict_includes_the_violations_of_every_checker() {
        let operation = |at, call, outcome| Operation {
            process: 0,
            shard: None,
            invoke: at,
            complete: Some(at + 1),
            call,
            outcome,
        };
        let write = Call::Write { key: "a".into(), value: "1".into() };
        let operations = vec![
            operation(1, write, Outcome::Written { version: 1 }),
            operation(3, Call::read("a"), Outcome::Found { entry: None }),
        ];
        let verdict = judge(&History { operations, ..History::default() });
        let properties: Vec<&str> = verdict.violations.iter().map(|violation| violation.property).collect();
        assert_eq!(properties, ["linearizability", "nothing_lost"]);
        assert_eq!((verdict.judged("linearizability"), verdict.judged("exactly_once")), (2, 0));
        assert!(verdict.to_string().contains("violations: 2"));
    }
}
