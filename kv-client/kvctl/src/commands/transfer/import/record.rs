//! The record type that all import readers produce, and the bounded channel from a reader's thread to the async
//! command.
//!
//! Invariants: a reader stops when the receiver is dropped, even while it waits for standard input.
//!
//! Not here: parsing the formats (the sibling modules), writing entries (`load`).

use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{Receiver, Sender, channel};

use crate::io::exit::Failure;
use crate::io::input::Input;

/// Maximum number of records per chunk.
const CHUNK_RECORDS: usize = 1024;

/// Size at which a chunk is sent, which bounds memory use.
const CHUNK_BYTES: usize = 1 << 20;

/// Channel capacity: one chunk is parsed and one is queued while a third is written.
const CHUNKS_AHEAD: usize = 1;

/// An entry read from the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    /// The entry's first line or, in a source without lines, its ordinal number.
    pub(super) position: u64,
    /// The key.
    pub(super) key: Bytes,
    /// The value.
    pub(super) value: Bytes,
    /// The expiry time in Unix milliseconds.
    pub(super) expires_ms: Option<u64>,
}

/// An invalid entry in the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RecordError {
    /// The entry's position, as in [`Record`].
    pub(super) position: u64,
    /// The error, which names the file, the position and the cause.
    pub(super) failure: Failure,
}

/// Formats positions in a source for messages.
#[derive(Clone, Debug)]
pub(super) struct Locator {
    /// The file's name.
    pub(super) file: String,
    /// The unit of positions: `line`, `row` or `entry`.
    pub(super) unit: &'static str,
}

impl Locator {
    /// Returns a usage error for the given position.
    pub(super) fn fault(&self, position: u64, why: &str) -> Failure {
        let Self { file, unit } = self;
        Failure::usage(format!("{file} {unit} {position}: {why}"))
    }

    /// Converts a read error. Invalid text is reported with its line.
    pub(super) fn unreadable(&self, line: u64, error: &io::Error) -> Failure {
        if error.kind() == io::ErrorKind::InvalidData {
            return self.fault(line, &error.to_string());
        }
        Failure::local("read", Path::new(&self.file), error)
    }
}

/// A batch of records that a reader sends to the command.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    /// Records and errors, in source order.
    pub(super) found: Vec<Result<Record, RecordError>>,
    /// Messages about input that was accepted but may not be what the user meant.
    pub(super) warnings: Vec<String>,
    /// The number of bytes read so far; 0 if unknown.
    pub(super) read: u64,
    /// Whether several entries may begin on one line.
    pub(super) shares_lines: bool,
    /// A hash of the whole source, if its entries do not identify it.
    pub(super) source_digest: Option<u64>,
}

/// The data of a source that a reader did not import.
#[derive(Debug, Default)]
pub(super) struct LeftOut {
    /// One description for each kind of data.
    pub(super) descriptions: Vec<String>,
    /// Whether `--typed` would import some of it.
    pub(super) needs_typed_import: bool,
    /// The entries that the reader has skipped as expired.
    pub(super) expired: u64,
}

impl From<Vec<String>> for LeftOut {
    fn from(descriptions: Vec<String>) -> Self {
        Self { descriptions, ..Self::default() }
    }
}

/// Collects a reader's records into chunks.
pub(super) struct Sink {
    chunk: Chunk,
    bytes: usize,
    /// The first position to import.
    pub(super) from: u64,
    /// Formats positions for errors and warnings.
    pub(super) locator: Locator,
    bridge: RuntimeBridge,
}

/// Lets a reader's thread block on futures that the command's runtime drives.
#[derive(Clone)]
pub(super) struct RuntimeBridge {
    sender: Sender<Chunk>,
    runtime: Handle,
}

/// Creates the channel from a reader to the command.
pub(super) fn sink_channel(locator: Locator, from: u64) -> (Sink, Receiver<Chunk>) {
    let (sender, receiver) = channel(CHUNKS_AHEAD);
    let bridge = RuntimeBridge { sender, runtime: Handle::current() };
    (Sink { chunk: Chunk::default(), bytes: 0, from, locator, bridge }, receiver)
}

