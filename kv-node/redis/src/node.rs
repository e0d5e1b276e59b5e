//! The traits through which the Redis frontend uses its node, so that it can be tested without a cluster.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _};
use kv_memory::{Account, Owner};
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::pb::redis::v1::{Job, RelayRequest, RelayResponse, Rights};
use kv_proto::slot::Slot;
use kv_values::round::JobResponse;
use kv_values::version::RedisVersion;
use tokio::sync::oneshot;

/// Receives the results of jobs that were submitted together. An error applies to all of them, and its outcome states
/// whether they may have been applied. A retryable error is reported only after their queue has made no progress for ten
/// seconds. A dropped sender means that the outcome is unknown.
pub type PendingJobs = oneshot::Receiver<Result<Responses, ServiceError>>;

/// The responses to jobs that were submitted together. Large responses arrive in parts, so that a connection can
/// withdraw the remaining jobs before their responses exhaust the memory.
#[derive(Debug)]
pub struct Responses {
    /// The responses to the first jobs, in order. Never empty.
    pub first: Vec<JobResponse>,
    /// Receives the results of the remaining jobs, if there are any.
    pub rest: Option<PendingJobs>,
}

impl Responses {
    /// Returns the response to a job that was submitted alone.
    pub(crate) fn into_single(mut self) -> JobResponse {
        self.first.pop().expect("responses are never empty")
    }
}

/// Identifies a shard queue. Jobs in one queue are evaluated in submission order; there is no order between queues.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardQueueId {
    /// The database number, as in SELECT.
    pub database: u32,
    /// The shard whose leader evaluates the jobs, if there is one.
    pub shard: QueueShard,
    /// Selects the shard's second queue, whose jobs usually bypass its execution rounds.
    pub only_reads: bool,
}

impl ShardQueueId {
    /// Returns the queue of a shard that accepts all jobs.
    #[must_use]
    pub fn new(database: u32, shard: QueueShard) -> Self {
        Self { database, shard, only_reads: false }
    }
}

/// The shard of a queue. Without a shard, jobs are evaluated on the node that received them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum QueueShard {
    /// There is no queue: each job is evaluated on its own, unordered with respect to all others.
    Unqueued,
    /// The database does not exist yet. Its jobs wait in this queue while it is created.
    NewDatabase,
    /// The shard that holds each job's first key.
    Shard(ShardId),
    /// The jobs belong to any shards of the database, and commit together.
    CrossShard,
}

impl QueueShard {
    /// Returns the shard's ID, if the queue belongs to one shard.
    #[must_use]
    pub fn id(self) -> Option<ShardId> {
        if let Self::Shard(id) = self { Some(id) } else { None }
    }

    /// Returns whether jobs wait in a queue, and therefore keep their order.
    #[must_use]
    pub fn is_queued(self) -> bool {
        self != Self::Unqueued
    }

    /// Decodes the `shard_id` of an `EvaluateRequest`.
    #[must_use]
    pub fn from_wire(shard_id: u64) -> Self {
        match shard_id {
            0 => Self::NewDatabase,
            u64::MAX => Self::CrossShard,
            id => Self::Shard(ShardId(id)),
        }
    }

    /// Encodes the `shard_id` of an `EvaluateRequest`. No shard has the ID 0 or `u64::MAX`.
    #[must_use]
    pub fn to_wire(self) -> u64 {
        match self {
            Self::Unqueued | Self::NewDatabase => 0,
            Self::Shard(id) => id.0,
            Self::CrossShard => u64::MAX,
        }
    }
}

/// The result of one of [`Node::flush_steps`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FlushStep {
    /// The frontend must delete these keys before it takes the next step.
    Named(Vec<Bytes>),
    /// The node has deleted this many keys.
    Deleted(u64),
}

/// The node that the frontend runs on.
#[tonic::async_trait]
pub trait Node: Send + Sync {
    /// Returns the queue for jobs whose first key is in `slot`.
    fn queue_id(&self, database: u32, slot: Slot) -> ShardQueueId;

    /// Returns the slots for which [`Self::queue_id`] currently returns this shard, or only a part of them.
    fn slots_of(&self, _shard: ShardId) -> Range<u16> {
        0..0
    }

    /// Returns a queue whose jobs commit together across shards, or `None` if that is not possible, for example because
    /// the node does not trust its clock.
    fn cross_shard_queue(&self, database: u32) -> Option<ShardQueueId>;

    /// Returns whether the cross-shard queue can read all shards of a database from this node's own replicas.
    fn reads_all_shards(&self, _database: u32) -> bool {
        false
    }

    /// Returns the queue for a write with keys in these slots, if such writes have recently conflicted.
    fn contended_queue(&self, _database: u32, _slots: &mut dyn Iterator<Item = Slot>) -> Option<ShardQueueId> {
        None
    }

