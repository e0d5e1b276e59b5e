//! The part of a Redis job's path on the node that received it: queue the job, send it to the shard's leader in a job
//! batch, and return its response.
//!
//! Not here: evaluating jobs (`execute`), even if this node is the leader.

mod job_batches;
mod peer_groups;
mod progress;
mod observations;
mod executors;
mod deliver;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kv_memory::CountedBytes;
use kv_node_base::refusals::not_ready;
use kv_node_state::node::NodeShared;
use kv_node_state::router::NO_LEADER_RETRY;
use kv_proto::errors::{Outcome, ServiceError};
use kv_raft::grouping::Grouping;
use kv_redis::node::ShardQueueId;
use kv_values::limits::LARGE_REQUEST_BYTES;
use parking_lot::Mutex;

pub(super) use self::deliver::slot_of;
use self::job_batches::QueuedJobs;
pub(super) use self::job_batches::job_bytes;
use self::peer_groups::PeerGroups;
use super::execute::Executor;
use super::peer_stream::ReplyInbox;
use super::queues::Queues;
use super::tasks::Tasks;
use super::{LARGE_REQUESTS_FACTOR, check_size};
use crate::contention::contended_slots::ContendedSlots;
use crate::peer_streams::PeerStreams;
use crate::serve::Server;

/// The state of an unfinished job in its connection and in its task.
const JOB_STATE_BYTES: usize = 512;

/// With this much in unfinished jobs, about 32 small ones, fewer messages save more time than a wait costs.
const BUSY_BYTES_MIN: usize = 24 << 10;

/// Sends the jobs of this node's clients to the nodes that evaluate them.
pub(super) struct Submitter {
    server: Server,
    /// Evaluates the job batches that stay on this node.
    executor: Arc<Executor>,
    /// Jobs that wait for the next job batch of their shard queue.
    jobs: Queues<QueuedJobs>,
    /// Carries the job batches that other nodes evaluate.
    streams: PeerStreams<ReplyInbox>,
    peer_groups: PeerGroups,
    contended: Mutex<ContendedSlots>,
    /// The size of the unfinished jobs of Redis connections. It only signals congestion, because the connections are
    /// charged for their requests.
    queued_bytes: Arc<AtomicUsize>,
    /// The node's `request_bytes_max`.
    request_bytes: u64,
    tasks: Tasks,
}

impl Submitter {
    pub(super) fn new(server: Server, executor: Arc<Executor>, tasks: Tasks, request_bytes: u64) -> Self {
        let streams = PeerStreams::new(tasks.tracker.clone(), tasks.stop.clone());
        Self {
            server,
            executor,
            jobs: Queues::default(),
            streams,
            peer_groups: PeerGroups::default(),
            contended: Mutex::default(),
            queued_bytes: Arc::default(),
            request_bytes,
            tasks,
        }
    }

    /// Drops the queued jobs, and any that are submitted later.
    pub(super) fn close(&self) {
        self.jobs.close();
    }

    /// Returns whether the unfinished jobs of Redis connections exceed half of `request_bytes_max`.
    pub(super) fn is_congested(&self) -> bool {
        self.queued_bytes.load(Ordering::Relaxed) as u64 > self.request_bytes / 2
    }

    fn is_busy(&self) -> bool {
        self.queued_bytes.load(Ordering::Relaxed) >= BUSY_BYTES_MIN
    }

    /// Returns the groups in which the batches of a queue start, if a busy node forwards them.
    fn grouping(&self, queue_id: ShardQueueId) -> Option<Arc<Grouping>> {
        let shard = queue_id.shard.id().filter(|_| self.is_busy())?;
        let leader = self.shared().locator.known_leader(shard).filter(|leader| *leader != self.shared().node())?;
        Some(self.peer_groups.of(leader, queue_id.only_reads))
    }

    /// Returns the error for a job that changed nothing. A timeout is replaced by its likely cause.
    pub(super) fn unapplied(&self, queue_id: ShardQueueId, error: ServiceError) -> ServiceError {
        if error.outcome() == Outcome::NotApplied
            && !matches!(error, ServiceError::DeadlineExceeded { .. } | ServiceError::NoLeader { .. })
        {
            return error;
        }
        let cause = self.shared().explain(error, queue_id.shard.id()).cause;
        not_ready(if cause.is_empty() { "no leader responded in time" } else { &cause }, NO_LEADER_RETRY)
    }

    /// Counts jobs of a Redis connection, unless they are too large for this node.
    fn count_queued(&self, jobs: usize, bytes: usize) -> Result<CountedBytes, ServiceError> {
        check_size(bytes, self.request_bytes.saturating_mul(LARGE_REQUESTS_FACTOR) / 2 + LARGE_REQUEST_BYTES as u64)?;
        // One large job must not throttle all pipelines.
        Ok(CountedBytes::new(&self.queued_bytes, bytes.min(LARGE_REQUEST_BYTES) + jobs * JOB_STATE_BYTES))
    }

    fn shared(&self) -> &Arc<NodeShared> {
        self.server.shared()
    }
}
