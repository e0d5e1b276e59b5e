//! Creates the SST files of an outgoing Raft snapshot, one at a time.
//!
//! Invariants: at most one file of bounded size is on disk, until the next is requested; keys already have the
//! receiver's prefix (extent); versions that are no longer readable are omitted.
//!
//! Not here: sending (`transport::snapshot`); receiving (`sink`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use kv_env::FileReader;
use kv_proto::ids::ExtentId;
use kv_proto::levels::SNAPSHOT_FIELDS;
use parking_lot::Mutex;

use super::snapshot::SnapshotView;
use crate::data_engine::rows::{self, MembershipRow, SummaryRow};
use crate::data_engine::{DataError, RowKind, ScratchDir, format1, keys};
use crate::failpoint;

/// The target file size: small enough to build in the time that sending one takes, and large enough to ingest whole.
const FILE_BYTES: u64 = 32 << 20;

/// The read size for checksumming a file.
const READ_BYTES: usize = 256 << 10;

/// One file of a snapshot.
#[derive(Clone)]
pub struct SnapshotFile {
    /// The file's index, from 0.
    pub file: u32,
    /// "latest", "history", "changes" or "meta".
    pub table: &'static str,
    /// The file's path.
    pub path: PathBuf,
    /// Its length.
    pub bytes: u64,
    /// CRC32C of the whole file.
    pub checksum: u32,
    reader: Arc<FileReader>,
}

impl SnapshotFile {
    /// Returns up to `length` decrypted bytes from `offset`, and none at the end of the file.
    pub async fn read(&self, offset: u64, length: usize) -> Result<Bytes, DataError> {
        let reader = Arc::clone(&self.reader);
        let data = crate::blocking::spawn_blocking(move || reader.read_at(offset, length)).await;
        let data = data.unwrap_or_else(|stopped| Err(io::Error::other(stopped)));
        data.map(Bytes::from).map_err(|error| DataError::of_file(&self.path, &error))
    }
}

/// Writes a view as SST files for the receiver's extent, one at a time.
pub struct SnapshotSource {
    extent: ExtentId,
    cursor: Arc<Mutex<Cursor>>,
}

struct Cursor {
    view: Box<SnapshotView>,
    extent: ExtentId,
    folder: ScratchDir,
    /// Files made so far.
    made: u32,
    /// The remaining ranges, with the next one last.
    left: Vec<RowRange>,
    /// See [`SNAPSHOT_FIELDS`].
    has_fields: bool,
    is_zstd: bool,
}

/// A contiguous range of rows of one kind.
struct RowRange {
    part: RowKind,
    start: Vec<u8>,
    end: Vec<u8>,
    /// Whether none of these rows has been written yet.
    begins: bool,
}

impl SnapshotSource {
    /// Creates a source. Each file is deleted when the next is requested, and the last when the source is dropped.
    pub fn new(view: Box<SnapshotView>, extent: ExtentId) -> Result<Self, DataError> {
        if view.quarantined {
            return Err(DataError::BadSnapshot("the sender's content differs from that of its peers".to_owned()));
        }
        let folder = ScratchDir::new(view.store(), "out")?;
        let stretches = |part: RowKind| {
            let stretch = move |(start, end)| RowRange { part, start, end, begins: true };
            part.bounds(&view.progress).into_iter().rev().map(stretch)
        };
        let left = RowKind::ALL.into_iter().rev().flat_map(stretches).collect();
        let has_fields = view.store().level() >= SNAPSHOT_FIELDS;
        let cursor = Arc::new(Mutex::new(Cursor { view, extent, folder, made: 0, left, has_fields, is_zstd: false }));
        Ok(Self { extent, cursor })
    }

    /// Compresses the files with zstd instead of LZ4: smaller, and slower to build. Every build reads both.
    pub fn use_zstd(&self) {
        self.cursor.lock().is_zstd = true;
    }

    /// Returns the extent that prefixes the keys in the files.
    #[must_use]
    pub fn extent(&self) -> ExtentId {
        self.extent
    }

    /// The next file; None after the last. Works on a blocking thread.
    pub async fn next_file(&mut self) -> Result<Option<SnapshotFile>, DataError> {
        let cursor = Arc::clone(&self.cursor);
        let made = crate::blocking::spawn_blocking(move || cursor.lock().next_file()).await;
        made.unwrap_or_else(|stopped| Err(DataError::Failed(stopped.to_string())))
    }
}

