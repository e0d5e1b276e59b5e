//! A RocksDB iterator that reports the key at which it stopped skipping tombstones.
//!
//! With `max_skippable_internal_keys`, a move gives up after that many deleted or overwritten rows. A scan can continue
//! only if it knows how far the move got, which neither the `rocksdb` crate nor the C API reveals.
//!
//! Not here: continuing from that key (kv-raft, `data_engine::scan_cursor`).

#![allow(unsafe_code, reason = "calls RocksDB's C API")]

use std::io;
use std::marker::PhantomData;

use librocksdb_sys as c;
use rocksdb::{AsColumnFamilyRef as _, ColumnFamily, DB, DBAccess as _, ReadOptions, Snapshot};

use crate::bridge::ffi;

/// An iterator over one column family of a snapshot. All moves block.
pub struct BoundedIterator<'a> {
    /// Never null, and owned by this value.
    raw: *mut c::rocksdb_iterator_t,
    /// Owns the bounds that the iterator points to.
    _options: ReadOptions,
    _snapshot: PhantomData<&'a Snapshot<'a>>,
}

impl<'a> BoundedIterator<'a> {
    /// Creates an iterator without a position. `snapshot` and `table` belong to `db`.
    #[must_use]
    pub fn new(db: &'a DB, snapshot: &'a Snapshot<'a>, table: &'a ColumnFamily, mut options: ReadOptions) -> Self {
        options.set_snapshot(snapshot);
        // SAFETY: the database, the column family, the snapshot and the options all outlive the iterator.
        let raw = unsafe { db.create_iterator_cf(table.inner(), &options) };
        Self { raw, _options: options, _snapshot: PhantomData }
    }

    fn is_at_row(&self) -> bool {
        // SAFETY: `raw` is a live iterator.
        unsafe { c::rocksdb_iter_valid(self.raw) != 0 }
    }

    /// Returns the current key and value. After `None`, [`BoundedIterator::stop_key`] says why there is no row.
    #[must_use]
    pub fn row(&self) -> Option<(&[u8], &[u8])> {
        let (mut key_bytes, mut value_bytes) = (0, 0);
        // SAFETY: the iterator is at a row. Both slices stay valid until it moves, which needs `&mut self`.
        self.is_at_row().then(|| unsafe {
            let key = c::rocksdb_iter_key(self.raw, &raw mut key_bytes);
            let value = c::rocksdb_iter_value(self.raw, &raw mut value_bytes);
            (slice(key.cast(), key_bytes), slice(value.cast(), value_bytes))
        })
    }

    /// Returns the key at which the last move gave up, or `None` if it found a row or the end. The move passed no
    /// visible row, but this key itself may have one. Fails if the move failed.
    pub fn stop_key(&self) -> io::Result<Option<Vec<u8>>> {
        // SAFETY: `raw` is a live iterator, and both names denote the same C type.
        let iterator = unsafe { &*self.raw.cast::<ffi::RawIterator>() };
        let key = ffi::stop_key(iterator).map_err(io::Error::other)?;
        Ok(key.as_ref().map(|key| key.as_bytes().to_vec()))
    }

    /// Moves to the first row at or after `key`.
    pub fn seek(&mut self, key: &[u8]) {
        // SAFETY: `raw` is a live iterator, which copies the key.
        unsafe { c::rocksdb_iter_seek(self.raw, key.as_ptr().cast(), key.len()) }
    }

    /// Moves to the last row before `key`.
    pub fn seek_before(&mut self, key: &[u8]) {
        // SAFETY: `raw` is a live iterator, which copies the key.
        unsafe { c::rocksdb_iter_seek_for_prev(self.raw, key.as_ptr().cast(), key.len()) }
        if self.row().is_some_and(|(found, _)| found == key) {
            self.step_back();
        }
    }

    /// Moves to the next row, if the iterator is at a row.
    pub fn step(&mut self) {
        if self.is_at_row() {
            // SAFETY: the iterator is at a row.
            unsafe { c::rocksdb_iter_next(self.raw) }
        }
    }

    /// Moves to the previous row, if the iterator is at a row.
    pub fn step_back(&mut self) {
        if self.is_at_row() {
            // SAFETY: the iterator is at a row.
            unsafe { c::rocksdb_iter_prev(self.raw) }
        }
    }
}

impl Drop for BoundedIterator<'_> {
    fn drop(&mut self) {
        // SAFETY: this value owns `raw`, which is not used again.
        unsafe { c::rocksdb_iter_destroy(self.raw) }
    }
}

/// # Safety
/// Unless `length` is 0, `start` points to that many bytes, which do not change during `'a`.
unsafe fn slice<'a>(start: *const u8, length: usize) -> &'a [u8] {
    if length == 0 {
        return &[];
    }
    // SAFETY: the caller guarantees it.
    unsafe { std::slice::from_raw_parts(start, length) }
}
