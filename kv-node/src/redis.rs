//! Executes Redis commands on the cluster, using group commit and optimistic concurrency control.
//!
//! A job is one command or one MULTI/EXEC transaction. The node that received it adds it to a shard queue, and sends
//! the queued jobs to the shard's leader as one job batch. The leader evaluates job batches in an execution round, and
//! commits all their changes with one conditional write. Jobs that only read have a queue of their own, and need no round.
//!
//! Invariants: evaluating on the leader only avoids conflicts. Correctness depends solely on the write's conditions,
//! which are checked when the Raft log is applied, whichever node evaluated the jobs and however stale its state was.
//!
//! Not here: connections (kv-redis, `listen`); command semantics (kv-values).

pub mod permissions;
pub mod service;

mod frontend;
mod availability;
mod expired;
mod field_expiry;
mod head_search;
mod sweep;
mod sweep_workers;
mod stalled_shards;
mod local_shards;
#[path = "redis/submit/job_batches.rs"]
mod job_batches;
#[path = "redis/submit/progress.rs"]
mod progress;
#[path = "redis/submit/observations.rs"]
mod observations;
#[path = "redis/submit/deliver.rs"]
mod deliver;
#[path = "redis/execute/reads.rs"]
mod reads;
#[path = "redis/execute/rounds.rs"]
mod rounds;
#[path = "redis/execute/validation.rs"]
mod validation;
#[path = "redis/execute/threads.rs"]
mod threads;
#[path = "redis/execute/rows.rs"]
mod rows;
mod blocking;
#[path = "redis/database.rs"]
mod calls;
mod large_messages;
mod large_rounds;
mod queues;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kv_client::latest::Lane as Numbers;
use kv_proto::errors::{Outcome, ServiceError};
use kv_raft::panics::{Scope, contain_future};
use kv_redis::node::ShardQueueId;
use kv_redis::{BufferBudgets, Frontend};
use kv_values::limits::LARGE_REQUEST_BYTES;
use kv_values::sweep::LinkedValues;
use kv_values::version::RedisVersion;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::large_rounds::LargeRounds;
use self::queues::Queues;
use self::stalled_shards::StalledShards;
use self::threads::Threads;
use crate::admission::{Admission, Permit};
use crate::config::live::REDIS_VERSION;
use crate::node::NodeShared;
use crate::panics::supervise;
use crate::serve::Server;
use crate::watch::Feeds;

/// How long a job is retried while its queue makes no progress. It outlasts a few elections, because many Redis clients
/// never retry.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(10);

/// The additional time for a job that is making progress, such as a long script or a staged transaction.
const LARGE_JOB_TIMEOUT: Duration = Duration::from_secs(60);

/// The most memory for one request, as a multiple of the node's request budget. With the default settings, a job of half
/// this size is the largest that Redis clients may send.
const LARGE_REQUESTS_FACTOR: u64 = 5;

/// More than a budget adds to the size of a job.
const PERMIT_OVERHEAD_BYTES_MAX: u64 = 4 << 10;

/// The minimum time allowed for a round. With less, it would only produce unknown outcomes.
const ROUND_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// A node's executor for Redis jobs.
pub struct Redis {
    server: Server,
    /// Jobs from this node's clients that wait for the next job batch of their shard queue.
    jobs: Queues<job_batches::QueuedJob>,
    /// Job batches that wait for the next round of a shard that this node leads.
    job_batches: Queues<rounds::QueuedBatch>,
    /// The memory budget for jobs that arrive over gRPC. It is separate from the node's request budget, which the jobs'
    /// writes need.
    budget: Arc<Admission>,
    /// The same for large jobs. It is separate so that they cannot starve ordinary ones.
    large_requests: Arc<Admission>,
    /// Counts the jobs of Redis connections. It refuses none, because connections wait for `buffers` instead.
    queued: Arc<Admission>,
    buffers: BufferBudgets,
    /// The node's `request_bytes_max`.
    request_bytes: u64,
    large_rounds: LargeRounds,
    /// The large values that this node's rounds have written since the last sweep, by database.
    written_values: Mutex<BTreeMap<u32, LinkedValues>>,
    stalled_shards: Arc<StalledShards>,
    queue_threads: Threads,
    unqueued_threads: Threads,
    read_threads: Threads,
    numbers: Arc<Numbers>,
    feeds: OnceLock<Arc<Feeds>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Redis {
    /// Creates an idle executor.
    #[must_use]
    pub fn new(server: Server) -> Arc<Self> {
        let request_bytes = server.shared().config.memory().requests;
        let large_bytes = request_bytes.saturating_mul(LARGE_REQUESTS_FACTOR);
        let [budget, large_requests, queued] =
            [request_bytes, large_bytes, u64::MAX].map(|bytes| Arc::new(Admission::new(u32::MAX, bytes)));
        let buffers =
            BufferBudgets::new(request_bytes as usize, (large_bytes as usize).saturating_add(LARGE_REQUEST_BYTES));
        let (jobs, job_batches, feeds, tasks, stop) = Default::default();
        let numbers = Numbers::new();
        Arc::new(Self {
            large_rounds: LargeRounds::new(
                server.shared().config.large_command_budget(),
                server.shared().config.memory_budget(),
            ),
            server,
            jobs,
            job_batches,
            budget,
            queued,
            buffers,
            request_bytes,
            large_requests,
            written_values: Mutex::default(),
            stalled_shards: Arc::default(),
            queue_threads: Threads::default(),
            unqueued_threads: Threads::default(),
            read_threads: Threads::default(),
            numbers,
            feeds,
            tasks,
            stop,
        })
    }

    /// Starts the background tasks. Call this once the node serves watches.
    pub fn start(self: &Arc<Self>, feeds: Arc<Feeds>, frontend: Arc<Frontend>) {
        self.feeds.get_or_init(|| feeds);
        self.spawn(supervise("Redis sweep", Arc::clone(self), self.stop.clone(), |redis, _| redis.sweep()));
        self.spawn(supervise("Redis head search", Arc::clone(self), self.stop.clone(), |redis, _| {
            redis.search_heads()
        }));
        let publisher = Arc::clone(&frontend);
        let expire = move |redis: Arc<Self>, _| redis.expire_fields(Arc::clone(&publisher));
        self.spawn(supervise("Redis field expiry", Arc::clone(self), self.stop.clone(), expire));
        let notify = move |redis: Arc<Self>, _| redis.notify_expired(Arc::clone(&frontend));
        self.spawn(supervise("Redis expiry notifications", Arc::clone(self), self.stop.clone(), notify));
    }

    /// Cancels all work; unfinished jobs have an unknown outcome. When this returns, no evaluation thread uses the
    /// runtime.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        self.jobs.close();
        self.job_batches.close();
    }

