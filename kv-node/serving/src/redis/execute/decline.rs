//! Decides when a conflicting round sends its job batches to its rival's shard, whose rounds could otherwise defeat it forever.
//!
//! Invariants: batches move only to lower slots, so they cannot move in a circle.
//!
//! Not here: moving them (`submit::executors`).

use std::sync::Arc;

use kv_proto::ids::KeyspaceId;
use kv_proto::levels::PEER_STREAMS;
use kv_proto::slot::Slot;
use kv_redis::node::{QueueShard, ShardQueueId};
use kv_values::round::{JobBatch, may_write, slots};

use super::Executor;
use crate::redis::slots::first_slot;

impl Executor {
    /// Returns how many of its first batches a round declines after a conflict with a writer of `slot`. A sender moves a
    /// batch only if it names that slot, and all its shards have leaders.
    pub(super) fn batches_to_decline(
        &self,
        queue_id: ShardQueueId,
        slot: Slot,
        job_batches: &[Arc<JobBatch>],
    ) -> usize {
        let shared = self.shared();
        let view = shared.view.load();
        let own = queue_id.shard.id().and_then(|shard| view.shard(shard));
        let is_lower = own.map_or(queue_id.shard == QueueShard::CrossShard, |own| slot.get() < first_slot(own));
        let mut shards = view.shards_in_order(KeyspaceId(view.redis_keyspace(queue_id.database).id));
        if !is_lower
            || shared.host.context().level() < PEER_STREAMS
            || shards.any(|shard| shared.locator.lacks_leader(shard))
        {
            return 0;
        }
        let can_move = |job_batch: &&Arc<JobBatch>| {
            job_batch.jobs.iter().any(may_write) && job_batch.jobs.iter().flat_map(slots).any(|named| named == slot)
        };
        job_batches.iter().take_while(can_move).count()
    }
}
