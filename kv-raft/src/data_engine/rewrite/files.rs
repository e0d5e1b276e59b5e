//! What a survey finds out about RocksDB's files, and the steps that the planner derives from it.
//!
//! Not here: taking the survey (`survey`); choosing a step (`planner`).

use std::collections::BTreeMap;
use std::ops::AddAssign;
use std::sync::Arc;

use kv_env::tables::{BlobFile, TableFile};
use kv_proto::ids::ShardId;

use crate::data_engine::layout::range_map::Bounds;
use crate::data_engine::options::Table;

/// The last of RocksDB's levels, which holds most of the data. It uses zstd, and keeps no tombstones.
pub(super) const LAST_LEVEL: i32 = 6;

/// Smaller SST and blob files are merged.
pub(super) const SMALL_FILE_BYTES: u64 = 4 << 20;

/// Stored bytes by what keeps them on the disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Current values, with their indexes and the replicas' metadata.
    pub live: u64,
    /// Old versions and changes within the retention.
    pub retained: u64,
    /// Old versions and changes that only a snapshot keeps.
    pub pinned: u64,
    /// Rows that nothing can read.
    pub garbage: u64,
}

impl Usage {
    /// Returns the bytes that are not garbage.
    #[must_use]
    pub fn needed(&self) -> u64 {
        self.live + self.retained + self.pinned
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        self.live += other.live;
        self.retained += other.retained;
        self.pinned += other.pinned;
        self.garbage += other.garbage;
    }
}

/// The size of some rows of an SST file, in that file and in blob files.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RowBytes {
    pub(super) inline: u64,
    pub(super) blobs: u64,
}

impl RowBytes {
    pub(super) fn add(&mut self, bytes: u64, is_blob: bool) {
        *(if is_blob { &mut self.blobs } else { &mut self.inline }) += bytes;
    }

    pub(super) fn total(self) -> u64 {
        self.inline + self.blobs
    }
}

/// An SST file, with its estimated garbage by the kind of rewrite that frees it.
#[derive(Clone, Debug, Default)]
pub(super) struct SurveyedFile {
    pub(super) file: TableFile,
    /// Old versions before the safepoint. Any rewrite drops them.
    pub(super) expired: u64,
    /// Overwritten and deleted rows. A merge with the newer files drops them.
    pub(super) shadowed: RowBytes,
    /// The rows that shadow them have at most this sequence number.
    pub(super) shadowed_through: u64,
    /// The shadowed rows that a purge drops without a merge.
    pub(super) deleted: RowBytes,
    /// Tombstones, which the last level drops.
    pub(super) tombstones: u64,
    /// What the compression of the last level would save on the other rows.
    pub(super) compressible: u64,
    /// The size of the file's blobs, by blob file.
    pub(super) blob_files: Arc<BTreeMap<u64, u64>>,
    /// Whether the file does not use the active storage key.
    pub(super) is_stale: bool,
    /// Whether the last attempt to examine the file has failed.
    pub(super) is_unreadable: bool,
}

impl SurveyedFile {
    pub(super) fn garbage(&self) -> u64 {
        self.expired + self.shadowed.total() + self.tombstones
    }
}

/// Returns whether a file may have keys from `first` through `last`.
pub(super) fn overlaps(file: &TableFile, first: &[u8], last: &[u8]) -> bool {
    file.first_key.as_slice() <= last && first <= file.last_key.as_slice()
}

#[derive(Clone, Copy, Debug)]
pub(super) struct SurveyedBlobFile {
    pub(super) file: BlobFile,
    pub(super) is_stale: bool,
}

/// What a survey is taken for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Examines new and outdated files.
    Garbage,
    /// Also reads which storage key each file uses.
    Reencryption,
    /// Also examines the files whose estimates precede the last flush, without making them due for later surveys.
    Usage,
}

/// The files of a node at one moment.
#[derive(Debug, Default)]
pub struct Survey {
    /// The SST files of each table, from the top down.
    pub(super) tables: BTreeMap<Table, Vec<SurveyedFile>>,
    pub(super) blobs: Vec<SurveyedBlobFile>,
    /// The samples of each replica in each table.
    pub(super) replicas: BTreeMap<(ShardId, Table), Usage>,
    /// Whether RocksDB's own flushes or compactions are behind.
    pub(super) has_backlog: bool,
    /// How much level 0 holds before RocksDB compacts it.
    pub(super) first_level_bytes: u64,
    /// The size of all SST and blob files.
    pub usage: Usage,
    /// False if files are left for the next survey. Those without an earlier estimate count as live.
    pub is_complete: bool,
    /// Whether files of an older build still await their scan for samples. They count as live.
    pub has_unscanned_files: bool,
    /// The failure to read an SST file, if any. No step takes such a file.
    pub read_error: Option<String>,
}

impl Survey {
    pub(super) fn files(&self) -> impl Iterator<Item = &SurveyedFile> {
        self.tables.values().flatten()
    }

    /// Returns the garbage in blob files that no SST file refers to.
    pub(super) fn unreferenced_blob_bytes(&self) -> u64 {
        self.blobs.iter().map(|blob| blob.file.garbage_bytes).sum()
    }

    /// Returns the bytes that rewrites could free now.
    #[must_use]
    pub fn reclaimable_bytes(&self) -> u64 {
        self.files().map(|file| file.garbage() + file.compressible).sum::<u64>() + self.unreferenced_blob_bytes()
    }
}

/// The compaction of whole replicas, which takes many steps.
#[derive(Clone, Debug)]
pub struct ReplicaCompaction {
    pub(super) ranges: Vec<(Table, Bounds)>,
    /// The newest row and the newest file when it began.
    pub(super) sequence: u64,
    pub(super) newest_file: u64,
}

impl ReplicaCompaction {
    /// Returns whether a file must still be rewritten into the last level.
    pub(super) fn includes(&self, table: Table, file: &TableFile) -> bool {
        let is_due = if file.level < LAST_LEVEL {
            file.first_sequence <= self.sequence
        } else {
            table.has_old_versions() && file.number <= self.newest_file
        };
        is_due && self.ranges.iter().any(|(of, (start, end))| *of == table && overlaps(file, start, end))
    }
}

/// One compaction of chosen SST files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub(super) table: Table,
    pub(super) files: Vec<u64>,
    /// The level of the output.
    pub(super) level: i32,
    /// The blob files out of which the files' values are moved.
    pub(super) blob_files: Vec<u64>,
    /// Whether the only file loses the rows that other files have deleted.
    pub(super) is_purge: bool,
}

/// A possible step with its estimates.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) step: Step,
    /// The bytes that the step frees, or prepares to free.
    pub(super) gain: u64,
    /// The bytes that must be written for that gain.
    pub(super) cost: u64,
    /// The disk space that must be free.
    pub(super) space: u64,
    /// Whether a running compaction has taken one of the files, or one is unreadable.
    pub(super) is_busy: bool,
    /// Stays the same if the step only copies its files. `None` if a copy is all that the step is for.
    pub(super) fingerprint: Option<u64>,
}
