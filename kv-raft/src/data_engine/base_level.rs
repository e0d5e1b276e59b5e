//! Sizes the base level of the `latest` table, which is the level that RocksDB compacts level 0 into.
//!
//! A compaction of level 0 rewrites every file of the base level between its lowest and its highest key. In a small
//! database the base level is the last one, so a row on each side of a bulk load, such as one of the catalog and the
//! marker of a restore, would rewrite all files that the load has ingested. During a load, the base level is therefore
//! kept smaller than the last level, which makes RocksDB use the level above it.
//!
//! Not here: where compactions end their files during a load (`sorted_run`); the size of flushes (`compaction`).

use super::options::{BASE_LEVEL_FLUSHES, Table};
use super::store::Store;
use crate::timing::FLUSH_BYTES_DEFAULT;

/// A load counts as finished after this many flushes of the engine without a sorted run. They include its last writes.
const FLUSHES_AFTER_LOAD: u8 = 3;

/// A smaller last level is cheap to rewrite.
const PROTECTED_BYTES_MIN: u64 = 8 << 20;

/// What the size of the base level depends on, and the size that RocksDB has.
pub(super) struct BaseLevel {
    usual_bytes: u64,
    /// Zero unless a load is in progress.
    flushes_left: u8,
    bytes: u64,
}

impl Default for BaseLevel {
    fn default() -> Self {
        let bytes = FLUSH_BYTES_DEFAULT * BASE_LEVEL_FLUSHES;
        Self { usual_bytes: bytes, flushes_left: 0, bytes }
    }
}

impl Store {
    /// Sets the size of the base level outside loads. Blocking.
    pub(super) fn set_base_level_bytes(&self, bytes: u64) {
        self.resize_base_level(|level| level.usual_bytes = bytes);
    }

    /// Call it when a load begins a file, and when it has ingested one. Blocking.
    pub(super) fn note_load(&self) {
        self.resize_base_level(|level| level.flushes_left = FLUSHES_AFTER_LOAD);
    }

    /// Call it after each flush of the whole engine. Blocking.
    pub(super) fn note_engine_flush(&self) {
        self.resize_base_level(|level| level.flushes_left = level.flushes_left.saturating_sub(1));
    }

    fn resize_base_level(&self, change: impl FnOnce(&mut BaseLevel)) {
        let mut level = self.base_level().lock();
        change(&mut level);
        let last_level = (level.flushes_left > 0).then(|| self.lsm_levels(Table::Latest).pop()).flatten();
        let bytes = last_level.map_or(level.usual_bytes, |last| bytes_during_load(level.usual_bytes, last.bytes));
        if std::mem::replace(&mut level.bytes, bytes) != bytes {
            self.set_option(Table::Latest, "max_bytes_for_level_base", &bytes.to_string());
        }
    }
}

/// Leaves a margin of an eighth, because the last level's size is rounded, and may shrink.
fn bytes_during_load(usual_bytes: u64, last_level_bytes: u64) -> u64 {
    if last_level_bytes < PROTECTED_BYTES_MIN { usual_bytes } else { usual_bytes.min(last_level_bytes / 8 * 7) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_shrinks_the_base_level_only_in_a_small_database() {
        let mebibytes = |last_level: u64| bytes_during_load(256 << 20, last_level << 20) >> 20;
        assert_eq!([0, 7, 8, 256, 300, 1 << 20].map(mebibytes), [256, 256, 7, 224, 256, 256]);
    }
}
