//! Sends a batch of Redis jobs to its shard's leader, and retries until it gets a response or times out.
//!
//! Invariants:
//! - A job batch gets a name (its idempotency key) and an expiry before it first leaves this node, and keeps both in all
//!   later attempts, including local ones.
//! - After an attempt with an unknown outcome, the batch is marked as a repeat, and any final error has an unknown
//!   outcome.
//!
//! Not here: deduplication by name (kv-values, `round`).

use std::sync::Arc;
use std::time::Duration;

use kv_node_base::refusals::not_ready;
use kv_node_catalog::ShardInfo;
use kv_node_state::cluster::locator::LeaderSearch;
use kv_node_state::cluster::peers::{STATUS_TIMEOUT, timed};
use kv_node_state::errors::{deadline, outcome_unknown};
use kv_node_state::router::RoutePlan;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::levels::PEER_STREAMS;
use kv_proto::pb::redis::v1::redis_peer_service_client::RedisPeerServiceClient;
use kv_proto::pb::redis::v1::{EvaluateRequest, EvaluateResponse, EvaluateStreamRequest};
use kv_proto::pb::v1::RequestHeader;
use kv_proto::slot::Slot;
use kv_redis::node::ShardQueueId;
use kv_values::round::{JobBatch, JobResponse, first_key, job_batch_name};
use prost::Message as _;
use tokio::time::{Instant, sleep, timeout_at};

use super::Submitter;
use crate::contention::redis_rounds::JobDeadline;
use crate::peer_streams::Interrupted;
use crate::redis::database::{check_current, check_level};
use crate::redis::execute::JobResponses;
use crate::redis::large_messages::{self, LargeMessages};
use crate::redis::peer_stream::{CHUNK_BYTES, ReplyInbox};
use crate::redis::slots::slots_of;
use crate::redis::{LARGE_JOB_TIMEOUT, job_batch_expiry, unknown};

/// The delay after a failure that no change of leader explains.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

/// How often a forwarded batch checks that its leader is still at work, which extends its deadline.
const PROGRESS_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The jobs of a batch that their connections no longer wait for.
pub(super) enum Withdrawn {
    None,
    Some,
    All,
}

/// Returns the slot that determines where a job batch is evaluated and where its responses are stored.
pub(in crate::redis) fn slot_of(job_batch: &JobBatch) -> Slot {
    Slot::of(job_batch.jobs.iter().find_map(first_key).map_or(&[][..], |key| key))
}

/// Returns a slot of the shard that evaluates a job batch, so that its leader can look up stored responses locally.
fn slot_in(shard: &ShardInfo, job_batch: &JobBatch) -> Slot {
    let (own, slots) = (slot_of(job_batch), slots_of(shard));
    Slot::new(slots.start).filter(|_| !slots.is_empty() && !slots.contains(&own.get())).unwrap_or(own)
}

impl Submitter {
    /// Has a job batch evaluated by the leader of its queue, which may be this node.
    pub(in crate::redis) async fn deliver(
        &self,
        queue_id: ShardQueueId,
        job_batch: Arc<JobBatch>,
        until: Instant,
    ) -> JobResponses {
        self.deliver_unless_withdrawn(queue_id, job_batch, until, || Withdrawn::None).await
    }

