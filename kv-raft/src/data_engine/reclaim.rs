//! Compaction on demand, so that deleted and overwritten rows no longer count as a replica's size or occupy the disk.
//!
//! RocksDB compacts by its own rules, under which a few large deleted values can stay on disk indefinitely.
//!
//! A compaction writes its output before it deletes its input. On a nearly full disk it therefore works in small steps,
//! and is aborted before it uses the last free space. The size of its input is no guide, because the compactions that
//! matter have little output.
//!
//! Not here: which replicas are compacted, and when (kv-node, `node::reclaim`); dropping old versions (`mvcc::gc`);
//! the garbage that a compaction leaves in blob files (`blob_collection`).

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::time::Duration;

use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use rocksdb::properties::CUR_SIZE_ALL_MEM_TABLES;

use super::layout::parts::RowKind;
use super::options::Table;
use super::{DataEngine, DataError, keys};
use crate::disk_space;

/// The kinds of rows that can be large.
const COMPACTED: [RowKind; 4] = [RowKind::Latest, RowKind::History, RowKind::Changes, RowKind::Headers];

/// How often a running compaction checks the free space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// RocksDB's default for the input of one compaction: 25 files of 64 MiB.
const STEP_BYTES_MAX: u64 = 1600 << 20;

/// Smaller steps would only cut the data into many small files.
const STEP_BYTES_MIN: u64 = 16 << 20;

/// A start key and an exclusive end key in RocksDB.
type Bounds = (Vec<u8>, Vec<u8>);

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

