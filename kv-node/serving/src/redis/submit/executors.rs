//! Sends the jobs that conflict across shards to one shard's leader, where they share a round.
//!
//! Not here: which slot that is (`contention::contended_slots`); finding the leader (`deliver`).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::ids::KeyspaceId;
use kv_proto::keys;
use kv_proto::pb::redis::v1::Job;
use kv_proto::slot::Slot;
use kv_redis::node::{QueueShard, ShardQueueId};
use kv_values::round::{self, Contention, JobBatch, JobResponse};
use tokio::time::Instant;

use super::Submitter;

impl Submitter {
    /// Returns the queue for writes with keys in these slots, if one is contended. Jobs that need a shard without a leader
    /// stay out of it, because they would hold up its other jobs.
    pub(in crate::redis) fn contended_queue(
        &self,
        database: u32,
        slots: impl Iterator<Item = Slot>,
    ) -> Option<ShardQueueId> {
        let mut all = Vec::new();
        let executor =
            self.contended.lock().executor(database, slots.inspect(|slot| all.push(*slot)), Instant::now())?;
        let view = self.shared().view.load();
        let keyspace = KeyspaceId(view.redis_keyspace(database).id);
        let shard_of = |slot| view.shard_of_key(&keys::encode_at(keyspace, Some(slot), b""));
        let shards: BTreeMap<_, _> = all.into_iter().filter_map(shard_of).map(|shard| (shard.id(), shard)).collect();
        let executor = if shards.len() == 1 { *shards.values().next()? } else { shard_of(executor)? };
        let have_leaders =
            shards.into_values().chain([executor]).all(|shard| !self.shared().locator.lacks_leader(shard));
        have_leaders.then(|| ShardQueueId::new(database, QueueShard::Shard(executor.id())))
    }

    /// Returns the number of connections in a batch, if its first job is a transaction on a contended slot. Otherwise returns 0.
    pub(super) fn contending_clients<'j>(&self, queue_id: ShardQueueId, jobs: impl Iterator<Item = &'j Job>) -> usize {
        let mut jobs = jobs.peekable();
        let is_contending =
            |job: &&Job| self.contended.lock().executor(queue_id.database, round::slots(job), Instant::now()).is_some();
        let has_shard = queue_id.shard.id().is_some() && !queue_id.only_reads;
        if has_shard && jobs.peek().is_some_and(is_contending) {
            jobs.map(|job| job.connection).collect::<BTreeSet<_>>().len()
        } else {
            0
        }
    }

    /// Returns the queue whose executor evaluates a batch. The cross-shard queue may choose anew for each batch, because
    /// it has only one in flight.
    pub(super) fn executor_of(&self, queue_id: ShardQueueId, job_batch: &JobBatch) -> ShardQueueId {
        if queue_id.shard != QueueShard::CrossShard || queue_id.only_reads {
            return queue_id;
        }
        self.contended_queue(queue_id.database, job_batch.jobs.iter().flat_map(round::slots)).unwrap_or(queue_id)
    }

    /// Records the contention that a batch's round has met. If the round has declined the batch, returns its next queue.
    pub(super) fn follow_contention(
        &self,
        queue_id: ShardQueueId,
        job_batch: &JobBatch,
        responses: &[Option<JobResponse>],
    ) -> Option<ShardQueueId> {
        let Contention { slot, is_declined } = responses.first()?.as_ref()?.contention?;
        self.contended.lock().record(queue_id.database, slot, Instant::now());
        let slots = job_batch.jobs.iter().flat_map(round::slots);
        is_declined.then(|| self.contended_queue(queue_id.database, slots).unwrap_or(queue_id))
    }
}
