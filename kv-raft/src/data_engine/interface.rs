//! The storage interface: all that the state machine asks of the engine that holds its rows.
//!
//! | Operation | Contract |
//! |---|---|
//! | [`Store::get`], [`Store::scan`] | read the latest rows of one of the tables, whose keys are ordered bytewise |
//! | [`Store::put`], [`Store::delete`], [`Store::write`] | change several tables atomically, without waiting for the disk |
//! | [`Store::flush`] | makes all earlier writes durable. A crash leaves a prefix of the writes, across all tables |
//! | [`DbSnapshot::scan`] | reads the rows as of one moment |
//! | [`Store::write_table`], [`Store::ingest`] | export sorted rows as a file, and add such files atomically |
//!
//! Invariants: RocksDB's handles are private to `data_engine`; a failed read or write of a table fails the engine.
//!
//! Not here: the write buffer and the row cache above this interface; disk, encryption or memory below it (kv-env).

use std::path::{Path, PathBuf};
use std::time::Duration;

use kv_env::{BoundedIterator, IteratorOptions};
use rocksdb::{DBRawIterator, ErrorKind, ReadOptions, ReadTier, Snapshot, SstFileWriter};

use super::error::DataError;
use super::options::{Table, external_file};
use super::store::{DbSnapshot, Store};
use crate::blocking::off_async_threads;

/// The number of ingestion retries. With the backoff, they outlast a flush.
const INGEST_TRIES: u32 = 500;
const INGEST_BACKOFF: Duration = Duration::from_millis(10);

/// A probe for rows gives up after this many tombstones.
const PROBE_SKIPPED_MAX: u64 = 128;

/// Changes that [`Store::write`] applies atomically.
pub(crate) type Batch = rocksdb::WriteBatch;

impl Store {
    /// Reads a row and passes it to `read`. An async thread may call it: its tasks move away if the disk is needed.
    pub(crate) fn get<T>(
        &self,
        table: Table,
        key: &[u8],
        read: impl FnOnce(&[u8]) -> Result<T, DataError>,
    ) -> Result<Option<T>, DataError> {
        let mut cached = ReadOptions::default();
        cached.set_read_tier(ReadTier::BlockCache);
        let table = self.table(table);
        let row = match self.db().get_pinned_cf_opt(table, key, &cached) {
            Err(error) if error.kind() == ErrorKind::Incomplete => {
                off_async_threads(|| self.db().get_pinned_cf(table, key))
            }
            row => row,
        };
        self.checked(row)?.map(|row| read(&row)).transpose()
    }

