//! A sparse in-memory index from a shard's Raft log indexes to locations in the segment files.
//!
//! There is an index point about every 64 KiB, and at the shard's first entry in each segment. A reader scans from a
//! point up to the log index of the next point; these entries form a *run*. It skips other indexes, which were
//! truncated or rewritten elsewhere.
//!
//! Invariants: points ascend by log index; a run is in one segment, in order, at or after its point; the first entry
//! after a truncation or rewrite starts a new point.
//!
//! Not here: reading entries (`read`); the shard's vote and log bounds (`shard_index`).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

/// A new index point starts after this many bytes of entries or of the segment.
const RUN_BYTES: u64 = 64 << 10;
/// Runs in the same operation are read together up to this size.
const COMBINED_READ_BYTES: u64 = 256 << 10;

/// The location of an operation in the segment files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location {
    /// Number of the segment.
    pub(super) segment: u64,
    /// The record's offset in the segment.
    pub(super) offset: u64,
    /// The operation's offset among the record's operations.
    pub(super) operation: usize,
}

/// An index point: the start of a run of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IndexPoint {
    /// The log index of the first entry.
    pub(super) index: u64,
    /// The operation that contains the first entry.
    pub(super) at: Location,
    /// The size of the run, including truncated entries.
    pub(super) bytes: u64,
}

/// The live entries in each segment, across all shards.
#[derive(Debug, Default)]
pub(super) struct SegmentUsage {
    /// The number of index points per segment.
    segments: BTreeMap<u64, usize>,
    bytes: u64,
}

impl SegmentUsage {
    fn add(&mut self, segment: u64, points: usize, bytes: u64) {
        *self.segments.entry(segment).or_default() += points;
        self.bytes += bytes;
    }

    fn remove(&mut self, point: &IndexPoint) {
        if let Some(points) = self.segments.get_mut(&point.at.segment) {
            *points = points.saturating_sub(1);
        }
        self.bytes = self.bytes.saturating_sub(point.bytes);
    }

    /// Whether no entry of a segment is needed any more.
    pub(super) fn is_dead(&self, segment: u64) -> bool {
        self.segments.get(&segment).is_none_or(|points| *points == 0)
    }

    /// Returns the approximate size of all live entries.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Removes a deleted segment.
    pub(super) fn forget(&mut self, segment: u64) {
        self.segments.remove(&segment);
    }
}

/// The index points of one shard.
#[derive(Debug, Default)]
pub(super) struct EntryIndex {
    points: VecDeque<IndexPoint>,
    /// Whether the next entry must start a new point, after a truncation or rewrite.
    cut: bool,
}

impl EntryIndex {
    /// Records an appended entry.
    pub(super) fn append(&mut self, index: u64, bytes: u64, at: Location, live: &mut SegmentUsage) {
        let goes_on = |last: &&mut IndexPoint| {
            let near = last.at.segment == at.segment && at.offset.saturating_sub(last.at.offset) < RUN_BYTES;
            near && last.bytes < RUN_BYTES
        };
        match self.points.back_mut().filter(|_| !self.cut).filter(goes_on) {
            Some(last) => {
                last.bytes += bytes;
                live.add(at.segment, 0, bytes);
            }
            None => {
                self.points.push_back(IndexPoint { index, at, bytes });
                live.add(at.segment, 1, bytes);
            }
        }
        self.cut = false;
    }

    /// Records that the entries in `range` were rewritten at `at`.
    pub(super) fn relocate(&mut self, range: &Range<u64>, bytes: u64, at: Location, live: &mut SegmentUsage) {
        let from = self.points.partition_point(|point| point.index < range.start);
        let to = self.points.partition_point(|point| point.index < range.end);
        self.points.drain(from..to).for_each(|point| live.remove(&point));
        // The next append may not follow these entries: during replay, the entries in between may not have been read
        // yet.
        self.cut |= from == self.points.len();
        self.points.insert(from, IndexPoint { index: range.start, at, bytes });
        live.add(at.segment, 1, bytes);
    }

    /// Removes the entries from `start` on.
    pub(super) fn truncate(&mut self, start: u64, live: &mut SegmentUsage) {
        let keep = self.points.partition_point(|point| point.index < start);
        self.points.drain(keep..).for_each(|point| live.remove(&point));
        self.cut = true;
    }

    /// Removes the entries below `start`. `next` is the index after the log's last entry.
    pub(super) fn purge(&mut self, start: u64, next: u64, live: &mut SegmentUsage) {
        while self.points.get(1).map_or(next, |point| point.index) <= start {
            let Some(point) = self.points.pop_front() else { break };
            live.remove(&point);
        }
        // The first run may start with purged entries, which stay on disk.
        if let Some(first) = self.points.front_mut() {
            first.index = first.index.max(start);
        }
    }

