//! Sends a batch of Redis jobs to its shard's leader, and retries until it gets a response or times out.
//!
//! Invariants:
//! - A job batch gets a name (its idempotency key) before it first leaves this node, and keeps it in all later
//!   attempts, including local ones.
//! - After an attempt with an unknown outcome, the batch is marked as a repeat, and any final error has an unknown
//!   outcome.
//!
//! Not here: deduplication by name (kv-values, `round`).

use std::sync::Arc;
use std::time::Duration;

use kv_node_catalog::ShardInfo;
use kv_node_state::cluster::peers::{STATUS_TIMEOUT, timed};
use kv_node_state::errors::deadline;
use kv_node_state::router::RoutePlan;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::pb::redis::v1::EvaluateRequest;
use kv_proto::pb::redis::v1::redis_peer_service_client::RedisPeerServiceClient;
use kv_proto::slot::Slot;
use kv_redis::node::ShardQueueId;
use kv_values::round::{JobBatch, JobResponse, first_key, job_batch_name};
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout_at};

use super::Submitter;
use crate::redis::database::check_level;
use crate::redis::execute::JobResponses;
use crate::redis::large_messages::{self, LargeMessages};
use crate::redis::{COMMAND_TIMEOUT, LARGE_JOB_TIMEOUT, known_leader, unknown};

/// The delay between attempts. Polling for a leader change uses a multiple of it.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// Returns the slot that determines where a job batch is evaluated and where its responses are stored.
pub(in crate::redis) fn slot_of(job_batch: &JobBatch) -> Slot {
    Slot::of(job_batch.jobs.iter().find_map(first_key).map_or(&[][..], |key| key))
}

impl Submitter {
    /// Has a job batch evaluated by the leader of its queue, which may be this node.
    pub(in crate::redis) async fn deliver(
        &self,
        queue_id: ShardQueueId,
        mut job_batch: Arc<JobBatch>,
        mut until: Instant,
    ) -> JobResponses {
        let until_max = until + LARGE_JOB_TIMEOUT;
        let mut tried = Vec::new();
        let mut is_unknown = false;
        loop {
            let shard = queue_id.shard.id().and_then(|shard| self.shared().view.load().shard(shard).cloned());
            let answered = match shard.map(|shard| (self.server.leader_of(&shard, &tried), shard)) {
                // If the shard no longer exists, as after a merge, any node can evaluate the batch.
                None | Some((RoutePlan::Serve, _)) => {
                    self.executor.evaluate(queue_id, Arc::clone(&job_batch), until).await
                }
                Some((RoutePlan::Refuse(error), _)) => {
                    tried.clear();
                    Err(error)
                }
                Some((RoutePlan::Forward { node, address }, shard)) => {
                    if job_batch.name.is_none() {
                        let name = job_batch_name(slot_of(&job_batch), &[&rand::random::<u128>().to_be_bytes()]);
                        Arc::make_mut(&mut job_batch).name = Some(name);
                    }
                    tried.push(node);
                    let mut last_seen = Instant::now();
                    let sent = last_seen;
                    let answered = tokio::select! {
                        answered = self.forward(queue_id, &job_batch, &address, until) => answered,
                        () = self.replaced(&shard, node, until, &mut last_seen) => Err(kv_node_state::errors::outcome_unknown(shard.id())),
                    };
                    if matches!(answered, Err(ServiceError::OutcomeUnknown { .. })) {
                        // The time that the leader worked before it failed does not count against the failover.
                        until = until_max.min(until + (last_seen - sent));
                    }
                    answered.inspect_err(|error| self.server.learn(&shard, node, error))
                }
            };
            let Err(error) = answered else { return answered };
            is_unknown |= error.outcome() == Outcome::Unknown;
            if is_unknown && matches!(error, ServiceError::Overloaded { .. }) {
                // The leader is alive, and only a retry under this name can tell the outcome.
                until = until_max.min(until.max(Instant::now() + COMMAND_TIMEOUT));
            }
            let may_repeat = !is_unknown || job_batch.name.is_some();
            if !error.retry().helps() || !may_repeat || Instant::now() + 2 * RETRY_BACKOFF >= until {
                return Err(if is_unknown { unknown(&error) } else { error });
            }
            if is_unknown && !job_batch.is_repeat {
                Arc::make_mut(&mut job_batch).is_repeat = true;
            }
            sleep(RETRY_BACKOFF).await;
        }
    }

    async fn forward(
        &self,
        queue_id: ShardQueueId,
        job_batch: &JobBatch,
        address: &str,
        until: Instant,
    ) -> JobResponses {
        check_level(self.shared())?;
        let left = until.saturating_duration_since(Instant::now());
        let channel = self.shared().peers.channel(address, left.min(STATUS_TIMEOUT)).await?;
        let request = EvaluateRequest {
            database: queue_id.database,
            shard_id: queue_id.shard.to_wire(),
            timeout_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX),
            jobs: job_batch.jobs.clone(),
            bundle: job_batch.name.clone().unwrap_or_default(),
            is_repeat: job_batch.is_repeat,
        };
        let request = large_messages::request(request.encoded_len(), timed(request, left + LARGE_JOB_TIMEOUT));
        let mut leader = RedisPeerServiceClient::new(LargeMessages(channel)).max_decoding_message_size(usize::MAX);
        match timeout_at(until + LARGE_JOB_TIMEOUT, leader.evaluate(request)).await {
            Ok(Ok(response)) => Ok(response.into_inner().answers.into_iter().map(JobResponse::from_pb).collect()),
            // A broken connection shows up as many different gRPC statuses.
            Ok(Err(status)) => {
                let error = ServiceError::from_status(&status);
                let is_broken = matches!(error, ServiceError::Foreign { .. });
                Err(if is_broken {
                    kv_node_state::errors::outcome_unknown(ShardId(queue_id.shard.to_wire()))
                } else {
                    error
                })
            }
            Err(_) => Err(deadline("forward", Outcome::Unknown)),
        }
    }

    /// Waits until a node other than `node` is known to lead the shard or, after `until`, `node` is not a live leader.
    /// Sets `last_seen` to the last time at which it was one.
    async fn replaced(&self, shard: &ShardInfo, node: NodeId, until: Instant, last_seen: &mut Instant) {
        while known_leader(self.shared(), shard.id()).is_none_or(|leader| leader == node) {
            sleep(5 * RETRY_BACKOFF).await;
            if known_leader(self.shared(), shard.id()) == Some(node)
                && self.shared().host.context().transport().alive(node)
            {
                *last_seen = Instant::now();
            } else if Instant::now() >= until {
                return;
            }
        }
    }
}
