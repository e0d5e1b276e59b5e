//! Names, reads and appends to the Raft log's segment files.
//!
//! A new file on disk is gradually zero-filled ahead of the writes, because overwriting a block is faster than
//! allocating one.
//!
//! Invariants: a segment is append-only and has one writer.
//!
//! Not here: the file format (`record`); recycling files (`directory`); deciding when to rotate (`disk`).

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rustix::fs::OFlags;

use super::buffer::Buffer;
use super::cipher::{self, Cipher};
use super::file::LogFile;
use super::options::Sizes;
use super::record::{BLOCK_BYTES, Header, Record};
use crate::encryption::KeyId;

/// A new file is zero-filled ahead by its current length, within these bounds.
const FILL_BYTES: std::ops::RangeInclusive<u64> = 64 << 10..=1 << 20;

const SEGMENT: &str = "segment-";
const SPARE: &str = "spare-";
const SUFFIX: &str = ".log";

fn named(dir: &Path, kind: &str, number: u64) -> PathBuf {
    dir.join(format!("{kind}{number:016}{SUFFIX}"))
}

/// Returns the path of a segment.
pub(super) fn path(dir: &Path, number: u64) -> PathBuf {
    named(dir, SEGMENT, number)
}

/// Returns the path of a segment file that is kept for reuse.
pub(super) fn spare_path(dir: &Path, number: u64) -> PathBuf {
    named(dir, SPARE, number)
}

/// Returns the numbers and paths of the segments or spare files, in ascending order.
fn listed(dir: &Path, kind: &str) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    for item in std::fs::read_dir(dir)? {
        let path = item?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        let number = name.and_then(|name| name.strip_prefix(kind)?.strip_suffix(SUFFIX)?.parse().ok());
        found.extend(number.map(|number| (number, path)));
    }
    found.sort_unstable();
    Ok(found)
}

/// Returns the directory's segments, oldest first.
pub(super) fn segments(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    listed(dir, SEGMENT)
}

/// Returns the directory's spare files.
pub(super) fn spares(dir: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(listed(dir, SPARE)?.into_iter().map(|(_, path)| path).collect())
}

pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// A readable segment. Its file is open only while it has readers, because a busy log can have more segments than the
/// open file limit.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) path: PathBuf,
    pub(super) header: Header,
    cipher: Option<Cipher>,
    open: Mutex<Weak<LogFile>>,
    /// Keeps a file in memory open, because closing it discards its contents.
    _in_memory: Option<Arc<LogFile>>,
}

/// A completed segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct SealedSegment {
    pub(super) number: u64,
    pub(super) bytes: u64,
    pub(super) key: Option<KeyId>,
}

/// An open segment, which stays readable even if the segment is removed.
#[derive(Clone, Debug)]
pub(super) struct Reader {
    pub(super) segment: Arc<Segment>,
    file: Arc<LogFile>,
}

impl Segment {
    pub(super) fn new(path: PathBuf, header: Header, cipher: Option<Cipher>) -> Self {
        Self { path, header, cipher, open: Mutex::default(), _in_memory: None }
    }

    /// Describes the segment once it is complete and ends at offset `bytes`.
    pub(super) fn sealed(&self, bytes: u64) -> SealedSegment {
        SealedSegment { number: self.header.number, bytes, key: self.header.key_id() }
    }

    /// Returns the bytes that encryption adds to each record.
    pub(super) fn record_overhead(&self) -> usize {
        if self.cipher.is_some() { cipher::OVERHEAD_BYTES } else { 0 }
    }

    /// Returns the operations of one of the segment's records, or `None` if they cannot be decrypted.
    pub(super) fn operations(&self, record: Record) -> Option<Bytes> {
        match &self.cipher {
            Some(cipher) => cipher.decrypt(record.sequence, &record.payload),
            None => Some(record.payload),
        }
    }

    /// Returns a reader. Readers share one open file. The segment must not have been removed.
    pub(super) fn reader(self: &Arc<Self>) -> io::Result<Reader> {
        let mut open = self.open.lock();
        let file = match open.upgrade() {
            Some(file) => file,
            None => Arc::new(LogFile::Disk(File::open(&self.path)?)),
        };
        *open = Arc::downgrade(&file);
        Ok(Reader { segment: Arc::clone(self), file })
    }
}

impl Reader {
    /// Reads `bytes` at `offset`. The result is shorter only at the end of the file.
    pub(super) fn read(&self, offset: u64, bytes: usize) -> io::Result<Bytes> {
        self.file.read(offset, bytes)
    }
}

/// The segment that receives appends.
#[derive(Debug)]
pub(super) struct ActiveSegment {
    pub(super) segment: Arc<Segment>,
    file: Arc<LogFile>,
    /// Where the next record begins.
    pub(super) end: u64,
    /// The blocks below this offset need no zero-filling.
    filled: u64,
}

