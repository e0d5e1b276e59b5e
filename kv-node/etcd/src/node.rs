//! The interface between the etcd frontend and its node. kv-node implements it, and tests script it.

use std::io;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::BoxStream;
use kv_proto::errors::ServiceError;
use kv_proto::etcd::Selection;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::etcd::etcdserverpb::Member;
use kv_proto::pb::etcd::shard::{Call, Reply};
use kv_proto::pb::v1::Session;

/// The ids under which a node serves a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Differs if the keyspace is deleted and created again.
    pub keyspace_id: u32,
    /// The `cluster_id` of response headers.
    pub cluster_id: u64,
    /// The node's id.
    pub member_id: u64,
    /// The owner of the keyspace's memory in the node's account.
    pub tenant: u32,
}

/// The storage quota of a keyspace's tenant.
#[derive(Clone, Copy, Debug, Default)]
pub struct Quota {
    /// 0 if there is no quota.
    pub bytes: u64,
    /// Whether puts are refused.
    pub is_exceeded: bool,
}

/// A node's knowledge of a store's leader, from the heartbeats between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leadership {
    /// The leader and a quorum are reachable.
    Present,
    /// Only a read can tell, as during an election or a partial partition.
    Doubtful,
    /// Neither a quorum nor a leader on another node has been reachable for two election timeouts.
    Absent,
}

/// A change of a pin, which keeps a keyspace's old versions beyond its retention.
#[derive(Clone, Copy, Debug)]
pub enum PinChange {
    /// Creates or renews the pin.
    Keep {
        /// The commit timestamp to keep, which must be pinned already, or 0 for the present.
        since: u64,
        /// The time after which the pin expires.
        ttl_ms: u64,
    },
    /// Ends the pin.
    Release,
}

/// A write's number in its node's session. The shard applies only one of the attempts that have this number.
pub struct NumberedWrite {
    /// The session of every attempt.
    pub session: Session,
    /// Dropping it declares the write finished, so that the shard may forget its reply.
    pub pending: Box<dyn Send + Sync>,
}

/// A temporary file that is first written and then read. Dropping it frees its space.
#[tonic::async_trait]
pub trait ScratchFile: Send {
    /// Adds to the end of the file. Fails if the disk is short of space, or after the first read.
    async fn append(&mut self, data: Vec<u8>) -> io::Result<()>;

    /// Returns `length` bytes from `offset`.
    async fn read_at(&mut self, offset: u64, length: usize) -> io::Result<Vec<u8>>;
}

/// A node, as the frontend of one keyspace sees it.
#[tonic::async_trait]
pub trait Node: Send + Sync {
    /// Looks the keyspace up in the node's catalog. Fails if it is missing or is no etcd keyspace.
    fn identity(&self) -> Result<Identity, ServiceError>;

    /// Creates the keyspace.
    async fn create_keyspace(&self) -> Result<Identity, ServiceError>;

    /// Makes one attempt at a call that needs no authorization, because an authorized call preceded it. Fails if the
    /// keyspace's name no longer means `store`.
    async fn follow_up(&self, store: Identity, call: Call, timeout: Duration) -> Result<Reply, ServiceError>;

    /// Numbers the next write. Returns `None` while the cluster's feature level has no sessions for etcd calls.
    fn number_write(&self) -> Option<NumberedWrite>;

    /// Returns whether the node cannot connect to the other nodes, although they reach it. Its clients must use another.
    fn is_cut_off(&self) -> bool;

    /// Returns the keyspace's storage quota.
    fn quota(&self) -> Quota;

    /// Returns the state of the keyspace's leader, without any I/O.
    fn leadership(&self) -> Leadership;

    /// Returns the unit in which the time without a leader is counted.
    fn election_timeout(&self) -> Duration;

    /// Returns the number of keys from which a large deletion is faster than an ordinary one.
    fn large_deletion_keys_min(&self) -> i64 {
        4096
    }

    /// Makes one attempt to change the pin with this id in `store`.
    async fn pin(&self, store: Identity, id: u64, change: PinChange, timeout: Duration) -> Result<(), ServiceError>;

    /// Creates a temporary file, unless the node cannot spare one.
    async fn scratch_file(&self) -> Option<Box<dyn ScratchFile>> {
        None
    }

    /// Lists the nodes that serve the keyspace, with URLs for a client with or without TLS.
    async fn members(&self, uses_tls: bool) -> Vec<Member>;

    /// Runs a task until it ends, panics, or the node stops.
    fn spawn(&self, task: BoxFuture<'static, ()>);

    /// Adds to the gauge of open watches.
    fn count_watches(&self, change: i64);

    /// Counts a watch that fell behind the feed.
    fn count_slow_watch(&self);
}

/// The authenticated sender of a request.
#[tonic::async_trait]
pub trait Caller: Send + Sync {
    /// Makes one attempt at a call, under the caller's permissions and limits.
    async fn call(&self, call: Call, session: Option<Session>, timeout: Duration) -> Result<Reply, ServiceError>;

    /// Checks the caller's credentials, and its permission on these keys or else on any key. Audits a denial as the
    /// action `audit_as`.
    fn check(&self, verb: Verb, keys: Option<Selection<'_>>, audit_as: Option<&str>) -> Result<(), ServiceError>;

    /// Counts one more operation of an authorized request toward the rate limits. If a limit refuses it, returns the
    /// time to wait.
    fn count_operation(&self) -> Option<Duration>;

    /// Returns a stream that has an item whenever the result of [`Caller::check`] may have changed.
    fn access_changes(&self) -> BoxStream<'static, ()>;
}