impl Cursor {
    fn next_file(&mut self) -> Result<Option<SnapshotFile>, DataError> {
        if let Some(last) = self.made.checked_sub(1) {
            self.folder.remove(last)?;
        }
        failpoint!("snapshot.make");
        while let Some(stretch) = self.left.pop() {
            let path = self.folder.file(self.made);
            let (has_rows, next) = self.write_file(&stretch, &path)?;
            let part = stretch.part;
            self.left.extend(next.map(|start| RowRange { start, begins: false, ..stretch }));
            if !has_rows {
                continue;
            }
            let reader = Arc::new(self.folder.open(self.made)?);
            let (bytes, checksum) = measure(&reader).map_err(|error| DataError::of_file(&path, &error))?;
            let file = self.made;
            self.made += 1;
            return Ok(Some(SnapshotFile { file, table: part.table().name(), path, bytes, checksum, reader }));
        }
        Ok(None)
    }

    /// Writes one file. Returns whether there were rows for it and, if the range is unfinished, the key to continue from.
    fn write_file(&self, stretch: &RowRange, path: &Path) -> Result<(bool, Option<Vec<u8>>), DataError> {
        let part = stretch.part;
        let mut rows = self.view.pinned.scan(part.table(), &stretch.start, &stretch.end);
        let has_rows = self.view.store().write_table(part.table(), path, self.is_zstd, |writer| {
            if part == RowKind::Sessions && stretch.begins {
                // The summary's key sorts before the session keys.
                let (key, row) = self.summary();
                writer.put(&key, &row)?;
            }
            while let Some((key, value)) = rows.row()?.filter(|_| writer.bytes() < FILE_BYTES) {
                if part.counts(key, &self.view.progress) {
                    writer.put(&self.moved(part, key), value)?;
                }
                rows.advance();
            }
            Ok(())
        })?;
        Ok((has_rows, rows.row()?.map(|(key, _)| key.to_vec())))
    }

    /// Rewrites a key for the receiver's extent and feature level.
    fn moved(&self, part: RowKind, key: &[u8]) -> Vec<u8> {
        let key = if self.has_fields { key } else { part.at_first_level(key) };
        part.moved(key, self.extent)
    }

    /// Returns the key and row of the snapshot's metadata.
    fn summary(&self) -> (Vec<u8>, Vec<u8>) {
        let progress = &self.view.progress;
        let summary = SummaryRow {
            state: Some(progress.applied_row()),
            membership: Some(MembershipRow::from(progress.membership.as_ref())),
            start: progress.range.start().to_vec(),
            end: progress.range.end().to_vec(),
            range_epoch: progress.range_epoch,
            frozen: progress.frozen,
            retention_ms: Some(self.view.retention.0),
            retention_epoch: self.view.retention.1,
        };
        if self.has_fields {
            return (keys::meta_summary(keys::META_SUMMARY, self.extent), rows::encode(&summary));
        }
        let summary = format1::encode(&format1::SummaryRow::from(&summary));
        (keys::meta_summary(keys::META_SUMMARY_1, self.extent), summary)
    }
}

/// Returns a CRC32C as it is sent. RocksDB writes a random id into each file, so the simulation sets the highest bit:
/// otherwise the length of the varint, and with it the number of network segments, would differ between runs.
pub(super) fn wire_checksum(crc: u32) -> u32 {
    if cfg!(kv_sim) { crc | (1 << 31) } else { crc }
}

/// Returns the checksum that is sent with a chunk of a snapshot file.
pub(crate) fn chunk_checksum(data: &[u8]) -> u32 {
    wire_checksum(crc32c::crc32c(data))
}

/// Length and CRC32C of a file.
fn measure(file: &FileReader) -> io::Result<(u64, u32)> {
    let mut bytes = 0;
    let mut checksum = 0;
    loop {
        let data = file.read_at(bytes, READ_BYTES)?;
        if data.is_empty() {
            return Ok((bytes, wire_checksum(checksum)));
        }
        checksum = crc32c::crc32c_append(checksum, &data);
        bytes += data.len() as u64;
    }
}
