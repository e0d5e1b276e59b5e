//! Atomic, durable replacement of a small file: write a temporary file, fsync it, rename it, and fsync the directory.
//!
//! Invariants: after a crash the file holds either its old content or all of the new content.
//!
//! Not here: locking. Callers must not replace the same file concurrently.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use kv_raft::failpoint;

/// File mode that leaves the permissions to the process's umask.
pub const DEFAULT_MODE: u32 = 0o666;
/// File mode for secrets: only the owner can read and write.
pub const PRIVATE_MODE: u32 = 0o600;

/// The step of [`replace`] that failed.
#[derive(Debug, thiserror::Error)]
#[error("cannot {operation} {}: {source}", path.display())]
pub struct ReplaceError {
    /// The file or directory that the step worked on.
    pub path: PathBuf,
    /// The step, as a verb.
    pub operation: &'static str,
    /// The operating system's error.
    pub source: io::Error,
}

impl From<ReplaceError> for io::Error {
    fn from(error: ReplaceError) -> Self {
        error.source
    }
}

/// Creates or replaces the file at `path` with `content`. Its permissions are `mode`, restricted by the umask.
///
/// Blocks until the change is durable. The temporary file is `path` with the extension `tmp`.
pub fn replace(path: &Path, content: &[u8], mode: u32) -> Result<(), ReplaceError> {
    let temporary = path.with_extension("tmp");
    failpoint!("file.write");
    let file = OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&temporary);
    let mut file = file.map_err(failed("create", &temporary))?;
    file.write_all(content).map_err(failed("write", &temporary))?;
    file.sync_all().map_err(failed("sync", &temporary))?;
    failpoint!("file.rename");
    fs::rename(&temporary, path).map_err(failed("replace", path))?;
    failpoint!("file.renamed");
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed("sync", directory))
}

fn failed(operation: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ReplaceError {
    move |source| ReplaceError { path: path.to_owned(), operation, source }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn content_and_mode_are_replaced_and_no_temporary_file_remains() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("secret");
        fs::write(path.with_extension("tmp"), "left behind by a crash").unwrap();
        replace(&path, b"first", DEFAULT_MODE).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"first");

        replace(&path, b"new", PRIVATE_MODE).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, PRIVATE_MODE);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_failure_names_its_step_and_keeps_the_old_content() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        replace(&path, b"old", DEFAULT_MODE).unwrap();
        fs::create_dir(path.with_extension("tmp")).unwrap();

        let error = replace(&path, b"new", DEFAULT_MODE).unwrap_err();
        assert_eq!((error.operation, error.path), ("create", path.with_extension("tmp")));
        assert_eq!(fs::read(&path).unwrap(), b"old");
    }
}
