//! Counts the stored values that commands write again, which flow control cannot see in the log.
//!
//! A patch or a change of the expiry copies a value. So does every overwrite or deletion while old versions are kept.
//!
//! Not here: making the copies (`state_machine`); charging for them (`replica::pacing`).

use std::sync::atomic::Ordering;

use kv_proto::ids::ShardId;

use super::{DataEngine, LocalReplicaState};

/// The values that a chunk of entries has copied.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Copies {
    values: u64,
    bytes: u64,
    /// Not a part of the estimate for each copy, because the request of a patch is charged for the whole value.
    patched_bytes: u64,
}

impl Copies {
    pub(crate) fn add_patched(&mut self, bytes: usize) {
        self.patched_bytes += bytes as u64;
    }

    pub(crate) fn add(&mut self, values: usize, bytes: usize) {
        if values > 0 {
            self.values += values as u64;
            self.bytes += bytes as u64;
        }
    }
}

impl DataEngine {
    pub(crate) fn record_copies(&self, replica_state: &LocalReplicaState, copies: Copies) {
        self.0.copied_bytes.fetch_add(copies.bytes + copies.patched_bytes, Ordering::Relaxed);
        let Some(mean) = copies.bytes.checked_div(copies.values) else { return };
        // The estimate falls gradually, or each lease renewal would reset it.
        let earlier = replica_state.bytes_per_copy.load(Ordering::Relaxed);
        replica_state.bytes_per_copy.store(mean.max(earlier / 2), Ordering::Relaxed);
    }

    /// Returns the size of all values that were copied since the engine was opened.
    pub(crate) fn copied_bytes(&self) -> u64 {
        self.0.copied_bytes.load(Ordering::Relaxed)
    }

    /// Returns the size of the values that a replica has recently copied.
    pub(crate) fn bytes_per_copy(&self, shard: ShardId) -> u64 {
        self.replica_state(shard).map_or(0, |replica_state| replica_state.bytes_per_copy.load(Ordering::Relaxed))
    }
}
