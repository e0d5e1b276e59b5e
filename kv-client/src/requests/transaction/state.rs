//! The reads and buffered writes of one run of a transaction, and the batch that commits them. No I/O.
//!
//! Invariants: a key is either added to, or put and deleted; the run never reads a key after it has added to it, because
//! only the commit knows the sum.
//!
//! Not here: sending the requests (`transaction`, `scan`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::write_operation::Operation as Write;
use kv_proto::timestamp::Timestamp;

use crate::data::Entry;
use crate::error::{Error, Result};
use crate::service_error::ServiceError;

#[derive(Default)]
pub(super) struct State {
    /// Entries that were prefetched because the previous run used them.
    pub(super) ahead: BTreeMap<Bytes, Option<pb::KeyValue>>,
    /// The first result of reading each key.
    pub(super) reads: BTreeMap<Bytes, Option<Entry>>,
    /// The lifetimes of the keys in `reads` that expire.
    lifetimes: BTreeMap<Bytes, Lifetime>,
    /// The ranges that were read completely.
    pub(super) ranges: BTreeSet<Range>,
    /// The number of read requests, each of which is atomic.
    pub(super) requests: u32,
    /// Whether two reads of a key disagreed, so that this run cannot commit.
    pub(super) is_torn: bool,
    /// The last write of each key; `None` is a delete.
    pub(super) writes: BTreeMap<Bytes, Option<BufferedValue>>,
    /// The adds, in call order.
    adds: Vec<pb::WriteOperation>,
    /// The application's conditions, in call order.
    pub(super) required: Vec<pb::Condition>,
    /// The first error of a call that cannot return one.
    pub(super) misuse: Option<Error>,
}

/// A value, and when it expires.
pub(super) type BufferedValue = (Bytes, Option<pb::Expiry>);

/// How a stored key expires.
#[derive(Clone, Copy)]
enum Lifetime {
    Until(When),
    /// The key is itself a lease or the claim of a lock.
    Renewed,
}

impl Lifetime {
    fn of(stored: &pb::KeyValue) -> Option<Self> {
        if stored.lease_owner.is_some() {
            Some(Self::Renewed)
        } else if stored.lease_id != 0 {
            Some(Self::Until(When::LeaseId(stored.lease_id)))
        } else if stored.expires_ms != 0 {
            Some(Self::Until(When::AtMs(stored.expires_ms)))
        } else {
            // Before feature level 10, nodes report only the remaining time.
            stored.ttl_ms.map(|left| Self::Until(When::AfterMs(left.max(1))))
        }
    }
}

/// A half-open key range. An empty `end` means unbounded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Range {
    pub(super) start: Bytes,
    pub(super) end: Bytes,
}

impl Range {
    fn contains(&self, key: &[u8]) -> bool {
        self.start <= key && (self.end.is_empty() || key < self.end)
    }
}

impl State {
    /// Returns whether the run needs no batch to commit.
    pub(super) fn is_read_only(&self) -> bool {
        self.writes.is_empty() && self.adds.is_empty() && self.required.is_empty()
    }

    fn is_scanned(&self, key: &[u8]) -> bool {
        self.ranges.iter().any(|range| range.contains(key))
    }

    /// Returns the result of an earlier read of the key, alone or as part of a range.
    fn read(&self, key: &Bytes) -> Option<Option<&Entry>> {
        self.reads.get(key).map(Option::as_ref).or_else(|| self.is_scanned(key).then_some(None))
    }

    /// Returns the key as the run sees it, if the run has written or read it.
    pub(super) fn known(&self, key: &Bytes) -> Result<Option<Option<Entry>>> {
        self.check_not_added(|added| added == key)?;
        let written = self.writes.get(key).map(|written| own(key, written.as_ref()));
        Ok(written.or_else(|| self.read(key).map(Option::<&Entry>::cloned)))
    }

    /// Records a read, and returns the first result for that key.
    pub(super) fn note(&mut self, key: Bytes, stored: Option<pb::KeyValue>) -> Option<Entry> {
        let lifetime = stored.as_ref().and_then(Lifetime::of);
        let found = stored.map(Entry::from);
        let Some(before) = self.read(&key).map(Option::<&Entry>::cloned) else {
            self.lifetimes.extend(lifetime.map(|lifetime| (key.clone(), lifetime)));
            return self.reads.entry(key).or_insert(found).clone();
        };
        self.is_torn |= before != found;
        before
    }