    /// Evaluates and commits a job at most once, or evaluates several jobs of one connection that only read. A job may
    /// access any key of its database, regardless of its queue.
    fn submit(&self, queue_id: ShardQueueId, jobs: Vec<Job>) -> PendingJobs;

    /// Deletes keys of a database in bulk for an admitted FLUSHDB, one step for each item that is polled. Any number of
    /// keys may remain at the end.
    fn flush_steps(&self, _database: u32, _admitted: &Job) -> BoxStream<'static, Result<FlushStep, ServiceError>> {
        stream::empty().boxed()
    }

    /// Watches a key. The stream yields once the watch has started, then whenever the key may have changed. It ends if
    /// the watch fails.
    fn changes(&self, database: u32, key: &Bytes) -> BoxStream<'static, ()>;

    /// Watches a database, which is first created if it is missing and `creates` is set. The stream yields an empty list
    /// once the watch has started, then every key that is written or expires. It ends rather than skip a change.
    fn changed_keys(&self, database: u32, creates: bool) -> BoxStream<'static, Vec<Bytes>>;

    /// Returns the other nodes that are currently reachable.
    fn reachable_nodes(&self) -> Vec<u64>;

    /// Returns false for a peer that has just stopped, or that is out of service, as with a hung disk.
    fn is_in_service(&self, _node: u64) -> bool {
        true
    }

    /// Returns whether this node cannot connect to its peers, although they reach it. Its clients must use another node.
    fn is_cut_off(&self) -> bool {
        false
    }

    /// Returns whether a shard is known to lack a leader or a quorum.
    fn is_leaderless(&self, _shard: ShardId) -> bool {
        false
    }

    /// Returns the other nodes that are reachable or were a few seconds ago, because either side may only have stalled.
    fn recently_reachable(&self) -> Vec<u64>;

    /// Calls another node's frontend. Returns `None` if it does not respond within two seconds.
    async fn relay(&self, node: u64, request: RelayRequest) -> Option<RelayResponse>;

    /// Returns the slot map of database 0, sorted and without gaps. Creates the database if necessary.
    async fn slots(&self) -> Result<Vec<ShardSlots>, ServiceError>;

    /// Like [`Self::slots`], but returns no slots if the database does not exist.
    fn known_slots(&self) -> Vec<ShardSlots> {
        Vec::new()
    }

    /// Returns whether an earlier process of this node may have given slot maps to clients.
    fn has_lost_slot_maps(&self) -> bool {
        false
    }

    /// Returns all other nodes of the catalog, including those that have left the cluster.
    fn other_nodes(&self) -> Vec<u64> {
        self.recently_reachable()
    }

    /// Returns the last known leader of a slot of database 0, unless it seems to have failed.
    fn leader(&self, slot: Slot) -> Option<u64>;

    /// Returns whether a shard of a database seems to have no live leader.
    fn lacks_leader(&self, _database: u32) -> bool {
        false
    }

    /// Returns the numbers of the databases that exist.
    fn databases(&self) -> Vec<u32>;

    /// Returns the id of a database's keyspace, or 0 if it does not exist.
    fn keyspace_id(&self, _database: u32) -> u32 {
        0
    }

    /// Returns whether a database refuses all writes, because it follows another cluster or is being switched over.
    fn is_standby(&self, _database: u32) -> bool {
        false
    }

    /// Returns the values that INFO and CONFIG GET report. It must do no I/O, because logins call it too.
    fn node_info(&self) -> NodeInfo;

    /// Measures the resident memory of the process.
    fn resident_bytes(&self) -> u64 {
        0
    }

    /// Measures the CPU time of the process.
    fn cpu_time(&self) -> CpuTime {
        CpuTime::default()
    }

    /// Returns the version that INFO and HELLO announce.
    fn redis_version(&self) -> RedisVersion {
        RedisVersion::default()
    }

    /// Returns whether Sentinel clients should use this node.
    fn availability(&self) -> Availability {
        if self.node_info().is_ready { Availability::Available } else { Availability::Unavailable }
    }

    /// Returns the node's memory account.
    fn memory(&self) -> &Account;

    /// Returns the size above which a request or transaction is refused, because the node has too little memory.
    fn request_bytes_max(&self) -> usize {
        usize::MAX
    }

    /// Returns whether so many jobs are in flight that a pipeline should wait for its own before it submits more.
    fn is_congested(&self) -> bool {
        false
    }

    /// Calls `work` once on this thread, while the node's other tasks continue on another.
    fn run_blocking(&self, work: &mut dyn FnMut()) {
        work();
    }

    /// Wraps a task so that a panic ends only that task. The result is false if the task panicked.
    fn contain(&self, task: BoxFuture<'static, ()>) -> BoxFuture<'static, bool> {
        task.map(|()| true).boxed()
    }
}

/// Whether Sentinel clients should use a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Availability {
    /// The node is ready and in contact with a majority.
    Available,
    /// The node is ready, but drains or has just lost contact. Clients should use it only if no other is available.
    Fallback,
    /// The node is not ready, or is cut off from the majority.
    Unavailable,
}

