//! A node's network listeners (gRPC, HTTP, Redis and etcd), and the order of its graceful shutdown.
//!
//! Not here: accepting and limiting connections (`connections`); request handlers (`services`).

#[doc(hidden)]
pub mod fuzzing;
pub mod etcd;
pub mod grpc;
mod compress;
mod gate;
#[cfg(not(feature = "sim"))]
pub mod http;
pub mod redis;
mod decompress;
mod partial_messages;
mod elements;
mod overdue;
mod unsent;

use std::net::IpAddr;

use futures::future::join_all;

use crate::config::Config;
use crate::node::Node;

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
fn is_kept_out(caller: IpAddr, is_secure: bool, config: &Config) -> bool {
    !(is_secure || config.open_to_the_network || caller.to_canonical().is_loopback())
}

/// Returns whether HTTP requests may address this node by a host name.
#[cfg(not(feature = "sim"))]
fn answers_to(shared: &crate::node::NodeShared, host: &str) -> bool {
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
