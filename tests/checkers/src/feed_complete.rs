//! Checks that watches are reliable, ordered, unique and atomic, by comparing each watcher's events with the writes.
//!
//! A watcher must receive every change of its keys exactly once, in version order for each key. The changes that one
//! request made in one shard must arrive in one commit. If the watch position was compacted, the watcher is notified
//! and starts a new watch; the events that it received before are still checked.
//!
//! Atomicity is checked for keys with the same hash tag, because they always share a shard.
//!
//! Invariants: a write of unknown outcome is delivered at most once. A write that was invoked before a watch started
//! may be missing, unless that watch delivered an older version of the key.
//!
//! Not here: the results of reads (linearizability).

use std::collections::BTreeMap;
use std::ops::Bound;

use crate::history::{ApplyStatus, Call, Change, Feed, History, Outcome, WatchEvent, WatchTarget};
use crate::known_writes::{hash_tag, written};
use crate::violation::Violation;

const PROPERTY: &str = "feed_complete";

/// The most violations reported for one watcher. Further violations most likely have the same cause.
const VIOLATIONS_PER_WATCHER_MAX: usize = 5;

/// Checks every watcher. Returns the number of changes that the watchers received, and the violations.
#[must_use]
pub fn check(history: &History) -> (usize, Vec<Violation>) {
    if history.feeds.is_empty() {
        return (0, Vec::new());
    }
    let requests = requests(history);
    let keys = by_key(&requests);
    let (mut judged, mut violations) = (0, Vec::new());
    for feed in &history.feeds {
        let received = Received::of(feed);
        judged += received
            .delivered
            .iter()
            .filter(|(key, _)| keys.contains_key(*key))
            .map(|(_, delivered)| delivered.len())
            .sum::<usize>();
        let failed = feed.news.iter().filter_map(|news| match news {
            WatchEvent::Failed { reason } => Some(format!("the watch failed: {reason}")),
            WatchEvent::Began { .. } | WatchEvent::Commit { .. } | WatchEvent::Collected => None,
        });
        let wrong = watched(&keys, &feed.of)
            .filter_map(|(key, writes)| Some(format!("key {key}: {}", received.judge(key, writes)?)));
        let faults = failed.chain(wrong).chain(split_commits(feed, &requests, &keys));
        let name = |fault| format!("process {}, which watches {:?}: {fault}", feed.process, feed.of);
        violations.extend(faults.take(VIOLATIONS_PER_WATCHER_MAX).map(|fault| Violation::new(PROPERTY, name(fault))));
    }
    (judged, violations)
}

/// The state in which a write leaves a key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect<'h> {
    Nothing,
    Value(&'h str),
    Count(u64),
}

impl Effect<'_> {
    fn is(self, delivered: Option<&str>) -> bool {
        match self {
            Self::Nothing => delivered.is_none(),
            Self::Value(value) => delivered == Some(value),
            Self::Count(count) => delivered.is_some_and(|delivered| delivered.parse() == Ok(count)),
        }
    }
}

/// A write request or transaction, with any outcome.
struct Request<'h> {
    invoke: u64,
    apply_status: ApplyStatus,
    version: Option<u64>,
    writes: Vec<(&'h str, Effect<'h>)>,
}

/// Collects the write requests. A refused conditional write is omitted, because it wrote nothing.
fn requests(history: &History) -> Vec<Request<'_>> {
    let operations = history.operations.iter().map(|operation| {
        let mut writes: Vec<_> = written(operation)
            .into_iter()
            .map(|(key, value)| (key, value.map_or(Effect::Nothing, Effect::Value)))
            .collect();
        if let (Call::Increment { key, from }, false) =
            (&operation.call, matches!(operation.outcome, Outcome::Refused { .. }))
        {
            writes.push((key, Effect::Count(from + 1)));
        }
        (operation.invoke, &operation.outcome, writes)
    });
    let transactions = history.transactions.iter().map(|one| {
        let writes = one.writes.iter().map(|(key, value)| (key.as_str(), Effect::Value(value)));
        (one.invoke, &one.outcome, writes.collect())
    });
    let all = operations.chain(transactions).filter(|(_, _, writes): &(_, _, Vec<_>)| !writes.is_empty());
    all.map(|(invoke, outcome, writes)| Request {
        invoke,
        apply_status: outcome.apply_status(),
        version: outcome.written(),
        writes,
    })
    .collect()
}

