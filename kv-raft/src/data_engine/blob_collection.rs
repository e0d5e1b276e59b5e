//! Garbage collection of blob files: moves the live values of the oldest files to new ones, after which RocksDB deletes
//! the old files. Re-encryption uses the same steps.
//!
//! RocksDB's own collection moves the oldest quarter of the blobs in every compaction, even if none is garbage. Here it
//! is switched on only for single steps. A step compacts one SST file that refers to the oldest blob files.
//!
//! Invariants: steps keep no state, so the work resumes after a restart; a step begins only if its output fits the disk.
//!
//! Not here: finding garbage, which ordinary compactions do; calling the steps (kv-node, `node::reclaim`).

use std::io;

use kv_env::rewrite;
use kv_env::tables::{BlobFile, BlobFiles, Referrer};

use super::DataEngine;
use super::blobs::BlobStats;
use super::options::Table;
use crate::{disk_space, failpoint};

/// Collection runs while garbage makes up 1/N of the blob files and the SST files that refer to them. Each byte of
/// garbage then costs at most about N - 1 bytes of writing.
const GARBAGE_DIVISOR: u64 = 4;

/// The same on a full disk, where space matters more.
const URGENT_GARBAGE_DIVISOR: u64 = 64;

/// Less garbage is not worth a compaction.
const GARBAGE_BYTES_MIN: u64 = 1 << 20;

/// The oldest 1/N of the blobs are moved together, within these bounds. Each such batch may rewrite all SST files that
/// refer to blobs, and occupies the disk twice until it is complete.
const BATCH_DIVISOR: u64 = 16;
const BATCH_BYTES_MIN: u64 = 256 << 20;
const BATCH_BYTES_MAX: u64 = 4 << 30;

impl DataEngine {
    /// Runs one step of garbage collection if it is due and leaves `free_min` bytes of disk free. Returns false if there
    /// is nothing to do now. Blocking, for the time that writing up to [`BATCH_BYTES_MAX`] takes.
    pub fn collect_blobs_step(&self, free_min: u64, is_disk_full: bool) -> io::Result<bool> {
        let files = self.store().blob_files();
        if !is_due(&files, if is_disk_full { URGENT_GARBAGE_DIVISOR } else { GARBAGE_DIVISOR }) {
            return Ok(false);
        }
        let _guard = self.0.compacting.lock();
        if self.0.writing_out.is_closed() {
            return Ok(false);
        }
        self.store().check_healthy()?;
        // Another compaction may have run while this call waited.
        let files = self.store().blob_files();
        self.relocate(&files, oldest_batch(&files, self.room(free_min)?))
    }

    /// Runs one step of replacing the blob files that do not use the active storage key. The caller holds the lock for
    /// compactions.
    pub(super) fn relocate_stale_blobs(&self) -> io::Result<bool> {
        let store = self.store();
        let files = store.blob_files();
        let batch = oldest_batch(&files, self.room(0)?).len();
        // Files can only be replaced from the oldest on, even if that one is not stale.
        let mut needed = 0;
        for (file, count) in files.blobs.iter().zip(1..) {
            if store.environment().is_stale(&store.blob_path(file.number))? {
                needed = count;
            }
            if needed > 0 && count >= batch {
                break;
            }
        }
        if needed > 0 && batch == 0 {
            return Err(io::Error::other("the disk has too little free space to rewrite a blob file"));
        }
        self.relocate(&files, files.blobs.get(..needed.min(batch)).unwrap_or_default())
    }

    /// Returns how much a step may write. Half of the free space is left to the writes that go on meanwhile.
    fn room(&self, free_min: u64) -> io::Result<u64> {
        Ok(disk_space::space(self.dir())?.free.saturating_sub(free_min) / 2)
    }

