//! Bytes of files and of standard input, awaited, so that Ctrl-C is heard while a person or a program takes its time.
//!
//! Invariants: standard input has one buffer, so that whoever reads on begins where the last one ended.
//!
//! Not here: what the bytes mean (lines, values).

use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::os::fd::AsFd as _;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::retry_on_intr;

/// Read at a time.
const BUFFER_BYTES: usize = 64 << 10;

/// A file, pipe or terminal that is being read. Clones read on where the others ended.
#[derive(Clone)]
pub(crate) struct Input {
    file: Arc<File>,
    buffer: Arc<Mutex<BufReader<Arc<File>>>>,
}

impl Input {
    /// A file, or standard input where the path is `-`.
    pub(crate) async fn open(path: &Path) -> io::Result<Self> {
        if path.as_os_str() == "-" {
            return Self::standard();
        }
        let path = path.to_owned();
        // A named pipe opens only when somebody writes to it.
        let file = tokio::task::spawn_blocking(|| File::open(path)).await??;
        Ok(Self::new(file))
    }

    /// What a path is called.
    pub(crate) fn name(path: &Path) -> String {
        if path.as_os_str() == "-" { "standard input".to_owned() } else { path.display().to_string() }
    }

    /// Standard input.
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
        Self { file, buffer: Arc::new(Mutex::new(buffer)) }
    }

    /// Its length, if it is a file and not a pipe.
    pub(crate) fn length(&self) -> Option<u64> {
        self.file.metadata().ok().filter(std::fs::Metadata::is_file).map(|metadata| metadata.len())
    }

    /// Everything up to the end, or up to and with the byte `until`; at most `most` bytes.
    pub(crate) async fn take(&self, until: Option<u8>, most: usize) -> io::Result<Vec<u8>> {
        let mut taken = Vec::new();
        while taken.len() < most {
            self.ready().await?;
            let mut buffer = self.buffer();
            let chunk = buffer.fill_buf()?;
            let chunk = chunk.get(..most - taken.len()).unwrap_or(chunk);
            let end = chunk.iter().position(|byte| Some(*byte) == until);
            let part = end.and_then(|end| chunk.get(..=end)).unwrap_or(chunk);
            taken.extend_from_slice(part);
            let count = part.len();
            buffer.consume(count);
            if count == 0 || end.is_some() {
                break;
            }
        }
        Ok(taken)
    }

    /// What comes next, which is not taken; nothing at the end.
    pub(crate) async fn peek(&self) -> io::Result<Vec<u8>> {
        self.ready().await?;
        Ok(self.buffer().fill_buf()?.to_vec())
    }

    /// Waits until reading will not.
    async fn ready(&self) -> io::Result<()> {
        if !self.buffer().buffer().is_empty() {
            return Ok(());
        }
        if is_readable(&self.file, Some(&Timespec::default()))? {
            // A long file leaves others their turn.
            tokio::task::yield_now().await;
            return Ok(());
        }
        // The thread only looks: whoever gives up waiting has taken nothing from those who read next.
        let file = self.file.clone();
        tokio::task::spawn_blocking(move || is_readable(&file, None)).await??;
        Ok(())
    }

    fn buffer(&self) -> MutexGuard<'_, BufReader<Arc<File>>> {
        self.buffer.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Whether there is something to read, or the end, within this time; None waits for ever.
fn is_readable(file: &File, patience: Option<&Timespec>) -> io::Result<bool> {
    let ready = retry_on_intr(|| poll(&mut [PollFd::new(file, PollFlags::IN)], patience))?;
    Ok(ready > 0)
}
