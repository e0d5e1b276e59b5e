//! Finds out which storage keys the RocksDB files use, and replaces a manifest with an old key.
//!
//! The headers of the files are the only state, so the work resumes after a restart. Snapshot files in transit are
//! counted but not rewritten: they are deleted, or ingested and then rewritten.
//!
//! Not here: the file format (kv-env); rewriting SST and blob files (`rewrite`); retiring keys (kv-node).

use std::io;

use kv_env::keys::BytesByKey;
use kv_env::rewrite;

use super::layout::migrate::put_format;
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

    /// Replaces the manifest unless it uses the active key, and returns whether it did. This comes before all other
    /// files, because the manifest receives the first and last key of each new file. Blocking.
    pub fn reencrypt_manifest(&self) -> io::Result<bool> {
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
}