impl Churn {
    /// Returns whether all old versions that had to be kept at the `earlier` reading have become garbage.
    #[must_use]
    pub fn releases_versions_of(&self, earlier: &Self) -> bool {
        earlier.safepoint < earlier.last_commit && earlier.last_commit <= self.safepoint
    }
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
        for part in COMPACTED {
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

    /// Returns the disk space that a compaction may count on. A flush cannot wait for space, so its share is excluded.
    pub(super) fn free_bytes(&self) -> io::Result<u64> {
        Ok(disk_space::space(self.dir())?.free.saturating_sub(self.unflushed_bytes()))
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

    /// Returns the approximate size of the rows that belong to no replica, such as those of a deleted keyspace.
    /// Blocking.
    #[must_use]
    pub fn orphaned_bytes(&self) -> u64 {
        self.orphaned_ranges().iter().map(|(table, bounds)| self.bytes_between(*table, bounds)).sum()
    }

    /// Compacts the rows that belong to no replica, while more than `free_min` bytes of disk are free. Blocking.
    pub fn compact_orphaned(&self, free_min: u64) -> Result<(), DataError> {
        let _guard = self.0.compacting.lock();
        if self.0.writing_out.is_closed() {
            return Ok(());
        }
        // This also deletes the rows.
        self.flush_now()?;
        let mut ranges = self.orphaned_ranges();
        ranges.retain(|(table, bounds)| self.bytes_between(*table, bounds) > 0);
        self.compact_ranges(&ranges, Some(free_min)).map(drop)
    }

    /// Flushes a replica and compacts its keys, old versions and changes. Returns the counters up to which its garbage
    /// is gone. Blocking, for a time proportional to the replica's size.
    pub fn compact(&self, shard: ShardId) -> Result<Churn, DataError> {
        self.compact_while_free(shard, None).map(|(churn, _)| churn)
    }

    /// Like [`Self::compact`], but gives up when fewer than `free_min` bytes of disk are free. Also returns whether the
    /// compaction was completed.
    pub fn compact_while_free(&self, shard: ShardId, free_min: Option<u64>) -> Result<(Churn, bool), DataError> {
        let _guard = self.0.compacting.lock();
        if self.0.writing_out.is_closed() {
            return Err(DataError::NotHeld(shard));
        }
        let replica_state = self.replica_state(shard)?;
        let progress = replica_state.progress();
        // Old versions are dropped only up to a durable safepoint.
        self.flush_through(&replica_state, progress.applied)?;
        let deletions = replica_state.deletions.load(Ordering::Relaxed);
        let of_part = |part: RowKind| part.bounds(&progress).into_iter().map(move |bounds| (part.table(), bounds));
        let ranges: Vec<_> = COMPACTED.into_iter().flat_map(of_part).collect();
        let is_complete = self.compact_ranges(&ranges, free_min)?;
        Ok((Churn { last_commit: progress.last_commit, safepoint: progress.safepoint, deletions }, is_complete))
    }

    /// Returns false if the compaction of a range was skipped or aborted for lack of space.
    fn compact_ranges(&self, ranges: &[(Table, Bounds)], free_min: Option<u64>) -> Result<bool, DataError> {
        let store = self.store();
        let mut is_complete = true;
        for (table, (start, end)) in ranges {
            store.check_healthy()?;
            let compact = || store.db().compact_range_cf(store.table(*table), Some(start), Some(end));
            match free_min {
                Some(free_min) => is_complete &= self.guard_space(*table, free_min, compact),
                None => compact(),
            }
        }
        Ok(is_complete)
    }

    /// Runs a compaction of `table` in steps that fit the free space, and aborts it below `free_min`.
    fn guard_space(&self, table: Table, free_min: u64, compact: impl FnOnce()) -> bool {
        let store = self.store();
        let room = || self.free_bytes().map_or(u64::MAX, |free| free.saturating_sub(free_min));
        let set_step = |bytes: u64| self.store().set_option(table, "max_compaction_bytes", &bytes.to_string());
        let step = match room() {
            0 => return false,
            room => (room / 2).max(STEP_BYTES_MIN),
        };
        if step < STEP_BYTES_MAX {
            set_step(step);
        }
        let was_aborted = &AtomicBool::new(false);
        let (running, ended) = sync_channel::<()>(0);
        std::thread::scope(|scope| {
            scope.spawn(move || {
                while ended.recv_timeout(SPACE_POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    if room() == 0 {
                        was_aborted.store(true, Ordering::Relaxed);
                        kv_env::rewrite::abort_manual_compactions(store.db());
                    }
                }
            });
            compact();
            drop(running);
        });
        if step < STEP_BYTES_MAX {
            set_step(STEP_BYTES_MAX);
        }
        !was_aborted.load(Ordering::Relaxed)
    }

    fn orphaned_ranges(&self) -> Vec<(Table, Bounds)> {
        let replicas: Vec<_> = self.replica_states().iter().map(|replica_state| replica_state.progress()).collect();
        let of_part = |part: RowKind| {
            let owned = replicas.iter().flat_map(|progress| part.bounds(progress)).collect();
            gaps((part.start(0), part.start(u64::MAX)), owned).into_iter().map(move |gap| (part.table(), gap))
        };
        COMPACTED.into_iter().flat_map(of_part).collect()
    }

    fn bytes_between(&self, table: Table, (start, end): &Bounds) -> u64 {
        self.store().bytes_between(table, start, end)
    }
}

/// Returns the parts of the first range that none of `covered` contains.
fn gaps((mut from, to): Bounds, mut covered: Vec<Bounds>) -> Vec<Bounds> {
    covered.sort_unstable();
    let mut gaps = Vec::new();
    for (start, end) in covered.into_iter().chain([(to.clone(), to)]) {
        if from < start {
            gaps.push((from.clone(), start));
        }
        from = from.max(end);
    }
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_lie_before_between_and_after_overlapping_ranges() {
        let ranges = |all: &[(u8, u8)]| all.iter().map(|(start, end)| (vec![*start], vec![*end])).collect::<Vec<_>>();
        let covered = ranges(&[(7, 8), (1, 5), (2, 3), (5, 6)]);
        assert_eq!(gaps((vec![0], vec![9]), covered), ranges(&[(0, 1), (6, 7), (8, 9)]));
    }
}
