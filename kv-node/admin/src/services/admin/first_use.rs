//! Creates the keyspace that a Redis or etcd client uses for the first time, with the node's own permissions.

use kv_node_state::router::creating;
use kv_node_state::security::access::caller::Caller;
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::CreateKeyspaceRequest;
use kv_proto::pb::admin::v1::admin_service_server::AdminService as _;
use tonic::{Request, Status};

use super::AdminApi;

impl AdminApi {
    /// Returns the catalog's refusal, if any, which may only mean that another node created the keyspace first. Fails
    /// until the cluster's initial nodes have joined.
    pub(crate) async fn create_on_first_use(&self, name: &str, etcd: bool) -> Result<Option<Status>, ServiceError> {
        let waiting = || creating("the cluster is waiting for its initial nodes");
        let replicas = self.shared().first_use_replicas().ok_or_else(waiting)?;
        let mut request = Request::new(CreateKeyspaceRequest {
            name: name.to_owned(),
            replicas,
            etcd,
            is_first_use: true,
            ..Default::default()
        });
        request.extensions_mut().insert(Caller::Node);
        Ok(self.create_keyspace(request).await.err())
    }
}
