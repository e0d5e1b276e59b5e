//! Checks mutual exclusion by fencing tokens: the guarded writes of two holders of an exclusive lock never interleave.
//!
//! A client that requests the lock after another has acquired it must get a higher token. For each key, the checker
//! sorts the guarded writes by version and requires that their tokens never decrease.
//!
//! Invariants: writes are ordered by version, so no client's clock affects the order. A write whose version is unknown
//! is ignored.
//!
//! Not here: the durability of an acknowledged guarded write (linearizability, nothing_lost).

use std::collections::BTreeMap;

use crate::history::{History, LockAcquisition};
use crate::known_writes::KnownWrites;
use crate::violation::Violation;

const PROPERTY: &str = "fenced";

/// Checks every lock. Returns the number of guarded writes checked, and the violations.
#[must_use]
pub fn check(history: &History) -> (usize, Vec<Violation>) {
    if history.turns.is_empty() {
        return (0, Vec::new());
    }
    let known = KnownWrites::of(history);
    let mut locks: BTreeMap<&str, Vec<&LockAcquisition>> = BTreeMap::new();
    for turn in &history.turns {
        locks.entry(&turn.lock).or_default().push(turn);
    }
    let (mut judged, mut violations) = (0, Vec::new());
    for (lock, turns) in locks {
        let writes = by_key(&turns, &known);
        judged += writes.values().map(Vec::len).sum::<usize>();
        let overtaken =
            writes.into_iter().filter_map(|(key, writes)| Some(format!("key {key}: {}", stale_write(writes)?)));
        let faults = token_regression(&turns).into_iter().chain(overtaken);
        violations.extend(faults.map(|message| Violation::new(PROPERTY, format!("lock {lock}: {message}"))));
    }
    (judged, violations)
}

/// Finds a token that is not higher than the token of a holder that acquired the lock before this request.
fn token_regression(turns: &[&LockAcquisition]) -> Option<String> {
    let (mut by_claim, mut by_hold) = (turns.to_vec(), turns.to_vec());
    by_claim.sort_by_key(|turn| turn.invoke);
    by_hold.sort_by_key(|turn| turn.held);
    let (mut held, mut highest) = (by_hold.into_iter().peekable(), 0);
    by_claim.into_iter().find_map(|turn| {
        while let Some(before) = held.next_if(|before| before.held < turn.invoke) {
            highest = highest.max(before.token);
        }
        let LockAcquisition { process, invoke, token, .. } = turn;
        (*token <= highest)
            .then(|| format!("process {process} got token {token} at {invoke}, after {highest} had held it"))
    })
}

/// The version and token of each guarded write that was applied, by key.
fn by_key<'h>(turns: &[&'h LockAcquisition], known: &KnownWrites<'_>) -> BTreeMap<&'h str, Vec<(u64, u64)>> {
    let mut writes: BTreeMap<&str, Vec<(u64, u64)>> = BTreeMap::new();
    for turn in turns {
        for (key, value) in &turn.writes {
            let write = known.of_key(key).iter().find(|write| write.value == Some(value.as_str()));
            if let Some(version) = write.and_then(|write| write.version) {
                writes.entry(key).or_default().push((version, turn.token));
            }
        }
    }
    writes
}

/// Finds a write that was applied after a write with a higher token.
fn stale_write(mut writes: Vec<(u64, u64)>) -> Option<String> {
    writes.sort_unstable();
    let mut pairs = writes.iter().zip(writes.iter().skip(1));
    let ((_, later), (version, earlier)) = pairs.find(|((_, before), (_, after))| before > after)?;
    Some(format!("version {version}, guarded by token {earlier}, was applied after a write of token {later}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Call, Change, Feed, Operation, Outcome, WatchEvent, WatchTarget};

    /// An acquisition that is requested at time `token` and granted one unit later, with writes at `versions`. Version
    /// 0 stands for an unknown outcome.
    fn turn(token: u64, versions: &[u64]) -> (LockAcquisition, Vec<Operation>) {
        let value = |number: usize| format!("{token}/{number}");
        let writes = (0..versions.len()).map(|number| ("k".to_owned(), value(number))).collect();
        let operations = versions.iter().enumerate().map(|(number, version)| Operation {
            process: token,
            shard: None,
            invoke: token,
            complete: Some(token + 1),
            call: Call::Write { key: "k".into(), value: value(number) },
            outcome: match version {
                0 => Outcome::Unknown { reason: String::new() },
                version => Outcome::Written { version: *version },
            },
        });
        (
            LockAcquisition { process: token, lock: "l".into(), invoke: token, held: token + 1, token, writes },
            operations.collect(),
        )
    }

    fn history(turns: Vec<(LockAcquisition, Vec<Operation>)>) -> History {
        let (turns, operations): (Vec<_>, Vec<_>) = turns.into_iter().unzip();
        History { turns, operations: operations.concat(), ..History::default() }
    }

    #[track_caller]
    fn broken(history: &History, part: &str) {
        let (_, found) = check(history);
        assert!(found.len() == 1 && found[0].message.contains(part), "{part:?} does not match {found:?}");
    }

    #[test]
    fn consecutive_holders_pass() {
        assert_eq!(check(&history(vec![turn(1, &[10, 11]), turn(5, &[12, 0]), turn(9, &[13])])), (4, Vec::new()));
    }

    #[test]
    fn a_write_with_a_stale_token_is_caught() {
        broken(
            &history(vec![turn(1, &[10, 13]), turn(5, &[12])]),
            "guarded by token 1, was applied after a write of token 5",
        );
        broken(&history(vec![turn(1, &[10, 12]), turn(5, &[11, 13])]), "guarded by token 1");
    }

    #[test]
    fn a_stale_write_of_unknown_outcome_is_caught_once_it_is_observed() {
        let mut history = history(vec![turn(1, &[0]), turn(5, &[12])]);
        assert!(check(&history).1.is_empty());
        let changes = vec![Change { key: "k".into(), value: Some("1/0".into()), version: 13 }];
        let news = vec![WatchEvent::Began { at: 0 }, WatchEvent::Commit { changes }];
        history.feeds = vec![Feed { process: 1, of: WatchTarget::Key("k".into()), news }];
        broken(&history, "version 13, guarded by token 1");
    }

    #[test]
    fn a_token_that_does_not_increase_is_caught() {
        let mut turns = vec![turn(1, &[10]), turn(5, &[])];
        turns[1].0.token = 1;
        broken(&history(turns), "got token 1 at 5, after 1 had held it");
        // The two acquisitions are concurrent, so either may have the lower token.
        let mut turns = vec![turn(1, &[]), turn(5, &[])];
        (turns[0].0.token, turns[0].0.held) = (9, 5);
        assert!(check(&history(turns)).1.is_empty());
    }
}