/// A write to one key, with the index of its request.
#[derive(Clone, Copy)]
struct Write<'h> {
    request: usize,
    invoke: u64,
    effect: Effect<'h>,
}

/// The writes to one key.
#[derive(Default)]
struct Writes<'h> {
    /// The acknowledged writes, by version.
    known: BTreeMap<u64, Write<'h>>,
    /// The writes of unknown outcome.
    uncertain: Vec<Write<'h>>,
}

type Keys<'h> = BTreeMap<&'h str, Writes<'h>>;

fn by_key<'h>(requests: &[Request<'h>]) -> Keys<'h> {
    let mut keys = Keys::new();
    for (request, Request { invoke, apply_status, version, writes }) in requests.iter().enumerate() {
        for (key, effect) in writes {
            let write = Write { request, invoke: *invoke, effect: *effect };
            let own = keys.entry(*key).or_default();
            match (apply_status, version) {
                (ApplyStatus::Applied, Some(version)) => _ = own.known.insert(*version, write),
                (ApplyStatus::Applied, None) | (ApplyStatus::Unknown, _) => own.uncertain.push(write),
                (ApplyStatus::NotApplied, _) => {}
            }
        }
    }
    keys
}

/// The keys that a watch covers.
fn watched<'k, 'h>(keys: &'k Keys<'h>, of: &'k WatchTarget) -> impl Iterator<Item = (&'h str, &'k Writes<'h>)> {
    let (WatchTarget::Key(first) | WatchTarget::Prefix(first)) = of;
    let from = (Bound::Included(first.as_str()), Bound::Unbounded);
    keys.range::<str, _>(from).take_while(|(key, _)| of.covers(key)).map(|(key, writes)| (*key, writes))
}

impl<'h> Writes<'h> {
    /// The index of the request that made this change.
    fn source(&self, change: &Change) -> Option<usize> {
        let known = self.known.get(&change.version);
        let write = known.or_else(|| self.uncertain.iter().find(|write| write.effect.is(change.value.as_deref())));
        write.map(|write| write.request)
    }

    /// Whether the write at this version certainly changed the key. Deleting an absent key produces no event.
    fn has_changed(&self, version: u64, write: &Write<'_>) -> bool {
        let before = self.known.range(..version).next_back();
        let was_there = before.is_some_and(|(_, before)| before.effect != Effect::Nothing);
        write.effect != Effect::Nothing
            || was_there && self.uncertain.iter().all(|write| write.effect != Effect::Nothing)
    }
}

/// One of a watcher's watches.
struct Watch {
    began: u64,
    /// Whether the watch ran until the end of the history.
    is_last: bool,
}

/// A delivered change, with the index of the watch that delivered it.
struct Delivery<'h> {
    watch: usize,
    value: Option<&'h str>,
    version: u64,
}

/// The changes that a watcher received, by key.
struct Received<'h> {
    watches: Vec<Watch>,
    delivered: BTreeMap<&'h str, Vec<Delivery<'h>>>,
}

impl<'h> Received<'h> {
    fn of(feed: &'h Feed) -> Self {
        let mut received = Self { watches: Vec::new(), delivered: BTreeMap::new() };
        for news in &feed.news {
            match news {
                WatchEvent::Began { at } => {
                    received.end();
                    received.watches.push(Watch { began: *at, is_last: true });
                }
                WatchEvent::Collected => received.end(),
                WatchEvent::Failed { .. } => {}
                WatchEvent::Commit { changes } => {
                    let watch = received.watches.len().saturating_sub(1);
                    for Change { key, value, version } in changes {
                        let delivered = Delivery { watch, value: value.as_deref(), version: *version };
                        received.delivered.entry(key).or_default().push(delivered);
                    }
                }
            }
        }
        received
    }