fn open_to_write(path: &Path, sizes: Sizes) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false);
    if sizes.direct {
        options.custom_flags(OFlags::DIRECT.bits().cast_signed());
    }
    options.open(path)
}

impl ActiveSegment {
    /// Opens or creates the file of a new segment.
    pub(super) fn on_disk(segment: Segment, sizes: Sizes) -> io::Result<Self> {
        let file = open_to_write(&segment.path, sizes)?;
        Self::with_file(Arc::new(segment), file, BLOCK_BYTES as u64)
    }

    /// Creates the file of a new segment in memory.
    pub(super) fn in_memory(path: PathBuf, header: Header) -> Self {
        let file = Arc::new(LogFile::Memory(RwLock::default()));
        let open = Mutex::new(Arc::downgrade(&file));
        let segment = Arc::new(Segment { path, header, cipher: None, open, _in_memory: Some(Arc::clone(&file)) });
        Self { segment, file, end: BLOCK_BYTES as u64, filled: u64::MAX }
    }

    fn with_file(segment: Arc<Segment>, file: File, end: u64) -> io::Result<Self> {
        let filled = file.metadata()?.len() / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
        Ok(Self { segment, file: Arc::new(LogFile::Disk(file)), end, filled: filled.max(end) })
    }

    /// Writes the header of a new segment.
    pub(super) fn begin(self, buffer: &mut Buffer) -> io::Result<Self> {
        buffer.begin(BLOCK_BYTES);
        self.segment.header.encode(buffer.out());
        self.file.write(buffer.finish(), 0)?;
        Ok(self)
    }

    /// Reopens the segment for appending, and makes its contents durable. It rewrites the unacknowledged part from
    /// `unsure` on, because the kernel marks pages clean after a failed fsync.
    pub(super) fn resume(
        segment: Arc<Segment>,
        unsure: u64,
        end: u64,
        sizes: Sizes,
        buffer: &mut Buffer,
    ) -> io::Result<Self> {
        let file = open_to_write(&segment.path, sizes)?;
        let again = segment.reader()?.read(unsure, usize::try_from(end - unsure).unwrap_or(usize::MAX))?;
        buffer.begin(again.len());
        buffer.out().extend_from_slice(&again);
        file.write_all_at(buffer.finish(), unsure)?;
        file.sync_all()?;
        Self::with_file(segment, file, end)
    }

    /// Returns whether a record of this size belongs in the next segment.
    pub(super) fn is_full(&self, bytes: usize, sizes: Sizes) -> bool {
        self.end > BLOCK_BYTES as u64 && self.end + bytes as u64 > sizes.segment
    }

    /// Appends the buffered operations as record `sequence`; durable with the next sync.
    pub(super) fn write(&mut self, record: &mut Buffer, sequence: u64, sizes: Sizes) -> io::Result<()> {
        if let Some(cipher) = &self.segment.cipher {
            record.encrypt(sequence, cipher)?;
        }
        record.seal(sequence, self.segment.header.salt);
        let blocks = record.finish();
        self.file.write(blocks, self.end)?;
        self.end += blocks.len() as u64;
        if self.end > self.filled {
            match self.fill(sizes) {
                // The record itself was written. Only the preallocation failed.
                Err(error) if error.kind() == io::ErrorKind::StorageFull => {}
                filled => filled?,
            }
            self.filled = self.filled.max(self.end);
        }
        Ok(())
    }

    fn fill(&mut self, sizes: Sizes) -> io::Result<()> {
        let ahead = self.end.clamp(*FILL_BYTES.start(), *FILL_BYTES.end());
        let filled = (self.end + ahead).min(sizes.segment).max(self.end);
        let zeros = Zeros::new();
        while self.end.max(self.filled) < filled {
            let from = self.end.max(self.filled);
            let bytes = usize::try_from(filled - from).unwrap_or(usize::MAX).min(zeros.blocks().len());
            self.file.write(zeros.blocks().get(..bytes).unwrap_or_default(), from)?;
            self.filled = from + bytes as u64;
        }
        Ok(())
    }

    /// Makes all writes durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync()
    }
}

/// Zeros that are aligned for direct I/O.
struct Zeros(Buffer);

impl Zeros {
    fn new() -> Self {
        let mut buffer = Buffer::default();
        let bytes = 256 << 10;
        buffer.begin(bytes);
        bytes::BufMut::put_bytes(buffer.out(), 0, bytes);
        buffer.finish();
        Self(buffer)
    }

    fn blocks(&self) -> &[u8] {
        self.0.written()
    }
}
