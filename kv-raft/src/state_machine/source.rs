//! Creates the SST files of an outgoing Raft snapshot. The next file is built while the caller sends the previous one.
//!
//! Invariants: at most two files of bounded size exist; a file stays until the next is requested; keys already have the
//! receiver's prefix (extent); versions that are no longer readable are omitted.
//!
//! Not here: sending (`transport::snapshot`); receiving (`sink`).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use kv_env::FileReader;
use kv_proto::ids::ExtentId;
use kv_proto::levels::{BLOB_FILES, ETCD_KEY_INDEX, SNAPSHOT_FIELDS};
use parking_lot::Mutex;

use super::snapshot::SnapshotView;
use crate::blocking::{BlockingTask, spawn_blocking};
use crate::data_engine::rows::{self, MembershipRow, SplitEntryRow, SummaryRow};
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
    /// The name of its column family.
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
        let data = spawn_blocking(move || reader.read_at(offset, length)).await;
        let data = data.unwrap_or_else(|stopped| Err(io::Error::other(stopped)));
        data.map(Bytes::from).map_err(|error| DataError::of_file(&self.path, &error))
    }
}

/// Writes a view as SST files for the receiver's extent.
pub struct SnapshotSource {
    extent: ExtentId,
    cursor: Arc<Mutex<Cursor>>,
    /// The job that builds the file after the one last returned.
    ahead: Option<BuildJob>,
    builds_ahead: bool,
    /// Shared with the cursor, which then stops at its next row.
    is_abandoned: Arc<AtomicBool>,
}

type BuildJob = BlockingTask<Result<Option<SnapshotFile>, DataError>>;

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
    is_abandoned: Arc<AtomicBool>,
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
    /// Creates a source. A file is deleted once the next is requested, and the rest when the source goes away.
    pub fn new(view: Box<SnapshotView>, extent: ExtentId) -> Result<Self, DataError> {
        if view.quarantined {
            return Err(DataError::BadSnapshot("the sender's content differs from that of its peers".to_owned()));
        }
        let folder = ScratchDir::new(view.store(), "out")?;
        let stretches = |part: RowKind| {
            let stretch = move |(start, end)| RowRange { part, start, end, begins: true };
            part.bounds(&view.progress).into_iter().rev().map(stretch)
        };
        let has_headers = view.store().level() >= BLOB_FILES;
        let has_key_index = view.store().level() >= ETCD_KEY_INDEX;
        let parts = RowKind::ALL.into_iter().filter(|part| *part != RowKind::Headers || has_headers);
        let parts = parts.filter(|part| *part != RowKind::KeyIndex || has_key_index);
        let left = parts.rev().flat_map(stretches).collect();
        let has_fields = view.store().level() >= SNAPSHOT_FIELDS;
        let cursor =
            Cursor { view, extent, folder, made: 0, left, has_fields, is_zstd: false, is_abandoned: Arc::default() };
        let is_abandoned = Arc::clone(&cursor.is_abandoned);
        Ok(Self { extent, cursor: Arc::new(Mutex::new(cursor)), ahead: None, builds_ahead: true, is_abandoned })
    }

    /// Compresses the files with zstd instead of LZ4: smaller, and slower to build. Every build reads both.
    pub fn use_zstd(&self) {
        self.cursor.lock().is_zstd = true;
    }

    /// Sets whether the next file is built before it is requested, which needs disk space for two files.
    pub fn set_builds_ahead(&mut self, builds_ahead: bool) {
        self.builds_ahead = builds_ahead;
    }

    /// Returns the extent that prefixes the keys in the files.
    #[must_use]
    pub fn extent(&self) -> ExtentId {
        self.extent
    }

    /// Returns the next file, or `None` after the last, and may start to build the one after it on a blocking thread.
    pub async fn next_file(&mut self) -> Result<Option<SnapshotFile>, DataError> {
        let job = self.ahead.take().unwrap_or_else(|| self.build(false));
        let file = job.await.unwrap_or_else(|stopped| Err(DataError::Failed(stopped.to_string())))?;
        self.ahead = (self.builds_ahead && file.is_some()).then(|| self.build(true));
        Ok(file)
    }

    /// Stops building, and returns once the view and the files are released. After a drop, that happens a little later.
    pub async fn close(mut self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
        if let Some(job) = self.ahead.take() {
            drop(job.await);
        }
    }

    fn build(&self, is_last_in_use: bool) -> BuildJob {
        let cursor = Arc::clone(&self.cursor);
        spawn_blocking(move || cursor.lock().next_file(is_last_in_use))
    }
}

impl Drop for SnapshotSource {
    fn drop(&mut self) {
        self.is_abandoned.store(true, Ordering::Relaxed);
    }
}

impl Cursor {
    fn next_file(&mut self, is_last_in_use: bool) -> Result<Option<SnapshotFile>, DataError> {
        for sent in self.made.saturating_sub(2)..self.made.saturating_sub(is_last_in_use.into()) {
            self.folder.remove(sent)?;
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
        let mut moved = part.start(self.extent.0);
        let prefix_bytes = moved.len();
        let has_rows = self.view.store().write_table(part.table(), path, self.is_zstd, |writer| {
            if part == RowKind::Sessions && stretch.begins {
                // The summary's key sorts before the session keys.
                let (key, row) = self.summary();
                writer.put(&key, &row)?;
            }
            while let Some((key, value)) = rows.row()?.filter(|_| writer.bytes() < FILE_BYTES) {
                if self.is_abandoned.load(Ordering::Relaxed) {
                    return Err(DataError::BadSnapshot("its transfer was abandoned".to_owned()));
                }
                if part.counts(key, &self.view.progress) {
                    // The receiver's extent and journal have the same id.
                    moved.truncate(prefix_bytes);
                    moved.extend_from_slice(part.content(if self.has_fields { key } else { part.at_first_level(key) }));
                    writer.put(&moved, value)?;
                }
                rows.advance();
            }
            Ok(())
        })?;
        Ok((has_rows, rows.row()?.map(|(key, _)| key.to_vec())))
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
            last_split: progress.last_split.map(SplitEntryRow::from),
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
    if cfg!(feature = "sim") { crc | (1 << 31) } else { crc }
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
