//! Remembers key ranges of the `latest` table that hold only tombstones, so that scans seek past them. A queue's poll
//! would otherwise skip every job that was finished since the last compaction (docs/adr/0136).
//!
//! A scan finds a range empty in its snapshot, but a write may have put a row there since:
//!
//! | since the scan's snapshot | the range becomes |
//! |---|---|
//! | no write has been in progress | known |
//! | a write has been in progress | a candidate, which later writes cut like a known range |
//! | the same, but the snapshot has all writes that did not cut a candidate | known where it overlaps that candidate |
//!
//! Keys include their extent. Merges and Raft snapshots bring their rows in a new extent, and a replica never regains
//! the keys that it has given up in an old one, so neither needs to change the ranges.
//!
//! Invariants: RocksDB never has a row in a known range, because each write removes its keys from the ranges first; a
//! scan takes its snapshot and the known ranges under one lock.
//!
//! Not here: finding and skipping the ranges (`scan_cursor`); range tombstones (`state_machine::range_deletion`).

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;

use super::scan_cursor::after;
use super::write_buffer::LatestRow;

/// A replica keeps this many known ranges, and as many candidates. The oldest are forgotten first.
const RANGES_MAX: usize = 32;

/// The size of the bounds of all known ranges, and that of all candidates.
const BOUNDS_BYTES_MAX: usize = 32 << 10;

/// Keys of the `latest` table.
pub(super) type Keys = Range<Bytes>;

/// The empty ranges of one replica.
#[derive(Default)]
pub(super) struct EmptyRanges(RwLock<State>);

#[derive(Default)]
struct State {
    /// No two of them overlap or touch.
    known: Arc<Vec<Keys>>,
    candidates: Vec<Candidate>,
    /// The number of writes that have begun.
    begun: u64,
    /// The number of writes that RocksDB has completed.
    completed: u64,
}

/// A range that was empty in some snapshot.
struct Candidate {
    keys: Keys,
    /// Only this many first writes can have put a row into the range.
    unseen_writes: u64,
}

/// The ranges that are known to be empty in one snapshot.
pub(super) struct KnownRanges {
    ranges: Arc<Vec<Keys>>,
    /// The snapshot has at least this many first writes.
    completed: u64,
}

impl KnownRanges {
    /// Returns where a seek for the first row at or after `key` may begin.
    pub(super) fn skip_forward<'k>(&'k self, key: &'k [u8]) -> &'k [u8] {
        self.ranges.iter().find(|keys| keys.start <= key && keys.end > key).map_or(key, |keys| &keys.end[..])
    }

    /// Returns where a seek for the last row before `key` may begin.
    pub(super) fn skip_backward<'k>(&'k self, key: &'k [u8]) -> &'k [u8] {
        self.ranges.iter().find(|keys| keys.start < key && keys.end >= key).map_or(key, |keys| &keys.start[..])
    }
}

/// A write in progress. Drop it after RocksDB has its rows.
#[must_use]
pub(super) struct PendingWrite<'a>(&'a EmptyRanges);

impl Drop for PendingWrite<'_> {
    fn drop(&mut self) {
        self.0.0.write().completed += 1;
    }
}

impl EmptyRanges {
    /// Returns the snapshot that `take` makes, and the ranges that are empty in it.
    pub(super) fn with_snapshot<S>(&self, take: impl FnOnce() -> S) -> (S, KnownRanges) {
        let state = self.0.read();
        (take(), KnownRanges { ranges: Arc::clone(&state.known), completed: state.completed })
    }

