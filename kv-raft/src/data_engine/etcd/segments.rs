//! The number of keys in each segment of an etcd keyspace, as a counted skip list with two levels. No I/O.
//!
//! A count sums the large segments within its range, then the small ones towards both ends, and scans the rest:
//!
//! ```text
//! large   |               |---------------|               |
//! small   |   |   |---|---|   |   |   |   |---|   |   |   |
//! range         ..                             ..
//! ```
//!
//! The counts have versions like keys (MVCC). Memory holds only the current ones, and hands each replaced count over
//! for storage. A split has a timestamp too: at earlier timestamps, the first piece stands for the whole segment.
//!
//! Invariants: each level has a segment that starts at the empty key; every large segment starts where a small one
//! does; segments merge only if no readable timestamp precedes their last change.
//!
//! Not here: storing the counts (`key_index`); reading replaced counts and scanning (`index_reads`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Included, Unbounded};

use bytes::Bytes;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use prost::Message;

/// The usual number of keys in a segment. It splits above twice as many. Tests use few, so that it splits often.
const SMALL_SEGMENT_KEYS: u64 = if cfg!(any(test, feature = "sim")) { 4 } else { 512 };
const LARGE_SEGMENT_KEYS: u64 = if cfg!(any(test, feature = "sim")) { 32 } else { 32_768 };

const _: () = assert!(LARGE_SEGMENT_KEYS >= 8 * SMALL_SEGMENT_KEYS);

/// A count scans at most this many small segments beyond the end of its range.
const SUBTRACTED_SEGMENTS_MAX: usize = 8;

/// A split passes this many deleted keys, and leaves the rest of its segment to the next drain. A merged segment may have
/// millions of them, until RocksDB compacts the index.
const SPLIT_DELETED_KEYS_MAX: u64 = 32 * SMALL_SEGMENT_KEYS;

/// The memory of a segment without the bytes of its start key: its slot in a B-tree node, which ascending keys leave half
/// empty, and the key's reference count and allocator overhead.
const SEGMENT_MEMORY_BYTES: usize = 2 * size_of::<(Bytes, Segment)>() + 48;

/// A level of the skip list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Level {
    Small,
    Large,
}

/// The keys from a start key up to the next segment of the same level. This is also the stored form.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Segment {
    #[prost(uint64, tag = "1")]
    live_keys: u64,
    /// Estimates the keys that a scan passes, which include recently deleted ones.
    #[prost(uint64, tag = "2")]
    indexed_keys: u64,
    /// The timestamp of the split that created the segment.
    #[prost(uint64, tag = "3")]
    created_at: u64,
    /// The timestamp since which `live_keys` holds.
    #[prost(uint64, tag = "4")]
    changed_at: u64,
}

/// A change to store.
pub(super) enum SegmentWrite {
    /// The state of a segment, or `None` after a merge.
    Current { start: Bytes, segment: Option<Segment> },
    /// The number of keys that a segment had until `end`.
    Replaced { start: Bytes, end: Timestamp, live_keys: u64 },
}

/// A term of a count. The terms are in key order.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum CountTerm {
    Known(u64),
    /// The count of a segment that has changed since.
    Replaced(Level, Bytes),
    Scanned(KeyRange),
    /// The keys of the previous term that lie beyond the counted range.
    Subtracted(KeyRange),
}

/// The pieces of a segment that is being split.
pub(super) struct Pieces {
    usual_keys: u64,
    finished: Vec<(Bytes, Segment)>,
    last: (Bytes, Segment),
    deleted_keys: u64,
    /// Whether the last piece has not been scanned.
    is_postponed: bool,
}

impl Pieces {
    /// Returns whether the next key belongs to a new piece.
    pub(super) fn is_full(&self) -> bool {
        self.last.1.indexed_keys >= self.usual_keys
    }

    pub(super) fn begin_next(&mut self, start: Bytes) {
        self.finished.push(std::mem::replace(&mut self.last, (start, Segment::default())));
    }

    pub(super) fn add(&mut self, live_keys: u64, indexed_keys: u64) {
        self.last.1.live_keys += live_keys;
        self.last.1.indexed_keys += indexed_keys;
        self.deleted_keys += indexed_keys.saturating_sub(live_keys);
    }

