//! Checks point-in-time consistency of backups: a restored backup equals the state of its keyspace at the backup's
//! timestamp, and that timestamp covers every write that was acknowledged before the backup started.
//!
//! Not here: comparing a copy with the state at a timestamp (standby_cut).

use std::collections::BTreeMap;

use crate::history::History;
use crate::objects::Timed;
use crate::standby_cut::{self, StandbyState};
use crate::violation::Violation;

const PROPERTY: &str = "restored_cut";

/// Checks the keys and values restored from a backup. `backup` holds the backup's real-time interval and its timestamp.
/// Returns the number of keys compared, and the violations.
#[must_use]
pub fn check(history: &History, backup: Timed<u64>, entries: BTreeMap<String, String>) -> (usize, Vec<Violation>) {
    let timestamp = backup.observed;
    let (compared, differences) =
        standby_cut::check(history, &[StandbyState { timestamp, prefix: String::new(), entries }]);
    let earlier = history.operations.iter().filter(|operation| operation.completed_at() < backup.invoke);
    let missed =
        earlier.filter(|operation| operation.outcome.written().is_some_and(|version| version > timestamp)).map(
            |write| format!("the backup at {timestamp} lacks a write that was acknowledged before it began: {write:?}"),
        );
    let all = differences.into_iter().map(|difference| difference.message).chain(missed);
    (compared, all.map(|message| Violation::new(PROPERTY, message)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Call, Operation, Outcome};

    /// Judges a backup that ran from 25 to 45. Each acknowledged write has its start as its timestamp.
    fn violations(timestamp: u64, restored: &[(&str, &str)]) -> Vec<Violation> {
        let both = |value: &str| Call::WriteMany { entries: ["a", "b"].map(|key| (key.into(), value.into())).into() };
        let put = |value: &str| Call::Write { key: "c".into(), value: value.into() };
        let operations = [
            (10, both("1"), Outcome::Written { version: 10 }),
            (20, Call::Delete { key: "b".into() }, Outcome::Written { version: 20 }),
            (22, put("unknown"), Outcome::Unknown { reason: String::new() }),
            (24, put("refused"), Outcome::NotApplied { reason: String::new() }),
            (30, both("2"), Outcome::Written { version: 30 }),
        ]
        .map(|(invoke, call, outcome)| Operation {
            process: 1,
            shard: None,
            invoke,
            complete: Some(invoke + 1),
            call,
            outcome,
        });
        let history = History { operations: operations.into(), ..History::default() };
        let restored = restored.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        check(&history, Timed { invoke: 25, complete: 45, observed: timestamp }, restored).1
    }

    #[test]
    fn the_state_at_the_timestamp_passes_with_or_without_a_write_of_unknown_outcome() {
        assert_eq!(violations(29, &[("a", "1")]), []);
        assert_eq!(violations(30, &[("a", "2"), ("b", "2"), ("c", "unknown")]), []);
    }

    #[test]
    fn every_other_state_is_a_violation() {
        for (case, timestamp, restored) in [
            ("consistent but too old", 10, &[("a", "1"), ("b", "1")][..]),
            ("a lost key", 29, &[]),
            ("a deleted key", 29, &[("a", "1"), ("b", "1")]),
            ("a write after the timestamp", 29, &[("a", "2")]),
            ("half a batch", 30, &[("a", "1"), ("b", "2")]),
            ("a refused write", 29, &[("a", "1"), ("c", "refused")]),
            ("a foreign key", 29, &[("a", "1"), ("d", "1")]),
        ] {
            assert_eq!(violations(timestamp, restored).len(), 1, "{case}");
        }
    }
}
