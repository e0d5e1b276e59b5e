//! Creates, recycles and appends to the Raft log's segment files.
//!
//! Overwriting a block has a third to a half less latency than writing a new one, whose allocation the file system must
//! journal. Obsolete segment files are therefore reused, and a new file is gradually zero-filled ahead of the writes.
//!
//! Invariants: a segment is append-only and has one writer; its directory entry is synced before any of its records is
//! acknowledged.
//!
//! Not here: the file format (`record`); deciding when to rotate (`disk`).

use std::fs::{File, OpenOptions};
use std::hash::{BuildHasher as _, Hasher as _};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rustix::fs::OFlags;

use super::buffer::Buffer;
use super::options::Sizes;
use super::record::{BLOCK_BYTES, Header};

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
    open: Mutex<Weak<File>>,
}

/// An open segment, which stays readable even if the segment is removed.
#[derive(Clone, Debug)]
pub(super) struct Reader {
    pub(super) segment: Arc<Segment>,
    file: Arc<File>,
}

impl Segment {
    pub(super) fn new(path: PathBuf, header: Header) -> Self {
        Self { path, header, open: Mutex::default() }
    }

    /// Returns a reader. Readers share one open file. The segment must not have been removed.
    pub(super) fn reader(self: &Arc<Self>) -> io::Result<Reader> {
        let mut open = self.open.lock();
        let file = match open.upgrade() {
            Some(file) => file,
            None => Arc::new(File::open(&self.path)?),
        };
        *open = Arc::downgrade(&file);
        Ok(Reader { segment: Arc::clone(self), file })
    }
}

impl Reader {
    /// Reads `bytes` at `offset`. The result is shorter only at the end of the file.
    pub(super) fn read(&self, offset: u64, bytes: usize) -> io::Result<bytes::Bytes> {
        let mut out = bytes::BytesMut::zeroed(bytes);
        let mut read = 0;
        while let Some(rest) = out.get_mut(read..).filter(|rest| !rest.is_empty()) {
            match self.file.read_at(rest, offset + read as u64) {
                Ok(0) => break,
                Ok(more) => read += more,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        out.truncate(read);
        Ok(out.freeze())
    }
}

/// The segment that receives appends.
#[derive(Debug)]
pub(super) struct ActiveSegment {
    pub(super) segment: Arc<Segment>,
    file: File,
    /// Where the next record begins.
    pub(super) end: u64,
    /// The blocks below this offset are already allocated.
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

/// Returns an unpredictable salt.
fn salt() -> u32 {
    let drawn = std::hash::RandomState::new().build_hasher().finish();
    (drawn ^ drawn >> 32) as u32
}

impl ActiveSegment {
    /// Starts a segment, reusing a spare file if there is one. It is durable after its first sync.
    pub(super) fn begin(
        dir: &Path,
        (number, first): (u64, u64),
        spare: Option<&Path>,
        sizes: Sizes,
        buffer: &mut Buffer,
    ) -> io::Result<Self> {
        let path = path(dir, number);
        if let Some(spare) = spare {
            std::fs::rename(spare, &path)?;
        }
        let file = open_to_write(&path, sizes)?;
        // Sync the rename before writing. Under its old name, the file would look corrupt.
        sync_dir(dir)?;
        let filled = file.metadata()?.len() / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
        let header = Header { number, first, salt: salt() };
        buffer.begin(BLOCK_BYTES);
        header.encode(buffer.out());
        file.write_all_at(buffer.finish(), 0)?;
        let end = BLOCK_BYTES as u64;
        let segment = Arc::new(Segment::new(path, header));
        Ok(Self { segment, file, end, filled: filled.max(end) })
    }

    /// Reopens the segment for appending, and makes its contents durable. It rewrites the unacknowledged part from
    /// `unsure` on, because the kernel marks pages clean after a failed fsync.
    pub(super) fn resume(
        segment: Arc<Segment>,
        (unsure, end): (u64, u64),
        sizes: Sizes,
        buffer: &mut Buffer,
    ) -> io::Result<Self> {
        let file = open_to_write(&segment.path, sizes)?;
        let again = segment.reader()?.read(unsure, usize::try_from(end - unsure).unwrap_or(usize::MAX))?;
        buffer.begin(again.len());
        buffer.out().extend_from_slice(&again);
        file.write_all_at(buffer.finish(), unsure)?;
        file.sync_all()?;
        let filled = file.metadata()?.len() / BLOCK_BYTES as u64 * BLOCK_BYTES as u64;
        Ok(Self { segment, file, end, filled: filled.max(end) })
    }

    /// Returns whether a record of this size belongs in the next segment.
    pub(super) fn is_full(&self, bytes: usize, sizes: Sizes) -> bool {
        self.end > BLOCK_BYTES as u64 && self.end + bytes as u64 > sizes.segment
    }

    /// Writes whole blocks at the end; durable with the next sync.
    pub(super) fn write(&mut self, blocks: &[u8], sizes: Sizes) -> io::Result<()> {
        self.file.write_all_at(blocks, self.end)?;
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
            self.file.write_all_at(zeros.blocks().get(..bytes).unwrap_or_default(), from)?;
            self.filled = from + bytes as u64;
        }
        Ok(())
    }

    /// Makes all writes durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_data()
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
