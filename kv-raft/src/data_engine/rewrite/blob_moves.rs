//! Plans how live values leave blob files, which RocksDB deletes once no SST file refers to them. Pure.
//!
//! A step rewrites one SST file, and moves its values out of a batch of blob files. The batch occupies the disk twice
//! until the last of its SST files is rewritten.
//!
//! Not here: which blob files should go (`planner`); values that only dead rows refer to (`merges`).

use kv_env::tables::BlobFile;

use super::files::{Candidate, Step, SurveyedFile};
use super::merges::Tree;

/// A batch may rewrite all SST files that refer to blobs, so it is N times as large as those.
const BATCH_FACTOR: u64 = 2;
const BATCH_BYTES_MIN: u64 = 256 << 20;

/// The limit for small files, all of which a step opens.
const BATCH_FILES_MAX: usize = 4096;

pub(super) fn live_bytes(file: &BlobFile) -> u64 {
    file.bytes.saturating_sub(file.garbage_bytes)
}

impl Tree<'_> {
    /// Returns the size of the SST files that refer to blobs.
    pub(super) fn referrer_bytes(self) -> u64 {
        self.files.iter().filter(|file| !file.blob_files.is_empty()).map(|file| file.file.bytes).sum()
    }

    /// Returns the next step of emptying the first of `victims`, together with the following ones. A batch of several
    /// files takes at most half of `room`, which leaves the rest to concurrent writes.
    pub(super) fn blob_move(self, victims: &[BlobFile], room: u64) -> Option<Candidate> {
        let first = victims.first()?;
        let referrers = || self.files.iter().filter(|file| file.blob_files.contains_key(&first.number));
        let rewrite = self.in_place(referrers().min_by_key(|file| file.file.is_being_compacted)?);
        let bytes_max = (self.referrer_bytes() * BATCH_FACTOR).max(BATCH_BYTES_MIN);
        let table_space = referrers().map(|file| file.file.bytes).max().unwrap_or(0).max(rewrite.space);
        let (mut blob_files, mut bytes, mut live) = (Vec::new(), 0, 0);
        for victim in victims.iter().take(BATCH_FILES_MAX) {
            if bytes > 0 && (bytes >= bytes_max || table_space + live + live_bytes(victim) > room / 2) {
                break;
            }
            blob_files.push(victim.number);
            bytes += victim.bytes;
            live += live_bytes(victim);
        }
        let refers_to_batch =
            |file: &&SurveyedFile| blob_files.iter().any(|number| file.blob_files.contains_key(number));
        let table_bytes: u64 = self.files.iter().filter(refers_to_batch).map(|file| file.file.bytes).sum();
        Some(Candidate {
            step: Step { blob_files, ..rewrite.step },
            gain: bytes - live,
            cost: live + table_bytes,
            space: live + table_space,
            is_busy: rewrite.is_busy,
            fingerprint: rewrite.fingerprint.map(|fingerprint| fingerprint ^ first.number),
        })
    }
}
