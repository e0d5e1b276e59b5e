//! SST files that are written in a scratch directory, for RocksDB to ingest atomically.
//!
//! Invariants: where two files of a table have the same key, the one that was opened later wins.
//!
//! Not here: what the files hold (`sorted_run`, `etcd::large_deletion`); the files of Raft snapshots (`state_machine`).

use std::path::PathBuf;

use rocksdb::{Options, SstFileWriter};

use super::error::DataError;
use super::options::{Table, external_file};
use super::scratch::ScratchDir;
use super::store::Store;

/// The files of one ingestion. Dropping the set deletes those that RocksDB has not taken.
pub(super) struct FileSet {
    directory: ScratchDir,
    paths: Vec<(Table, PathBuf)>,
}

impl FileSet {
    pub(super) fn new(store: &Store) -> Result<Self, DataError> {
        Ok(Self { directory: store.checked(ScratchDir::new(store, "run"))?, paths: Vec::new() })
    }

    /// Adds a file, which must get a row and be finished. Without `is_zstd`, it uses LZ4.
    pub(super) fn open(&mut self, store: &Store, table: Table, is_zstd: bool) -> Result<TableFile, DataError> {
        let path = self.directory.file(self.paths.len() as u32);
        let mut options = external_file(table, is_zstd);
        options.set_env(store.environment().rocksdb());
        let file = OpenFile::new(options, |options| SstFileWriter::create(options));
        store.checked(file.borrow_dependent().open(&path))?;
        self.paths.push((table, path));
        Ok(TableFile(file))
    }

    pub(super) fn paths(&self) -> &[(Table, PathBuf)] {
        &self.paths
    }
}

self_cell::self_cell! {
    struct OpenFile {
        owner: Options,
        #[covariant]
        dependent: SstFileWriter,
    }
}

/// An SST file that is being written. All calls but [`TableFile::bytes`] block.
pub(super) struct TableFile(OpenFile);

impl TableFile {
    /// Appends a row, in ascending key order. `None` deletes the row.
    pub(super) fn write(&mut self, store: &Store, key: &[u8], row: Option<&[u8]>) -> Result<(), DataError> {
        store.checked(self.0.with_dependent_mut(|_, file| match row {
            Some(row) => file.put(key, row),
            None => file.delete(key),
        }))
    }

    /// Adds a range tombstone.
    pub(super) fn delete_range(&mut self, store: &Store, start: &[u8], end: &[u8]) -> Result<(), DataError> {
        store.checked(self.0.with_dependent_mut(|_, file| file.delete_range(start, end)))
    }

    /// Completes the file, and syncs it.
    pub(super) fn finish(&mut self, store: &Store) -> Result<(), DataError> {
        store.checked(self.0.with_dependent_mut(|_, file| file.finish()))
    }

    pub(super) fn bytes(&self) -> u64 {
        self.0.borrow_dependent().file_size()
    }
}
