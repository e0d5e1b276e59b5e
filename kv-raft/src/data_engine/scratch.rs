//! Temporary directories for snapshot files in transit, and for sorted runs. Their files are stored like the database's
//! own: encrypted, or in memory.
//!
//! Not here: the contents of the files (`state_machine`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use kv_env::{Environment, FileReader, FileWriter};

use super::error::DataError;
use super::store::Store;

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
