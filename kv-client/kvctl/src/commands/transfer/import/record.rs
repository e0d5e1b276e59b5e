//! What every reader of a file yields, and the way from its thread to the command.
//!
//! Invariants: a reader that nobody listens to ends, also while it waits for standard input.
//!
//! Not here: the formats (the files beside this one), writing entries (load).

use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::mpsc::{Receiver, Sender, channel};

use crate::io::exit::Failure;
use crate::io::input::Input;

/// Records that are handed over at a time.
const CHUNK_RECORDS: usize = 1024;

/// Bytes of records after which they are handed over, so that memory stays small whatever the file.
const CHUNK_BYTES: usize = 1 << 20;

/// One is parsed and one waits while another is sent.
const CHUNKS_AHEAD: usize = 1;

/// An entry of a file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Record {
    /// Its line, where it begins; in a file without lines its number.
    pub(super) place: u64,
    /// The key.
    pub(super) key: Bytes,
    /// Its value.
    pub(super) value: Bytes,
    /// When it ceases to exist, in milliseconds since 1970.
    pub(super) expires_ms: Option<u64>,
}

/// What is wrong at a place.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    /// As of a record.
    pub(super) place: u64,
    /// Names the file, the place, and the cause.
    pub(super) failure: Failure,
}

/// What places of a file are called.
#[derive(Clone, Debug)]
pub(super) struct Places {
    /// The file's name.
    pub(super) file: String,
    /// What is counted: `line`, `row`.
    pub(super) unit: &'static str,
}

impl Places {
    /// Says what is wrong at one.
    pub(super) fn fault(&self, place: u64, why: &str) -> Failure {
        let Self { file, unit } = self;
        Failure::usage(format!("{file} {unit} {place}: {why}"))
    }
}

/// What was read since the last one.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    /// In the order of the file.
    pub(super) found: Vec<Result<Record, Fault>>,
    /// Messages about input that was accepted but may not be what the user meant.
    pub(super) warnings: Vec<String>,
    /// How much of the file was read, in bytes; 0 where that is not known.
    pub(super) read: u64,
}

/// Where a reader puts what it finds.
pub(super) struct Sink {
    chunk: Chunk,
    bytes: usize,
    /// Places before it are not looked at.
    pub(super) from: u64,
    /// To name them.
    pub(super) places: Places,
    listener: Listener,
}

/// Lets a thread wait for what the command's thread brings about.
#[derive(Clone)]
pub(super) struct Listener {
    sender: Sender<Chunk>,
    runtime: Handle,
}

/// A way from a reader to the command.
pub(super) fn way(places: Places, from: u64) -> (Sink, Receiver<Chunk>) {
    let (sender, receiver) = channel(CHUNKS_AHEAD);
    let listener = Listener { sender, runtime: Handle::current() };
    (Sink { chunk: Chunk::default(), bytes: 0, from, places, listener }, receiver)
}

impl Sink {
    /// Adds what was found, unless it lies before the part that is wanted. Fails once nobody listens.
    pub(super) fn put(&mut self, place: u64, found: Result<Record, String>) -> Result<(), Failure> {
        if place < self.from {
            return Ok(());
        }
        let found = found.map_err(|why| self.places.fault(place, &why));
        self.put_as_told(place, found)
    }

    /// The same of a fault that names its place already.
    pub(super) fn put_as_told(&mut self, place: u64, found: Result<Record, Failure>) -> Result<(), Failure> {
        self.bytes += found.as_ref().map_or(0, |record| record.key.len() + record.value.len());
        self.chunk.found.push(found.map_err(|failure| Fault { place, failure }));
        if self.chunk.found.len() >= CHUNK_RECORDS || self.bytes >= CHUNK_BYTES { self.flush() } else { Ok(()) }
    }

    /// Adds a warning about the whole source.
    pub(super) fn warn(&mut self, warning: &str) {
        self.chunk.warnings.push(format!("{}: {warning}", self.places.file));
    }

    /// Adds a warning about one line, row or entry.
    pub(super) fn warn_at(&mut self, place: u64, warning: &str) {
        self.chunk.warnings.push(self.places.fault(place, warning).to_string());
    }

    /// Says how far the file was read.
    pub(super) fn read_to(&mut self, bytes: u64) {
        self.chunk.read = bytes;
    }

    /// Hands over what was found.
    pub(super) fn flush(&mut self) -> Result<(), Failure> {
        let next = Chunk { found: Vec::with_capacity(CHUNK_RECORDS), warnings: Vec::new(), read: self.chunk.read };
        let chunk = std::mem::replace(&mut self.chunk, next);
        self.bytes = 0;
        self.listener.sender.blocking_send(chunk).map_err(|_| Failure::interrupted("interrupted"))
    }

    /// To wait with.
    pub(super) fn listener(&self) -> Listener {
        self.listener.clone()
    }
}

impl Listener {
    /// Waits for something; None once nobody listens.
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

/// The bytes of a file, pipe or standard input, for libraries that ask for them.
pub(super) struct Feed {
    /// What is read.
    pub(super) input: Input,
    listener: Listener,
}

impl Feed {
    /// Standard input where the path is `-`.
    pub(super) fn open(file: &Path, listener: Listener) -> Result<Self, Failure> {
        let opened = listener.wait(Input::open(file)).unwrap_or_else(|| Err(unheard()));
        let input = opened.map_err(|error| Failure::local("read", Path::new(&Input::name(file)), &error))?;
        Ok(Self { input, listener })
    }
}

impl Read for Feed {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let taken = self.listener.wait(self.input.take(None, buffer.len())).unwrap_or_else(|| Err(unheard()))?;
        buffer.iter_mut().zip(&taken).for_each(|(to, from)| *to = *from);
        Ok(taken.len())
    }
}

fn unheard() -> io::Error {
    io::Error::other("interrupted")
}