    /// Returns whether the scan must end before the piece that has just begun.
    pub(super) fn postpone_rest(&mut self) -> bool {
        self.is_postponed = self.deleted_keys >= SPLIT_DELETED_KEYS_MAX;
        self.is_postponed
    }

    /// Returns the pieces of a segment with this many keys. A small remainder joins the piece before it.
    fn finish(mut self, live_keys: u64) -> Vec<(Bytes, Segment)> {
        let remainder = self.last.1;
        if self.is_postponed {
            let scanned: u64 = self.finished.iter().map(|(_, piece)| piece.live_keys).sum();
            self.add(live_keys.saturating_sub(scanned), 2 * self.usual_keys + 1);
        } else if remainder.indexed_keys < self.usual_keys / 2
            && let Some(previous) = self.finished.pop()
        {
            self.last = previous;
            self.add(remainder.live_keys, remainder.indexed_keys);
        }
        self.finished.push(self.last);
        self.finished
    }
}

/// The segments of one level.
struct Partition {
    level: Level,
    usual_keys: u64,
    by_start: BTreeMap<Bytes, Segment>,
    /// The total length of the keys of `by_start`.
    start_bytes: usize,
    /// The starts of the segments that must be split.
    overfull: BTreeSet<Bytes>,
    /// The starts of the segments whose state is not stored yet.
    unsaved: BTreeSet<Bytes>,
    replaced: Vec<SegmentWrite>,
}

impl Partition {
    fn new(level: Level, usual_keys: u64, mut by_start: BTreeMap<Bytes, Segment>) -> Self {
        by_start.entry(Bytes::new()).or_default();
        let overfull = by_start.iter().filter(|(_, segment)| segment.indexed_keys > 2 * usual_keys);
        let overfull = overfull.map(|(start, _)| start.clone()).collect();
        let start_bytes = by_start.keys().map(Bytes::len).sum();
        Self { level, usual_keys, by_start, start_bytes, overfull, unsaved: BTreeSet::new(), replaced: Vec::new() }
    }

    fn memory_bytes(&self) -> usize {
        self.by_start.len() * SEGMENT_MEMORY_BYTES + self.start_bytes + self.overfull.len() * 2 * size_of::<Bytes>()
    }

    /// Changes the segment that contains `key`.
    fn update(&mut self, key: &[u8], commit: Timestamp, change: impl FnOnce(&mut Segment)) {
        let found = self.by_start.range_mut::<[u8], _>((Unbounded, Included(key))).next_back();
        let (start, segment) = found.expect("a segment starts at the empty key");
        if segment.changed_at < commit.0 {
            segment.changed_at = commit.0;
            let live_keys = segment.live_keys;
            self.replaced.push(SegmentWrite::Replaced { start: start.clone(), end: commit, live_keys });
        }
        change(segment);
        if segment.indexed_keys > 2 * self.usual_keys {
            self.overfull.insert(start.clone());
        }
        self.unsaved.insert(start.clone());
    }

