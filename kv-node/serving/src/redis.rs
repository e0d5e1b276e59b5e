//! Executes Redis commands on the cluster, using group commit and optimistic concurrency control.
//!
//! A job is one command or one MULTI/EXEC transaction. The node that received it adds it to a shard queue, and sends
//! the queued jobs to the shard's leader as one job batch. The leader evaluates job batches in an execution round, and
//! commits all their changes with one conditional write. Jobs that only read have a queue of their own, and need no round.
//!
//! `submit` is the part on the receiving node, and `execute` the part on the leader. Both use `database` for ordinary
//! requests. The modules declared before them are the entry points and the background tasks.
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
mod flush;
mod head_search;
mod sweep;
mod sweep_workers;
mod stalled_shards;
mod local_shards;
mod submit;
mod execute;
mod audit;
mod blocking;
mod database;
mod large_messages;
mod large_rounds;
mod peer_stream;
mod queues;
mod slots;
mod tasks;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kv_memory::{Account, Owner};
use kv_node_base::config::live::REDIS_VERSION;
use kv_node_base::panics::supervise;
use kv_node_base::refusals::{not_ready, refused};
use kv_node_state::node::NodeShared;
use kv_proto::errors::{Outcome, ServiceError};
use kv_raft::limits::Limit;
use kv_redis::Frontend;
use kv_values::round::JOB_BATCH_LIFETIME_MS;
use kv_values::rows::keyspace;
use kv_values::version::RedisVersion;

use self::database::Databases;
use self::execute::Executor;
use self::stalled_shards::StalledShards;
use self::submit::Submitter;
use self::tasks::Tasks;
use crate::contention::redis_rounds::{COMMAND_TIMEOUT, LARGE_JOB_TIMEOUT, ROUND_TIMEOUT_MIN};
use crate::serve::Server;
use crate::watch::Feeds;

/// The most memory for one request, as a multiple of `request_bytes_max`. With the default settings, a job of half
/// this size is the largest that Redis clients may send.
const LARGE_REQUESTS_FACTOR: u64 = 5;

/// A node's Redis service, which owns the submitter, the executor and the background tasks.
pub struct Redis {
    server: Server,
    submitter: Arc<Submitter>,
    executor: Arc<Executor>,
    databases: Arc<Databases>,
    /// The node's `request_bytes_max`.
    request_bytes: u64,
    stalled_shards: Arc<StalledShards>,
    feeds: OnceLock<Arc<Feeds>>,
    tasks: Tasks,
}

impl Redis {
    /// Creates an idle service.
    #[must_use]
    pub fn new(server: Server) -> Arc<Self> {
        let request_bytes = server.shared().config.memory().requests;
        let tasks = Tasks::default();
        let databases = Arc::new(Databases::new(server.clone(), tasks.clone()));
        let executor = Arc::new(Executor::new(server.clone(), Arc::clone(&databases), tasks.clone()));
        let submitter = Arc::new(Submitter::new(server.clone(), Arc::clone(&executor), tasks.clone(), request_bytes));
        Arc::new(Self {
            server,
            submitter,
            executor,
            databases,
            request_bytes,
            stalled_shards: Arc::default(),
            feeds: OnceLock::new(),
            tasks,
        })
    }

    /// Starts the background tasks. Call this once the node serves watches.
    pub fn start(self: &Arc<Self>, feeds: Arc<Feeds>, frontend: Arc<Frontend>) {
        self.feeds.get_or_init(|| feeds);
        self.executor.set_frontend(&frontend);
        let tasks = &self.tasks;
        tasks.spawn(supervise("Redis sweep", Arc::clone(self), tasks.stop.clone(), |redis, _| redis.sweep()));
        tasks.spawn(supervise("Redis head search", Arc::clone(self), tasks.stop.clone(), |redis, _| {
            redis.search_heads()
        }));
        let publisher = Arc::clone(&frontend);
        let expire = move |redis: Arc<Self>, _| redis.expire_fields(Arc::clone(&publisher));
        tasks.spawn(supervise("Redis field expiry", Arc::clone(self), tasks.stop.clone(), expire));
        let notify = move |redis: Arc<Self>, _| redis.notify_expired(Arc::clone(&frontend));
        tasks.spawn(supervise("Redis expiry notifications", Arc::clone(self), tasks.stop.clone(), notify));
    }

    /// Cancels all work; unfinished jobs have an unknown outcome. When this returns, no evaluation thread uses the
    /// runtime.
    pub async fn stop(&self) {
        self.tasks.shut_down().await;
        self.submitter.close();
        self.executor.close();
    }

    /// Returns the state shared by the node's services.
    #[must_use]
    pub fn shared(&self) -> &Arc<NodeShared> {
        self.server.shared()
    }

    fn memory(&self) -> &Account {
        self.shared().admission.memory()
    }

    /// Returns the owner of the memory that a connection holds for a database. A missing database has no tenant.
    pub(crate) fn owner(&self, database: u32, client: u32) -> Owner {
        Owner { tenant: self.databases.space(keyspace(database)).map_or(0, |space| space.tenant), client }
    }
}

/// The node setting that corresponds to `notify-keyspace-events`.
pub const NOTIFICATIONS: &str = "redis_notifications";

/// Returns the current value of `notify-keyspace-events`.
fn notifications(shared: &NodeShared) -> String {
    let view = shared.view.load();
    let set = view.catalog().settings.iter().find(|setting| setting.name == NOTIFICATIONS);
    set.map_or(&shared.config.redis_notifications, |setting| &setting.value).clone()
}

/// Returns the Redis version to announce: that of the setting, or else the newest that the feature level allows.
fn announced_version(shared: &NodeShared) -> RedisVersion {
    let view = shared.view.load();
    let set = view.catalog().settings.iter().find(|setting| setting.name == REDIS_VERSION);
    let text = set.map_or(&shared.config.redis_version, |setting| &setting.value);
    let chosen = Some(text).filter(|text| !text.is_empty()).and_then(|text| text.parse().ok());
    chosen.unwrap_or_else(|| RedisVersion::at_level(shared.host.context().level()))
}

/// Returns the Unix time in milliseconds after which a job batch that is named now must not commit.
fn job_batch_expiry(shared: &NodeShared) -> u64 {
    shared.clock.millis_or_wall() + Limit::TimeoutMultipleMs.of(JOB_BATCH_LIFETIME_MS)
}

fn check_size(bytes: usize, bytes_max: u64) -> Result<(), ServiceError> {
    if bytes as u64 <= bytes_max {
        return Ok(());
    }
    let why =
        format!("the request has {bytes} bytes, and this node has memory for {bytes_max}: raise its memory_budget");
    Err(refused(why))
}

fn stopping() -> ServiceError {
    not_ready("it is stopping", Duration::ZERO)
}

/// Wraps the last error of several attempts, one of which may have been applied.
fn unknown(error: &ServiceError) -> ServiceError {
    if matches!(error, ServiceError::DeadlineExceeded { outcome: Outcome::Unknown, .. }) {
        return error.clone();
    }
    ServiceError::DeadlineExceeded { stage: format!("propose ({error})"), outcome: Outcome::Unknown }
}