    /// Returns the state shared by the node's services.
    #[must_use]
    pub fn shared(&self) -> &Arc<NodeShared> {
        self.server.shared()
    }

    /// Charges jobs of this size that arrived over gRPC to their memory budget.
    fn reserve(&self, bytes: usize) -> Result<Permit, ServiceError> {
        // A sender retries for as long as the node is overloaded, so jobs that can never fit get another error.
        check_size(bytes, self.request_bytes.saturating_mul(LARGE_REQUESTS_FACTOR) - PERMIT_OVERHEAD_BYTES_MAX)?;
        if bytes > LARGE_REQUEST_BYTES { &self.large_requests } else { &self.budget }.admit(bytes as u64)
    }

    /// Counts a job of a Redis connection, unless it is too large for this node.
    fn count_queued(&self, bytes: usize) -> Result<Permit, ServiceError> {
        check_size(bytes, self.request_bytes.saturating_mul(LARGE_REQUESTS_FACTOR) / 2 + LARGE_REQUEST_BYTES as u64)?;
        // One large job must not throttle all pipelines.
        self.queued.admit(bytes.min(LARGE_REQUEST_BYTES) as u64)
    }

    fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(contain_future(Scope::Redis, work)));
    }

    /// Starts the task that drains a shard queue. A panic drops the items that the task has taken, which leaves their
    /// outcome unknown. The task then restarts, because no other task is started while the queue exists.
    fn spawn_queue_task<F>(self: &Arc<Self>, queue_id: ShardQueueId, work: fn(Arc<Self>, ShardQueueId) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let redis = Arc::clone(self);
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(async move {
            while contain_future(Scope::Redis, work(Arc::clone(&redis), queue_id)).await.is_err() {
                tokio::task::yield_now().await;
            }
        }));
    }

    /// Returns the error for a job that changed nothing. A timeout is replaced by its likely cause.
    fn unapplied(&self, queue_id: ShardQueueId, error: ServiceError) -> ServiceError {
        if error.outcome() == Outcome::NotApplied
            && !matches!(error, ServiceError::DeadlineExceeded { .. } | ServiceError::NoLeader { .. })
        {
            return error;
        }
        let cause = self.shared().explain(error, queue_id.shard.id()).cause;
        crate::router::creating(if cause.is_empty() { "no leader responded in time" } else { &cause })
    }

    /// Returns the current value of `notify-keyspace-events`.
    fn notifications(&self) -> String {
        let view = self.shared().view.load();
        let set = view.catalog().settings.iter().find(|setting| setting.name == NOTIFICATIONS);
        set.map_or(&self.shared().config.redis_notifications, |setting| &setting.value).clone()
    }

    /// Returns the Redis version to announce: that of the setting, or else the newest that the feature level allows.
    fn announced_version(&self) -> RedisVersion {
        let shared = self.shared();
        let view = shared.view.load();
        let set = view.catalog().settings.iter().find(|setting| setting.name == REDIS_VERSION);
        let text = set.map_or(&shared.config.redis_version, |setting| &setting.value);
        let chosen = Some(text).filter(|text| !text.is_empty()).and_then(|text| text.parse().ok());
        chosen.unwrap_or_else(|| RedisVersion::at_level(shared.host.context().level()))
    }
}

/// The node setting that corresponds to `notify-keyspace-events`.
pub const NOTIFICATIONS: &str = "redis_notifications";

fn check_size(bytes: usize, bytes_max: u64) -> Result<(), ServiceError> {
    if bytes as u64 <= bytes_max {
        return Ok(());
    }
    let why =
        format!("the request has {bytes} bytes, and this node has memory for {bytes_max}: raise its memory_budget");
    Err(ServiceError::Refused { why, force: String::new() })
}

fn stopping() -> ServiceError {
    ServiceError::NotReady { why: "it is stopping".to_owned(), retry_after: Duration::ZERO }
}

/// Wraps the last error of several attempts, one of which may have been applied.
fn unknown(error: &ServiceError) -> ServiceError {
    ServiceError::DeadlineExceeded { stage: format!("propose ({error})"), outcome: Outcome::Unknown }
}