    /// Iterates over the segments that start within a range, or at its end.
    fn starting_in<'s>(&'s self, range: &KeyRange) -> impl Iterator<Item = (&'s Bytes, &'s Segment)> + use<'s> {
        let end = if range.end().is_empty() { Unbounded } else { Included(range.end().as_ref()) };
        self.by_start.range::<[u8], _>((Included(range.start().as_ref()), end))
    }

    /// Returns the range of a segment that must be split, and its empty pieces.
    fn next_overfull(&mut self) -> Option<(KeyRange, Pieces)> {
        let start = self.overfull.pop_first()?;
        let next = self.by_start.range::<[u8], _>((Excluded(start.as_ref()), Unbounded)).next();
        let range = KeyRange::new(start.clone(), next.map(|(next, _)| next.clone()).unwrap_or_default())?;
        let (usual_keys, last) = (self.usual_keys, (start, Segment::default()));
        Some((range, Pieces { usual_keys, finished: Vec::new(), last, deleted_keys: 0, is_postponed: false }))
    }

    fn split(&mut self, start: &Bytes, pieces: Pieces, at: Timestamp) {
        self.overfull.extend(pieces.is_postponed.then(|| pieces.last.0.clone()));
        let pieces = pieces.finish(self.by_start.get(start).map_or(0, |segment| segment.live_keys));
        let total: u64 = pieces.iter().map(|(_, piece)| piece.live_keys).sum();
        let mut pieces = pieces.into_iter();
        if let Some((start, first)) = pieces.next() {
            self.update(&start, at, |segment| {
                debug_assert_eq!(segment.live_keys, total, "the count of a segment equals its keys");
                *segment = Segment { live_keys: first.live_keys, indexed_keys: first.indexed_keys, ..*segment };
            });
        }
        for (start, piece) in pieces {
            self.unsaved.insert(start.clone());
            self.start_bytes += start.len();
            self.by_start.insert(start, Segment { created_at: at.0, changed_at: at.0, ..piece });
        }
    }

    /// Merges neighbours that have few keys, and have not changed since the safepoint.
    fn merge(&mut self, safepoint: Timestamp, must_stay: impl Fn(&Bytes) -> bool) {
        let mut kept: Vec<(Bytes, Segment)> = Vec::with_capacity(self.by_start.len());
        for (start, right) in std::mem::take(&mut self.by_start) {
            if let Some((left_start, left)) = kept.last_mut()
                && left.changed_at.max(right.changed_at) <= safepoint.0
                && left.live_keys + right.live_keys <= self.usual_keys
                && !must_stay(&start)
            {
                left.live_keys += right.live_keys;
                left.indexed_keys = left.live_keys;
                self.start_bytes -= start.len();
                self.unsaved.extend([left_start.clone(), start]);
            } else {
                kept.push((start, right));
            }
        }
        self.by_start = kept.into_iter().collect();
        self.overfull.retain(|start| self.by_start.contains_key(start));
    }

    fn term(&self, start: &Bytes, segment: &Segment, at: Timestamp) -> CountTerm {
        if segment.changed_at <= at.0 {
            CountTerm::Known(segment.live_keys)
        } else {
            CountTerm::Replaced(self.level, start.clone())
        }
    }

    /// Replaces the scan of a range by its whole segments and the scans of its edges.
    fn refine(&self, term: CountTerm, at: Timestamp, terms: &mut Vec<CountTerm>) {
        let CountTerm::Scanned(range) = &term else { return terms.push(term) };
        let mut segments = self.starting_in(range).filter(|(_, segment)| segment.created_at <= at.0);
        let Some(mut last) = segments.next() else { return terms.push(CountTerm::Scanned(range.clone())) };
        if range.start() < last.0 {
            terms.extend(KeyRange::new(range.start().clone(), last.0.clone()).map(CountTerm::Scanned));
        }
        for next in segments {
            terms.push(self.term(last.0, last.1, at));
            last = next;
        }
        terms.extend(KeyRange::new(last.0.clone(), range.end().clone()).map(CountTerm::Scanned));
    }

    /// Returns cheaper terms for the last edge of a count, if many keys were created in it after `at`.
    fn complement(&self, edge: &KeyRange, at: Timestamp) -> Option<Vec<CountTerm>> {
        let segment = self.by_start.get(edge.start()).filter(|segment| segment.created_at <= at.0)?;
        let mut terms = vec![self.term(edge.start(), segment, at)];
        if edge.end().is_empty() {
            return Some(terms);
        }
        let inside = self.starting_in(edge).take(SUBTRACTED_SEGMENTS_MAX).count();
        let beyond = self.by_start.range::<[u8], _>((Included(edge.end().as_ref()), Unbounded));
        let ends = beyond.map(|(start, next)| (next.created_at <= at.0).then(|| start.clone()));
        let end = ends.chain([Some(Bytes::new())]).take(inside - 1).flatten().next()?;
        terms.extend(KeyRange::new(edge.end().clone(), end).map(CountTerm::Subtracted));
        Some(terms)
    }

    fn take_writes(&mut self) -> impl Iterator<Item = (Level, SegmentWrite)> + use<> {
        let mut writes = std::mem::take(&mut self.replaced);
        for start in std::mem::take(&mut self.unsaved) {
            writes.push(SegmentWrite::Current { segment: self.by_start.get(&start).copied(), start });
        }
        std::iter::repeat(self.level).zip(writes)
    }
}

