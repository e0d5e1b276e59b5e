//! Creates the SST files of an outgoing Raft snapshot, one at a time.
//!
//! Invariants: at most one file of bounded size is on disk, until the next is requested; keys already have the
//! receiver's prefix (extent); versions that are no longer readable are omitted.
//!
//! Not here: sending (`transport::snapshot`); receiving (`sink`).

use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kv_proto::ids::ExtentId;
use kv_proto::levels::SNAPSHOT_FIELDS;
use parking_lot::Mutex;
use rocksdb::{ReadOptions, SstFileWriter};

use super::snapshot::SnapshotView;
use crate::data_engine::rows::{self, MembershipRow, SummaryRow};
use crate::data_engine::{DataError, RowKind, format1, keys, snapshot_file};
use crate::failpoint;

/// The target file size: small enough to build in the time that sending one takes, and large enough to ingest whole.
const FILE_BYTES: u64 = 32 << 20;

/// The read size for checksumming a file.
const READ_BYTES: usize = 256 << 10;

/// A temporary directory below the engine's scratch directory. It is deleted on drop.
#[derive(Debug)]
pub(super) struct ScratchDir(PathBuf);

impl ScratchDir {
    pub(super) fn create(scratch: &Path, kind: &str) -> Result<Self, DataError> {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        let path = scratch.join(format!("{kind}-{}", NEXT.fetch_add(1, Ordering::Relaxed)));
        std::fs::create_dir(&path).map_err(|error| at(&path, &error))?;
        Ok(Self(path))
    }

    pub(super) fn file(&self, number: u32) -> PathBuf {
        self.0.join(format!("{number:06}.sst"))
    }
}

impl Drop for ScratchDir {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_dir_all(&self.0) {
            tracing::warn!(folder = %self.0.display(), %error, "cannot remove a scratch directory; the next start removes it");
        }
    }
}

/// Adds the path to a file system error.
pub(super) fn at(path: &Path, error: &std::io::Error) -> DataError {
    DataError::Failed(format!("{}: {error}", path.display()))
}

/// One file of a snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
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
        let folder = ScratchDir::create(&view.scratch, "out")?;
        let stretches = |part: RowKind| {
            let stretch = move |(start, end)| RowRange { part, start, end, begins: true };
            part.bounds(&view.progress).into_iter().rev().map(stretch)
        };
        let left = RowKind::ALL.into_iter().rev().flat_map(stretches).collect();
        let has_fields = view.store().level() >= SNAPSHOT_FIELDS;
        let cursor = Arc::new(Mutex::new(Cursor { view, extent, folder, made: 0, left, has_fields }));
        Ok(Self { extent, cursor })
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
        if let Some(last) = self.made.checked_sub(1).map(|last| self.folder.file(last)) {
            std::fs::remove_file(&last).or_else(|error| if last.exists() { Err(at(&last, &error)) } else { Ok(()) })?;
        }
        failpoint!("snapshot.make");
        while let Some(stretch) = self.left.pop() {
            let path = self.folder.file(self.made);
            let (rows, next) = self.write_file(&stretch, &path)?;
            let part = stretch.part;
            self.left.extend(next.map(|start| RowRange { start, begins: false, ..stretch }));
            if rows == 0 {
                continue;
            }
            let (bytes, checksum) = measure(&path)?;
            let file = self.made;
            self.made += 1;
            return Ok(Some(SnapshotFile { file, table: part.table().name(), path, bytes, checksum }));
        }
        Ok(None)
    }

    /// Writes one file. Returns the number of rows and, if the range is unfinished, the key to continue from.
    fn write_file(&self, stretch: &RowRange, path: &Path) -> Result<(u64, Option<Vec<u8>>), DataError> {
        let RowRange { part, start, end, begins } = stretch;
        let part = *part;
        let store = self.view.store();
        let table = part.table();
        // A scratch file that cannot be written fails the snapshot, not the engine.
        let failed = |error: rocksdb::Error| DataError::Failed(format!("{}: {error}", path.display()));
        let options = snapshot_file(table);
        let mut writer = SstFileWriter::create(&options);
        let mut written = 0;
        let mut read = ReadOptions::default();
        read.fill_cache(false);
        read.set_iterate_upper_bound(end.clone());
        let mut rows = self.view.pinned.borrow_dependent().raw_iterator_cf_opt(store.table(table), read);
        rows.seek(start);
        if part == RowKind::Sessions && *begins {
            writer.open(path).map_err(failed)?;
            // The summary's key sorts before the session keys.
            let (key, row) = self.summary();
            writer.put(key, row).map_err(failed)?;
            written = 1;
        }
        let mut next = None;
        while let (Some(key), Some(value)) = (rows.key(), rows.value()) {
            if written > 0 && writer.file_size() >= FILE_BYTES {
                next = Some(key.to_vec());
                break;
            }
            if part.counts(key, &self.view.progress) {
                if written == 0 {
                    writer.open(path).map_err(failed)?;
                }
                writer.put(self.moved(part, key), value).map_err(failed)?;
                written += 1;
            }
            rows.next();
        }
        store.checked(rows.status())?;
        if written > 0 {
            writer.finish().map_err(failed)?;
        }
        Ok((written, next))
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

/// Length and CRC32C of a file.
fn measure(path: &Path) -> Result<(u64, u32), DataError> {
    let mut file = File::open(path).map_err(|error| at(path, &error))?;
    let mut buffer = vec![0; READ_BYTES];
    let mut bytes = 0;
    let mut checksum = 0;
    loop {
        let read = file.read(&mut buffer).map_err(|error| at(path, &error))?;
        let Some(data) = buffer.get(..read).filter(|data| !data.is_empty()) else { return Ok((bytes, checksum)) };
        checksum = crc32c::crc32c_append(checksum, data);
        bytes += u64::try_from(read).unwrap_or(u64::MAX);
    }
}
