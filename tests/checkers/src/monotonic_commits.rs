//! Checks that the commit timestamps of a shard are strictly monotonic in real time.
//!
//! A write must get a higher timestamp than any that its shard returned before the write was invoked. No two writes may
//! share a timestamp, and a value must keep the timestamp with which it was acknowledged.
//!
//! Invariants: an operation whose shard is unknown is compared only with operations on the same key.
//!
//! Not here: the results of snapshot reads (consistent_cut).

use std::collections::{BTreeMap, HashMap};

use crate::history::{ApplyStatus, Call, History, Operation, Outcome};
use crate::violation::Violation;

const PROPERTY: &str = "monotonic_commits";

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Log<'h> {
    Shard(u64),
    Key(&'h str),
}

#[derive(Clone, Copy)]
struct Commit {
    invoke: u64,
    completed_at: u64,
    version: u64,
    is_write: bool,
}

/// Checks every shard. Returns the number of acknowledged writes checked, and the violations.
#[must_use]
pub fn check(history: &History) -> (usize, Vec<Violation>) {
    let mut faults = changed_timestamps(history);
    let logs = logs(history);
    let mut writes = 0;
    for (log, mut commits) in logs {
        let name = match log {
            Log::Shard(shard) => format!("shard {shard}"),
            Log::Key(key) => format!("key {key}"),
        };
        writes += commits.iter().filter(|commit| commit.is_write).count();
        faults.extend(
            duplicates(&mut commits)
                .into_iter()
                .chain(regressions(&mut commits))
                .map(|message| format!("{name}: {message}")),
        );
    }
    (writes, faults.into_iter().map(|message| Violation::new(PROPERTY, message)).collect())
}

fn logs(history: &History) -> BTreeMap<Log<'_>, Vec<Commit>> {
    let mut logs: BTreeMap<Log<'_>, Vec<Commit>> = BTreeMap::new();
    for operation in &history.operations {
        let log = match (operation.shard, operation.call.key()) {
            (Some(shard), _) => Log::Shard(shard),
            (None, Some(key)) => Log::Key(key),
            (None, None) => continue,
        };
        let commit = |version, is_write| Commit {
            invoke: operation.invoke,
            completed_at: operation.completed_at(),
            version,
            is_write,
        };
        let returned = operation.outcome.written().map(|version| commit(version, true));
        let seen = operation.seen().into_iter().filter_map(|seen| Some(commit(seen.entry?.1, false)));
        logs.entry(log).or_default().extend(returned.into_iter().chain(seen).filter(|commit| commit.version > 0));
    }
    logs
}

/// Finds timestamps that two writes share.
fn duplicates(commits: &mut [Commit]) -> Vec<String> {
    commits.sort_by_key(|commit| commit.version);
    let writes: Vec<&Commit> = commits.iter().filter(|commit| commit.is_write).collect();
    let pairs = writes.iter().zip(writes.iter().skip(1));
    let equal = pairs.filter(|(one, next)| one.version == next.version);
    equal.map(|(one, _)| format!("two writes were acknowledged with timestamp {}", one.version)).collect()
}

/// Finds writes whose timestamp is not above every timestamp returned before they were invoked.
fn regressions(commits: &mut [Commit]) -> Vec<String> {
    commits.sort_by_key(|commit| commit.completed_at);
    let by_end = commits.to_vec();
    commits.sort_by_key(|commit| commit.invoke);
    let (mut ended, mut returned) = (by_end.into_iter().peekable(), 0);
    let mut faults = vec![];
    for commit in commits.iter().filter(|commit| commit.is_write) {
        while let Some(before) = ended.next_if(|before| before.completed_at < commit.invoke) {
            returned = returned.max(before.version);
        }
        if commit.version <= returned {
            faults.push(format!(
                "a write got timestamp {} at {}, after {returned} was returned",
                commit.version, commit.invoke
            ));
        }
    }
    faults
}

