//! Calls on column families that RocksDB's C API lacks: measuring blobs, and ingesting into several families at once.
//!
//! Every column family that is passed must belong to the database that is passed with it. All calls may block.
//!
//! Not here: when blobs are collected and files are ingested (kv-raft, `data_engine`).

#![allow(unsafe_code, reason = "calls RocksDB's C++ API")]

use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;
use std::pin::Pin;

use rocksdb::{AsRawPtr as _, ColumnFamily, DB, Options};

pub use crate::bridge::ffi::{BlobFile, BlobFiles, Referrer};
use crate::bridge::{ffi, raw_db, raw_table};

/// Makes new SST files record the sizes of their blobs, for [`blob_bytes`]. Files that hold a range tombstone or refer to
/// very many blobs are compacted soon, because RocksDB's own rules see only the small size of the file.
pub fn collect_blob_sizes(options: &mut Options) {
    // SAFETY: both names denote the same C type, which is on the heap and borrowed exclusively.
    ffi::add_blob_collector(unsafe { Pin::new_unchecked(&mut *options.as_raw_ptr().cast()) });
}

/// Estimates the stored size of the blobs that the SST files refer to, from `start` up to, but excluding, `end`.
pub fn blob_bytes(db: &DB, table: &ColumnFamily, start: &[u8], end: &[u8]) -> io::Result<u64> {
    ffi::blob_bytes(raw_db(db), raw_table(table), start, end).map_err(io::Error::other)
}

/// Returns the blob files of a column family, and the SST files that refer to them.
#[must_use]
pub fn blob_files(db: &DB, table: &ColumnFamily) -> BlobFiles {
    ffi::blob_files(raw_db(db), raw_table(table))
}

/// Moves SST files into their column families, atomically and durably. The files of one family must be adjacent in the
/// list. Returns false, and leaves the files in place, if a concurrent flush has interfered.
pub fn ingest(db: &DB, files: &[(&ColumnFamily, &PathBuf)]) -> io::Result<bool> {
    let external = |(table, path): &(&ColumnFamily, &PathBuf)| ffi::ExternalFile {
        table: raw_table(table),
        path: path.as_os_str().as_bytes().to_vec(),
    };
    ffi::ingest(raw_db(db), &files.iter().map(external).collect::<Vec<_>>()).map_err(io::Error::other)
}