    fn end(&mut self) {
        if let Some(watch) = self.watches.last_mut() {
            watch.is_last = false;
        }
    }

    /// Describes the first violation in the events of one key, if there is one.
    fn judge(&self, key: &str, writes: &Writes<'_>) -> Option<String> {
        let delivered = self.delivered.get(key).map(Vec::as_slice).unwrap_or_default();
        let (mut last, mut uncertain) = (0, writes.uncertain.clone());
        for Delivery { value, version, .. } in delivered {
            let name = || format!("{} was delivered at version {version}", text(*value));
            if *version <= last {
                return Some(format!("{}, after version {last}", name()));
            }
            last = *version;
            let is_right = match writes.known.get(version) {
                Some(write) => write.effect.is(*value),
                None => {
                    let source = uncertain.iter().position(|write| write.effect.is(*value));
                    source.map(|source| uncertain.swap_remove(source)).is_some()
                }
            };
            if !is_right {
                return Some(format!("{}, which no request wrote at that version", name()));
            }
        }
        let missing = writes.known.iter().find(|(version, write)| {
            let is_delivered = delivered.binary_search_by_key(*version, |delivered| delivered.version).is_ok();
            !is_delivered
                && writes.has_changed(**version, write)
                && self.must_be_delivered(delivered, write.invoke, **version)
        });
        missing
            .map(|(version, write)| format!("the write at {}, with version {version}, was not delivered", write.invoke))
    }

    /// Whether a watch had to deliver this write, because it started before the write and continued past it.
    fn must_be_delivered(&self, delivered: &[Delivery<'_>], invoke: u64, version: u64) -> bool {
        self.watches.iter().enumerate().any(|(watch, Watch { began, is_last })| {
            let mut own =
                delivered.iter().filter(|delivered| delivered.watch == watch).map(|delivered| delivered.version);
            let is_after = |first: u64| first < version;
            let has_started = *began < invoke || own.clone().next().is_some_and(is_after);
            has_started && (*is_last || own.any(|delivered| delivered > version))
        })
    }
}

/// Finds changes that arrived without the other changes that their request made in the same shard.
fn split_commits<'h>(
    feed: &'h Feed,
    requests: &'h [Request<'h>],
    keys: &'h Keys<'h>,
) -> impl Iterator<Item = String> + 'h {
    let commits = feed
        .news
        .iter()
        .filter_map(|news| if let WatchEvent::Commit { changes } = news { Some(changes) } else { None });
    commits.flat_map(move |changes| {
        changes.iter().filter_map(move |change| {
            let tag = hash_tag(&change.key)?;
            let request = requests.get(keys.get(change.key.as_str())?.source(change)?)?;
            let mut others = request.writes.iter().map(|(key, _)| *key);
            let missing = others.find(|key| {
                let is_expected = feed.of.covers(key) && hash_tag(key) == Some(tag);
                is_expected && !changes.iter().any(|change| change.key == *key)
            })?;
            Some(format!(
                "key {} was delivered at version {} without {missing}, of the same request",
                change.key, change.version
            ))
        })
    })
}

