//! A scan's position in one table. It crosses extents in scan order, and does bounded work per move.
//!
//! A move that has skipped [`SKIPPED_PER_MOVE_MAX`] tombstones and overwritten rows stops at the key that it has
//! reached. The scan sees that key like any other, usually without a row, and can end its page there.
//!
//! Seeks pass the ranges that earlier scans have found empty, and the cursor reports the longest one that it finds.
//!
//! Invariants: keys appear once each, in scan order; no row of the snapshot is left out.
//!
//! Not here: filling a page (`scan`); keeping the empty ranges valid (`empty_ranges`).

use bytes::Bytes;
use kv_env::{BoundedIterator, IteratorOptions};
use kv_proto::ids::ExtentId;
use kv_proto::key_range::KeyRange;
use rocksdb::{DBPinnableSlice, Snapshot};

use super::empty_ranges::{Keys, KnownRanges};
use super::error::DataError;
use super::keys;
use super::options::Table;
use super::read::ReadView;
use super::scan::ScanSpec;

/// Each skipped row may be a deleted value of the largest size, so this is small. It must exceed the 20 or so versions
/// of one key that RocksDB passes before it seeks, or a move might not leave that key.
pub(super) const SKIPPED_PER_MOVE_MAX: usize = 128;

/// The key at which a move stopped skipping.
struct Stop<'s> {
    key: Vec<u8>,
    row: Option<DBPinnableSlice<'s>>,
}

/// A RocksDB snapshot, with the state that lets a scan avoid its tombstones.
pub(super) struct ScanSnapshot<'s> {
    pub(super) rows: Snapshot<'s>,
    /// The ranges of the `latest` table that are known to be empty in the snapshot.
    pub(super) empty: KnownRanges,
    /// The lock table's count of removals before the write buffer was drained.
    pub(super) lock_removals: u64,
}

/// A range without rows that consecutive seeks have passed.
#[derive(Clone)]
struct Gap {
    keys: Keys,
    seeks: usize,
}

/// An iterator over a key range of one table.
pub(super) struct Cursor<'s> {
    view: &'s ReadView,
    snapshot: &'s ScanSnapshot<'s>,
    table: Table,
    spec: &'s ScanSpec,
    rows: BoundedIterator<'s>,
    /// Stands for the current row, if `rows` has left its value unread.
    header: Option<Vec<u8>>,
    /// The current key, if the last move of `rows` did not reach a row.
    stop: Option<Stop<'s>>,
    /// The extent and range that `rows` covers.
    here: (ExtentId, KeyRange),
    /// The remaining subranges, with the next one last.
    left: Vec<(ExtentId, KeyRange)>,
    /// The size of all rows at which the cursor has been, with their unread values.
    pub(super) read_bytes: usize,
    /// The rows that were skipped by moves that stopped.
    pub(super) skipped: usize,
    last_gap: Option<Gap>,
    longest_gap: Option<Gap>,
}

impl Drop for Cursor<'_> {
    fn drop(&mut self) {
        // One range per scan, so that a long scan does not evict those of all queues.
        if let Some(gap) = self.longest_gap.take() {
            self.view.replica_state().empty_ranges.record(gap.keys, &self.snapshot.empty);
        }
    }
}

impl<'s> Cursor<'s> {
    /// Returns a cursor at the first key in scan order.
    pub(super) fn open(
        view: &'s ReadView,
        snapshot: &'s ScanSnapshot<'s>,
        table: Table,
        range: &KeyRange,
        spec: &'s ScanSpec,
    ) -> Result<Self, DataError> {
        let mut left: Vec<_> = view.areas().within(range).collect();
        if !spec.reverse {
            left.reverse();
        }
        let here = left.pop().expect("a subrange of the replica has an extent");
        let (rows, first) = open_iterator(view, &snapshot.rows, table, &here, spec);
        let mut cursor = Self {
            view,
            snapshot,
            table,
            spec,
            rows,
            header: None,
            stop: None,
            here,
            left,
            read_bytes: 0,
            skipped: 0,
            last_gap: None,
            longest_gap: None,
        };
        cursor.seek(&first)?;
        cursor.leave_exhausted_extents()?;
        Ok(cursor)
    }

    /// Returns the current key of the table, or `None` at the end.
    pub(super) fn key(&self) -> Option<&[u8]> {
        match &self.stop {
            Some(stop) => Some(&stop.key),
            None => self.rows.row().map(|(key, _)| key),
        }
    }

    /// Returns the row of the current key, or `None` if that key is deleted. In a keys-only scan, only the
    /// row's header is valid.
    pub(super) fn row(&self) -> Option<&[u8]> {
        match &self.stop {
            Some(stop) => stop.row.as_deref(),
            None => self.header.as_deref().or_else(|| self.rows.row().map(|(_, row)| row)),
        }
    }

    /// Moves to the next key in scan order.
    pub(super) fn step(&mut self) -> Result<(), DataError> {
        match (self.stop.take(), self.spec.reverse) {
            (None, false) => {
                self.rows.step();
                self.finish_move()?;
            }
            (None, true) => {
                self.rows.step_back();
                self.finish_move()?;
            }
            (Some(stop), false) => self.seek(&after(&stop.key))?,
            (Some(stop), true) => self.seek(&stop.key)?,
        }
        self.leave_exhausted_extents()
    }

