//! The `ACKNOWLEDGED` file: a high-water mark of the synced Raft log, which detects the loss of acknowledged writes.
//!
//! After each fsync and before any callback, the writer stores the last record's sequence number here. A log that ends
//! before this mark has lost acknowledged writes, and fails to open. Without the mark, a corrupt last record would look
//! like a harmless torn write.
//!
//! Syncing the mark every time would double the cost of a write, so it is synced when the writer is idle. It survives a
//! process crash in the page cache. The only undetected case is a power loss under load combined with corruption of
//! exactly the last record.
//!
//! Two slots are written alternately, so a torn write leaves the previous mark intact.
//!
//! Invariants: the mark is never ahead of the durable log; the open file is locked, so a directory has one engine.
//!
//! Not here: detecting corruption before the last record (`replay`).

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::error::OpenError;
use super::segment;
use crate::codec;

/// The file's name.
pub(super) const FILE: &str = "ACKNOWLEDGED";
/// A file that identifies log format 1, which used RocksDB.
const FORMAT_1: &str = "CURRENT";
/// The distance between the two slots, so that they share no sector or page.
const SLOT_BYTES: u64 = 4096;
/// The size of a mark: checksum, write counter and sequence number.
const NOTE_BYTES: usize = 20;

/// The open, locked file.
#[derive(Debug)]
pub(super) struct Acknowledged {
    file: File,
    path: PathBuf,
    turn: u64,
    sequence: u64,
    synced: bool,
}

impl Acknowledged {
    /// Opens and locks the file, or creates it if the directory has no segments.
    pub(super) fn open(dir: &Path) -> Result<Self, OpenError> {
        let path = dir.join(FILE);
        let is_old = dir.join(FORMAT_1).try_exists().map_err(OpenError::io(dir))?;
        if is_old {
            return Err(OpenError::Format { dir: dir.to_owned(), found: 1 });
        }
        let is_empty = segment::segments(dir).map_err(OpenError::io(dir))?.is_empty();
        if !path.try_exists().map_err(OpenError::io(&path))? {
            if !is_empty {
                return Err(OpenError::damaged(&path, "the file is missing, but log segments exist"));
            }
            create(dir, &path).map_err(OpenError::io(&path))?;
        }
        let file = OpenOptions::new().read(true).write(true).open(&path).map_err(OpenError::io(&path))?;
        match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::WOULDBLOCK) => return Err(OpenError::Locked(dir.to_owned())),
            Err(error) => return Err(OpenError::Io { path, source: error.into() }),
        }
        let newest =
            [0, 1].into_iter().filter_map(|slot| read(&file, slot).transpose()).collect::<io::Result<Vec<_>>>();
        let newest = newest.map_err(OpenError::io(&path))?.into_iter().max();
        let (turn, sequence) = newest.ok_or_else(|| OpenError::damaged(&path, "both of its slots are corrupt"))?;
        if sequence > 0 && is_empty {
            return Err(OpenError::damaged(dir, "it holds no segment, but writes were acknowledged"));
        }
        Ok(Self { file, path, turn, sequence, synced: true })
    }

    /// Returns the sequence number of the last acknowledged record.
    pub(super) fn sequence(&self) -> u64 {
        self.sequence
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Records that the log is durable through `sequence`. Call it between the fsync and the callbacks.
    pub(super) fn note(&mut self, sequence: u64) -> io::Result<()> {
        let turn = self.turn + 1;
        self.file.write_all_at(&encode(turn, sequence), turn % 2 * SLOT_BYTES)?;
        (self.turn, self.sequence, self.synced) = (turn, sequence, false);
        Ok(())
    }

    /// Makes the last mark survive a power loss.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        if !self.synced {
            self.file.sync_data()?;
            self.synced = true;
        }
        Ok(())
    }
}

fn create(dir: &Path, path: &Path) -> io::Result<()> {
    let unfinished = dir.join("ACKNOWLEDGED.new");
    let file = File::create(&unfinished)?;
    file.write_all_at(&encode(0, 0), 0)?;
    file.write_all_at(&encode(1, 0), SLOT_BYTES)?;
    file.sync_all()?;
    std::fs::rename(&unfinished, path)?;
    segment::sync_dir(dir)
}

fn encode(turn: u64, sequence: u64) -> Bytes {
    let mut out = BytesMut::with_capacity(NOTE_BYTES);
    out.put_u32(0);
    out.put_u64(turn);
    out.put_u64(sequence);
    codec::write_checksum(&mut out, 0);
    out.freeze()
}

/// Reads the mark in a slot. Returns `None` if it is truncated or corrupt.
fn read(file: &File, slot: u64) -> io::Result<Option<(u64, u64)>> {
    let mut bytes = BytesMut::zeroed(NOTE_BYTES);
    match file.read_exact_at(&mut bytes, slot * SLOT_BYTES) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    }
    let note = codec::verify_checksum(bytes.freeze()).ok();
    Ok(note.and_then(|mut note| Some((note.try_get_u64().ok()?, note.try_get_u64().ok()?))))
}