/// The segments of one replica.
pub(super) struct Segments {
    small: Partition,
    large: Partition,
}

impl Segments {
    pub(super) fn new(small: BTreeMap<Bytes, Segment>, large: BTreeMap<Bytes, Segment>) -> Self {
        Self {
            small: Partition::new(Level::Small, SMALL_SEGMENT_KEYS, small),
            large: Partition::new(Level::Large, LARGE_SEGMENT_KEYS, large),
        }
    }

    /// Estimates the memory that stays between drains, in O(1). It omits the changes for [`Self::take_writes`].
    pub(super) fn memory_bytes(&self) -> usize {
        self.small.memory_bytes() + self.large.memory_bytes()
    }

    /// Counts a new key. Calls of this and the next function are in commit order.
    pub(super) fn add_key(&mut self, key: &[u8], commit: Timestamp) {
        for partition in [&mut self.small, &mut self.large] {
            partition.update(key, commit, |segment| {
                segment.live_keys += 1;
                segment.indexed_keys += 1;
            });
        }
    }

    pub(super) fn remove_key(&mut self, key: &[u8], commit: Timestamp) {
        for partition in [&mut self.small, &mut self.large] {
            partition.update(key, commit, |segment| segment.live_keys = segment.live_keys.saturating_sub(1));
        }
    }

    /// Splits the overfull segments. `scan` adds the keys of a range to the pieces, as of the last commit `at`.
    pub(super) fn split<E>(
        &mut self,
        at: Timestamp,
        mut scan: impl FnMut(KeyRange, &mut Pieces) -> Result<(), E>,
    ) -> Result<(), E> {
        while let Some((range, mut pieces)) = self.small.next_overfull() {
            scan(range.clone(), &mut pieces)?;
            let is_postponed = pieces.is_postponed;
            self.small.split(range.start(), pieces, at);
            if is_postponed {
                break;
            }
        }
        while let Some((range, mut pieces)) = self.large.next_overfull() {
            for (start, small) in self.small.starting_in(&range).filter(|(start, _)| range.contains(start)) {
                if pieces.is_full() {
                    pieces.begin_next(start.clone());
                }
                pieces.add(small.live_keys, small.indexed_keys);
            }
            self.large.split(range.start(), pieces, at);
        }
        Ok(())
    }

    /// Merges the segments that deletions have left small.
    pub(super) fn merge(&mut self, safepoint: Timestamp) {
        self.large.merge(safepoint, |_| false);
        self.small.merge(safepoint, |start| self.large.by_start.contains_key(start));
    }

    /// Returns the terms whose sum is the number of keys that a range had at a timestamp.
    pub(super) fn terms(&self, range: &KeyRange, at: Timestamp) -> Vec<CountTerm> {
        let mut coarse = Vec::new();
        self.large.refine(CountTerm::Scanned(range.clone()), at, &mut coarse);
        let mut terms = Vec::new();
        coarse.into_iter().for_each(|term| self.small.refine(term, at, &mut terms));
        if let Some(CountTerm::Scanned(edge)) = terms.last()
            && let Some(cheaper) = self.small.complement(edge, at)
        {
            terms.pop();
            terms.extend(cheaper);
        }
        terms
    }

