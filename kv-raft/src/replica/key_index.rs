//! Builds the key index of an etcd keyspace whose data is older than the index: after an upgrade, or after a snapshot
//! that came without it. Each replica builds its own, while it serves requests.
//!
//! Not here: the index (`data_engine::etcd::key_index`).

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Replica;
use crate::blocking::spawn_blocking;
use crate::data_engine::ReadView;
use crate::tasks::SpawnBoxed as _;

impl Replica {
    /// Returns a view if the replica's key index is not complete.
    pub(super) fn unindexed_view(&self) -> Option<ReadView> {
        self.context.data.view(self.shard).ok().filter(ReadView::lacks_key_index)
    }

    /// Starts to build the key index, unless it is complete or being built, or the disk is nearly full.
    pub(super) fn consider_key_index(&self) {
        if self.unindexed_view().is_some()
            && self.has_disk_room()
            && !self.builds_key_index.swap(true, Ordering::AcqRel)
            && let Some(replica) = self.arc()
        {
            self.tasks.spawn_boxed(replica.build_key_index());
        }
    }

    fn has_disk_room(&self) -> bool {
        self.context.transport.has_room(self.context.transport.node())
    }

    /// After a failure, the next poll continues.
    async fn build_key_index(self: Arc<Self>) {
        tracing::info!(shard = %self.shard, "building the key index of an etcd keyspace; lists are slow meanwhile");
        while !self.stopping.is_cancelled() && self.has_disk_room() {
            let Some(view) = self.unindexed_view() else {
                tracing::info!(shard = %self.shard, "built the key index of an etcd keyspace");
                break;
            };
            // A slice is short, and must end before the engine closes.
            let extended = spawn_blocking(move || view.extend_key_index()).await;
            if !matches!(extended, Ok(Ok(()))) {
                tracing::warn!(shard = %self.shard, ?extended, "cannot extend the key index of an etcd keyspace");
                break;
            }
        }
        self.builds_key_index.store(false, Ordering::Release);
    }
}
