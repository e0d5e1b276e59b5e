//! The client through which a node's monitors read keys of their own cluster.

use kv_client::Client;
use kv_node_state::connections::limits::NODE_AGENT;
use kv_node_state::node::NodeShared;

/// Creates a client with the node's identity. It connects with its first request.
pub(crate) fn create(shared: &NodeShared) -> kv_client::Result<Client> {
    let builder = Client::builder().endpoints([shared.config.advertise.clone()]).user_agent(NODE_AGENT);
    builder.cluster_id(shared.cluster_id()).tls(shared.keyring.connector().clone()).build_lazy()
}