    /// Compacts one SST file so that it no longer refers to `batch`, the oldest of the blob files.
    fn relocate(&self, files: &BlobFiles, batch: &[BlobFile]) -> io::Result<bool> {
        let Some(referrer) = next_referrer(files, batch) else { return Ok(false) };
        let store = self.store();
        // RocksDB takes a share of the files, and rounds their number down.
        let share = ((batch.len() as f64 + 0.5) / files.blobs.len() as f64).min(1.0).to_string();
        let switch = "enable_blob_garbage_collection";
        store.set_options(Table::Latest, &[(switch, "true"), ("blob_garbage_collection_age_cutoff", &share)]);
        let name = format!("{:06}.sst", referrer.number);
        let rewritten = rewrite::table_file(store.db(), store.table(Table::Latest), &name, referrer.level);
        failpoint!("data.relocate");
        store.set_option(Table::Latest, switch, "false");
        rewritten
    }
}

fn is_due(files: &BlobFiles, divisor: u64) -> bool {
    let BlobStats { bytes, garbage_bytes, .. } = BlobStats::of(files);
    let referrer_bytes: u64 = files.referrers.iter().map(|file| file.bytes).sum();
    garbage_bytes >= GARBAGE_BYTES_MIN.max((bytes + referrer_bytes) / divisor)
}

/// Returns the oldest blob files that are moved together. Their live values and one SST file fit into `room`.
fn oldest_batch(files: &BlobFiles, room: u64) -> &[BlobFile] {
    let bytes_max = (BlobStats::of(files).bytes / BATCH_DIVISOR).clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX);
    let (mut bytes, mut written) = (0, files.referrers.iter().map(|file| file.bytes).max().unwrap_or(0));
    let fits = |file: &&BlobFile| {
        let has_space = bytes < bytes_max;
        bytes += file.bytes;
        written += file.bytes.saturating_sub(file.garbage_bytes);
        has_space && written <= room
    };
    files.blobs.get(..files.blobs.iter().take_while(fits).count()).unwrap_or_default()
}

/// Returns the idle SST file with the oldest reference, if that is to a file of `batch`.
fn next_referrer<'f>(files: &'f BlobFiles, batch: &[BlobFile]) -> Option<&'f Referrer> {
    let newest = batch.last()?.number;
    let candidates = files.referrers.iter().filter(|file| file.oldest_blob_file <= newest && !file.is_being_compacted);
    candidates.min_by_key(|file| file.oldest_blob_file)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Blob files of 64 MiB with this much garbage each, and SST files of these sizes that refer to the first.
    fn files(garbage_mib: &[u64], referrer_mib: &[u64]) -> BlobFiles {
        let blob = |(garbage, number): (&u64, u64)| BlobFile { number, bytes: 64 << 20, garbage_bytes: garbage << 20 };
        let referrer = |(mib, number): (&u64, u64)| Referrer {
            number,
            level: 6,
            bytes: mib << 20,
            oldest_blob_file: 1,
            is_being_compacted: false,
        };
        BlobFiles {
            blobs: garbage_mib.iter().zip(1..).map(blob).collect(),
            referrers: referrer_mib.iter().zip(100..).map(referrer).collect(),
        }
    }

    #[test]
    fn garbage_is_collected_when_it_outweighs_the_cost() {
        assert!(!is_due(&files(&[], &[]), GARBAGE_DIVISOR));
        assert!(!is_due(&files(&[30, 0], &[1]), GARBAGE_DIVISOR));
        assert!(is_due(&files(&[30, 3], &[1]), GARBAGE_DIVISOR));
        assert!(!is_due(&files(&[30, 3], &[64, 64]), GARBAGE_DIVISOR));
        assert!(is_due(&files(&[3, 0], &[1]), URGENT_GARBAGE_DIVISOR));
    }

    #[test]
    fn a_batch_is_bounded_by_its_size_and_by_the_free_space() {
        let batch = |files: &BlobFiles, room_mib: u64| oldest_batch(files, room_mib << 20).len();
        assert_eq!(batch(&files(&[0; 10], &[1]), 10_000), 4);
        assert_eq!(batch(&files(&[0; 160], &[1]), 10_000), 10);
        assert_eq!([4, 5, 12, 13].map(|room| batch(&files(&[60, 56, 0], &[1]), room)), [0, 1, 1, 2]);
    }
}