impl Sink {
    /// Adds a record or an error, unless it precedes `from`. Fails if the receiver is gone.
    pub(super) fn put(&mut self, position: u64, found: Result<Record, String>) -> Result<(), Failure> {
        if position < self.from {
            return Ok(());
        }
        let found = found.map_err(|why| self.locator.fault(position, &why));
        self.put_located(position, found)
    }

    /// Adds a record, or an error that already names its position.
    pub(super) fn put_located(&mut self, position: u64, found: Result<Record, Failure>) -> Result<(), Failure> {
        self.bytes += found.as_ref().map_or(0, |record| record.key.len() + record.value.len());
        self.chunk.found.push(found.map_err(|failure| RecordError { position, failure }));
        if self.chunk.found.len() >= CHUNK_RECORDS || self.bytes >= CHUNK_BYTES { self.flush() } else { Ok(()) }
    }

    /// Adds a warning about the whole source.
    pub(super) fn warn(&mut self, warning: &str) {
        self.chunk.warnings.push(format!("{}: {warning}", self.locator.file));
    }

    /// Adds a warning about one line, row or entry.
    pub(super) fn warn_at(&mut self, position: u64, warning: &str) {
        self.chunk.warnings.push(self.locator.fault(position, warning).to_string());
    }

    /// Records how many bytes of the file have been read.
    pub(super) fn read_to(&mut self, bytes: u64) {
        self.chunk.read = bytes;
    }

    /// Records that several entries may begin on one line.
    pub(super) fn share_lines(&mut self) {
        self.chunk.shares_lines = true;
    }

    /// Records a hash of the whole source. Call it before the first record.
    pub(super) fn identify_by(&mut self, digest: u64) {
        self.chunk.source_digest = Some(digest);
    }

    /// Sends the current chunk, blocking while the channel is full.
    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        let next = Chunk { found: Vec::with_capacity(CHUNK_RECORDS), warnings: Vec::new(), ..self.chunk };
        let chunk = std::mem::replace(&mut self.chunk, next);
        self.bytes = 0;
        self.bridge.sender.blocking_send(chunk).map_err(|_| Failure::interrupted("interrupted"))
    }

    /// Returns a handle for blocking on futures.
    pub(super) fn bridge(&self) -> RuntimeBridge {
        self.bridge.clone()
    }
}

impl RuntimeBridge {
    /// Blocks until `work` completes. Returns `None` if the receiver is dropped first.
    pub(super) fn wait<T>(&self, work: impl Future<Output = T>) -> Option<T> {
        self.runtime.block_on(async {
            tokio::select! {
                biased;
                () = self.sender.closed() => None,
                done = work => Some(done),
            }
        })
    }
}

/// Adapts an [`Input`] to the blocking [`Read`] trait that parser libraries need.
pub(super) struct BlockingInput {
    /// The underlying file, pipe or standard input.
    pub(super) input: Input,
    bridge: RuntimeBridge,
}

impl BlockingInput {
    /// Opens a file, or standard input if the path is `-`.
    pub(super) fn open(file: &Path, bridge: RuntimeBridge) -> Result<Self, Failure> {
        let opened = bridge.wait(Input::open(file)).unwrap_or_else(|| Err(cancelled()));
        let input = opened.map_err(|error| Failure::local("read", Path::new(&Input::name(file)), &error))?;
        Ok(Self { input, bridge })
    }
}

impl Read for BlockingInput {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let taken = self.bridge.wait(self.input.take(None, buffer.len())).unwrap_or_else(|| Err(cancelled()))?;
        buffer.iter_mut().zip(&taken).for_each(|(to, from)| *to = *from);
        Ok(taken.len())
    }
}

fn cancelled() -> io::Error {
    io::Error::other("interrupted")
}
