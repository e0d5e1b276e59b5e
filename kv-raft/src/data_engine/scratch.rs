//! Temporary directories for snapshot files in transit, for sorted runs, and for a request's external sort. Their files
//! are stored like the database's own: encrypted, or in memory.
//!
//! Not here: the contents of the files (`state_machine`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use kv_env::{Environment, FileReader, FileWriter};
use kv_proto::ids::SYSTEM_SHARD;
use tokio::sync::OwnedMutexGuard;

use super::DataEngine;
use super::error::DataError;
use super::store::Store;
use crate::disk_space::account::{Claim, Purpose};

impl Store {
    /// Returns the parent of all scratch directories.
    pub(crate) fn scratch(&self) -> PathBuf {
        self.dir().join("scratch")
    }

    /// Removes the scratch directories of an earlier process.
    pub(super) fn clear_scratch(&self) -> io::Result<()> {
        let environment = self.environment();
        environment.create_directory(&self.scratch())?;
        let remove = |entry: &PathBuf| environment.remove(entry).or_else(|_| environment.remove_directory(entry));
        environment.list(&self.scratch())?.iter().try_for_each(remove)
    }
}

/// A directory of numbered files, which is deleted on drop.
pub(crate) struct ScratchDir {
    environment: Environment,
    path: PathBuf,
}

impl ScratchDir {
    /// Creates a directory whose name starts with `kind`.
    pub(crate) fn new(store: &Store, kind: &str) -> Result<Self, DataError> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let path = store.scratch().join(format!("{kind}-{}", NEXT.fetch_add(1, Ordering::Relaxed)));
        store.environment().create_directory(&path).map_err(|error| DataError::of_file(&path, &error))?;
        Ok(Self { environment: store.environment().clone(), path })
    }

    pub(crate) fn file(&self, number: u32) -> PathBuf {
        self.path.join(format!("{number:06}.sst"))
    }

    pub(crate) fn create(&self, number: u32) -> Result<FileWriter, DataError> {
        self.with_file(number, Environment::create)
    }

    pub(crate) fn open(&self, number: u32) -> Result<FileReader, DataError> {
        self.with_file(number, Environment::open)
    }

    /// Removes a file if it exists.
    pub(crate) fn remove(&self, number: u32) -> Result<(), DataError> {
        self.with_file(number, Environment::remove)
    }

    fn with_file<T>(&self, number: u32, call: fn(&Environment, &Path) -> io::Result<T>) -> Result<T, DataError> {
        let path = self.file(number);
        call(&self.environment, &path).map_err(|error| DataError::of_file(&path, &error))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = self.environment.remove_directory(&self.path) {
            tracing::warn!(folder = %self.path.display(), %error, "cannot remove a scratch directory; the next start removes it");
        }
    }
}

/// A temporary file of a request, which is first written and then read. All calls block, and so does dropping it.
pub struct ScratchFile {
    engine: DataEngine,
    writer: Option<(FileWriter, ScratchDir)>,
    reader: Option<FileReader>,
    _admission: OwnedMutexGuard<()>,
}

impl DataEngine {
    /// Creates a scratch file. Returns `None` if another one exists, if the engine is in memory, or if the disk refuses.
    /// Blocking.
    #[must_use]
    pub fn scratch_file(&self) -> Option<ScratchFile> {
        let admission = self.disk().admit_scratch_file().filter(|_| !self.store().is_in_memory())?;
        let created = ScratchDir::new(self.store(), "sort").and_then(|directory| Ok((directory.create(0)?, directory)));
        let writer = created.inspect_err(|error| tracing::warn!(%error, "cannot create a scratch file")).ok()?;
        Some(ScratchFile { engine: self.clone(), writer: Some(writer), reader: None, _admission: admission })
    }
}

impl ScratchFile {
    /// Adds to the end of the file. Fails if that would leave less than twice `disk_free_min`, or after the first read.
    pub fn append(&mut self, data: &[u8]) -> io::Result<()> {
        let Some((writer, _)) = &mut self.writer else { return Err(io::Error::other("the scratch file is complete")) };
        let claim = Claim { shard: SYSTEM_SHARD, purpose: Purpose::Scratch, bytes: data.len() as u64 };
        let _space = self.engine.claim_disk(claim).map_err(|_| io::Error::from(io::ErrorKind::StorageFull))?;
        writer.append(data)
    }

    /// Returns `length` bytes from `offset`, or fewer at the end of the file.
    pub fn read_at(&mut self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        // The open file needs no name. With one, a paused reader would keep its storage key from being retired.
        if let Some((writer, directory)) = self.writer.take() {
            writer.close()?;
            self.reader = Some(directory.open(0)?);
        }
        self.reader.as_ref().ok_or(io::ErrorKind::NotFound)?.read_at(offset, length)
    }
}
