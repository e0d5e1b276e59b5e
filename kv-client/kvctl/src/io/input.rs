//! Reads files and standard input asynchronously, so that Ctrl-C works while kvctl waits for input.
//!
//! Invariants: all readers of standard input share one buffer, so each continues where the previous one stopped.
//!
//! Not here: decoding the bytes (`lines`, `values`).

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;

/// Size of the read buffer.
const BUFFER_BYTES: usize = 64 << 10;

/// An open file, pipe or terminal. Clones share the read position.
#[derive(Clone)]
pub(crate) struct Input {
    file: Arc<File>,
    buffer: Arc<Mutex<BufReader<Arc<File>>>>,
    /// The length of a regular file when it was opened.
    first_length: Option<u64>,
}

impl Input {
    /// Opens a file, or standard input if the path is `-`.
    pub(crate) async fn open(path: &Path) -> io::Result<Self> {
        if path.as_os_str() == "-" {
            return Self::standard();
        }
        let path = path.to_owned();
        // Opening a named pipe blocks until it has a writer.
        let file = tokio::task::spawn_blocking(|| File::open(path)).await??;
        Ok(Self::new(file))
    }

    /// Returns the name to show for a path in messages.
    pub(crate) fn name(path: &Path) -> String {
        if path.as_os_str() == "-" { "standard input".to_owned() } else { path.display().to_string() }
    }

    /// Returns the shared reader of standard input.
    pub(crate) fn standard() -> io::Result<Self> {
        static STANDARD: OnceLock<Input> = OnceLock::new();
        if STANDARD.get().is_none() {
            let file = File::from(io::stdin().as_fd().try_clone_to_owned()?);
            drop(STANDARD.set(Self::new(file)));
        }
        STANDARD.get().cloned().ok_or_else(|| io::Error::other("standard input was not opened"))
    }

    fn new(file: File) -> Self {
        let file = Arc::new(file);
        let buffer = BufReader::with_capacity(BUFFER_BYTES, file.clone());
        let input = Self { file, buffer: Arc::new(Mutex::new(buffer)), first_length: None };
        Self { first_length: input.length(), ..input }
    }

    /// Returns the length in bytes if the input is a regular file.
    pub(crate) fn length(&self) -> Option<u64> {
        self.file.metadata().ok().filter(std::fs::Metadata::is_file).map(|metadata| metadata.len())
    }

    /// Reads through the byte `until` or to the end of the input, but at most `limit` bytes.
    pub(crate) async fn take(&self, until: Option<u8>, limit: usize) -> io::Result<Vec<u8>> {
        let mut taken = Vec::new();
        while taken.len() < limit {
            self.ready().await?;
            let mut buffer = self.buffer();
            let chunk = buffer.fill_buf()?;
            let chunk = chunk.get(..limit - taken.len()).unwrap_or(chunk);
            let end = chunk.iter().position(|byte| Some(*byte) == until);
            let part = end.and_then(|end| chunk.get(..=end)).unwrap_or(chunk);
            taken.extend_from_slice(part);
            let count = part.len();
            buffer.consume(count);
            // A program that replaces a file in place truncates it first, which looks like the end of the input.
            if count == 0 && self.length() < self.first_length {
                return Err(io::Error::other("the file became shorter while it was read"));
            }
            if count == 0 || end.is_some() {
                break;
            }
        }
        Ok(taken)
    }

    /// Returns the next buffered bytes without consuming them; empty at the end of the input.
    pub(crate) async fn peek(&self) -> io::Result<Vec<u8>> {
        self.ready().await?;
        Ok(self.buffer().fill_buf()?.to_vec())
    }

    /// Waits until a read will not block.
    async fn ready(&self) -> io::Result<()> {
        if !self.buffer().buffer().is_empty() {
            return Ok(());
        }
        if is_readable(&self.file, Some(&Timespec::default()))? {
            // Let other tasks run while a large file is read.
            tokio::task::yield_now().await;
            return Ok(());
        }
        // The thread only polls, so cancelling the wait consumes no input.
        let file = self.file.clone();
        tokio::task::spawn_blocking(move || is_readable(&file, None)).await??;
        Ok(())
    }

    fn buffer(&self) -> MutexGuard<'_, BufReader<Arc<File>>> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns whether data or the end of the input arrives within `timeout`. `None` waits indefinitely.
fn is_readable(file: &File, timeout: Option<&Timespec>) -> io::Result<bool> {
    let ready = retry_on_intr(|| poll(&mut [PollFd::new(file, PollFlags::IN)], timeout))?;
    Ok(ready > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_file_that_is_truncated_while_it_is_read_does_not_just_end() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "first\nsecond\n").unwrap();
        let input = Input::open(file.path()).await.unwrap();
        std::fs::write(file.path(), "first\n").unwrap();
        assert_eq!(input.take(Some(b'\n'), 100).await.unwrap(), b"first\n");
        assert!(input.take(Some(b'\n'), 100).await.unwrap_err().to_string().contains("became shorter"));
    }
}