    /// Seeks to the first key at or after `to`, or in reverse to the last key before it. Never moves backward in scan
    /// order.
    pub(super) fn skip(&mut self, to: &Bytes) -> Result<(), DataError> {
        while self.is_before(to)
            && let Some(next) = self.left.pop()
        {
            self.enter(next)?;
        }
        let bound = match self.table {
            Table::History => keys::history_bound(self.here.0, to),
            Table::Latest | Table::Changes | Table::Meta | Table::Headers => keys::latest(self.here.0, to),
        };
        let must_move =
            self.key().is_some_and(|key| if self.spec.reverse { key >= &bound[..] } else { key < &bound[..] });
        if must_move {
            self.seek(&bound)?;
        }
        self.leave_exhausted_extents()
    }

    /// Seeks within the current extent to a key of the table, or in reverse to the last key before it.
    fn seek(&mut self, bound: &[u8]) -> Result<(), DataError> {
        let empty = &self.snapshot.empty;
        match (self.table == Table::Latest, self.spec.reverse) {
            (true, false) => self.rows.seek(empty.skip_forward(bound)),
            (true, true) => self.rows.seek_before(empty.skip_backward(bound)),
            (false, false) => self.rows.seek(bound),
            (false, true) => self.rows.seek_before(bound),
        }
        self.finish_move()?;
        if self.table == Table::Latest {
            self.note_gap(bound);
        }
        Ok(())
    }

    /// Notes the keys that a seek to `bound` has passed, if it stopped. The gap thus ends at a tombstone, and a queue's
    /// new jobs lie beyond it.
    fn note_gap(&mut self, bound: &[u8]) {
        let Some(Stop { key, row }) = &self.stop else { return };
        let reverse = self.spec.reverse;
        // The gap includes the stop key unless that has a row.
        let reached = if row.is_some() == reverse { after(key) } else { Bytes::copy_from_slice(key) };
        let (origin, seeks) = match self.last_gap.take() {
            Some(Gap { keys, seeks }) if reverse && keys.start == bound => (keys.end, seeks),
            Some(Gap { keys, seeks }) if !reverse && keys.end == bound => (keys.start, seeks),
            _ => (Bytes::copy_from_slice(bound), 0),
        };
        let gap = Gap { keys: if reverse { reached..origin } else { origin..reached }, seeks: seeks + 1 };
        if self.longest_gap.as_ref().is_none_or(|longest| longest.seeks < gap.seeks) {
            self.longest_gap = Some(gap.clone());
        }
        self.last_gap = Some(gap);
    }

    /// Returns whether the whole current subrange precedes `key` in scan order.
    fn is_before(&self, key: &Bytes) -> bool {
        let (_, keys) = &self.here;
        if self.spec.reverse { keys.start() >= key } else { !keys.end().is_empty() && keys.end() <= key }
    }

    fn enter(&mut self, there: (ExtentId, KeyRange)) -> Result<(), DataError> {
        let (rows, first) = open_iterator(self.view, &self.snapshot.rows, self.table, &there, self.spec);
        (self.rows, self.here) = (rows, there);
        self.seek(&first)
    }

    fn leave_exhausted_extents(&mut self) -> Result<(), DataError> {
        while !self.left.is_empty()
            && self.key().is_none()
            && let Some(next) = self.left.pop()
        {
            self.enter(next)?;
        }
        Ok(())
    }

    /// Counts the work of the iterator's last move, and looks up the key at which it stopped, if any.
    fn finish_move(&mut self) -> Result<(), DataError> {
        (self.stop, self.header) = (None, None);
        let (store, snapshot) = (self.view.store(), &self.snapshot.rows);
        if let Some((key, row)) = self.rows.row() {
            self.read_bytes += key.len() + row.len();
            if row.is_empty() {
                let header = store.header_of_blob(key, Some(snapshot))?;
                self.read_bytes += header.value_bytes;
                self.header = Some(header.encode());
            }
            return Ok(());
        }
        if let Some(key) = store.checked(self.rows.stop_key())? {
            let row = store.checked(snapshot.get_pinned_cf(store.table(self.table), &key))?;
            self.read_bytes += row.as_ref().map_or(0, |row| key.len() + row.len());
            self.skipped += SKIPPED_PER_MOVE_MAX;
            self.stop = Some(Stop { key, row });
        }
        Ok(())
    }
}

/// Returns an iterator over a range in one extent, and the bound of its first seek in scan order.
fn open_iterator<'s>(
    view: &'s ReadView,
    snapshot: &'s Snapshot<'s>,
    table: Table,
    (extent, range): &(ExtentId, KeyRange),
    spec: &ScanSpec,
) -> (BoundedIterator<'s>, Vec<u8>) {
    let (start, end) = match table {
        Table::History => keys::history_range(*extent, range),
        Table::Latest | Table::Changes | Table::Meta | Table::Headers => keys::latest_range(*extent, range),
    };
    let skipped_max = SKIPPED_PER_MOVE_MAX as u64;
    let options = IteratorOptions { skipped_max, fills_cache: view.fills_cache(), omits_blobs: spec.keys_only };
    let store = view.store();
    let rows = BoundedIterator::new(store.db(), store.table(table), Some(snapshot), &start, &end, options);
    (rows, if spec.reverse { end } else { start })
}

/// Returns the smallest key that is greater than `key`.
pub(super) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
