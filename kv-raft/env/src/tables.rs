//! Calls on column families that RocksDB's C API lacks: measuring files, and ingesting into several families at once.
//!
//! Every column family that is passed must belong to the database that is passed with it. All calls may block.
//!
//! Not here: when blobs are collected and files are ingested (kv-raft, `data_engine`).

use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::PathBuf;

use rocksdb::{ColumnFamily, DB, Options};

use crate::boundaries::FileBoundaries;
pub use crate::bridge::ffi::{BlobFile, FileList, FileProperties, TableFile};
use crate::bridge::{ffi, raw_db, raw_options, raw_table};

/// Makes new SST files record the sizes of their blobs, for [`blob_bytes`]. Files that hold a range tombstone or refer to
/// very many blobs are compacted soon, because RocksDB's own rules see only the small size of the file.
pub fn collect_blob_sizes(options: &mut Options) {
    ffi::add_blob_collector(raw_options(options));
}

/// Makes new SST files record a sample of their rows, for [`file_properties`].
pub fn collect_samples(options: &mut Options) {
    ffi::add_sample_collector(raw_options(options));
}

/// Makes automatic compactions end their output files at these boundaries.
pub fn partition_at(options: &mut Options, boundaries: &FileBoundaries) {
    ffi::add_partitioner(raw_options(options), Box::new(boundaries.clone()));
}

/// Estimates the stored size of the blobs that the SST files refer to, from `start` up to, but excluding, `end`.
pub fn blob_bytes(db: &DB, table: &ColumnFamily, start: &[u8], end: &[u8]) -> io::Result<u64> {
    ffi::blob_bytes(raw_db(db), raw_table(table), start, end).map_err(io::Error::other)
}

/// Returns the current files of a column family.
#[must_use]
pub fn list_files(db: &DB, table: &ColumnFamily) -> FileList {
    ffi::list_files(raw_db(db), raw_table(table))
}

/// Returns the properties of an SST file, or `None` if a compaction has replaced it. With `may_scan`, a file that
/// stores no samples is read in full to take them.
pub fn file_properties(
    db: &DB,
    table: &ColumnFamily,
    file: &TableFile,
    may_scan: bool,
) -> io::Result<Option<FileProperties>> {
    match ffi::file_properties(raw_db(db), raw_table(table), file, may_scan) {
        Err(_) if list_files(db, table).tables.iter().all(|live| live.number != file.number) => Ok(None),
        result => result.map(Some).map_err(io::Error::other),
    }
}

/// Returns whether a key has a value at a sequence number, outside the files with the given identities. It reads no
/// blob, and leaves the caches alone. The result is only a hint, because no snapshot protects the sequence number.
pub fn has_row(db: &DB, table: &ColumnFamily, key: &[u8], sequence: u64, ignored_files: &[u64]) -> io::Result<bool> {
    ffi::has_row(raw_db(db), raw_table(table), key, sequence, ignored_files).map_err(io::Error::other)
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
