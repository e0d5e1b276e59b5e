//! Checks that a standby holds a consistent prefix of its primary's history: every write that the primary committed up
//! to the timestamp that the standby reports, and no later write.
//!
//! Keys get new versions in a standby, so only values are compared.
//!
//! Invariants: a write that may have been applied at an unknown timestamp may be present or missing.
//!
//! Not here: snapshot reads within one cluster (consistent_cut).

use std::collections::BTreeMap;

use crate::history::{ApplyStatus, Call, History, Outcome};
use crate::known_writes::KnownWrites;
use crate::violation::Violation;

/// The checker's name in a verdict.
pub const PROPERTY: &str = "standby_cut";

/// The keys with one prefix, as a standby held them.
#[derive(Clone, Debug)]
pub struct StandbyState {
    /// The primary's timestamp that the standby reported.
    pub timestamp: u64,
    /// The prefix that was scanned.
    pub prefix: String,
    /// The values by key.
    pub entries: BTreeMap<String, String>,
}

/// The values that the primary may have stored under one key. `None` is a deletion.
#[derive(Default)]
struct KeyWrites {
    by_timestamp: BTreeMap<u64, Option<String>>,
    undated: Vec<Option<String>>,
}

/// Compares the states with the primary's history. Returns the number of keys compared, and the violations.
#[must_use]
pub fn check(primary: &History, states: &[StandbyState]) -> (usize, Vec<Violation>) {
    let writes = writes_by_key(primary);
    let mut compared = 0;
    let mut violations = Vec::new();
    for StandbyState { timestamp, prefix, entries } in states {
        let mut report = |key: &str, expected: Option<&String>| {
            let message = format!("key {key} as of {timestamp} is {:?}, not {expected:?}", entries.get(key));
            violations.push(Violation::new(PROPERTY, message));
        };
        for (key, writes) in writes.range(prefix.as_str()..).take_while(|(key, _)| key.starts_with(prefix)) {
            let expected = writes.by_timestamp.range(..=*timestamp).next_back().and_then(|(_, value)| value.as_ref());
            let found = entries.get(*key);
            compared += usize::from(found.or(expected).is_some());
            if found != expected && !writes.undated.iter().any(|value| value.as_ref() == found) {
                report(key, expected);
            }
        }
        for key in entries.keys().filter(|key| !writes.contains_key(key.as_str())) {
            report(key, None);
        }
    }
    (compared, violations)
}

fn writes_by_key(history: &History) -> BTreeMap<&str, KeyWrites> {
    let mut keys: BTreeMap<&str, KeyWrites> = BTreeMap::new();
    let mut add = |key, value: Option<String>, apply_status: ApplyStatus, timestamp: Option<u64>| {
        let writes: &mut KeyWrites = keys.entry(key).or_default();
        if let Some(timestamp) = timestamp {
            writes.by_timestamp.insert(timestamp, value);
        } else if apply_status == ApplyStatus::Unknown {
            writes.undated.push(value);
        }
    };
    for (key, writes) in KnownWrites::of(history).keys() {
        for write in writes {
            add(key, write.value.map(str::to_owned), write.apply_status, write.version);
        }
    }
    let mut add_put = |key, value, outcome: &Outcome| add(key, Some(value), outcome.apply_status(), outcome.written());
    for operation in &history.operations {
        if let Call::Increment { key, from } = &operation.call {
            add_put(key.as_str(), (from + 1).to_string(), &operation.outcome);
        }
    }
    for transaction in &history.transactions {
        for (key, value) in &transaction.writes {
            add_put(key.as_str(), value.clone(), &transaction.outcome);
        }
    }
    keys
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Operation, Transaction};

    /// Counts the violations of a state such as "a=1 b=2".
    fn violations(timestamp: u64, entries: &str) -> usize {
        let put = |key: &str, value: &str| Call::Write { key: key.into(), value: value.into() };
        let at = |version| Outcome::Written { version };
        let calls = [
            (put("a", "1"), at(10)),
            (put("a", "2"), at(20)),
            (Call::Delete { key: "a".into() }, at(30)),
            (Call::Increment { key: "n".into(), from: 0 }, at(40)),
            (Call::Increment { key: "n".into(), from: 1 }, Outcome::Refused { current: None }),
            (put("unknown", "1"), Outcome::Unknown { reason: String::new() }),
            (put("failed", "1"), Outcome::NotApplied { reason: String::new() }),
        ];
        let operation =
            |(call, outcome)| Operation { process: 1, shard: None, invoke: 1, complete: Some(2), call, outcome };
        let writes = vec![("x".into(), "1".into()), ("y".into(), "1".into())];
        let transaction =
            Transaction { process: 2, invoke: 1, complete: Some(2), reads: vec![], writes, outcome: at(50) };
        let history =
            History { operations: calls.map(operation).into(), transactions: vec![transaction], ..History::default() };
        let pairs = entries.split(' ').filter_map(|entry| entry.split_once('='));
        let entries = pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect();
        check(&history, &[StandbyState { timestamp, prefix: String::new(), entries }]).1.len()
    }

    #[test]
    fn every_state_that_the_primary_may_have_had_is_accepted() {
        for (timestamp, entries) in [(9, ""), (19, "a=1"), (20, "a=2 unknown=1"), (30, ""), (50, "n=1 x=1 y=1")] {
            assert_eq!(violations(timestamp, entries), 0, "{entries} as of {timestamp}");
        }
    }

    #[test]
    fn each_difference_from_the_primary_is_found() {
        for (difference, timestamp, entries) in [
            ("a lost write", 10, ""),
            ("an old value", 20, "a=1"),
            ("a later write", 19, "a=2"),
            ("a lost deletion", 30, "a=2"),
            ("a refused increment", 40, "n=2"),
            ("half a transaction", 50, "n=1 x=1"),
            ("a failed write", 9, "failed=1"),
            ("a key that was never written", 9, "other=1"),
        ] {
            assert_eq!(violations(timestamp, entries), 1, "{difference}");
        }
    }
}