/// Finds values that were returned with two different timestamps.
fn changed_timestamps(history: &History) -> Vec<String> {
    let mut versions: HashMap<(&str, &str), u64> = HashMap::new();
    let mut faults = vec![];
    let returned = history.operations.iter().flat_map(acknowledged);
    let seen = history.operations.iter().flat_map(|operation| {
        operation.seen().into_iter().filter_map(|seen| seen.entry.map(|(value, version)| (seen.key, value, version)))
    });
    for (key, value, version) in returned.chain(seen).filter(|(_, _, version)| *version > 0) {
        let first = *versions.entry((key, value)).or_insert(version);
        if first != version {
            faults.push(format!("key {key}: {:?} had timestamp {first} and then {version}", value.trim()));
        }
    }
    faults
}

fn acknowledged(operation: &Operation) -> Vec<(&str, &str, u64)> {
    let Outcome::Written { version } = operation.outcome else { return vec![] };
    debug_assert!(operation.outcome.apply_status() == ApplyStatus::Applied);
    match &operation.call {
        Call::Write { key, value } | Call::CompareAndSet { key, set: value, .. } => vec![(key, value, version)],
        Call::WriteMany { entries } => {
            entries.iter().map(|(key, value)| (key.as_str(), value.as_str(), version)).collect()
        }
        Call::Read { .. }
        | Call::ReadMany { .. }
        | Call::Scan { .. }
        | Call::Delete { .. }
        | Call::Increment { .. } => vec![],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Versioned;
    use crate::planted::{broken, judged};

    fn operation(shard: Option<u64>, at: u64, call: Call, outcome: Outcome) -> Operation {
        Operation { process: 0, shard, invoke: at, complete: Some(at + 1), call, outcome }
    }

    fn write(shard: Option<u64>, at: u64, key: &str, version: u64) -> Operation {
        let call = Call::Write { key: key.into(), value: format!("value {at}") };
        operation(shard, at, call, Outcome::Written { version })
    }

    fn read(shard: Option<u64>, at: u64, written: u64, version: u64) -> Operation {
        let entry = Some(Versioned { value: format!("value {written}"), version });
        operation(shard, at, Call::read("a"), Outcome::Found { entry })
    }

    const ONE: Option<u64> = Some(1);

    #[test]
    fn timestamps_that_rise_pass_in_any_order_of_concurrent_writes() {
        assert!(judged(check, vec![write(ONE, 1, "a", 10), write(ONE, 3, "b", 11), read(ONE, 5, 1, 10)]).is_empty());
        assert!(judged(check, vec![write(ONE, 1, "a", 11), write(ONE, 1, "b", 10)]).is_empty());
        assert!(judged(check, vec![write(ONE, 1, "a", 11), write(Some(2), 3, "b", 10)]).is_empty(), "another shard");
    }

    #[test]
    fn a_decreasing_timestamp_is_caught() {
        broken(check, vec![write(ONE, 1, "a", 10), write(ONE, 3, "b", 9)], "after 10 was returned");
        broken(check, vec![write(None, 1, "a", 10), write(None, 3, "a", 9)], "after 10 was returned");
        let unknown = Outcome::Unknown { reason: String::new() };
        let call = Call::Write { key: "a".into(), value: "value 1".into() };
        broken(check, vec![operation(ONE, 1, call, unknown), read(ONE, 3, 1, 10), write(ONE, 5, "b", 9)], "after 10");
    }

    #[test]
    fn a_duplicate_timestamp_is_caught() {
        broken(check, vec![write(ONE, 1, "a", 10), write(ONE, 1, "b", 10)], "two writes");
    }

    #[test]
    fn a_value_that_changes_its_timestamp_is_caught() {
        broken(check, vec![write(ONE, 1, "a", 10), read(ONE, 3, 1, 11)], "had timestamp 10 and then 11");
        broken(check, vec![read(ONE, 3, 1, 10), read(ONE, 5, 1, 11)], "had timestamp 10 and then 11");
    }

    #[test]
    fn a_write_of_unknown_outcome_has_no_timestamp_to_judge() {
        let unknown = Outcome::Unknown { reason: String::new() };
        let call = Call::Write { key: "a".into(), value: "value 3".into() };
        let operations = vec![write(ONE, 1, "a", 10), operation(ONE, 3, call, unknown), read(ONE, 5, 3, 12)];
        assert!(judged(check, operations).is_empty());
    }
}
