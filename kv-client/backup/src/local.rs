//! Writes files into a local directory, atomically, durably and readable by their owner only.
//!
//! `object_store` reads, lists and deletes these files, but cannot create them with a mode. New directories get 0700
//! and files 0600, whatever the umask allows; a directory that exists keeps its mode.

use std::fs::{DirBuilder, File};
use std::io::{self, ErrorKind, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use object_store::PutMode;
use tempfile::NamedTempFile;

const DIRECTORY_MODE: u32 = 0o700;

/// A concurrent delete removes directories that are empty, also one that was just created for a new file.
const CREATE_ATTEMPTS: usize = 5;

/// Creates a directory and its missing parents for their owner alone, and syncs the entries that name them.
///
/// # Errors
/// If a directory cannot be created or synced.
pub fn create_directory(directory: &Path) -> io::Result<()> {
    let directory = std::path::absolute(directory)?;
    let missing = directory.ancestors().take_while(|ancestor| !ancestor.exists()).count();
    DirBuilder::new().recursive(true).mode(DIRECTORY_MODE).create(&directory)?;
    directory.ancestors().skip(1).take(missing).try_for_each(sync_directory)
}

/// Writes a file. With [`PutMode::Create`] it fails with [`ErrorKind::AlreadyExists`] instead of replacing one.
/// Blocking.
pub(crate) fn write(path: &Path, bytes: &[u8], mode: &PutMode) -> io::Result<()> {
    let directory = path.parent().ok_or(ErrorKind::InvalidInput)?;
    let mut staged = stage(directory)?;
    staged.write_all(bytes)?;
    staged.as_file().sync_all()?;
    let published = if *mode == PutMode::Create { staged.persist_noclobber(path) } else { staged.persist(path) };
    published.map_err(|failed| failed.error)?;
    sync_directory(directory)
}

/// Creates a temporary file, which has mode 0600. `object_store` does not list names that end in `#` and digits.
fn stage(directory: &Path) -> io::Result<NamedTempFile> {
    let name = format!("staged#{}", rand::random::<u64>());
    let create = || tempfile::Builder::new().prefix(&name).rand_bytes(0).tempfile_in(directory);
    for _ in 0..CREATE_ATTEMPTS {
        match create() {
            Err(error) if error.kind() == ErrorKind::NotFound => create_directory(directory)?,
            staged => return staged,
        }
    }
    create()
}

fn sync_directory(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}