    /// Returns the changes since the last call.
    pub(super) fn take_writes(&mut self) -> impl Iterator<Item = (Level, SegmentWrite)> + use<> {
        self.small.take_writes().chain(self.large.take_writes())
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    fn key(number: u64) -> Bytes {
        format!("{number:05}").into()
    }

    fn range(start: u64, end: u64) -> KeyRange {
        KeyRange::new(key(start), key(end)).unwrap()
    }

    /// Creates the keys from 1 to `last`, each at the timestamp of its number.
    fn ascending(last: u64) -> Segments {
        let mut segments = Segments::new(BTreeMap::new(), BTreeMap::new());
        let mut keys = BTreeSet::new();
        for number in 1..=last {
            keys.insert(key(number));
            segments.add_key(&key(number), Timestamp(number));
            let scan = |range: KeyRange, pieces: &mut Pieces| {
                for key in keys.range(range.start().clone()..) {
                    if pieces.is_full() {
                        pieces.begin_next(key.clone());
                    }
                    pieces.add(1, 1);
                }
                Ok::<(), Infallible>(())
            };
            segments.split(Timestamp(number), scan).unwrap();
        }
        segments
    }

    #[test]
    fn a_count_has_few_terms_and_scans_two_segments_however_many_keys_were_created_since() {
        let segments = ascending(2000);
        for (counted, at) in [(range(7, 1990), 2000), (range(7, 99_999), 2000), (range(7, 99_999), 500)] {
            let terms = segments.terms(&counted, Timestamp(at));
            let scanned = terms.iter().filter_map(|term| match term {
                CountTerm::Scanned(range) | CountTerm::Subtracted(range) => Some(range),
                CountTerm::Known(_) | CountTerm::Replaced(..) => None,
            });
            let is_scanned = |number: &u64| scanned.clone().any(|range| range.contains(&key(*number)));
            assert!((1..=2000).filter(is_scanned).count() as u64 <= 4 * SMALL_SEGMENT_KEYS, "{terms:?}");
            assert!(terms.len() as u64 <= (2000 / LARGE_SEGMENT_KEYS) + 4 * LARGE_SEGMENT_KEYS / SMALL_SEGMENT_KEYS);
        }
    }

    #[test]
    fn a_split_passes_a_bounded_number_of_deleted_keys_and_keeps_the_count() {
        let mut segments = Segments::new(BTreeMap::new(), BTreeMap::new());
        let is_live = |number: u64| number.is_multiple_of(100);
        (0..1000).filter(|number| is_live(*number)).for_each(|number| segments.add_key(&key(number), Timestamp(1)));
        for drain in 2..20 {
            let mut scanned = 0;
            let scan = |range: KeyRange, pieces: &mut Pieces| {
                for number in (0..1000).filter(|number| range.contains(&key(*number))) {
                    if pieces.is_full() {
                        pieces.begin_next(key(number));
                        if pieces.postpone_rest() {
                            break;
                        }
                    }
                    pieces.add(is_live(number).into(), 1);
                    scanned += 1;
                }
                Ok::<(), Infallible>(())
            };
            segments.split(Timestamp(drain), scan).unwrap();
            assert!(scanned <= 2 * SPLIT_DELETED_KEYS_MAX);
            assert_eq!(segments.small.by_start.values().map(|segment| segment.live_keys).sum::<u64>(), 10);
        }
        assert_eq!(segments.small.by_start.len() as u64, 1000 / SMALL_SEGMENT_KEYS);
    }

    #[test]
    fn the_memory_estimate_follows_splits_and_merges() {
        let reloaded = |segments: &Segments| {
            Segments::new(segments.small.by_start.clone(), segments.large.by_start.clone()).memory_bytes()
        };
        let mut segments = ascending(2000);
        assert!(segments.memory_bytes() > segments.small.by_start.len() * SEGMENT_MEMORY_BYTES);
        assert_eq!(segments.memory_bytes(), reloaded(&segments));
        (2..=2000).for_each(|number| segments.remove_key(&key(number), Timestamp(3000)));
        segments.merge(Timestamp(3000));
        assert_eq!(segments.memory_bytes(), 2 * SEGMENT_MEMORY_BYTES);
    }

    #[test]
    fn the_segments_of_deleted_keys_merge_once_the_deletion_is_older_than_the_safepoint() {
        let mut segments = ascending(2000);
        let sizes = |segments: &Segments| [segments.small.by_start.len(), segments.large.by_start.len()];
        let before = sizes(&segments);
        (2..=2000).for_each(|number| segments.remove_key(&key(number), Timestamp(3000)));
        segments.merge(Timestamp(2999));
        assert_eq!(sizes(&segments), before);
        segments.merge(Timestamp(3000));
        assert_eq!(sizes(&segments), [1, 1]);
        assert_eq!(segments.terms(&KeyRange::all(), Timestamp(3000)), [CountTerm::Known(1)]);
    }
}
