//! The part of a Redis job's path on the shard's leader: evaluate job batches, and commit or validate their results.
//! The jobs of a queue without a shard are evaluated in the same way on the node that received them.
//!
//! Not here: finding the leader, and resending job batches (`submit`).

mod reads;
mod cross_shard_reads;
mod serial_reads;
mod rounds;
mod decline;
mod locks;
mod shard_limit;
mod validation;
mod threads;
pub(super) mod rows;
mod upcoming_rows;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock, Weak};

use kv_node_state::errors::no_time;
use kv_node_state::node::NodeShared;
use kv_node_state::security::tenants::cipher::ENCRYPTION_OVERHEAD_BYTES;
use kv_proto::errors::ServiceError;
use kv_proto::levels::{LARGE_REDIS, REDIS_FENCES};
use kv_proto::pb::redis::v1::Publication;
use kv_raft::limits::Limit;
use kv_raft::replica::Replica;
use kv_redis::Frontend;
use kv_redis::node::ShardQueueId;
use kv_values::round::{Context, JobBatch, JobResponse, KeyAuditor, REPLY_RETENTION_MS, only_reads};
use kv_values::sweep::LinkedValues;
use parking_lot::Mutex;
use tokio::time::Instant;

use self::rounds::QueuedBatch;
use self::rows::LocalReplica;
use self::threads::Threads;
use super::audit::UndeclaredKeys;
use super::database::{Database, Databases};
use super::queues::Queues;
use super::stalled_shards::StalledShards;
use super::tasks::Tasks;
use super::{announced_version, notifications, stopping};
use crate::contention::other_writers::OtherWriters;
use crate::serve::Server;

/// One response per job of a batch. `None` means that the job was not evaluated and must be sent again.
pub(super) type JobResponses = Result<Vec<Option<JobResponse>>, ServiceError>;

/// Evaluates the job batches that this node and others send to it.
pub(super) struct Executor {
    server: Server,
    databases: Arc<Databases>,
    /// Job batches that wait for the next round of their queue.
    job_batches: Queues<QueuedBatch>,
    /// The large values that this node's rounds have written since the last sweep, by database.
    written_values: Mutex<BTreeMap<u32, LinkedValues>>,
    /// The rows of the last round of each queue, if it read several shards.
    other_writers: Mutex<BTreeMap<ShardQueueId, OtherWriters>>,
    queue_threads: Threads,
    unqueued_threads: Threads,
    read_threads: Threads,
    /// The shards whose replica on this node has recently failed to catch up for a read.
    lagging_replicas: StalledShards,
    /// Weak, because the frontend owns the service that owns this executor.
    frontend: OnceLock<Weak<Frontend>>,
    auditor: Arc<dyn KeyAuditor>,
    tasks: Tasks,
}

impl Executor {
    pub(super) fn new(server: Server, databases: Arc<Databases>, tasks: Tasks) -> Self {
        Self {
            auditor: Arc::new(UndeclaredKeys(Arc::clone(server.shared()))),
            server,
            databases,
            job_batches: Queues::default(),
            written_values: Mutex::default(),
            other_writers: Mutex::default(),
            queue_threads: Threads::default(),
            unqueued_threads: Threads::default(),
            read_threads: Threads::default(),
            lagging_replicas: StalledShards::default(),
            frontend: OnceLock::new(),
            tasks,
        }
    }

    /// Sets the frontend through which rounds publish the keyspace events of reads.
    pub(super) fn set_frontend(&self, frontend: &Arc<Frontend>) {
        self.frontend.get_or_init(|| Arc::downgrade(frontend));
    }

    /// Evaluates a job batch on this node. Dropping the future withdraws the batch unless its round has started.
    pub(super) async fn evaluate(
        self: &Arc<Self>,
        queue_id: ShardQueueId,
        job_batch: Arc<JobBatch>,
        until: Instant,
    ) -> JobResponses {
        if self.tasks.stop.is_cancelled() {
            Err(stopping())
        } else if !queue_id.shard.is_queued() {
            self.evaluate_unqueued(queue_id, job_batch, until).await
        } else if queue_id.only_reads || job_batch.jobs.iter().all(only_reads) {
            self.read(queue_id, job_batch, until).await
        } else {
            self.evaluate_in_turn(queue_id, job_batch, until).await
        }
    }

    /// Returns the large values that rounds have written since the last call, by database.
    pub(super) fn take_written_values(&self) -> BTreeMap<u32, LinkedValues> {
        std::mem::take(&mut *self.written_values.lock())
    }

    /// Drops the queued job batches, and any that arrive later.
    pub(super) fn close(&self) {
        self.job_batches.close();
    }

    fn shared(&self) -> &Arc<NodeShared> {
        self.server.shared()
    }

    fn publish(&self, events: Vec<Publication>) {
        if !events.is_empty()
            && let Some(frontend) = self.frontend.get().and_then(Weak::upgrade)
        {
            frontend.publish(events);
        }
    }

    fn count_round<'a>(&self, answers: impl Iterator<Item = &'a Option<JobResponse>>) {
        let metrics = &self.server.metrics().redis;
        metrics.rounds.inc();
        metrics.jobs.inc_by(answers.flatten().count() as u64);
    }

    /// Returns the parameters of a round, except for its time.
    fn context(&self, queue_id: ShardQueueId, database: &Database) -> Context {
        Context {
            database: queue_id.database,
            keyspace_id: database.space.id.0,
            notifications: notifications(self.shared()),
            redis_version: announced_version(self.shared()),
            uses_old_formats: self.shared().host.context().level() < LARGE_REDIS,
            lacks_fences: self.shared().host.context().level() < REDIS_FENCES,
            is_tenant_full: self.is_tenant_full(database),
            encryption_bytes: if database.cipher.is_some() { ENCRYPTION_OVERHEAD_BYTES } else { 0 },
            reply_retention_ms: Some(Limit::TimeoutMultipleMs.of(REPLY_RETENTION_MS)),
            auditor: Some(Arc::clone(&self.auditor)),
            ..Context::default()
        }
    }

    fn is_tenant_full(&self, database: &Database) -> bool {
        let view = self.shared().view.load();
        let tenant = view.policies().of(database.space.id.0).and_then(|policy| policy.tenant.as_ref());
        tenant.is_some_and(|tenant| self.shared().quotas.is_full(tenant, std::time::Instant::now()))
    }

    /// Returns a round's Unix time in milliseconds. The log expires keys by the shard's time. If that is ahead, a TTL
    /// counted from the node's time would end at once.
    fn round_time(&self, local: Option<&LocalReplica>) -> Result<u64, ServiceError> {
        let now = self.shared().clock.stamp().ok_or_else(no_time)?;
        Ok(local.map_or(now, |local| now.max(local.view.last_commit())).millis())
    }

    /// Returns the local replica of the queue's shard, if it has one. Fails if this node is not the leader.
    fn local(&self, queue_id: ShardQueueId) -> Result<Option<Arc<Replica>>, ServiceError> {
        let shared = self.shared();
        let view = self.shared().view.load();
        let Some(shard) = queue_id.shard.id().and_then(|shard| view.shard(shard)) else { return Ok(None) };
        let Some(replica) = shared.host.replica(shard.id()).filter(|replica| replica.is_leader()) else {
            return Err(shared.routing(&view).not_leader(shard, shared.locator.known_leader(shard.id())));
        };
        shared.check_reads(shard, &replica)?;
        Ok(Some(replica))
    }
}
