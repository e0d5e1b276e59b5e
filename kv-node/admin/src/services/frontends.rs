//! Serves the administrative calls of the request path and its frontends, which do not depend on this crate.

use std::sync::Arc;

use kv_node_state::node::NodeShared;
use kv_node_state::node::administration::Administration;
use kv_node_state::security::audit::actor::Actor;
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::settings_service_server::SettingsService as _;
use kv_proto::pb::admin::v1::{Keyspace, UpdateSettingsRequest};
use tokio::time::Instant;
use tonic::{Request, Status};

use super::admin::AdminApi;

/// The implementation of [`Administration`] that a node starts with.
#[derive(Clone, Copy, Debug)]
pub struct FrontendCalls;

#[tonic::async_trait]
impl Administration<NodeShared> for FrontendCalls {
    async fn create_on_first_use(
        &self,
        node: Arc<NodeShared>,
        name: &str,
        etcd: bool,
    ) -> Result<Option<Status>, ServiceError> {
        AdminApi::new(node).create_on_first_use(name, etcd).await
    }

    async fn retain_for_consumers(
        &self,
        node: Arc<NodeShared>,
        keyspace: &Keyspace,
        actor: Actor,
        until: Instant,
    ) -> Result<(), ServiceError> {
        AdminApi::new(node).retain_for_consumers(keyspace, actor, until).await
    }

    async fn update_settings(
        &self,
        node: Arc<NodeShared>,
        request: Request<UpdateSettingsRequest>,
    ) -> Result<(), Status> {
        AdminApi::new(node).update_settings(request).await.map(drop)
    }
}
