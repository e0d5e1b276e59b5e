//! A RocksDB iterator that can leave blobs unread, and reports the key at which it stopped skipping tombstones.
//!
//! With `max_skippable_internal_keys`, a move gives up after that many deleted or overwritten rows. A scan can continue
//! only if it knows how far the move got, which neither the `rocksdb` crate nor the C API reveals.
//!
//! Not here: continuing from that key (kv-raft, `data_engine::scan_cursor`).

#![allow(unsafe_code, reason = "calls RocksDB's C++ API")]

use std::marker::PhantomData;
use std::{io, ptr};

use cxx::UniquePtr;
use rocksdb::{ColumnFamily, DB, Snapshot};

pub use crate::bridge::ffi::IteratorOptions;
use crate::bridge::{ffi, raw_db, raw_table};

/// An iterator over a key range of one column family. All moves block.
pub struct BoundedIterator<'a> {
    rows: UniquePtr<ffi::Rows>,
    _borrowed: PhantomData<&'a Snapshot<'a>>,
}

impl<'a> BoundedIterator<'a> {
    /// Creates an iterator from `start` up to, but excluding, `end`, without a position. `snapshot` and `table` belong
    /// to `db`. Without a snapshot, it reads the state at this call.
    #[must_use]
    pub fn new(
        db: &'a DB,
        table: &'a ColumnFamily,
        snapshot: Option<&'a Snapshot<'a>>,
        start: &[u8],
        end: &[u8],
        options: IteratorOptions,
    ) -> Self {
        let sequence = snapshot.map(Snapshot::sequence_number);
        let sequence = sequence.as_ref().map_or(ptr::null(), ptr::from_ref);
        // SAFETY: the database, the column family and the snapshot outlive the iterator, which copies the rest.
        let rows = unsafe { ffi::new_rows(raw_db(db), raw_table(table), start, end, sequence, &options) };
        Self { rows, _borrowed: PhantomData }
    }

    /// Returns the current key and value. After `None`, [`BoundedIterator::stop_key`] says why there is no row.
    #[must_use]
    pub fn row(&self) -> Option<(&[u8], &[u8])> {
        self.rows.is_at_row().then(|| (self.rows.key(), self.rows.value()))
    }

    /// Returns the key at which the last move gave up, or `None` if it found a row or the end. The move passed no
    /// visible row, but this key itself may have one. Fails if the move failed.
    pub fn stop_key(&self) -> io::Result<Option<Vec<u8>>> {
        let key = self.rows.stop_key().map_err(io::Error::other)?;
        Ok(key.as_ref().map(|key| key.as_bytes().to_vec()))
    }

    /// Moves to the first row at or after `key`.
    pub fn seek(&mut self, key: &[u8]) {
        self.rows.pin_mut().seek(key);
    }

    /// Moves to the last row before `key`.
    pub fn seek_before(&mut self, key: &[u8]) {
        self.rows.pin_mut().seek_for_previous(key);
        if self.row().is_some_and(|(found, _)| found == key) {
            self.step_back();
        }
    }

    /// Moves to the next row, if the iterator is at a row.
    pub fn step(&mut self) {
        if self.rows.is_at_row() {
            self.rows.pin_mut().next();
        }
    }

    /// Moves to the previous row, if the iterator is at a row.
    pub fn step_back(&mut self) {
        if self.rows.is_at_row() {
            self.rows.pin_mut().previous();
        }
    }
}
