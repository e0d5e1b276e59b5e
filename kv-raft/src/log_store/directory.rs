//! Creates, recycles and deletes the Raft log's segment files.
//!
//! Overwriting a block has a third to a half less latency than writing a new one, whose allocation the file system must
//! journal. Obsolete segment files on disk are therefore kept as spares and reused.
//!
//! Invariants:
//! - A file is reused only under the storage key that it had, so its header names the key of all its bytes.
//! - A segment's directory entry is synced before any of its records is acknowledged.
//!
//! Not here: writing to a segment (`segment`); deciding when to rotate (`disk`).

use std::fs::File;
use std::hash::{BuildHasher as _, Hasher as _};
use std::io;
use std::path::{Path, PathBuf};

use super::buffer::Buffer;
use super::cipher::{Cipher, KeySource};
use super::file::LogFile;
use super::options::Sizes;
use super::record::{BLOCK_BYTES, FirstBlock, Header};
use super::segment::{self, ActiveSegment, SealedSegment, Segment};
use crate::encryption::KeyId;
use crate::storage::Storage;

/// The maximum files kept for reuse. A purge frees several after each data flush, which happens every 64 to 256 MiB
/// of entries.
pub(super) const SPARES_MAX: usize = 12;

/// The log's directory. In memory, its path is only a name.
#[derive(Debug)]
pub(super) struct Directory {
    pub(super) path: PathBuf,
    pub(super) sizes: Sizes,
    storage: Storage,
    /// The storage key of the newest segment and of all spares.
    key: Option<KeyId>,
    /// The path and size of each spare.
    spares: Vec<(PathBuf, u64)>,
}

/// Returns an unpredictable salt for checksums.
fn salt() -> u32 {
    let drawn = std::hash::RandomState::new().build_hasher().finish();
    (drawn ^ drawn >> 32) as u32
}

impl Directory {
    pub(super) fn new(storage: Storage, path: &Path, sizes: Sizes) -> Self {
        Self { path: path.to_owned(), sizes, storage, key: None, spares: Vec::new() }
    }

    /// Keeps the spares on disk that are reusable under `key`, the key of the newest segment, and deletes the others.
    pub(super) fn recover_spares(&mut self, key: Option<KeyId>) -> io::Result<()> {
        self.key = key;
        for path in segment::spares(&self.path)? {
            let file = File::open(&path)?;
            let bytes = file.metadata()?.len();
            let block = FirstBlock::of(&LogFile::Disk(file).read(0, BLOCK_BYTES)?);
            if matches!(block, FirstBlock::Header(header) if self.can_reuse(header.key_id(), bytes)) {
                self.spares.push((path, bytes));
            } else {
                std::fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    fn can_reuse(&self, key: Option<KeyId>, bytes: u64) -> bool {
        key == self.key && self.spares.len() < SPARES_MAX && bytes <= self.sizes.segment
    }

    /// Returns the storage key for new records.
    pub(super) fn active_key(&self) -> Option<KeyId> {
        match &self.storage {
            Storage::Disk(keys) => keys.active(),
            Storage::Memory => None,
        }
    }

    pub(super) fn is_in_memory(&self) -> bool {
        matches!(self.storage, Storage::Memory)
    }

    /// Returns the total size of the spares.
    pub(super) fn spare_bytes(&self) -> u64 {
        self.spares.iter().map(|(_, bytes)| bytes).sum()
    }

    pub(super) fn delete_spares(&mut self) -> io::Result<()> {
        self.spares.drain(..).try_for_each(|(spare, _)| std::fs::remove_file(spare))
    }

    /// Starts segment `number` under the active key, for the records from sequence `first` on. The segment is durable
    /// after its first sync.
    pub(super) fn begin(&mut self, number: u64, first: u64, buffer: &mut Buffer) -> io::Result<ActiveSegment> {
        let path = segment::path(&self.path, number);
        let key = self.active_key();
        let header = Header { number, first, salt: salt(), key: key.map(KeySource::new).transpose()? };
        let Storage::Disk(keys) = &self.storage else {
            return ActiveSegment::in_memory(path, header).begin(buffer);
        };
        let cipher = match header.key {
            Some(KeySource { id, salt }) => Some(Cipher::new(&keys.derive(id, &salt).map_err(io::Error::other)?)?),
            None => None,
        };
        if key != self.key {
            self.delete_spares()?;
            self.key = key;
        }
        if let Some((spare, _)) = self.spares.pop() {
            std::fs::rename(spare, &path)?;
        }
        let active = ActiveSegment::on_disk(Segment::new(path, header, cipher), self.sizes)?;
        // Sync the rename before writing. Under its old name, the file would look corrupt.
        segment::sync_dir(&self.path)?;
        active.begin(buffer)
    }

    /// Recycles or deletes the file of an obsolete segment. A file in memory is freed with its last reader.
    pub(super) fn retire(&mut self, obsolete: SealedSegment, has_readers: bool) -> io::Result<()> {
        if self.is_in_memory() {
            return Ok(());
        }
        let SealedSegment { number, bytes, key } = obsolete;
        let path = segment::path(&self.path, number);
        if !has_readers && self.can_reuse(key, bytes) {
            let spare = segment::spare_path(&self.path, number);
            return std::fs::rename(&path, &spare).map(|()| self.spares.push((spare, bytes)));
        }
        std::fs::remove_file(&path)?;
        if key != self.key {
            // The node may now discard the old key, so a power loss must not bring the segment back.
            segment::sync_dir(&self.path)?;
        }
        Ok(())
    }
}
