//! The gRPC services that only other nodes call.
//!
//! Not here: the key-value API (kv-node-serving); administration (kv-node-admin).

pub mod peer;

use std::sync::Arc;

use kv_proto::encoded;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use tonic::service::Routes;

use crate::node::Node;
use crate::unary::add_service;

/// Returns the Raft transport and the service for node-to-node calls.
#[must_use]
pub fn peer_routes(node: &Node) -> Routes {
    let service = encoded::peer_service(peer::PeerApi::new(Arc::clone(node.shared())));
    add_service(Routes::new(node.transport().service()), service, MESSAGE_BYTES_MAX)
}
