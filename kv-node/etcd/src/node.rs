//! The interface between the etcd frontend and its node. kv-node implements it, and tests script it.

use std::time::Duration;

use futures::future::BoxFuture;
use kv_proto::errors::ServiceError;
use kv_proto::etcd::Selection;
use kv_proto::pb::etcd::etcdserverpb::Member;
use kv_proto::pb::etcd::shard::{Call, Reply};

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

/// A node, as the frontend of one keyspace sees it.
#[tonic::async_trait]
pub trait Node: Send + Sync {
    /// Looks the keyspace up in the node's catalog. Fails if it is missing or is no etcd keyspace.
    fn identity(&self) -> Result<Identity, ServiceError>;

    /// Creates the keyspace.
    async fn create_keyspace(&self) -> Result<Identity, ServiceError>;

    /// Makes one attempt at a call that needs no authorization, because an authorized call preceded it.
    async fn follow_up(&self, call: Call, timeout: Duration) -> Result<Reply, ServiceError>;

    /// Returns the keyspace's storage quota.
    fn quota(&self) -> Quota;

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
    async fn call(&self, call: Call, timeout: Duration) -> Result<Reply, ServiceError>;

    /// Returns whether the caller has lost its permission to read these keys.
    fn is_revoked(&self, keys: Selection<'_>) -> bool;
}