    /// Removes all entries.
    pub(super) fn clear(&mut self, live: &mut SegmentUsage) {
        self.points.drain(..).for_each(|point| live.remove(&point));
    }

    /// Returns the location and indexes of the runs that cover `range`, up to about `bytes` but at least one.
    pub(super) fn covering(&self, range: &Range<u64>, bytes: u64) -> Vec<(Location, Range<u64>)> {
        let mut from = self.points.partition_point(|point| point.index <= range.start).saturating_sub(1);
        let mut taken = 0_u64;
        let mut stretches = Vec::new();
        while taken <= bytes
            && let Some((stretch, at, entries)) =
                self.stretch(from, range.end).filter(|(_, _, entries)| !entries.is_empty())
        {
            taken = taken.saturating_add(if stretches.is_empty() { 0 } else { at.bytes });
            stretches.push((at.at, entries));
            from = stretch;
        }
        stretches
    }

    /// Returns the first consecutive runs of `range` in `segment`, limited by `most` and [`COMBINED_READ_BYTES`].
    pub(super) fn in_segment(&self, segment: u64, range: Range<u64>, most: usize) -> Vec<(Location, Range<u64>)> {
        let lies = |point: &IndexPoint| point.at.segment == segment && point.index >= range.start;
        let mut from = self.points.iter().position(lies);
        let mut bytes = 0;
        let mut stretches = Vec::new();
        while bytes < COMBINED_READ_BYTES
            && stretches.len() < most
            && let Some((after, point, entries)) = from.and_then(|from| self.stretch(from, range.end))
            && point.at.segment == segment
        {
            bytes += point.bytes;
            stretches.push((point.at, entries));
            from = Some(after);
        }
        stretches
    }

    /// Returns the number of the following point, and the run at point `from` combined with later runs of the same
    /// operation.
    fn stretch(&self, from: usize, end: u64) -> Option<(usize, IndexPoint, Range<u64>)> {
        let mut together = *self.points.get(from)?;
        let first = together.index;
        let mut after = from + 1;
        while let Some(next) =
            self.points.get(after).filter(|next| next.at == together.at && together.bytes < COMBINED_READ_BYTES)
        {
            together.bytes += next.bytes;
            after += 1;
        }
        Some((after, together, first..self.points.get(after).map_or(end, |next| next.index.min(end))))
    }

    /// Returns all index points.
    pub(super) fn iter(&self) -> impl Iterator<Item = &IndexPoint> {
        self.points.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(segment: u64, offset: u64) -> Location {
        Location { segment, offset, operation: 0 }
    }

    /// As at a start whose oldest segment does not hold what lies between.
    #[test]
    fn an_entry_appended_after_a_relocation_gets_its_own_index_point() {
        let (mut points, mut live) = (EntryIndex::default(), SegmentUsage::default());
        points.relocate(&(10..11), 50, at(20, 4096), &mut live);
        points.append(30, 50, at(20, 8192), &mut live);
        points.relocate(&(11..30), 950, at(21, 4096), &mut live);
        let stretches = points.covering(&(10..31), u64::MAX);
        assert_eq!(stretches, [(at(20, 4096), 10..11), (at(21, 4096), 11..30), (at(20, 8192), 30..31)]);
        points.purge(30, 31, &mut live);
        assert!(!live.is_dead(20) && live.is_dead(21));
    }

    #[test]
    fn nearby_entries_share_an_index_point_and_one_operation_is_read_at_once() {
        let (mut points, mut live) = (EntryIndex::default(), SegmentUsage::default());
        for index in 0..8 {
            points.append(index, 100, at(1, 4096 * (index + 1)), &mut live);
        }
        points.append(8, 100, at(1, 1 << 20), &mut live);
        for index in 9..29 {
            points.append(index, 40 << 10, at(2, 4096), &mut live);
        }
        assert_eq!(points.iter().map(|point| point.index).take(4).collect::<Vec<_>>(), [0, 8, 9, 11]);
        let stretches = points.covering(&(3..29), u64::MAX);
        let of_two = |range| (at(2, 4096), range);
        assert_eq!(stretches[..2], [(at(1, 4096), 0..8), (at(1, 1 << 20), 8..9)]);
        assert_eq!(stretches[2..], [of_two(9..17), of_two(17..25), of_two(25..29)]);
        assert_eq!(points.covering(&(3..29), 10), stretches[..2]);
        assert_eq!(points.in_segment(1, 0..29, 9), stretches[..2]);
        assert_eq!(points.in_segment(2, 17..29, 1), stretches[3..4]);
        points.truncate(12, &mut live);
        points.append(12, 10, at(2, 8192), &mut live);
        assert_eq!(points.covering(&(11..13), u64::MAX), [(at(2, 4096), 11..12), (at(2, 8192), 12..13)]);
        assert_eq!(live.bytes(), 900 + 4 * 40 * 1024 + 10);
    }
}
