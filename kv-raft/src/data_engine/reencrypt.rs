//! Rewrites the RocksDB files that are not encrypted with the active storage key, one at a time.
//!
//! The headers of the files are the only state, so the work resumes after a restart. Snapshot files in transit are
//! counted but not rewritten: they are deleted, or ingested and then rewritten.
//!
//! Not here: the file format (kv-env); pacing, and retiring keys (kv-node).

use std::io;

use kv_env::keys::BytesByKey;
use kv_env::rewrite;
use rocksdb::LiveFile;

use super::layout::migrate::put_format;
use super::options::{FIRST_LEVEL_FILES, Table};
use super::{Batch, DataEngine};

impl DataEngine {
    /// Returns the size of all files that hold keys or values, by storage key. No file needs an inactive key that is
    /// absent. Blocking; reads the header of every file.
    pub fn bytes_by_key(&self) -> io::Result<BytesByKey> {
        let environment = self.store().environment();
        let mut sums = BytesByKey::new();
        // In the direction in which files move, so that none is missed.
        for directory in environment.list(&self.store().scratch())? {
            environment.add_bytes_by_key(&directory, &mut sums)?;
        }
        environment.add_bytes_by_key(self.dir(), &mut sums)?;
        Ok(sums)
    }

    /// Rewrites one file with the active key, or in plaintext if there is none. Returns false if no file can be
    /// rewritten now, and fails with [`io::ErrorKind::StorageFull`] if the step would leave fewer than `free_min` bytes
    /// of disk free. Blocking.
    pub fn reencrypt_step(&self, free_min: u64) -> io::Result<bool> {
        let _guard = self.0.compacting.lock();
        if self.0.writing_out.is_closed() {
            return Ok(false);
        }
        self.store().check_healthy()?;
        // The manifest comes first, because it keeps receiving the first and last key of every new file.
        Ok(self.rewrite_manifest()? || self.rewrite_data_file(free_min)?)
    }

    fn rewrite_manifest(&self) -> io::Result<bool> {
        let store = self.store();
        let manifest = store.manifest()?;
        if !store.environment().is_stale(&manifest)? {
            return Ok(false);
        }
        let _guard = self.0.flushing.lock();
        if self.0.writing_out.is_closed() {
            return Ok(false);
        }
        rewrite::manifest(store.db(), || {
            // Any row will do: an empty flush does not touch the manifest.
            let mut batch = Batch::default();
            put_format(store, &mut batch);
            store.write(batch)?;
            Ok(store.flush()?)
        })?;
        Ok(store.manifest()? != manifest)
    }

    fn rewrite_data_file(&self, free_min: u64) -> io::Result<bool> {
        let store = self.store();
        let mut files = store.db().live_files().map_err(io::Error::other)?;
        // A rewrite takes the place of an automatic compaction, and writes would stall if those fell behind.
        if Table::ALL.into_iter().any(|table| is_compaction_due(&files, table)) {
            return Ok(false);
        }
        // Moving blobs also rewrites the SST files that refer to them.
        if self.relocate_stale_blobs(free_min)? {
            return Ok(true);
        }
        // Oldest first, so that the search usually ends at the first file.
        files.sort_by_cached_key(|file| (file.name.len(), file.name.clone()));
        for file in files {
            let name = file.name.trim_start_matches('/');
            let table = Table::of_name(&file.column_family_name).ok_or(io::ErrorKind::NotFound)?;
            if !store.environment().is_stale(&self.dir().join(name))? {
                continue;
            }
            if self.free_bytes()?.saturating_sub(free_min) < file.size as u64 {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "too little free disk space to rewrite a file"));
            }
            if rewrite::table_file(store.db(), store.table(table), name, file.level)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn is_compaction_due(files: &[LiveFile], table: Table) -> bool {
    let first_level = files.iter().filter(|file| file.level == 0 && file.column_family_name == table.name());
    first_level.count() >= FIRST_LEVEL_FILES.unsigned_abs() as usize
}