fn text(value: Option<&str>) -> String {
    value.map_or_else(|| "its deletion".to_owned(), |value| format!("{:?}", value.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Operation, Transaction};

    fn operation(at: u64, call: Call, outcome: Outcome) -> Operation {
        Operation { process: 0, shard: None, invoke: at, complete: Some(at + 1), call, outcome }
    }

    /// An acknowledged write whose start time and version are both `at`.
    fn write(at: u64, key: &str, value: &str) -> Operation {
        operation(at, Call::Write { key: key.into(), value: value.into() }, Outcome::Written { version: at })
    }

    fn delete(at: u64, key: &str) -> Operation {
        operation(at, Call::Delete { key: key.into() }, Outcome::Written { version: at })
    }

    fn unknown(operation: Operation) -> Operation {
        Operation { outcome: Outcome::Unknown { reason: String::new() }, ..operation }
    }

    fn commit(changes: &[(&str, &str, u64)]) -> WatchEvent {
        let change = |(key, value, version): &(&str, &str, u64)| Change {
            key: (*key).into(),
            value: (!value.is_empty()).then(|| (*value).into()),
            version: *version,
        };
        WatchEvent::Commit { changes: changes.iter().map(change).collect() }
    }

    fn one(key: &str, value: &str, version: u64) -> WatchEvent {
        commit(&[(key, value, version)])
    }

    const BEGAN: WatchEvent = WatchEvent::Began { at: 0 };

    fn judged(operations: Vec<Operation>, news: Vec<WatchEvent>) -> Vec<String> {
        let feeds = vec![Feed { process: 1, of: WatchTarget::Prefix(String::new()), news }];
        let (_, violations) = check(&History { operations, feeds, ..History::default() });
        violations.into_iter().map(|violation| violation.message).collect()
    }

    #[track_caller]
    fn broken(operations: Vec<Operation>, news: Vec<WatchEvent>, part: &str) {
        let found = judged(operations, news);
        assert!(
            !found.is_empty() && found.iter().all(|message| message.contains(part)),
            "{part:?} is not all of {found:?}"
        );
    }

    #[test]
    fn each_change_once_and_in_order_passes() {
        let writes =
            || vec![write(1, "a", "1"), write(2, "b", "1"), write(3, "a", "2"), delete(4, "a"), delete(5, "c")];
        let news = vec![BEGAN, one("b", "1", 2), one("a", "1", 1), one("a", "2", 3), one("a", "", 4)];
        assert_eq!(judged(writes(), news), [""; 0]);
        let late = vec![WatchEvent::Began { at: 2 }, one("a", "2", 3), one("a", "", 4)];
        assert_eq!(judged(writes(), late), [""; 0]);
    }

    #[test]
    fn a_change_that_is_missing_is_caught() {
        broken(vec![write(1, "a", "1")], vec![BEGAN], "version 1, was not delivered");
        broken(
            vec![write(1, "a", "1"), write(2, "a", "2")],
            vec![BEGAN, one("a", "2", 2)],
            "version 1, was not delivered",
        );
        broken(vec![write(1, "a", "1"), delete(2, "a")], vec![BEGAN, one("a", "1", 1)], "version 2, was not delivered");
        let all = vec![write(1, "a", "1"), write(2, "a", "2"), write(5, "a", "3")];
        // Version 2 was invoked before the watch started, but the watch delivered an older version.
        broken(
            all,
            vec![WatchEvent::Began { at: 3 }, one("a", "1", 1), one("a", "3", 5)],
            "version 2, was not delivered",
        );
    }

    #[test]
    fn a_change_that_comes_twice_or_out_of_order_is_caught() {
        let writes = || vec![write(1, "a", "1"), write(2, "a", "2")];
        broken(writes(), vec![BEGAN, one("a", "1", 1), one("a", "1", 1), one("a", "2", 2)], "after version 1");
        broken(writes(), vec![BEGAN, one("a", "2", 2), one("a", "1", 1)], "after version 2");
    }

    #[test]
    fn a_change_without_a_matching_write_is_caught() {
        broken(vec![write(1, "a", "1")], vec![BEGAN, one("a", "2", 1)], "no request wrote");
        broken(vec![write(1, "a", "1")], vec![BEGAN, one("a", "1", 1), one("a", "", 2)], "no request wrote");
        let refused = Operation { outcome: Outcome::NotApplied { reason: String::new() }, ..write(1, "a", "1") };
        broken(vec![refused], vec![BEGAN, one("a", "1", 1)], "no request wrote");
    }

    #[test]
    fn a_write_of_unknown_outcome_is_delivered_at_most_once() {
        let writes = || vec![unknown(write(1, "a", "1")), write(2, "a", "2"), unknown(delete(3, "a")), delete(4, "a")];
        assert_eq!(judged(writes(), vec![BEGAN, one("a", "2", 2)]), [""; 0]);
        assert_eq!(judged(writes(), vec![BEGAN, one("a", "2", 2), one("a", "1", 3), one("a", "", 4)]), [""; 0]);
        broken(writes(), vec![BEGAN, one("a", "1", 1), one("a", "2", 2), one("a", "1", 3)], "no request wrote");
    }

    #[test]
    fn increments_are_matched_by_their_values() {
        let count = |at, from, outcome| operation(at, Call::Increment { key: "n".into(), from }, outcome);
        let counts = || {
            let refused = count(2, 0, Outcome::Refused { current: None });
            vec![count(1, 0, Outcome::Written { version: 1 }), refused, count(3, 1, Outcome::Written { version: 3 })]
        };
        assert_eq!(judged(counts(), vec![BEGAN, one("n", "1", 1), one("n", "2", 3)]), [""; 0]);
        broken(counts(), vec![BEGAN, one("n", "1", 1)], "version 3, was not delivered");
        broken(counts(), vec![BEGAN, one("n", "1", 1), one("n", "1", 2), one("n", "2", 3)], "no request wrote");
    }

    #[test]
    fn only_compacted_changes_may_be_missing() {
        let writes = || (1..=6).map(|at| write(at, "a", &at.to_string())).collect::<Vec<_>>();
        let news = |delivered: &[u64], then: &[u64]| {
            let all = |delivered: &[u64]| delivered.iter().map(|at| one("a", &at.to_string(), *at)).collect::<Vec<_>>();
            [vec![BEGAN], all(delivered), vec![WatchEvent::Collected, WatchEvent::Began { at: 4 }], all(then)].concat()
        };
        assert_eq!(judged(writes(), news(&[1, 2], &[5, 6])), [""; 0]);
        assert_eq!(judged(writes(), news(&[], &[4, 5, 6])), [""; 0]);
        broken(writes(), news(&[1, 3], &[5, 6]), "version 2, was not delivered");
        broken(writes(), news(&[1, 2], &[6]), "version 5, was not delivered");
        broken(writes(), news(&[1, 2], &[5]), "version 6, was not delivered");
        broken(writes(), news(&[1, 2], &[2, 5, 6]), "after version 2");
        let ended = vec![BEGAN, one("a", "1", 1), WatchEvent::Collected];
        assert_eq!(judged(writes(), ended), [""; 0]);
    }

    #[test]
    fn a_split_batch_is_caught_if_its_keys_share_a_shard() {
        let batch = |keys: [&str; 2]| {
            let entries = keys.map(|key| (key.to_owned(), "1".to_owned())).into();
            vec![operation(1, Call::WriteMany { entries }, Outcome::Written { version: 1 })]
        };
        let (tagged, apart) = (["{t}a", "{t}b"], ["a", "{t}b"]);
        assert_eq!(judged(batch(tagged), vec![BEGAN, commit(&[("{t}a", "1", 1), ("{t}b", "1", 1)])]), [""; 0]);
        assert_eq!(judged(batch(apart), vec![BEGAN, one("a", "1", 1), one("{t}b", "1", 1)]), [""; 0]);
        let parts = || vec![BEGAN, one("{t}a", "1", 1), one("{t}b", "1", 1)];
        broken(batch(tagged), parts(), "of the same request");
        broken(batch(tagged).into_iter().map(unknown).collect(), parts(), "of the same request");
    }

    #[test]
    fn a_watch_covers_only_its_keys_and_includes_transactions() {
        let writes = vec![("a".to_owned(), "1".to_owned()), ("b".to_owned(), "1".to_owned())];
        let outcome = Outcome::Written { version: 3 };
        let transactions =
            vec![Transaction { process: 1, invoke: 1, complete: Some(2), reads: Vec::new(), writes, outcome }];
        let judged = |news| {
            let feeds = vec![Feed { process: 1, of: WatchTarget::Key("a".into()), news }];
            check(&History { transactions: transactions.clone(), feeds, ..History::default() })
        };
        assert_eq!(judged(vec![BEGAN, one("a", "1", 3)]), (1, Vec::new()));
        assert_eq!(judged(vec![BEGAN]).1.len(), 1);
        assert_eq!(judged(vec![BEGAN, one("a", "1", 3), WatchEvent::Failed { reason: "x".into() }]).1.len(), 1);
    }
}