    /// Announces a write of `rows`, which are in key order. The writes of a replica must not overlap in time.
    pub(super) fn begin_batch(&self, rows: &[&LatestRow]) -> PendingWrite<'_> {
        self.begin_write(|keys| {
            let position = |bound: &Bytes| rows.partition_point(|row| row.key() < &bound[..]);
            let mut puts =
                rows.get(position(&keys.start)..position(&keys.end))?.iter().filter(|row| row.row().is_some());
            let first = puts.next()?;
            let last = puts.next_back().unwrap_or(first);
            Some(Bytes::copy_from_slice(first.key())..after(last.key()))
        })
    }

    /// Like [`EmptyRanges::begin_batch`], for files that may have a row anywhere in `span`.
    pub(super) fn begin_ingestion(&self, span: Option<&Keys>) -> PendingWrite<'_> {
        self.begin_write(|keys| intersection(keys, span?))
    }

    /// `filled` returns the part of a range from the write's first put into it to its last.
    fn begin_write(&self, filled: impl Fn(&Keys) -> Option<Keys>) -> PendingWrite<'_> {
        let mut state = self.0.write();
        state.begun += 1;
        let remainder = |keys: &Keys| {
            let parts = match filled(keys) {
                Some(filled) => [Some(keys.start.clone()..filled.start), Some(filled.end..keys.end.clone())],
                None => [Some(keys.clone()), None],
            };
            parts.into_iter().flatten().filter(|part| !part.is_empty())
        };
        if state.known.iter().any(|keys| filled(keys).is_some()) {
            let mut known = state.known.iter().flat_map(&remainder).collect();
            forget_oldest(&mut known, |keys: &Keys| keys);
            state.known = Arc::new(known);
        }
        for Candidate { keys, unseen_writes } in std::mem::take(&mut state.candidates) {
            state.candidates.extend(remainder(&keys).map(|keys| Candidate { keys, unseen_writes }));
        }
        forget_oldest(&mut state.candidates, |candidate| &candidate.keys);
        PendingWrite(self)
    }

    /// Records that the snapshot which was taken with `seen` has no row in `found`.
    pub(super) fn record(&self, found: Keys, seen: &KnownRanges) {
        if found.is_empty() {
            return;
        }
        let mut state = self.0.write();
        let is_overlapping = |candidate: &Candidate| intersection(&candidate.keys, &found).is_some();
        let is_decided = |candidate: &mut Candidate| candidate.unseen_writes <= seen.completed;
        let decided: Vec<_> =
            state.candidates.extract_if(.., |candidate| is_overlapping(candidate) && is_decided(candidate)).collect();
        if state.begun == seen.completed {
            state.add_known(found);
            return;
        }
        for confirmed in decided.iter().filter_map(|candidate| intersection(&candidate.keys, &found)) {
            state.add_known(confirmed);
        }
        // Concurrent scans of one queue would otherwise evict each candidate before a scan could confirm it.
        if !state.candidates.iter().any(is_overlapping) {
            let unseen_writes = state.begun;
            state.candidates.push(Candidate { keys: found, unseen_writes });
            forget_oldest(&mut state.candidates, |candidate| &candidate.keys);
        }
    }
}

impl State {
    fn add_known(&mut self, mut added: Keys) {
        let known = Arc::make_mut(&mut self.known);
        known.retain(|keys| {
            let is_apart = keys.end < added.start || added.end < keys.start;
            if !is_apart {
                added = (&added.start).min(&keys.start).clone()..(&added.end).max(&keys.end).clone();
            }
            is_apart
        });
        known.push(added);
        forget_oldest(known, |keys| keys);
    }
}

fn intersection(one: &Keys, other: &Keys) -> Option<Keys> {
    let (start, end) = ((&one.start).max(&other.start), (&one.end).min(&other.end));
    (start < end).then(|| start.clone()..end.clone())
}