    /// Like [`Self::deliver`], but returns no responses instead of starting an attempt with withdrawn jobs. After an
    /// unknown outcome a batch can only be repeated whole, so it then continues while any of its jobs is awaited.
    pub(super) async fn deliver_unless_withdrawn(
        &self,
        mut queue_id: ShardQueueId,
        mut job_batch: Arc<JobBatch>,
        until: Instant,
        withdrawn: impl Fn() -> Withdrawn,
    ) -> JobResponses {
        let mut job_deadline = JobDeadline::limited(until);
        let locator = &self.shared().locator;
        // Followers do not relay job batches, so the batch is routed like a request that has used its relay.
        let header = RequestHeader { hops: 1, ..RequestHeader::default() };
        let mut search = LeaderSearch::new(until, Vec::new());
        let mut is_unknown = false;
        let began = Instant::now();
        loop {
            let until = job_deadline.at();
            let shard = queue_id.shard.id().and_then(|shard| self.shared().view.load().shard(shard).cloned());
            let plan = match shard {
                // The batch occupies no pipelined stream, so its size does not matter.
                Some(shard) => Some((locator.route(&mut search, &header, &shard, 0).await, shard)),
                None => None,
            };
            if matches!((withdrawn(), is_unknown), (Withdrawn::All, _) | (Withdrawn::Some, false)) {
                return Ok(Vec::new());
            }
            let mut failed_node = None;
            let answered = match plan {
                // If the shard no longer exists, as after a merge, any node can evaluate the batch.
                None | Some((RoutePlan::Serve, _)) => {
                    self.executor.evaluate(queue_id, Arc::clone(&job_batch), until).await
                }
                Some((RoutePlan::Hold(error) | RoutePlan::Refuse(error), _)) => Err(error),
                Some((RoutePlan::Forward { node, address }, shard)) => {
                    if job_batch.name.is_none() {
                        let name =
                            job_batch_name(slot_in(&shard, &job_batch), &[&rand::random::<u128>().to_be_bytes()]);
                        let unnamed = Arc::make_mut(&mut job_batch);
                        (unnamed.name, unnamed.expires) = (Some(name), Some(job_batch_expiry(self.shared())));
                    }
                    let mut last_seen = Instant::now();
                    let sent = last_seen;
                    let answered = tokio::select! {
                        answered = self.forward(queue_id, &job_batch, &address, until) => answered,
                        () = locator.superseded(shard.id(), node, || true) => Err(outcome_unknown(shard.id())),
                        () = self.overdue(&shard, node, until, &mut last_seen) => Err(outcome_unknown(shard.id())),
                    };
                    if matches!(answered, Err(ServiceError::OutcomeUnknown { .. })) {
                        // The time that the leader worked before it failed does not count against the failover.
                        job_deadline.exclude(last_seen - sent);
                    }
                    failed_node = answered.as_ref().is_err_and(is_leader_failure).then_some(node);
                    answered.inspect_err(|error| self.server.learn(&shard, node, error))
                }
            };
            let error = match answered {
                Ok(responses) => match self.follow_contention(queue_id, &job_batch, &responses) {
                    None => return Ok(responses),
                    Some(next) if next != queue_id && Instant::now() < began + LARGE_JOB_TIMEOUT => {
                        // The batch may have waited behind successful rounds.
                        job_deadline.renew(Instant::now());
                        (queue_id, search) = (next, LeaderSearch::new(job_deadline.at(), Vec::new()));
                        continue;
                    }
                    Some(_) => not_ready("other writes keep changing these keys", RETRY_BACKOFF),
                },
                Err(error) => error,
            };
            is_unknown |= error.outcome() == Outcome::Unknown;
            if is_unknown && matches!(error, ServiceError::Overloaded { .. }) {
                // The leader is alive, and only a retry under this name can tell the outcome.
                job_deadline.renew(Instant::now());
            }
            let may_repeat = (!is_unknown || job_batch.name.is_some())
                && check_current(self.shared(), queue_id.database, &job_batch.jobs).is_ok();
            let is_in_vain = !error.retry().helps() || (is_leader_failure(&error) && locator.is_cut_off());
            if is_in_vain || !may_repeat || Instant::now() + 2 * RETRY_BACKOFF >= job_deadline.at() {
                return Err(if is_unknown { unknown(&error) } else { error });
            }
            if is_unknown && !job_batch.is_repeat {
                Arc::make_mut(&mut job_batch).is_repeat = true;
            }
            if let Some(node) = failed_node {
                search.tried.push(node);
            } else {
                sleep(RETRY_BACKOFF).await;
                search = LeaderSearch::new(job_deadline.at(), Vec::new());
            }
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
        let request = EvaluateRequest {
            database: queue_id.database,
            shard_id: queue_id.shard.to_wire(),
            timeout_ms: u32::try_from(left.as_millis()).unwrap_or(u32::MAX),
            jobs: job_batch.jobs.clone(),
            bundle: job_batch.name.clone().unwrap_or_default(),
            is_repeat: job_batch.is_repeat,
            expires_ms: job_batch.expires.unwrap_or(0),
        };
        let is_streamed = request.encoded_len() <= CHUNK_BYTES && self.shared().host.context().level() >= PEER_STREAMS;
        let call = async {
            if is_streamed {
                self.call_on_stream(request, address, left).await
            } else {
                // Boxed to keep the future small for all other batches.
                Box::pin(self.call_unary(request, address, left)).await
            }
        };
        let response = timeout_at(until + LARGE_JOB_TIMEOUT, call).await;
        let response = response.map_err(|_| deadline("forward", Outcome::Unknown))??;
        Ok(response.answers.into_iter().map(JobResponse::from_pb).collect())
    }

    async fn call_on_stream(
        &self,
        request: EvaluateRequest,
        address: &str,
        time_left: Duration,
    ) -> Result<EvaluateResponse, ServiceError> {
        let shard = ShardId(request.shard_id);
        let call = |id| EvaluateStreamRequest { id, request: Some(request), is_grouped: self.is_busy() };
        let connect_timeout = time_left.min(STATUS_TIMEOUT);
        let opened = self.streams.open(&self.shared().peers, address, connect_timeout, ReplyInbox::default(), call);
        let encoded = match opened.await?.next().await {
            Ok(reply) => reply?,
            Err(Interrupted { refusal: Some(error), .. }) => return Err(error),
            Err(Interrupted { was_sent: true, .. }) => return Err(outcome_unknown(shard)),
            Err(Interrupted { .. }) => return Err(not_ready("its connection to the leader has closed", RETRY_BACKOFF)),
        };
        large_messages::convert(encoded.len(), || EvaluateResponse::decode(encoded)).map_err(|_| outcome_unknown(shard))
    }

    async fn call_unary(
        &self,
        request: EvaluateRequest,
        address: &str,
        time_left: Duration,
    ) -> Result<EvaluateResponse, ServiceError> {
        let shard = ShardId(request.shard_id);
        let (channel, _) = self.shared().peers.stream_channel(address, time_left.min(STATUS_TIMEOUT)).await?;
        let request = large_messages::request(request.encoded_len(), timed(request, time_left + LARGE_JOB_TIMEOUT));
        let mut leader = RedisPeerServiceClient::new(LargeMessages(channel)).max_decoding_message_size(usize::MAX);
        leader.evaluate(request).await.map(tonic::Response::into_inner).map_err(|status| {
            // A broken connection shows up as many different gRPC statuses.
            let error = ServiceError::from_status(&status);
            if matches!(error, ServiceError::Foreign { .. }) { outcome_unknown(shard) } else { error }
        })
    }

    /// Waits until `until` has passed and `node` is not a live leader. Sets `last_seen` to the last time at which it was one.
    async fn overdue(&self, shard: &ShardInfo, node: NodeId, until: Instant, last_seen: &mut Instant) {
        let shared = self.shared();
        loop {
            sleep(PROGRESS_POLL_INTERVAL).await;
            if shared.locator.known_leader(shard.id()) == Some(node) && shared.host.context().transport().alive(node) {
                *last_seen = Instant::now();
            } else if Instant::now() >= until {
                return;
            }
        }
    }
}

/// Returns whether an error shows that a node does not lead, or cannot be reached.
fn is_leader_failure(error: &ServiceError) -> bool {
    matches!(
        error,
        ServiceError::NotLeader { .. }
            | ServiceError::NoLeader { .. }
            | ServiceError::NotReady { .. }
            | ServiceError::OutcomeUnknown { .. }
    )
}
