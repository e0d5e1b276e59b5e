//! A scan's position in one table. It crosses extents in scan order, and does bounded work per move.
//!
//! A move that has skipped [`SKIPPED_PER_MOVE_MAX`] tombstones and overwritten rows stops at the key that it has
//! reached. The scan sees that key like any other, usually without a row, and can end its page there.
//!
//! Invariants: keys appear once each, in scan order; no row of the snapshot is left out.
//!
//! Not here: filling a page (`scan`).

use bytes::Bytes;
use kv_env::{BoundedIterator, IteratorOptions};
use kv_proto::ids::ExtentId;
use kv_proto::key_range::KeyRange;
use rocksdb::{DBPinnableSlice, Snapshot};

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

/// An iterator over a key range of one table.
pub(super) struct Cursor<'s> {
    view: &'s ReadView,
    snapshot: &'s Snapshot<'s>,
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
}

impl<'s> Cursor<'s> {
    /// Returns a cursor at the first key in scan order.
    pub(super) fn open(
        view: &'s ReadView,
        snapshot: &'s Snapshot<'s>,
        table: Table,
        range: &KeyRange,
        spec: &'s ScanSpec,
    ) -> Result<Self, DataError> {
        let mut left: Vec<_> = view.areas().within(range).collect();
        if !spec.reverse {
            left.reverse();
        }
        let here = left.pop().expect("a subrange of the replica has an extent");
        let rows = open_iterator(view, snapshot, table, &here, spec);
        let mut cursor =
            Self { view, snapshot, table, spec, rows, header: None, stop: None, here, left, read_bytes: 0, skipped: 0 };
        cursor.finish_move()?;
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
            (None, false) => self.rows.step(),
            (None, true) => self.rows.step_back(),
            (Some(stop), false) => self.rows.seek(&after(&stop.key)),
            (Some(stop), true) => self.rows.seek_before(&stop.key),
        }
        self.finish_move()?;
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
            if self.spec.reverse {
                self.rows.seek_before(&bound);
            } else {
                self.rows.seek(&bound);
            }
            self.finish_move()?;
        }
        self.leave_exhausted_extents()
    }

    /// Returns whether the whole current subrange precedes `key` in scan order.
    fn is_before(&self, key: &Bytes) -> bool {
        let (_, keys) = &self.here;
        if self.spec.reverse { keys.start() >= key } else { !keys.end().is_empty() && keys.end() <= key }
    }

    fn enter(&mut self, there: (ExtentId, KeyRange)) -> Result<(), DataError> {
        self.rows = open_iterator(self.view, self.snapshot, self.table, &there, self.spec);
        self.here = there;
        self.finish_move()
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
        let (store, snapshot) = (self.view.store(), self.snapshot);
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

/// Returns an iterator over a range in one extent, after its first move in scan order.
fn open_iterator<'s>(
    view: &'s ReadView,
    snapshot: &'s Snapshot<'s>,
    table: Table,
    (extent, range): &(ExtentId, KeyRange),
    spec: &ScanSpec,
) -> BoundedIterator<'s> {
    let (start, end) = match table {
        Table::History => keys::history_range(*extent, range),
        Table::Latest | Table::Changes | Table::Meta | Table::Headers => keys::latest_range(*extent, range),
    };
    let skipped_max = SKIPPED_PER_MOVE_MAX as u64;
    let options = IteratorOptions { skipped_max, fills_cache: view.fills_cache(), omits_blobs: spec.keys_only };
    let store = view.store();
    let mut rows = BoundedIterator::new(store.db(), store.table(table), Some(snapshot), &start, &end, options);
    if spec.reverse {
        rows.seek_before(&end);
    } else {
        rows.seek(&start);
    }
    rows
}

/// Returns the smallest key that is greater than `key`.
pub(super) fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
