//! Compaction of one replica's rows on demand, so that deleted and overwritten rows no longer count as its size.
//!
//! RocksDB compacts by its own rules, under which a few large deleted values can stay on disk indefinitely.
//!
//! Not here: which replicas are compacted, and when (kv-node, tenants); dropping old versions (`mvcc::gc`).

use std::sync::atomic::Ordering;

use kv_proto::ids::ShardId;
use kv_proto::timestamp::Timestamp;

use super::layout::parts::RowKind;
use super::{DataEngine, DataError};

/// Counters that show whether a replica may have gained garbage between two readings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Churn {
    /// The commit timestamp of the last applied command.
    pub last_commit: Timestamp,
    /// Deletions of keys that were written to RocksDB since the replica was opened.
    pub deletions: u64,
}

impl DataEngine {
    /// The current counters of a replica; `None` if it is not held here.
    #[must_use]
    pub fn churn(&self, shard: ShardId) -> Option<Churn> {
        let replica_state = self.replica_state(shard).ok()?;
        Some(Churn {
            last_commit: replica_state.last_commit(),
            deletions: replica_state.deletions.load(Ordering::Relaxed),
        })
    }

    /// Flushes a replica and compacts its keys, old versions and changes. Returns the counters up to which its garbage
    /// is gone. Blocking, for a time proportional to the replica's size.
    pub fn compact(&self, shard: ShardId) -> Result<Churn, DataError> {
        let _guard = self.0.compacting.lock();
        if self.0.writing_out.is_closed() {
            return Err(DataError::NotHeld(shard));
        }
        let replica_state = self.replica_state(shard)?;
        let progress = replica_state.progress();
        // Old versions are dropped only up to a durable safepoint.
        self.flush_through(&replica_state, progress.applied)?;
        let deletions = replica_state.deletions.load(Ordering::Relaxed);
        let store = self.store();
        for part in [RowKind::Latest, RowKind::History, RowKind::Changes] {
            for (start, end) in part.bounds(&progress) {
                store.check_healthy()?;
                store.db().compact_range_cf(store.table(part.table()), Some(start), Some(end));
            }
        }
        Ok(Churn { last_commit: progress.last_commit, deletions })
    }
}
