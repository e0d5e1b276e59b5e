//! An index of the writes in a history: for each key, the values written, their times and their commit timestamps.
//!
//! A commit timestamp is known from the write's acknowledgement, or from any read or watch that returned the value.
//!
//! Invariants: counters are left out, since two increments may both have tried to write the same number.
//!
//! Not here: the checkers that use the index.

use std::collections::{BTreeMap, HashMap, HashSet};

use crate::history::{ApplyStatus, Call, Feed, History, Observation, Operation};

/// One write of a value to a key, or its deletion.
#[derive(Clone, Debug)]
pub struct KnownWrite<'h> {
    /// The value; `None` for a deletion.
    pub value: Option<&'h str>,
    /// When the request was sent.
    pub invoke: u64,
    /// When the request completed; `u64::MAX` if its outcome is unknown.
    pub completed_at: u64,
    /// Whether the write was applied.
    pub apply_status: ApplyStatus,
    /// The commit timestamp, if it is known.
    pub version: Option<u64>,
}

impl KnownWrite<'_> {
    /// Whether it was acknowledged before this time.
    #[must_use]
    pub fn acknowledged_before(&self, time: u64) -> bool {
        self.apply_status == ApplyStatus::Applied && self.completed_at < time
    }

    /// Whether it may have taken effect before this time.
    #[must_use]
    pub fn possible_before(&self, time: u64) -> bool {
        self.apply_status != ApplyStatus::NotApplied && self.invoke <= time
    }
}

/// The writes of a history, by key.
#[derive(Clone, Debug, Default)]
pub struct KnownWrites<'h> {
    keys: BTreeMap<&'h str, Vec<KnownWrite<'h>>>,
    counters: HashSet<&'h str>,
}

impl<'h> KnownWrites<'h> {
    /// Indexes the writes of a history.
    #[must_use]
    pub fn of(history: &'h History) -> Self {
        let mut known = Self::default();
        for operation in &history.operations {
            if let Call::Increment { key, .. } = &operation.call {
                known.counters.insert(key);
            }
        }
        for operation in &history.operations {
            for (key, value) in written(operation) {
                let write = KnownWrite {
                    value,
                    invoke: operation.invoke,
                    completed_at: operation.completed_at(),
                    apply_status: operation.outcome.apply_status(),
                    version: operation.outcome.written(),
                };
                known.keys.entry(key).or_default().push(write);
            }
        }
        known.fill_in_versions(history);
        known.keys.retain(|key, _| !known.counters.contains(key));
        known
    }

    /// Fills in missing commit timestamps from the reads and watches that returned a value.
    fn fill_in_versions(&mut self, history: &'h History) {
        let mut versions: HashMap<(&str, &str), u64> = HashMap::new();
        for Observation { key, entry } in history.operations.iter().flat_map(Operation::seen) {
            if let Some((value, version)) = entry.filter(|(_, version)| *version > 0) {
                versions.insert((key, value), version);
            }
        }
        for change in history.feeds.iter().flat_map(Feed::changes) {
            if let Some(value) = &change.value {
                versions.insert((&change.key, value), change.version);
            }
        }
        for (key, writes) in &mut self.keys {
            for write in writes.iter_mut().filter(|write| write.version.is_none()) {
                write.version = write.value.and_then(|value| versions.get(&(*key, value)).copied());
            }
        }
    }

    /// Every written key except counters, in order, with its writes.
    pub fn keys(&self) -> impl Iterator<Item = (&'h str, &[KnownWrite<'h>])> {
        self.keys.iter().map(|(key, writes)| (*key, writes.as_slice()))
    }

    /// The written keys with this prefix, in order, with their writes. Counters are excluded.
    pub fn keys_with(&self, prefix: &str) -> impl Iterator<Item = (&'h str, &[KnownWrite<'h>])> {
        let from = (std::ops::Bound::Included(prefix), std::ops::Bound::Unbounded);
        let range = self.keys.range::<str, _>(from).take_while(move |(key, _)| key.starts_with(prefix));
        range.map(|(key, writes)| (*key, writes.as_slice()))
    }

    /// All writes to one key.
    #[must_use]
    pub fn of_key(&self, key: &str) -> &[KnownWrite<'h>] {
        self.keys.get(key).map(Vec::as_slice).unwrap_or_default()
    }

    /// Whether the key is a counter. The index has no writes for counters.
    #[must_use]
    pub fn is_counter(&self, key: &str) -> bool {
        self.counters.contains(key)
    }
}

/// The keys and values that an operation writes if it takes effect. A refused conditional write has none.
pub(crate) fn written(operation: &Operation) -> Vec<(&str, Option<&str>)> {
    let refused = matches!(operation.outcome, crate::history::Outcome::Refused { .. });
    match &operation.call {
        _ if refused => vec![],
        Call::Write { key, value } => vec![(key, Some(value))],
        Call::CompareAndSet { key, set, .. } => vec![(key, Some(set))],
        Call::Delete { key } => vec![(key, None)],
        Call::WriteMany { entries } => {
            entries.iter().map(|(key, value)| (key.as_str(), Some(value.as_str()))).collect()
        }
        Call::Read { .. } | Call::ReadMany { .. } | Call::Scan { .. } | Call::Increment { .. } => vec![],
    }
}

/// The key's hash tag, if it has one. In a hash keyspace, keys with the same tag always share a shard.
pub(crate) fn hash_tag(key: &str) -> Option<&str> {
    // Between the first `{` and the next `}`.
    let (tag, _) = key.split_once('{')?.1.split_once('}')?;
    Some(tag).filter(|tag| !tag.is_empty())
}
