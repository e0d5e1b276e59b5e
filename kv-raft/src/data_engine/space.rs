//! What the engine tells the node's checks of disk space and quotas.
//!
//! Not here: measuring and freeing garbage (`rewrite`).

use std::io;
use std::sync::atomic::Ordering;

use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use rocksdb::properties::CUR_SIZE_ALL_MEM_TABLES;

use super::layout::parts::RowKind;
use super::layout::range_map::Bounds;
use super::options::Table;
use super::{DataEngine, keys};
use crate::disk_space;
use crate::disk_space::account::{Claim, DiskAccount, Reservation, Shortage};

/// The kinds of rows that can be large.
pub(super) const LARGE_KINDS: [RowKind; 5] =
    [RowKind::Latest, RowKind::History, RowKind::Changes, RowKind::Headers, RowKind::KeyIndex];

/// Counters that show whether a replica may have gained garbage between two readings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Churn {
    /// The commit timestamp of the last applied command.
    pub last_commit: Timestamp,
    /// Versions that were replaced by this timestamp are garbage.
    pub safepoint: Timestamp,
    /// Deletions of keys that were written to RocksDB since the replica was opened.
    pub deletions: u64,
}

impl DataEngine {
    /// The current counters of a replica; `None` if it is not held here.
    #[must_use]
    pub fn churn(&self, shard: ShardId) -> Option<Churn> {
        let replica_state = self.replica_state(shard).ok()?;
        let progress = replica_state.progress();
        let deletions = replica_state.deletions.load(Ordering::Relaxed);
        Some(Churn { last_commit: progress.last_commit, safepoint: progress.safepoint, deletions })
    }

    /// Returns whether a deletion at `now` would copy the value to the replica's old versions.
    #[must_use]
    pub fn keeps_history(&self, shard: ShardId, now: Timestamp) -> bool {
        self.replica_state(shard).is_ok_and(|replica| replica.keeps_history(&replica.progress().pins, now))
    }

    /// Stops or resumes RocksDB's own compactions of the large tables. They cannot be aborted, so on a nearly full disk
    /// they would use up the last space. One that is running continues. Blocking.
    pub fn pause_automatic_compactions(&self, is_paused: bool) {
        let mut was_paused = self.0.compactions_paused.lock();
        if std::mem::replace(&mut *was_paused, is_paused) == is_paused {
            return;
        }
        for part in LARGE_KINDS {
            self.store().set_option(part.table(), "disable_auto_compactions", &is_paused.to_string());
        }
    }

    /// Returns the size of the memtables, which the next flush writes to the disk.
    #[must_use]
    pub fn unflushed_bytes(&self) -> u64 {
        let store = self.store();
        let bytes = |table| store.db().property_int_value_cf(store.table(table), CUR_SIZE_ALL_MEM_TABLES).ok()?;
        Table::ALL.into_iter().filter_map(bytes).sum()
    }

    /// Returns the node's account of the disk space that deletions will fill.
    #[must_use]
    pub fn disk(&self) -> &DiskAccount {
        self.store().disk()
    }

    /// Claims disk space for a deletion. Memory and a disk that cannot be measured grant every claim. Blocking.
    pub(crate) fn claim_disk(&self, claim: Claim) -> Result<Reservation, Shortage> {
        let measure = || if self.store().is_in_memory() { None } else { self.free_after_flush().ok() };
        self.disk().claim(claim, || measure().unwrap_or(u64::MAX))
    }

    /// Returns the disk space that a compaction may count on, which excludes that of accepted deletions.
    pub(super) fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.free_after_flush()?.saturating_sub(self.disk().reserved_bytes()))
    }

    /// Returns the free disk space without the share of the next flush, which cannot wait for space.
    fn free_after_flush(&self) -> io::Result<u64> {
        // The memtables are read first. A flush that ends meanwhile then counts twice, instead of not at all.
        let unflushed = self.unflushed_bytes();
        Ok(disk_space::space(self.dir())?.free.saturating_sub(unflushed))
    }

    /// Returns the approximate size on disk of a replica's keys in `range`, with their old versions. Blocking.
    #[must_use]
    pub fn estimated_bytes_in(&self, shard: ShardId, range: &KeyRange) -> u64 {
        let Ok(replica_state) = self.replica_state(shard) else { return 0 };
        let progress = replica_state.progress();
        let Some(range) = progress.range.intersection(range) else { return 0 };
        let bytes = |(extent, range)| {
            self.bytes_between(Table::Latest, &keys::latest_range(extent, &range))
                + self.bytes_between(Table::History, &keys::history_range(extent, &range))
        };
        progress.areas.within(&range).map(bytes).sum()
    }

    /// Returns a number that changes with each flush that wrote anything.
    #[must_use]
    pub fn flushed_sequence(&self) -> u64 {
        self.store().flushed_sequence()
    }

    /// Returns whether the rows of a removed replica, or other writes outside the write buffers, wait for a flush.
    #[must_use]
    pub fn has_unflushed_rows(&self) -> bool {
        self.0.extents.has_released() || self.store().db().latest_sequence_number() > self.flushed_sequence()
    }

    /// Flushes a replica and compacts its keys, old versions and changes.
    #[cfg(test)]
    pub(crate) fn compact(&self, shard: ShardId) -> Result<(), super::DataError> {
        let (store, progress) = (self.store(), self.replica_state(shard)?.progress());
        self.flush_now()?;
        for kind in LARGE_KINDS {
            for (start, end) in kind.bounds(&progress) {
                store.db().compact_range_cf(store.table(kind.table()), Some(start), Some(end));
            }
        }
        Ok(())
    }

    fn bytes_between(&self, table: Table, (start, end): &Bounds) -> u64 {
        self.store().bytes_between(table, start, end)
    }
}
