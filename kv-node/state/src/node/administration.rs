//! The administrative calls that data requests cause. The request path makes them through this trait, so
//! that neither it nor kv-node-admin is compiled again when the other changes.

use std::sync::Arc;

use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{Keyspace, UpdateSettingsRequest};
use tokio::time::Instant;
use tonic::{Request, Status};

use crate::security::audit::actor::Actor;

/// The administrative services of a node `N`. Each call is given the node, so the node can hold an implementation
/// without a reference cycle. `N` is always `NodeShared`, whose module imports this one.
#[tonic::async_trait]
pub trait Administration<N>: Send + Sync {
    /// Creates a keyspace with the node's own permissions. Returns the catalog's refusal, if any, which may only mean
    /// that another node created the keyspace first. Fails until the cluster's initial nodes have joined.
    async fn create_on_first_use(&self, node: Arc<N>, name: &str, etcd: bool) -> Result<Option<Status>, ServiceError>;

    /// Gives a keyspace that has never had a retention the one for consumer groups, in the name of `actor`, and waits
    /// until all its shards keep history.
    async fn retain_for_consumers(
        &self,
        node: Arc<N>,
        keyspace: &Keyspace,
        actor: Actor,
        until: Instant,
    ) -> Result<(), ServiceError>;

    /// Changes cluster settings for the request's caller.
    async fn update_settings(&self, node: Arc<N>, request: Request<UpdateSettingsRequest>) -> Result<(), Status>;
}
