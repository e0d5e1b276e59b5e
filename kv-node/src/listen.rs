//! A node's network listeners (gRPC, HTTP and Redis), and the order of its graceful shutdown.
//!
//! Not here: accepting and limiting connections (`connections`); request handlers (`services`).

pub mod grpc;
mod compress;
mod gate;
#[cfg(not(kv_sim))]
pub mod http;
#[cfg(not(kv_sim))]
pub mod redis;
mod decompress;
mod overdue;
mod unsent;

use futures::future::join_all;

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