    /// Returns the expiry that leaves the lifetime of a [known](Self::known) key unchanged.
    pub(super) fn kept_expiry(&self, key: &Bytes) -> Result<Option<pb::Expiry>> {
        if let Some(written) = self.writes.get(key) {
            return Ok(written.as_ref().and_then(|(_, expiry)| *expiry));
        }
        match self.lifetimes.get(key) {
            None => Ok(None),
            Some(Lifetime::Until(when)) => Ok(Some(pb::Expiry { when: Some(*when) })),
            Some(Lifetime::Renewed) => Err(invalid(key, "is a lease or a lock, whose TTL a put cannot keep")),
        }
    }

    /// Buffers a put, or a delete for `None`.
    pub(super) fn write(&mut self, key: Bytes, written: Option<BufferedValue>) {
        match self.check_not_added(|added| *added == key) {
            Ok(()) => _ = self.writes.insert(key, written),
            Err(error) => _ = self.misuse.get_or_insert(error),
        }
    }

    pub(super) fn add(&mut self, add: pb::WriteOperation) {
        if self.writes.contains_key(add.key()) {
            let why = "was put or deleted in this transaction, so it cannot be added to: put the sum instead";
            self.misuse.get_or_insert_with(|| invalid(add.key(), why));
        } else {
            self.adds.push(add);
        }
    }

    /// Fails if the run has added to a key of the range.
    pub(super) fn check_scan(&self, range: &Range) -> Result<()> {
        self.check_not_added(|added| range.contains(added))
    }

    fn check_not_added(&self, is_used: impl Fn(&Bytes) -> bool) -> Result<()> {
        let why =
            "was added to in this transaction, so it can no longer be read, put or deleted: read it before the add";
        self.adds
            .iter()
            .map(pb::WriteOperation::key)
            .find(|key| is_used(key))
            .map_or(Ok(()), |key| Err(invalid(key, why)))
    }

    /// Returns the keys and ranges that the next run should reserve. A range is identified by its start key.
    pub(super) fn needed(&self) -> (BTreeSet<Bytes>, BTreeSet<Bytes>) {
        let keys = self.reads.keys().chain(self.writes.keys()).filter(|key| !self.is_scanned(key)).cloned().collect();
        let first = |range: &Range| if range.start.is_empty() { Bytes::from_static(&[0]) } else { range.start.clone() };
        (keys, self.ranges.iter().map(first).collect())
    }

    pub(super) fn deleted_within(&self, range: &Range) -> usize {
        self.writes.iter().filter(|(key, written)| written.is_none() && range.contains(key)).count()
    }

    /// The keys of a range as the transaction sees them.
    pub(super) fn within(&self, range: &Range) -> Vec<Entry> {
        let reads = self.reads.iter().filter(|(key, _)| range.contains(key));
        let writes = self.writes.iter().filter(|(key, _)| range.contains(key));
        let mut entries: BTreeMap<&Bytes, Option<Entry>> = reads.map(|(key, found)| (key, found.clone())).collect();
        entries.extend(writes.map(|(key, written)| (key, own(key, written.as_ref()))));
        entries.into_values().flatten().collect()
    }

    /// Records a scanned range, merging it with ranges that it overlaps or touches.
    pub(super) fn record_range(&mut self, mut read: Range) {
        let reaches = |one: &Range, other: &Range| one.end.is_empty() || other.start <= one.end;
        self.ranges.retain(|other| {
            let is_apart = !(reaches(&read, other) && reaches(other, &read));
            if !is_apart {
                read.start = Bytes::clone((&read.start).min(&other.start));
                let is_open = read.end.is_empty() || other.end.is_empty();
                read.end = if is_open { Bytes::new() } else { Bytes::clone((&read.end).max(&other.end)) };
            }
            is_apart
        });
        self.ranges.insert(read);
    }

