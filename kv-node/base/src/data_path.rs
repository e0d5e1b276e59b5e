//! Access to the node's own files in its data directory, which is on disk or, for a memory node, a map in memory.
//!
//! Invariants: a [`DataPath`] in memory makes no system call. The type is not a `Path`, so that code cannot pass it to
//! `std::fs` by mistake.
//!
//! Not here: the layout of the directory (`identity`); the files of the storage engines (`kv_raft::storage`).

use std::collections::BTreeMap;
use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Cursor, ErrorKind, Read, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{FlockOperation, flock};

use crate::atomic_file::{self, ReplaceError};
use crate::config::Config;

/// The name of a data directory in memory. No file on disk can have a path below it.
const MEMORY_ROOT: &str = "/dev/null/memory";

type Content = Arc<Mutex<Vec<u8>>>;

/// The data directory, or a file or directory in it. All methods block.
#[derive(Clone)]
pub struct DataPath {
    name: PathBuf,
    /// All files of the data directory if it is in memory, where a subdirectory is an empty file.
    memory: Option<Arc<Mutex<BTreeMap<PathBuf, Content>>>>,
}

/// A file that is open for appending.
pub enum DataFile {
    /// A file on disk.
    Disk(File),
    /// The content of a file in memory.
    Memory(Content),
}

impl DataPath {
    /// Returns the configured data directory. For a memory node, each call returns a new, empty directory.
    #[must_use]
    pub fn root(config: &Config) -> Self {
        if config.is_in_memory() {
            Self { name: MEMORY_ROOT.into(), memory: Some(Arc::default()) }
        } else {
            config.data_dir.clone().into()
        }
    }

    /// Returns whether the path is in memory.
    #[must_use]
    pub fn is_in_memory(&self) -> bool {
        self.memory.is_some()
    }

    /// Returns the path for messages and for the storage engines.
    #[must_use]
    pub fn name(&self) -> &Path {
        &self.name
    }

    /// Returns an entry of this directory.
    #[must_use]
    pub fn join(&self, entry: impl AsRef<Path>) -> Self {
        Self { name: self.name.join(entry), memory: self.memory.clone() }
    }

    /// Returns whether the file or directory exists.
    pub fn exists(&self) -> io::Result<bool> {
        let Some(memory) = &self.memory else { return self.name.try_exists() };
        Ok(memory.lock().contains_key(&self.name))
    }

    /// Creates the directory unless it exists.
    pub fn create_directory(&self) -> io::Result<()> {
        let Some(memory) = &self.memory else { return fs::create_dir_all(&self.name) };
        memory.lock().entry(self.name.clone()).or_default();
        Ok(())
    }

    /// Returns the names of the directory's entries; none if the directory does not exist.
    pub fn list(&self) -> io::Result<Vec<String>> {
        let Some(memory) = &self.memory else {
            let entries = if_found(fs::read_dir(&self.name))?.into_iter().flatten();
            return entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect();
        };
        let files = memory.lock();
        let entries = files.keys().filter(|path| path.parent() == Some(self.name()));
        Ok(entries.filter_map(|path| Some(path.file_name()?.to_string_lossy().into_owned())).collect())
    }

    /// Returns the file's content; `None` if the file does not exist.
    pub fn read(&self) -> io::Result<Option<Vec<u8>>> {
        let Some(memory) = &self.memory else { return if_found(fs::read(&self.name)) };
        Ok(memory.lock().get(&self.name).map(|content| content.lock().clone()))
    }

    /// Opens a large file for reading; `None` if the file does not exist.
    pub fn reader(&self) -> io::Result<Option<Box<dyn Read + Send>>> {
        if self.is_in_memory() {
            return Ok(self.read()?.map(|content| Box::new(Cursor::new(content)) as Box<dyn Read + Send>));
        }
        Ok(if_found(File::open(&self.name))?.map(|file| Box::new(file) as Box<dyn Read + Send>))
    }

