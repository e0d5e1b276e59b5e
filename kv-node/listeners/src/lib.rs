//! A node's gRPC and HTTP servers with their middleware, and the order of its graceful shutdown.
//!
//! May use: kv-node-state and the layers below it. Services arrive as routes, and servers return boxed futures, so a
//! change of a request handler does not compile hyper's and axum's generic code again (docs/adr/0008).
//!
//! Not here: accepting and limiting connections (kv-node-state); request handlers (kv-node-serving, kv-node-admin).

#[doc(hidden)]
pub mod fuzzing;
#[cfg(not(feature = "sim"))]
pub mod http;
pub mod http1;
pub mod grpc;
mod compress;
pub mod gate;
pub mod decompress;
pub mod streaming;
mod partial_messages;
mod elements;
mod overdue;
pub mod unsent;
pub mod receipts;
pub mod malformed;

use std::net::IpAddr;

use futures::future::join_all;
use kv_node_base::config::Config;
use kv_node_state::node::Node;

/// A running server for one protocol.
#[tonic::async_trait]
pub trait Listener: Send + Sync {
    /// Stops accepting connections. Requests on open connections are still served.
    async fn stop_accepting(&self) {}

    /// Closes long-lived connections and streams once their pending requests have completed.
    async fn drain(&self) {}

    /// Closes all connections.
    async fn close(&self);
}

/// Returns whether a remote client of an insecure cluster must be rejected. The HTTP port may be exposed more widely
/// than gRPC just for metrics, and operators do not expect an unauthenticated Redis or etcd port on the network.
pub fn is_kept_out(caller: IpAddr, is_secure: bool, config: &Config) -> bool {
    !(is_secure || config.open_to_the_network || caller.to_canonical().is_loopback())
}

/// Returns whether HTTP requests may address this node by a host name.
#[cfg(not(feature = "sim"))]
pub fn answers_to(shared: &kv_node_state::node::NodeShared, host: &str) -> bool {
    let config = &shared.config;
    let own =
        [&config.http_advertise, &config.advertise].into_iter().filter_map(|address| Some(address.rsplit_once(':')?.0));
    // DNS rebinding gains a web page nothing in a secure cluster, because the page has no credentials.
    shared.view.load().access().is_required()
        || own.chain(config.http_hosts.iter().map(String::as_str)).any(|name| name.eq_ignore_ascii_case(host))
}

/// Shuts down a node and its listeners gracefully. Leadership is transferred while requests are still accepted, so that
/// they can be forwarded.
///
/// Listeners close in the given order. Put the health endpoint last, because clients may take seconds to leave the
/// others.
pub async fn stop(node: Node, listeners: &[&dyn Listener]) {
    join_all(listeners.iter().map(|listener| listener.stop_accepting())).await;
    node.hand_over().await;
    join_all(listeners.iter().map(|listener| listener.drain())).await;
    node.shutdown().await;
    for listener in listeners {
        listener.close().await;
    }
}
