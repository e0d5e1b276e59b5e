//! The node's gRPC services. Each handler decodes a request, calls the layer below and encodes the response.
//!
//! Not here: request logic (`serve`, `catalog`); listeners and middleware (`listen`).

pub mod kv;

pub mod pipeline;

pub mod receipts;

pub mod access;

pub mod activity;
mod query_stats;
pub mod admin;

pub mod peer;

pub mod malformed;

use std::sync::Arc;

use kv_proto::encoded;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use tonic::service::Routes;

use crate::node::Node;
use crate::unary::{SMALL_REQUEST_BYTES_MAX, add_service};

/// Returns all services except the key-value API: administration, node-to-node calls and the Raft transport.
#[must_use]
pub fn node_routes(node: &Node) -> Routes {
    let shared = || Arc::clone(node.shared());
    let admin = || admin::AdminApi::new(shared());
    let services = [
        (encoded::admin_service(admin()), MESSAGE_BYTES_MAX),
        (encoded::access_service(access::AccessApi::new(admin())), SMALL_REQUEST_BYTES_MAX),
        (encoded::settings_service(admin()), SMALL_REQUEST_BYTES_MAX),
        (encoded::alert_service(admin()), SMALL_REQUEST_BYTES_MAX),
        (encoded::activity_service(activity::ActivityApi(shared())), SMALL_REQUEST_BYTES_MAX),
        (encoded::peer_service(peer::PeerApi::new(shared())), MESSAGE_BYTES_MAX),
    ];
    let routes = Routes::new(node.transport().service());
    services.into_iter().fold(routes, |routes, (service, limit)| add_service(routes, service, limit))
}