    /// Creates or replaces the file, as [`atomic_file::replace`] does.
    pub fn replace(&self, content: &[u8], mode: u32) -> Result<(), ReplaceError> {
        let Some(memory) = &self.memory else { return atomic_file::replace(&self.name, content, mode) };
        memory.lock().insert(self.name.clone(), Arc::new(Mutex::new(content.to_vec())));
        Ok(())
    }

    /// Opens the file for appending, and creates it if necessary.
    pub fn open(&self) -> io::Result<DataFile> {
        let Some(memory) = &self.memory else {
            return OpenOptions::new().create(true).append(true).open(&self.name).map(DataFile::Disk);
        };
        Ok(DataFile::Memory(Arc::clone(memory.lock().entry(self.name.clone()).or_default())))
    }

    /// Deletes the file.
    pub fn remove(&self) -> io::Result<()> {
        let Some(memory) = &self.memory else { return fs::remove_file(&self.name) };
        memory.lock().remove(&self.name).map(drop).ok_or_else(|| ErrorKind::NotFound.into())
    }
}

impl DataFile {
    /// Appends bytes, and waits until they are on disk.
    pub fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            Self::Disk(file) => file.write_all(bytes).and_then(|()| file.sync_data()),
            Self::Memory(content) => content.lock().write_all(bytes),
        }
    }

    /// Shortens the file to `length` bytes.
    pub fn truncate(&self, length: u64) -> io::Result<()> {
        match self {
            Self::Disk(file) => file.set_len(length)?,
            Self::Memory(content) => content.lock().truncate(usize::try_from(length).unwrap_or(usize::MAX)),
        }
        Ok(())
    }

    /// Locks the file until it is dropped. Fails with [`ErrorKind::WouldBlock`] if another process holds the lock.
    pub fn lock(&self) -> io::Result<()> {
        match self {
            Self::Disk(file) => Ok(flock(file, FlockOperation::NonBlockingLockExclusive)?),
            Self::Memory(_) => Ok(()),
        }
    }
}

fn if_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        other => other.map(Some),
    }
}

/// A plain path is on disk.
impl From<PathBuf> for DataPath {
    fn from(name: PathBuf) -> Self {
        Self { name, memory: None }
    }
}

impl From<&Path> for DataPath {
    fn from(name: &Path) -> Self {
        name.to_owned().into()
    }
}

impl fmt::Display for DataPath {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}", self.name.display())
    }
}

/// Omits the contents of files, which include keys.
impl fmt::Debug for DataPath {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{self}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::StorageKind;

    /// Lets the tests of other modules damage files on disk.
    impl AsRef<Path> for DataPath {
        fn as_ref(&self) -> &Path {
            self.name()
        }
    }

    #[test]
    fn files_behave_the_same_on_disk_and_in_memory() {
        for (storage, entries_on_disk) in [(StorageKind::RocksDb, 1), (StorageKind::Memory, 0)] {
            let disk = tempfile::tempdir().unwrap();
            let root = DataPath::root(&Config { storage, data_dir: disk.path().to_owned(), ..Config::default() });
            let directory = root.join("audit");
            let path = directory.join("1");
            assert!(!directory.exists().unwrap() && directory.list().unwrap().is_empty());
            directory.create_directory().unwrap();
            assert!(directory.exists().unwrap() && path.reader().unwrap().is_none());

            path.replace(b"one", atomic_file::DEFAULT_MODE).unwrap();
            let mut file = path.open().unwrap();
            file.append(b" torn").unwrap();
            file.truncate(3).unwrap();
            file.append(b" two").unwrap();
            assert_eq!(io::read_to_string(path.reader().unwrap().unwrap()).unwrap(), "one two");
            assert_eq!(root.list().unwrap(), ["audit"]);
            assert_eq!(directory.list().unwrap(), ["1"]);

            path.remove().unwrap();
            assert_eq!(path.read().unwrap(), None);
            assert_eq!(fs::read_dir(disk.path()).unwrap().count(), entries_on_disk);
        }
    }
}
