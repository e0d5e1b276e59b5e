//! Reads a row's commit timestamp, expiry and size without reading its blob.
//!
//! RocksDB moves a large row to a blob file as a whole, including its header. Counts, keys-only scans, deletions and
//! most conditions need only that header, so the `headers` table keeps a copy under the same key.
//!
//! Invariants: a copy is written and deleted in the same batch as its row, so it is never stale. It may be missing, for
//! rows from before the separation. Then the blob is read.
//!
//! Not here: the blob files (`blobs`).

use std::sync::atomic::Ordering;

use kv_env::{BoundedIterator, IteratorOptions};
use rocksdb::Snapshot;

use super::error::DataError;
use super::interface::Batch;
use super::options::{BLOB_BYTES_MIN, Table};
use super::rows::{VersionHeader, damaged, read_version, version};
use super::scan_cursor::after;
use super::store::Store;
use super::write_buffer::LatestRow;

/// A row of the `latest` table without its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RowHeader {
    pub(crate) stamp: VersionHeader,
    pub(crate) value_bytes: usize,
}

impl RowHeader {
    pub(crate) fn of_row(row: &[u8]) -> Result<Self, DataError> {
        read_version(row).map(|(stamp, value)| Self { stamp, value_bytes: value.len() })
    }

    /// Returns the row of the `headers` table.
    pub(super) fn encode(self) -> Vec<u8> {
        version(self.stamp, &u32::try_from(self.value_bytes).unwrap_or(u32::MAX).to_be_bytes())
    }

    fn decode(copy: &[u8]) -> Result<Self, DataError> {
        let (stamp, length) = read_version(copy)?;
        let length = length.try_into().map_err(|_| damaged("header of a large value"))?;
        Ok(Self { stamp, value_bytes: u32::from_be_bytes(length) as usize })
    }
}

impl Store {
    /// Returns false if the `headers` table is certainly empty.
    pub(crate) fn may_have_headers(&self) -> bool {
        self.separation().has_headers.load(Ordering::Acquire)
    }

    /// Returns false if all rows are smaller than a blob, except any that were written before separation began.
    pub(super) fn may_have_large_rows(&self) -> bool {
        !self.is_separating() || self.may_have_headers()
    }

    /// Call it before the `headers` table gets a row.
    pub(super) fn expect_headers(&self) {
        self.separation().has_headers.store(true, Ordering::Release);
    }

    /// Returns the row for the `headers` table, if this row of the `latest` table needs one.
    pub(super) fn header_copy(&self, row: &[u8]) -> Result<Option<Vec<u8>>, DataError> {
        if row.len() < BLOB_BYTES_MIN || !self.is_separating() {
            return Ok(None);
        }
        self.expect_headers();
        Ok(Some(RowHeader::of_row(row)?.encode()))
    }

    /// Adds a row of the `latest` table to a batch. Its key must not have a row yet.
    pub(crate) fn put_new_latest(&self, batch: &mut Batch, key: &[u8], row: &[u8]) -> Result<(), DataError> {
        self.put(batch, Table::Latest, key, row);
        self.header_copy(row)?.into_iter().for_each(|copy| self.put(batch, Table::Headers, key, copy));
        Ok(())
    }

    /// Adds the changes to the `headers` table that go with `rows`, which are in key order. Blocking.
    pub(super) fn update_headers(&self, batch: &mut Batch, rows: &[&LatestRow]) -> Result<(), DataError> {
        let Some((first, last)) = rows.first().zip(rows.last()) else { return Ok(()) };
        let may_replace =
            self.may_have_headers() && self.may_have_rows(Table::Headers, first.key(), &after(last.key()))?;
        for row in rows {
            if let Some(copy) = self.header_copy(row.row().unwrap_or_default())? {
                self.put(batch, Table::Headers, row.key(), copy);
            } else if may_replace && self.get(Table::Headers, row.key(), |_| Ok(()))?.is_some() {
                self.delete(batch, Table::Headers, row.key());
            }
        }
        Ok(())
    }

    /// Adds the deletion of the headers in a key range to a batch. Blocking.
    pub(super) fn delete_headers(&self, batch: &mut Batch, start: &[u8], end: &[u8]) -> Result<(), DataError> {
        if self.may_have_headers() && self.may_have_rows(Table::Headers, start, end)? {
            batch.delete_range_cf(self.table(Table::Headers), start, end);
        }
        Ok(())
    }

    /// Like [`Store::get`] on the `latest` table, but returns only the header.
    pub(crate) fn header(&self, key: &[u8]) -> Result<Option<RowHeader>, DataError> {
        let copy = self.large_header(key)?;
        copy.map_or_else(|| self.get(Table::Latest, key, RowHeader::of_row), |header| Ok(Some(header)))
    }

    /// Like [`Store::header`], but finds only a large row. A miss rarely needs the disk.
    pub(crate) fn large_header(&self, key: &[u8]) -> Result<Option<RowHeader>, DataError> {
        if self.may_have_headers() { self.get(Table::Headers, key, RowHeader::decode) } else { Ok(None) }
    }

    /// Returns the header of a row that an iterator has left unread. Without a snapshot, the row must not change
    /// meanwhile. Blocking.
    pub(super) fn header_of_blob(&self, key: &[u8], snapshot: Option<&Snapshot<'_>>) -> Result<RowHeader, DataError> {
        let get = |table| {
            self.checked(match snapshot {
                Some(snapshot) => snapshot.get_pinned_cf(self.table(table), key),
                None => self.db().get_pinned_cf(self.table(table), key),
            })
        };
        match get(Table::Headers)? {
            Some(copy) => RowHeader::decode(&copy),
            None => RowHeader::of_row(get(Table::Latest)?.as_deref().unwrap_or_default()),
        }
    }

    /// Returns the headers of the `latest` or `history` table from `start` up to, but excluding, `end`. The caller
    /// keeps the replica from writing to the `latest` table meanwhile. Blocking.
    pub(crate) fn scan_headers(&self, table: Table, start: &[u8], end: &[u8], fills_cache: bool) -> HeaderCursor<'_> {
        let options = IteratorOptions { fills_cache, ..IteratorOptions::default() };
        let mut rows = self.scan_without_blobs(table, start, end, options);
        rows.seek(start);
        HeaderCursor { store: self, rows }
    }
}

/// A position in a range of headers.
pub(crate) struct HeaderCursor<'a> {
    store: &'a Store,
    rows: BoundedIterator<'a>,
}

impl HeaderCursor<'_> {
    /// Returns the current key and header, or `None` at the end of the range.
    pub(crate) fn header(&self) -> Result<Option<(&[u8], RowHeader)>, DataError> {
        match self.rows.row() {
            None => self.store.checked(self.rows.stop_key()).map(|_| None),
            Some((key, [])) => Ok(Some((key, self.store.header_of_blob(key, None)?))),
            Some((key, row)) => Ok(Some((key, RowHeader::of_row(row)?))),
        }
    }

    /// Moves to the next row.
    pub(crate) fn advance(&mut self) {
        self.rows.step();
    }
}
