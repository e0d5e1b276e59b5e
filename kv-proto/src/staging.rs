//! Staging keyspaces. A restore fills one beside an etcd keyspace, and then swaps it in under that keyspace's name.
//!
//! Not here: the swap (kv-node-planner).

use crate::pb::admin::v1::Keyspace;

/// The longest time for which etcd requests wait before a swap, and again after it. It covers an election of the
/// catalog's leader.
pub const PAUSE_TIMEOUT_MS: u64 = 10_000;

impl Keyspace {
    /// Returns whether the keyspace is being prepared to replace another one. Backups and standbys leave it out.
    #[must_use]
    pub fn is_staging(&self) -> bool {
        self.etcd.is_some_and(|etcd| etcd.replaces_keyspace_id != 0)
    }

    /// Returns an id that the keyspace shares with the keyspaces that it has replaced, and with its staging keyspace.
    #[must_use]
    #[inline]
    pub fn store_id(&self) -> u32 {
        self.etcd.map(|etcd| etcd.original_keyspace_id).filter(|id| *id != 0).unwrap_or(self.keyspace_id)
    }
}