    /// Returns the rows from `start` up to, but excluding, `end`. Blocking.
    pub(crate) fn scan(&self, table: Table, start: &[u8], end: &[u8]) -> RowCursor<'_> {
        self.scan_with(ReadOptions::default(), table, start, end.to_vec())
    }

    /// Like [`Store::scan`], as of a snapshot.
    pub(super) fn scan_at<'a>(
        &'a self,
        snapshot: &'a Snapshot<'_>,
        table: Table,
        start: &[u8],
        end: Vec<u8>,
    ) -> RowCursor<'a> {
        let mut options = ReadOptions::default();
        options.set_snapshot(snapshot);
        self.scan_with(options, table, start, end)
    }

    pub(super) fn scan_with(
        &self,
        mut options: ReadOptions,
        table: Table,
        start: &[u8],
        end: Vec<u8>,
    ) -> RowCursor<'_> {
        options.set_iterate_upper_bound(end);
        let mut rows = self.db().raw_iterator_cf_opt(self.table(table), options);
        rows.seek(start);
        RowCursor { store: self, rows }
    }

    /// Returns an iterator without a position, in which the rows of blob files appear empty.
    pub(super) fn scan_without_blobs(
        &self,
        table: Table,
        start: &[u8],
        end: &[u8],
        options: IteratorOptions,
    ) -> BoundedIterator<'_> {
        let options = IteratorOptions { omits_blobs: true, ..options };
        BoundedIterator::new(self.db(), self.table(table), None, start, end, options)
    }

    /// Returns false if there is certainly no row from `start` up to, but excluding, `end`. Blocking, but briefly.
    pub(super) fn may_have_rows(&self, table: Table, start: &[u8], end: &[u8]) -> Result<bool, DataError> {
        let options = IteratorOptions { skipped_max: PROBE_SKIPPED_MAX, fills_cache: true, ..Default::default() };
        let mut rows = self.scan_without_blobs(table, start, end, options);
        rows.seek(start);
        Ok(rows.row().is_some() || self.checked(rows.stop_key())?.is_some())
    }

    /// Adds a row to a batch. A row of the `latest` table needs [`Store::put_new_latest`] instead.
    pub(crate) fn put(&self, batch: &mut Batch, table: Table, key: impl AsRef<[u8]>, row: impl AsRef<[u8]>) {
        batch.put_cf(self.table(table), key, row);
    }

    /// Adds the deletion of a row to a batch.
    pub(crate) fn delete(&self, batch: &mut Batch, table: Table, key: impl AsRef<[u8]>) {
        batch.delete_cf(self.table(table), key);
    }

    /// Writes the rows that `fill` adds as a file. Returns false, and creates no file, if it adds none. The file is not
    /// synced, so it usually reaches its reader through the page cache alone. Blocking.
    pub(crate) fn write_table(
        &self,
        table: Table,
        path: &Path,
        is_zstd: bool,
        fill: impl FnOnce(&mut TableWriter<'_>) -> Result<(), DataError>,
    ) -> Result<bool, DataError> {
        let mut options = external_file(table, is_zstd);
        options.set_env(&self.environment().rocksdb_without_syncs());
        let mut writer = TableWriter { file: SstFileWriter::create(&options), path, is_open: false };
        fill(&mut writer)?;
        if writer.is_open {
            writer.file.finish().map_err(|error| DataError::of_file(path, &error))?;
        }
        Ok(writer.is_open)
    }

    /// Moves files that were written on any node into their tables, atomically and durably. Blocking.
    pub(crate) fn ingest(&self, files: &[(Table, PathBuf)]) -> Result<(), DataError> {
        // Without separation, this node would not keep the headers up to date.
        let tables = Table::ALL.into_iter().filter(|table| *table != Table::Headers || self.is_separating());
        let sorted: Vec<_> = tables.flat_map(|table| files.iter().filter(move |(of, _)| *of == table)).collect();
        if sorted.iter().any(|(table, _)| *table == Table::Headers) {
            self.expect_headers();
        }
        let sorted: Vec<_> = sorted.into_iter().map(|(table, path)| (self.table(*table), path)).collect();
        for _ in 0..INGEST_TRIES {
            if sorted.is_empty() || self.checked(kv_env::tables::ingest(self.db(), &sorted))? {
                return Ok(());
            }
            std::thread::sleep(INGEST_BACKOFF);
        }
        self.checked(Err("flushes keep interrupting the ingestion of files"))
    }
}

impl DbSnapshot {
    /// Like [`Store::scan`], as of the snapshot and without filling the cache.
    pub(crate) fn scan(&self, table: Table, start: &[u8], end: &[u8]) -> RowCursor<'_> {
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_snapshot(self.borrow_dependent());
        self.borrow_owner().scan_with(options, table, start, end.to_vec())
    }
}

/// A key and its row.
type Row<'a> = (&'a [u8], &'a [u8]);

/// A position in a range of rows.
pub(crate) struct RowCursor<'a> {
    store: &'a Store,
    rows: DBRawIterator<'a>,
}

impl RowCursor<'_> {
    /// Returns the current key and row, or `None` at the end of the range.
    pub(crate) fn row(&self) -> Result<Option<Row<'_>>, DataError> {
        match self.rows.item() {
            None => self.store.checked(self.rows.status()).map(|()| None),
            row => Ok(row),
        }
    }

    /// Moves to the next row.
    pub(crate) fn advance(&mut self) {
        self.rows.next();
    }
}

/// A table file that is being written. An error fails only this file, not the engine.
pub(crate) struct TableWriter<'a> {
    file: SstFileWriter<'a>,
    path: &'a Path,
    is_open: bool,
}

impl TableWriter<'_> {
    /// Adds a row. Keys must ascend.
    pub(crate) fn put(&mut self, key: &[u8], row: &[u8]) -> Result<(), DataError> {
        let failed = |error| DataError::of_file(self.path, &error);
        if !self.is_open {
            self.file.open(self.path).map_err(failed)?;
            self.is_open = true;
        }
        self.file.put(key, row).map_err(failed)
    }

    /// Returns the size of the file so far.
    pub(crate) fn bytes(&self) -> u64 {
        if self.is_open { self.file.file_size() } else { 0 }
    }
}
