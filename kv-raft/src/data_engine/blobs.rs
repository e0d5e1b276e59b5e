//! Key-value separation, as in WiscKey: RocksDB stores the large rows of the `latest` table in blob files, and its SST
//! files hold only references. Compactions then no longer copy those values (docs/adr/0084).
//!
//! Invariants: separation begins once the directory has recorded its feature level, and never ends.
//!
//! Not here: reading a row's header without its blob (`headers`); deleting unreferenced blobs (`rewrite`).

use std::collections::BTreeSet;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};

use kv_env::tables::{self, FileList};
use kv_proto::levels::BLOB_FILES;

use super::DataEngine;
use super::error::{DataError, OpenError};
use super::options::Table;
use super::store::Store;
use crate::blocking::off_async_threads;
use crate::storage::Storage;

/// What a store uses of separation. The flags only ever become true. They spare the many nodes without large values all
/// additional lookups.
pub(super) struct Separation {
    /// False in memory, where garbage is too expensive and reading is cheap.
    is_possible: bool,
    is_active: AtomicBool,
    has_blobs: AtomicBool,
    pub(super) has_headers: AtomicBool,
}

impl Separation {
    pub(super) fn new(storage: &Storage) -> Self {
        let [is_active, has_blobs, has_headers] = Default::default();
        Self { is_possible: matches!(storage, Storage::Disk(_)), is_active, has_blobs, has_headers }
    }
}

/// The blob files of a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BlobStats {
    /// Their number.
    pub files: u64,
    /// The stored size of their values.
    pub bytes: u64,
    /// The part of that size which compactions have found to be deleted or overwritten.
    pub garbage_bytes: u64,
}

impl DataEngine {
    /// Measures the blob files. It reads no file, but takes RocksDB's mutex.
    #[must_use]
    pub fn blob_stats(&self) -> BlobStats {
        let files = self.store().files(Table::Latest).blobs;
        BlobStats {
            files: files.len() as u64,
            bytes: files.iter().map(|file| file.bytes).sum(),
            garbage_bytes: files.iter().map(|file| file.garbage_bytes).sum(),
        }
    }
}

impl Store {
    /// Switches separation on if the directory's feature level allows it. Blocking.
    pub(super) fn begin_separating(&self) -> Result<(), DataError> {
        let separation = self.separation();
        if !separation.is_possible || self.noted_level() < BLOB_FILES || self.is_separating() {
            return Ok(());
        }
        if self.may_have_rows(Table::Headers, &[], &u64::MAX.to_be_bytes())? {
            self.expect_headers();
        }
        separation.is_active.store(true, Ordering::Release);
        self.set_option(Table::Latest, "enable_blob_files", "true");
        self.notice_blobs();
        Ok(())
    }

    pub(super) fn is_separating(&self) -> bool {
        self.separation().is_active.load(Ordering::Acquire)
    }

    /// Checks whether the first blob files have appeared.
    pub(super) fn notice_blobs(&self) {
        let files = self.db().property_int_value_cf(self.table(Table::Latest), "rocksdb.num-blob-files");
        if matches!(files, Ok(Some(1..))) {
            self.separation().has_blobs.store(true, Ordering::Relaxed);
        }
    }

    pub(super) fn files(&self, table: Table) -> FileList {
        tables::list_files(self.db(), self.table(table))
    }

    pub(super) fn table_path(&self, number: u64) -> PathBuf {
        self.dir().join(format!("{number:06}.sst"))
    }

    pub(super) fn blob_path(&self, number: u64) -> PathBuf {
        self.dir().join(format!("{number:06}.blob"))
    }

    /// Returns the SST and blob files in the directory that RocksDB's current version does not list.
    pub(super) fn unreferenced_files(&self) -> io::Result<BTreeSet<PathBuf>> {
        let mut paths = BTreeSet::from_iter(self.environment().list(self.dir())?);
        paths.retain(|path| {
            let is_numbered = path.file_stem().and_then(|stem| stem.to_str()?.parse::<u64>().ok()).is_some();
            is_numbered && path.extension().is_some_and(|extension| extension == "sst" || extension == "blob")
        });
        for FileList { tables, blobs } in Table::ALL.map(|table| self.files(table)) {
            let tables = tables.iter().map(|file| self.table_path(file.number));
            for path in tables.chain(blobs.iter().map(|file| self.blob_path(file.number))) {
                paths.remove(&path);
            }
        }
        Ok(paths)
    }

    /// Deletes what an interrupted flush or compaction has left. RocksDB keeps every blob file without a footer. Call it
    /// before anything is flushed or compacted.
    pub(super) fn delete_unreferenced_files(&self) -> io::Result<()> {
        for path in self.unreferenced_files()? {
            self.environment().remove(&path)?;
            tracing::info!(file = %path.display(), "deleted the output of an interrupted flush or compaction");
        }
        Ok(())
    }

    /// Deletes the replaced files that a point read or a size estimate was the last to use. RocksDB would keep them until
    /// its next flush or compaction, which may never come on an idle node or a full disk.
    pub(super) fn delete_obsolete_files(&self) -> io::Result<()> {
        if self.unreferenced_files()?.is_empty() {
            return Ok(());
        }
        // RocksDB has no other call that looks for obsolete files.
        self.db().disable_file_deletions().and_then(|()| self.db().enable_file_deletions()).map_err(io::Error::other)
    }

    /// Fails if a blob file is missing. RocksDB would notice only when it reads one of its values.
    pub(super) fn check_blob_files(&self) -> Result<(), OpenError> {
        let present = self.environment().list(self.dir());
        let present = present.map_err(|source| OpenError::Io { dir: self.dir().to_owned(), source })?;
        let present = BTreeSet::from_iter(present);
        let mut paths = self.files(Table::Latest).blobs.into_iter().map(|file| self.blob_path(file.number));
        match paths.find(|path| !present.contains(path)) {
            Some(path) => Err(self.damaged(format!("{} is missing", path.display()))),
            None => Ok(()),
        }
    }

    /// Estimates the stored size of the blobs of a key range in the `latest` table. Blocking.
    pub(super) fn blob_bytes_between(&self, start: &[u8], end: &[u8]) -> io::Result<u64> {
        tables::blob_bytes(self.db(), self.table(Table::Latest), start, end)
    }

    /// Estimates the size on disk of a key range, with its blobs. Unflushed rows do not count.
    pub(super) fn bytes_between(&self, table: Table, start: &[u8], end: &[u8]) -> u64 {
        let sizes = self.db().get_approximate_sizes_cf(self.table(table), &[rocksdb::Range::new(start, end)]);
        let separation = self.separation();
        // Headers appear before the first flush, and blobs without headers only in data from before the separation.
        let has_blobs = table == Table::Latest
            && (separation.has_blobs.load(Ordering::Relaxed) || separation.has_headers.load(Ordering::Relaxed));
        // Like RocksDB's own estimate, this one ignores unreadable files.
        let blob_bytes =
            if has_blobs { off_async_threads(|| self.blob_bytes_between(start, end)).unwrap_or(0) } else { 0 };
        sizes.into_iter().sum::<u64>() + blob_bytes
    }
}