/// Removes the first items until the others fit the limits.
fn forget_oldest<T>(items: &mut Vec<T>, keys_of: impl Fn(&T) -> &Keys) {
    let mut bytes = 0;
    let newest = items.iter().rev().take(RANGES_MAX).map(keys_of);
    let fitting = newest.take_while(|keys| {
        bytes += keys.start.len() + keys.end.len();
        bytes <= BOUNDS_BYTES_MAX
    });
    let forgotten = items.len() - fitting.count();
    items.drain(..forgotten);
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use kv_proto::ids::ExtentId;
    use kv_proto::timestamp::Timestamp;
    use proptest::collection::{btree_map, vec};
    use proptest::prelude::*;

    use super::*;
    use crate::data_engine::keys;

    const EXTENT: ExtentId = ExtentId(1);
    const KEYS: u8 = 12;

    fn key(number: u8) -> Bytes {
        keys::latest(EXTENT, &[number]).into()
    }

    fn range(numbers: Range<u8>) -> Keys {
        key(numbers.start)..key(numbers.end)
    }

    /// Begins a batch that puts the keys with `true`, and deletes the others.
    fn begin<'a>(ranges: &'a EmptyRanges, changes: &BTreeMap<u8, bool>) -> PendingWrite<'a> {
        let row = |(number, is_put): (&u8, &bool)| {
            if *is_put {
                LatestRow::encoded(EXTENT, &[*number], b"row")
            } else {
                LatestRow::deleted(EXTENT, &[*number], Timestamp(1))
            }
        };
        let rows: Vec<_> = changes.iter().map(row).collect();
        ranges.begin_batch(&rows.iter().collect::<Vec<_>>())
    }

    fn put(ranges: &EmptyRanges, number: u8) {
        drop(begin(ranges, &[(number, true)].into()));
    }

    fn known(ranges: &EmptyRanges) -> KnownRanges {
        ranges.with_snapshot(|| ()).1
    }

    #[test]
    fn adjacent_ranges_are_joined_and_only_puts_cut_them() {
        let ranges = EmptyRanges::default();
        [1..3, 6..9, 3..6].into_iter().for_each(|found| ranges.record(range(found), &known(&ranges)));
        drop(begin(&ranges, &[(0, true), (4, false), (9, true)].into()));
        let whole = known(&ranges);
        assert_eq!(*whole.ranges, [range(1..9)]);
        assert_eq!([0, 1, 8, 9].map(|from| whole.skip_forward(&key(from)).to_vec()), [0, 9, 9, 9].map(key));
        assert_eq!([1, 2, 9, 10].map(|from| whole.skip_backward(&key(from)).to_vec()), [1, 1, 1, 10].map(key));
        put(&ranges, 4);
        assert_eq!(*known(&ranges).ranges, [range(1..4), after(&key(4))..key(9)]);
    }

    #[test]
    fn a_put_between_a_snapshot_and_its_result_is_not_hidden() {
        let ranges = EmptyRanges::default();
        let before = known(&ranges);
        let write = begin(&ranges, &[(4, true)].into());
        let during = [known(&ranges), known(&ranges)];
        ranges.record(range(1..9), &before);
        ranges.record(range(1..9), &during[0]);
        drop(write);
        ranges.record(range(1..9), &during[1]);
        assert!(known(&ranges).ranges.is_empty());
    }

    #[test]
    fn a_range_becomes_known_although_a_write_overlaps_every_scan() {
        let ranges = EmptyRanges::default();
        let concurrent: Vec<_> = (0..2 * RANGES_MAX).map(|_| known(&ranges)).collect();
        put(&ranges, 10);
        ranges.record(range(1..9), &concurrent[0]);
        let later = known(&ranges);
        put(&ranges, 8);
        concurrent.iter().for_each(|seen| ranges.record(range(1..5), seen));
        ranges.record(range(1..9), &later);
        assert_eq!(*known(&ranges).ranges, [range(1..8), after(&key(8))..key(9)]);
    }

    #[test]
    fn the_oldest_ranges_are_forgotten_by_number_and_by_size() {
        let ranges = EmptyRanges::default();
        (0..100).for_each(|number| ranges.record(range(2 * number..2 * number + 1), &known(&ranges)));
        assert_eq!((known(&ranges).ranges.len(), known(&ranges).ranges.last()), (RANGES_MAX, Some(&range(198..199))));
        let long = |byte: u8| Bytes::from(vec![byte; BOUNDS_BYTES_MAX / 8]);
        (1..10).for_each(|number| ranges.record(long(2 * number)..long(2 * number + 1), &known(&ranges)));
        assert_eq!(known(&ranges).ranges.len(), 4);
    }

    #[derive(Clone, Debug)]
    enum Event {
        /// Begins a write if none is in progress, and otherwise takes the next step of that write.
        Write {
            changes: BTreeMap<u8, bool>,
            is_ingested: bool,
        },
        Snapshot,
        /// One of the snapshots so far is scanned from a key to its next row.
        Scan {
            snapshot: usize,
            from: u8,
        },
    }

    fn events() -> impl Strategy<Value = Vec<Event>> {
        let changes = btree_map(0..KEYS, prop::bool::weighted(0.3), 1..4);
        let write = (changes, any::<bool>()).prop_map(|(changes, is_ingested)| Event::Write { changes, is_ingested });
        let scan = (0..4_usize, 0..KEYS).prop_map(|(snapshot, from)| Event::Scan { snapshot, from });
        vec(prop_oneof![write, Just(Event::Snapshot), scan], 0..200)
    }

    proptest! {
        #[test]
        fn no_order_of_writes_and_scans_hides_a_row(events in events()) {
            let ranges = EmptyRanges::default();
            let mut stored = BTreeSet::new();
            let mut snapshots = Vec::new();
            let mut pending: Option<PendingWrite<'_>> = None;
            let mut unwritten: Option<BTreeMap<u8, bool>> = None;
            for event in events {
                match event {
                    Event::Write { changes, is_ingested } if pending.is_none() => {
                        let span = key(*changes.keys().min().unwrap())..after(&key(*changes.keys().max().unwrap()));
                        pending =
                            Some(if is_ingested { ranges.begin_ingestion(Some(&span)) } else { begin(&ranges, &changes) });
                        unwritten = Some(changes);
                    }
                    Event::Write { .. } if unwritten.is_none() => pending = None,
                    Event::Write { .. } => {
                        for (number, is_put) in unwritten.take().unwrap() {
                            let _ = if is_put { stored.insert(number) } else { stored.remove(&number) };
                        }
                    }
                    Event::Snapshot => snapshots.push(ranges.with_snapshot(|| stored.clone())),
                    Event::Scan { snapshot, from } => {
                        if let Some((rows, seen)) = snapshots.iter().nth_back(snapshot) {
                            let next_row = rows.range(from..).next().copied().unwrap_or(KEYS);
                            ranges.record(range(from..next_row), seen);
                        }
                    }
                }
                let known = known(&ranges);
                for row in stored.iter().copied().map(key) {
                    prop_assert!(!known.ranges.iter().any(|keys| keys.contains(&row)), "{:?} is hidden", row);
                }
            }
        }
    }
}
