//! The node's gRPC services. Each handler decodes a request, calls the layer below and encodes the response.
//!
//! Not here: request logic (`serve`, `catalog`); listeners and middleware (`listen`).

pub mod kv;

pub mod pipeline;

pub mod access;

pub mod activity;
mod query_stats;
pub mod admin;

pub mod peer;

pub mod malformed;

use std::sync::Arc;

use kv_proto::limits::MESSAGE_BYTES_MAX;
use kv_proto::pb::access::v1::access_service_server::AccessServiceServer;
use kv_proto::pb::admin::v1::activity_service_server::ActivityServiceServer;
use kv_proto::pb::admin::v1::admin_service_server::AdminServiceServer;
use kv_proto::pb::admin::v1::settings_service_server::SettingsServiceServer;
use kv_proto::pb::raft::v1::peer_service_server::PeerServiceServer;
use tonic::service::Routes;

use crate::node::Node;

/// Returns all services except the key-value API: administration, node-to-node calls and the Raft transport.
#[must_use]
pub fn node_routes(node: &Node) -> Routes {
    let admin = admin::AdminApi::new(Arc::clone(node.shared()));
    let access = access::AccessApi::new(admin::AdminApi::new(Arc::clone(node.shared())));
    let peer = peer::PeerApi::new(Arc::clone(node.shared()));
    Routes::new(AdminServiceServer::new(admin).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .add_service(AccessServiceServer::new(access))
        .add_service(SettingsServiceServer::new(admin::AdminApi::new(Arc::clone(node.shared()))))
        .add_service(ActivityServiceServer::new(activity::ActivityApi(Arc::clone(node.shared()))))
        .add_service(PeerServiceServer::new(peer).max_decoding_message_size(MESSAGE_BYTES_MAX))
        .add_service(node.transport().service())
}