/// The authentication state of a connection.
#[tonic::async_trait]
pub trait Caller: Send + Sync {
    /// Authenticates the connection. `secret` is the user's password, or an API key or token with `user` set to its
    /// owner or to `default`.
    async fn log_in(&self, user: &str, secret: &str) -> Result<Arc<dyn Caller>, ServiceError>;

    /// Returns the caller's current identity, or `Unauthenticated` if it must log in first.
    fn identity(&self) -> Result<Identity, ServiceError>;

    /// Returns the caller's current permissions in a database, or `None` if it is unrestricted. Fails if it has none or
    /// must log in first.
    fn permissions(&self, database: u32) -> Result<Option<Rights>, ServiceError>;

    /// Attaches the caller's current permissions to a job, and the identity of the keyspace to which they apply.
    fn authorize(&self, database: u32, job: &mut Job) -> Result<(), ServiceError> {
        job.rights = self.permissions(database)?;
        Ok(())
    }

    /// Charges an authorized job to the tenant's quotas and records it in the audit log, if the keyspace's policy
    /// requires that.
    fn admit(&self, database: u32, job: &mut Job) -> Result<(), ServiceError>;

    /// Returns the owner of the memory that the connection holds while it uses a database.
    fn owner(&self, _database: u32) -> Owner {
        Owner::default()
    }

    /// Identifies the data of a database: the ID changes when the database is recreated. `None` if the database does not
    /// exist, or its tenant was erased.
    fn keyspace_id(&self, _database: u32) -> Option<u32> {
        None
    }

    /// Records in the audit log, if the node has one, that a command was denied with this error.
    fn audit_denial(&self, _database: u32, _command: &str, _error: &str) {}

    /// Records that a command shows values of a database without a job. Returns whether the database audits reads.
    fn audit_read(&self, _database: u32, _command: &str) -> bool {
        false
    }

    /// Returns all users with their permissions in a database, if the caller has the manage permission.
    fn users(&self, database: u32) -> Result<Vec<UserPermissions>, ServiceError>;

    /// Sets `notify-keyspace-events` on all nodes, if the caller has permission.
    async fn set_notifications(&self, flags: &str) -> Result<(), ServiceError>;
}

/// A caller's user and cluster-wide permissions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Identity {
    /// The user name; `default` in an insecure cluster.
    pub user: String,
    /// Identifies the user, because a token's subject may have the name of another user. 0 for a caller that is no
    /// user.
    pub user_id: u64,
    /// The names of the user's roles.
    pub roles: Vec<String>,
    /// Whether the user may see other clients, the slow log and settings.
    pub may_observe: bool,
    /// Whether the user may close other clients' connections and reset statistics.
    pub may_operate: bool,
}

/// A user and its permissions in one database.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct UserPermissions {
    /// The user name.
    pub name: String,
    /// The key prefixes that the user may read.
    pub read: BTreeSet<Bytes>,
    /// The key prefixes that the user may write.
    pub write: BTreeSet<Bytes>,
    /// Whether the user has the observe, operate and manage permissions.
    pub is_admin: bool,
}

/// The hash slots of one shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardSlots {
    /// The slot range.
    pub slots: RangeInclusive<u16>,
    /// The nodes that have a replica, starting with the current or last leader.
    pub nodes: Vec<u64>,
}

/// The CPU time that a process has used.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuTime {
    /// In user mode.
    pub user_seconds: f64,
    /// In the kernel.
    pub system_seconds: f64,
}

/// Node properties for INFO and CONFIG GET.
#[derive(Clone, Debug, Default)]
pub struct NodeInfo {
    /// The node ID.
    pub node: u64,
    /// The cluster ID.
    pub cluster: String,
    /// The build version.
    pub version: String,
    /// The time since the node started.
    pub uptime: Duration,
    /// The address for standalone clients, if enabled.
    pub listen: Option<SocketAddr>,
    /// The address advertised to cluster clients, or empty if the cluster port is disabled.
    pub cluster_address: String,
    /// The host of the node's advertised address.
    pub host: String,
    /// The service names that SENTINEL reports.
    pub sentinel_names: Vec<String>,
    /// Whether the node passes its readiness checks.
    pub is_ready: bool,
    /// Whether clients must authenticate.
    pub is_secure: bool,
    /// The replication factor of database 0, or the default if it does not exist yet.
    pub replicas: u32,
    /// The memory budget in bytes.
    pub memory_budget: u64,
    /// The memory of the machine, or the limit of the container if that is lower, in bytes.
    pub system_memory: Option<u64>,
    /// The limit on concurrent connections.
    pub connections_max: u32,
    /// The slow log threshold.
    pub slow: Duration,
    /// The value of `notify-keyspace-events`.
    pub notifications: String,
}