    /// Returns the conditions that the keys read are unchanged, and that the scanned ranges contain no other keys.
    pub(super) fn read_conditions(&self) -> Vec<pb::Condition> {
        let condition = |(key, found): (&Bytes, &Option<Entry>)| {
            let version = |found: &Entry| Expected::CommitTimestamp(found.version.0);
            let expected = Some(found.as_ref().map_or(Expected::Exists(false), version));
            pb::Condition { key: key.clone(), expected }
        };
        let no_others = |Range { start, end }: &Range| {
            let expected = Some(Expected::NoOthersBefore(end.clone()));
            pb::Condition { key: start.clone(), expected }
        };
        // A range condition permits every key that another condition names, so a required key could be a phantom.
        let required = self.required.iter().map(|condition| &condition.key);
        let absent: BTreeSet<_> =
            required.filter(|key| self.is_scanned(key) && !self.reads.contains_key(*key)).collect();
        let keys = self.reads.iter().chain(absent.into_iter().map(|key| (key, &None)));
        keys.map(condition).chain(self.ranges.iter().map(no_others)).collect()
    }

    /// Returns the puts and deletes in key order, followed by the adds.
    pub(super) fn operations(&self) -> Vec<pb::WriteOperation> {
        let operation = |(key, written): (&Bytes, &Option<BufferedValue>)| {
            let key = key.clone();
            let operation = Some(match written.clone() {
                Some((value, expiry)) => Write::Put(pb::PutOperation { key, value, expiry, etcd: None }),
                None => Write::Delete(pb::DeleteOperation { key }),
            });
            pb::WriteOperation { operation }
        };
        self.writes.iter().map(operation).chain(self.adds.iter().cloned()).collect()
    }
}

fn own(key: &Bytes, written: Option<&BufferedValue>) -> Option<Entry> {
    written.map(|(value, _)| Entry { key: key.clone(), value: value.clone(), version: Timestamp(0) })
}

fn invalid(key: &[u8], why: &str) -> Error {
    Error::foreseen(ServiceError::invalid("key", format!("\"{}\" {why}", key.escape_ascii())))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> Range {
        Range { start: start.into(), end: end.into() }
    }

    #[test]
    fn adjacent_ranges_are_merged() {
        let mut state = State::default();
        for (start, end) in [("c", "d"), ("f", "g"), ("a", "b"), ("b", "c"), ("x", ""), ("e", "h")] {
            state.record_range(range(start, end));
        }
        assert_eq!(state.ranges, [range("a", "d"), range("e", "h"), range("x", "")].into());
        state.record_range(range("", "y"));
        assert_eq!(state.ranges, [range("", "")].into());
    }

    #[test]
    fn a_required_key_that_a_scan_did_not_find_must_stay_absent() {
        let mut state = State::default();
        state.note("b".into(), Some(pb::KeyValue { key: "b".into(), commit_timestamp: 7, ..Default::default() }));
        state.record_range(range("a", "m"));
        let condition = |key: &'static str, expected| pb::Condition { key: key.into(), expected: Some(expected) };
        state.required.extend(["b", "c", "c", "x"].map(|key| condition(key, Expected::Exists(true))));
        let expected = [
            condition("b", Expected::CommitTimestamp(7)),
            condition("c", Expected::Exists(false)),
            condition("a", Expected::NoOthersBefore("m".into())),
        ];
        assert_eq!(state.read_conditions(), expected);
    }

    #[test]
    fn a_put_keeps_the_lease_or_the_expiry_time_of_the_key_as_the_run_sees_it() {
        let key = Bytes::from("k");
        let kept = |stored: pb::KeyValue, written: Option<Option<BufferedValue>>| {
            let mut state = State::default();
            state.note(key.clone(), Some(stored));
            written.into_iter().for_each(|written| state.write(key.clone(), written));
            state.kept_expiry(&key).map(|expiry| expiry.and_then(|expiry| expiry.when)).ok()
        };
        let plain = pb::KeyValue::default;
        let expiring = || pb::KeyValue { ttl_ms: Some(5), expires_ms: 9, ..plain() };
        assert_eq!(kept(plain(), None), Some(None));
        assert_eq!(kept(expiring(), None), Some(Some(When::AtMs(9))));
        assert_eq!(kept(pb::KeyValue { ttl_ms: Some(0), ..plain() }, None), Some(Some(When::AfterMs(1))));
        assert_eq!(kept(pb::KeyValue { lease_id: 3, ..expiring() }, None), Some(Some(When::LeaseId(3))));
        assert_eq!(kept(pb::KeyValue { lease_owner: Some(0), ..expiring() }, None), None);
        assert_eq!(kept(expiring(), Some(None)), Some(None));
        let own = Some(pb::Expiry { when: Some(When::AfterMs(4)) });
        assert_eq!(kept(expiring(), Some(Some((Bytes::new(), own)))), Some(Some(When::AfterMs(4))));
    }
}
