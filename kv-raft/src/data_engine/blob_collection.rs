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
use crate::failpoint;

/// Collection runs while garbage makes up 1/N of the blob files and the SST files that refer to them.
const GARBAGE_DIVISOR: u64 = 4;

/// On a full disk it runs from this share on, and always for this much garbage, which may be all that is missing.
const URGENT_GARBAGE_DIVISOR: u64 = 64;
const URGENT_GARBAGE_BYTES: u64 = 16 << 20;

/// Less garbage is not worth a compaction.
const GARBAGE_BYTES_MIN: u64 = 1 << 20;

/// The oldest blobs are moved in batches. A batch occupies the disk twice until it is complete, and keeps other
/// compactions waiting. But it may rewrite all SST files that refer to blobs, so it is N times as large as those.
const BATCH_BYTES_MIN: u64 = 256 << 20;
const BATCH_FACTOR: u64 = 2;

impl DataEngine {
    /// Runs one step of garbage collection if it is due. Returns false if there is nothing to do now, and fails with
    /// [`io::ErrorKind::StorageFull`] if the step would leave fewer than `free_min` bytes of disk free. Blocking.
    pub fn collect_blobs_step(&self, free_min: u64, is_disk_full: bool) -> io::Result<bool> {
        if !is_due(&self.store().blob_files(), is_disk_full) {
            return Ok(false);
        }
        let _guard = self.0.compacting.lock();
        if self.0.writing_out.is_closed() {
            return Ok(false);
        }
        self.store().check_healthy()?;
        // Another compaction may have run while this call waited.
        let files = self.store().blob_files();
        if !is_due(&files, is_disk_full) {
            return Ok(false);
        }
        self.relocate(&files, self.next_batch(&files, free_min)?)
    }

    /// Runs one step of replacing the blob files that do not use the active storage key. The caller holds the lock for
    /// compactions.
    pub(super) fn relocate_stale_blobs(&self, free_min: u64) -> io::Result<bool> {
        let store = self.store();
        let files = store.blob_files();
        let is_stale = |file: &BlobFile| store.environment().is_stale(&store.blob_path(file.number));
        let mut first_stale = None;
        for (position, file) in files.blobs.iter().enumerate() {
            if is_stale(file)? {
                first_stale = Some(position);
                break;
            }
        }
        let Some(first_stale) = first_stale else { return Ok(false) };
        // Files can only be replaced from the oldest on, even if that one is not stale.
        let mut batch = self.next_batch(&files, free_min.max(self.free_bytes()? / 2))?;
        while let [older @ .., newest] = batch
            && older.len() > first_stale
            && !is_stale(newest)?
        {
            batch = older;
        }
        self.relocate(&files, batch)
    }

    fn next_batch<'f>(&self, files: &'f BlobFiles, free_min: u64) -> io::Result<&'f [BlobFile]> {
        match oldest_batch(files, self.free_bytes()?.saturating_sub(free_min)) {
            [] if !files.blobs.is_empty() => {
                Err(io::Error::new(io::ErrorKind::StorageFull, "too little free disk space to rewrite a blob file"))
            }
            batch => Ok(batch),
        }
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

fn referrer_bytes(files: &BlobFiles) -> u64 {
    files.referrers.iter().map(|file| file.bytes).sum()
}

fn is_due(files: &BlobFiles, is_disk_full: bool) -> bool {
    let BlobStats { bytes, garbage_bytes, .. } = BlobStats::of(files);
    let total = bytes + referrer_bytes(files);
    let due_from =
        if is_disk_full { (total / URGENT_GARBAGE_DIVISOR).min(URGENT_GARBAGE_BYTES) } else { total / GARBAGE_DIVISOR };
    garbage_bytes >= due_from.max(GARBAGE_BYTES_MIN)
}

/// Returns the oldest blob files that are moved together. Their live values and any one of their SST files fit into
/// `room`. A batch of several files takes at most half of it, which leaves the rest to concurrent writes.
fn oldest_batch(files: &BlobFiles, room: u64) -> &[BlobFile] {
    let bytes_max = (referrer_bytes(files) * BATCH_FACTOR).max(BATCH_BYTES_MIN);
    let (mut bytes, mut live_bytes) = (0, 0);
    let fits = |file: &&BlobFile| {
        let limit = if bytes == 0 { room } else { room / 2 };
        let is_small = bytes < bytes_max;
        bytes += file.bytes;
        live_bytes += file.bytes.saturating_sub(file.garbage_bytes);
        let referrers = files.referrers.iter().filter(|referrer| referrer.oldest_blob_file <= file.number);
        is_small && live_bytes + referrers.map(|referrer| referrer.bytes).max().unwrap_or(0) <= limit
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
        assert!(!is_due(&files(&[], &[]), false));
        assert!(!is_due(&files(&[30, 0], &[1]), false));
        assert!(is_due(&files(&[30, 3], &[1]), false));
        assert!(!is_due(&files(&[30, 3], &[64, 64]), false));
        assert!(is_due(&files(&[3, 0], &[1]), true));
        let in_a_terabyte = |garbage_mib| files(&[vec![0; 16_383], vec![garbage_mib]].concat(), &[64]);
        assert_eq!([15, 16].map(|garbage_mib| is_due(&in_a_terabyte(garbage_mib), true)), [false, true]);
    }

    #[test]
    fn a_batch_is_bounded_by_its_size_and_by_the_free_space() {
        let batch = |files: &BlobFiles, room_mib: u64| oldest_batch(files, room_mib << 20).len();
        assert_eq!(batch(&files(&[0; 10], &[1]), 10_000), 4);
        assert_eq!(batch(&files(&[0; 160], &[64; 5]), 10_000), 10);
        assert_eq!([4, 5, 25, 26].map(|room| batch(&files(&[60, 56, 0], &[1]), room)), [0, 1, 1, 2]);
    }
}
