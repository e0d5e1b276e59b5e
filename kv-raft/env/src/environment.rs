//! Access to files as RocksDB sees them: decrypted, without their headers, and in memory if the database is.
//!
//! All calls block.
//!
//! Not here: the format of encrypted files (`cipher`).

use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use cxx::{SharedPtr, UniquePtr};

use crate::bridge::{ffi, rocksdb_env, rocksdb_env_without_syncs};
use crate::cipher;
use crate::keys::{BytesByKey, KeyId, StorageKeys};

/// A file system for one database. Clones share it.
#[derive(Clone)]
pub struct Environment {
    files: SharedPtr<ffi::Files>,
    rocksdb: rocksdb::Env,
    /// `None` in memory.
    keys: Option<StorageKeys>,
}

fn bytes(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

impl Environment {
    /// Returns the disk. New files are encrypted whenever `keys` has an active key.
    #[must_use]
    pub fn disk(keys: &StorageKeys) -> Self {
        let files = ffi::disk_files(Box::new(keys.clone()));
        Self { rocksdb: rocksdb_env(&files), files, keys: Some(keys.clone()) }
    }

    /// Returns an empty file system in memory, whose paths must be absolute.
    #[must_use]
    pub fn memory() -> Self {
        let files = ffi::memory_files();
        Self { rocksdb: rocksdb_env(&files), files, keys: None }
    }

    /// Returns the argument for `Options::set_env`.
    #[must_use]
    pub fn rocksdb(&self) -> &rocksdb::Env {
        &self.rocksdb
    }

    /// Like [`Environment::rocksdb`], for temporary files that are read at once and need not survive a crash: they are
    /// neither synced nor evicted from the page cache.
    #[must_use]
    pub fn rocksdb_without_syncs(&self) -> rocksdb::Env {
        rocksdb_env_without_syncs(&self.files)
    }

    /// With a number of threads, RocksDB's new flushes, and its compactions if `has_compactions`, run in a second pool,
    /// which has the priority of the first caller. With `None` they return to RocksDB's own pools. Fails if a thread
    /// cannot be created.
    pub fn set_urgent(&self, threads: Option<u16>, has_compactions: bool) -> io::Result<()> {
        self.files.set_urgent(threads.unwrap_or(0), has_compactions).map_err(io::Error::other)
    }

    /// Creates a file, or truncates an existing one.
    pub fn create(&self, path: &Path) -> io::Result<FileWriter> {
        self.files.create(bytes(path)).map(FileWriter).map_err(io::Error::other)
    }

    /// Opens a file for reading.
    pub fn open(&self, path: &Path) -> io::Result<FileReader> {
        self.files.open(bytes(path)).map(FileReader).map_err(io::Error::other)
    }

    /// Removes a file if it exists.
    pub fn remove(&self, path: &Path) -> io::Result<()> {
        self.unless_gone(path, self.files.remove(bytes(path)).map_err(io::Error::other)).map(drop)
    }

    /// Creates a directory unless it exists. Its parent must exist.
    pub fn create_directory(&self, path: &Path) -> io::Result<()> {
        self.files.create_directory(bytes(path)).map_err(io::Error::other)
    }

    /// Removes a directory and its files. It must have no subdirectory.
    pub fn remove_directory(&self, path: &Path) -> io::Result<()> {
        self.list(path)?.iter().try_for_each(|file| self.remove(file))?;
        self.files.remove_directory(bytes(path)).map_err(io::Error::other)
    }

    /// Returns the entries of a directory, or none if it does not exist.
    pub fn list(&self, directory: &Path) -> io::Result<Vec<PathBuf>> {
        // A file that has chosen its key must be listed, and a listed file must have its header.
        self.files.wait_for_new_files();
        let names = self.unless_gone(directory, self.files.list(bytes(directory)).map_err(io::Error::other))?;
        self.files.wait_for_new_files();
        Ok(names.into_iter().flatten().map(|name| directory.join(name)).collect())
    }

    /// Adds the sizes of a directory's files that can hold keys or values, including files that are being written.
    pub fn add_bytes_by_key(&self, directory: &Path, sums: &mut BytesByKey) -> io::Result<()> {
        for path in self.list(directory)?.iter().filter(|path| cipher::holds_user_data(path)) {
            let size = || self.files.size(bytes(path)).map_err(io::Error::other);
            if let Some((key, size)) = self.unless_gone(path, self.key_of(path).and_then(|key| Ok((key, size()?))))? {
                *sums.entry(key).or_default() += size;
            }
        }
        Ok(())
    }

    /// Returns the key with which new files are encrypted.
    #[must_use]
    pub fn active_key(&self) -> Option<KeyId> {
        self.keys.as_ref().and_then(StorageKeys::active)
    }

    /// Returns the size of a file, or `None` if it does not exist.
    pub fn size(&self, path: &Path) -> io::Result<Option<u64>> {
        self.unless_gone(path, self.files.size(bytes(path)).map_err(io::Error::other))
    }

    /// Returns whether a file exists and is not encrypted as a new one would be.
    pub fn is_stale(&self, path: &Path) -> io::Result<bool> {
        let active = self.active_key();
        Ok(self.unless_gone(path, self.key_of(path))?.is_some_and(|key| key != active))
    }

    fn key_of(&self, path: &Path) -> io::Result<Option<KeyId>> {
        let Some(keys) = &self.keys else { return Ok(None) };
        cipher::key_of(keys, path).map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", path.display())))
    }

    /// Turns an error into `None` if `path` does not exist, since RocksDB deletes files at any time.
    fn unless_gone<T>(&self, path: &Path, result: io::Result<T>) -> io::Result<Option<T>> {
        match result {
            Err(_) if self.files.exists(bytes(path)).is_ok_and(|exists| !exists) => Ok(None),
            result => result.map(Some),
        }
    }
}

/// A file that is open for reading.
pub struct FileReader(UniquePtr<ffi::Reader>);

impl FileReader {
    /// Returns `length` bytes from `offset`, or fewer at the end of the file.
    pub fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut data = vec![0; length];
        let read = self.0.read_at(offset, &mut data).map_err(io::Error::other)?;
        data.truncate(read);
        Ok(data)
    }
}

/// A new file that is being written.
pub struct FileWriter(UniquePtr<ffi::Writer>);

impl FileWriter {
    /// Appends to the file.
    pub fn append(&mut self, data: &[u8]) -> io::Result<()> {
        self.0.pin_mut().append(data).map_err(io::Error::other)
    }

    /// Starts writing the appended data to the disk, without waiting for it.
    pub fn start_writeback(&mut self) -> io::Result<()> {
        self.0.pin_mut().start_writeback().map_err(io::Error::other)
    }

    /// Closes the file without syncing it.
    pub fn close(mut self) -> io::Result<()> {
        self.0.pin_mut().close().map_err(io::Error::other)
    }
}
