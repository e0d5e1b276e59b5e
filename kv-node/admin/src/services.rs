//! The node's administrative gRPC services. Each handler decodes a request, calls the layer below and encodes the
//! response.
//!
//! Not here: deciding on catalog edits (kv-node-planner); listeners and middleware (kv-node-listeners).

mod frontends;
pub mod access;
pub mod activity;
mod query_stats;
pub mod admin;

use std::sync::Arc;

use kv_node_state::node::Node;
use kv_node_state::services::peer_routes;
use kv_node_state::unary::{SMALL_REQUEST_BYTES_MAX, add_service};
use kv_proto::encoded;
use kv_proto::limits::MESSAGE_BYTES_MAX;
use tonic::service::Routes;

pub use self::frontends::FrontendCalls;

/// Returns all services except the key-value API: administration, node-to-node calls and the Raft transport.
#[must_use]
pub fn node_routes(node: &Node) -> Routes {
    let shared = || Arc::clone(node.shared());
    let admin = || admin::AdminApi::new(shared());
    let services = [
        (encoded::admin_service(admin()), MESSAGE_BYTES_MAX),
        (encoded::access_service(access::AccessApi::new(admin())), SMALL_REQUEST_BYTES_MAX),
        (encoded::settings_service(admin()), SMALL_REQUEST_BYTES_MAX),
        (encoded::disk_service(admin()), SMALL_REQUEST_BYTES_MAX),
        (encoded::alert_service(admin()), SMALL_REQUEST_BYTES_MAX),
        (encoded::activity_service(activity::ActivityApi(shared())), SMALL_REQUEST_BYTES_MAX),
    ];
    let routes = peer_routes(node);
    services.into_iter().fold(routes, |routes, (service, limit)| add_service(routes, service, limit))
}
