//! The durable state of one shard's Raft log: its vote, its bounds and the locations of its entries.
//!
//! Writing a record and replaying it at startup use the same methods, so both produce the same state.
//!
//! Invariants: only durable changes are recorded.
//!
//! Not here: the in-memory log, which is ahead of the disk (`shard`).

use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;

use super::entry_index::{EntryIndex, Location, SegmentUsage};
use super::record::Pointers;
use crate::types::LogId;

/// A shard's durable log metadata and entry index.
#[derive(Debug, Default)]
pub(super) struct ShardIndex {
    pub(super) pointers: Pointers,
    /// The entry index, shared with readers.
    pub(super) points: Arc<Mutex<EntryIndex>>,
    /// The log's entries that replay has not yet found in any segment.
    missing: Vec<Range<u64>>,
}

fn after(last: Option<LogId>) -> u64 {
    last.map_or(0, |last| last.index + 1)
}

impl ShardIndex {
    pub(super) fn new(points: Arc<Mutex<EntryIndex>>) -> Self {
        Self { points, ..Self::default() }
    }

    /// Starts from the oldest segment's checkpoint. All entries count as missing until replay finds or removes them.
    pub(super) fn begin(pointers: Pointers) -> Self {
        let entries = after(pointers.purged)..after(pointers.last);
        Self {
            pointers,
            missing: Some(entries).into_iter().filter(|range| !range.is_empty()).collect(),
            ..Self::default()
        }
    }

    /// Index the next entry has.
    pub(super) fn next(&self) -> u64 {
        after(self.pointers.last)
    }

    /// Index the first entry has, if there is one.
    pub(super) fn first(&self) -> u64 {
        after(self.pointers.purged)
    }

    /// Returns the first index that replay did not find.
    pub(super) fn missing(&self) -> Option<u64> {
        self.missing.first().map(|range| range.start)
    }

    /// Marks the entries in `range` as no longer missing.
    fn found(&mut self, range: &Range<u64>) {
        let rest = |missing: &Range<u64>| {
            [missing.start..missing.end.min(range.start), missing.start.max(range.end)..missing.end]
        };
        self.missing = self.missing.iter().flat_map(rest).filter(|range| !range.is_empty()).collect();
    }

    /// Records appended entries, each with its encoded size.
    pub(super) fn append(
        &mut self,
        entries: impl Iterator<Item = (LogId, usize)>,
        at: Location,
        live: &mut SegmentUsage,
    ) {
        let mut points = self.points.lock();
        for (log_id, bytes) in entries {
            self.pointers.last = Some(log_id);
            points.append(log_id.index, bytes as u64, at, live);
        }
    }

    pub(super) fn relocate(&mut self, range: &Range<u64>, bytes: u64, at: Location, live: &mut SegmentUsage) {
        self.found(range);
        self.points.lock().relocate(range, bytes, at, live);
    }

    pub(super) fn truncate(&mut self, start: u64, tail: Option<LogId>, live: &mut SegmentUsage) {
        self.found(&(start..u64::MAX));
        self.pointers.last = tail;
        self.points.lock().truncate(start, live);
    }

    pub(super) fn purge(&mut self, upto: LogId, live: &mut SegmentUsage) {
        let start = upto.index + 1;
        self.found(&(0..start));
        self.pointers.purged = Some(upto);
        if self.next() <= start {
            self.pointers.last = Some(upto);
        }
        self.points.lock().purge(start, self.next(), live);
    }

    pub(super) fn destroy(&self, live: &mut SegmentUsage) {
        self.points.lock().clear(live);
    }
}
