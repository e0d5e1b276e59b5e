//! The entry point of the Redis frontend, for client connections and for pub/sub messages from other nodes.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use kv_proto::pb::redis::v1::{Publication, RelayRequest, RelayResponse};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::awaited::Location;
use crate::client::{Addresses, Port};
use crate::connection::{self, Stream};
use crate::node::{Caller, Node};
use crate::session::FrontendState;

/// A node's Redis frontend. It exists even without a Redis port, because the gRPC method `Execute` publishes through
/// it.
pub struct Frontend(Arc<FrontendState>);

impl Frontend {
    /// Creates a frontend whose tasks run on `tasks`. Once `stop` is cancelled, connections finish the requests that
    /// they have received and close, and the tasks end.
    #[must_use]
    pub fn new(node: Arc<dyn Node>, tasks: TaskTracker, stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self(Arc::new(FrontendState::new(node, tasks, stop, crate::commands::all().len()))))
    }

    /// Serves a connection until it closes. The first address is the remote one, and the second the local one.
    pub fn serve(
        self: Arc<Self>,
        stream: Box<dyn Stream>,
        (port, (remote, local)): (Port, (SocketAddr, SocketAddr)),
        caller: Arc<dyn Caller>,
    ) -> BoxFuture<'static, ()> {
        let connection = connection::serve(stream, self.0.enter(port, Addresses { remote, local }, caller));
        // A panic closes the connection, whose replies can no longer be trusted.
        self.0.node.contain(self.0.arrivals.track(connection.boxed())).map(drop).boxed()
    }

    /// Records the changes of the slot map until the frontend stops. Call it once, if the node has a cluster port.
    pub fn track_slot_maps(&self) {
        let state = Arc::clone(&self.0);
        let track = async move {
            state.stop.run_until_cancelled(state.slot_maps.track()).await;
        };
        self.0.tasks.spawn(self.0.node.contain(track.boxed()));
    }

    /// Sends messages to subscribers on all nodes, in order, without waiting for delivery.
    pub fn publish(&self, publications: Vec<Publication>) {
        self.0.publish(publications);
    }

    /// Counts a connection that was refused instead of being served.
    pub fn count_rejected_connection(&self) {
        self.0.stats.rejected_connections.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts expired Redis keys that this node has removed as the leader of their shard.
    pub fn count_expired_keys(&self, keys: usize) {
        self.0.stats.expired_keys.fetch_add(keys as u64, Ordering::Relaxed);
    }

    /// Sends Sentinel clients to another node. Call it before the ports close.
    pub async fn announce_shutdown(&self) {
        self.0.failover.leave(&self.0.channels).await;
    }

    /// Handles a relay request from another node's frontend.
    pub async fn handle_relay(&self, request: RelayRequest) -> RelayResponse {
        self.0.awaited.record(Location::Peer(request.node_id), &request.awaited_keys);
        let unawaited_keys =
            if request.ready_keys.is_empty() { Vec::new() } else { self.0.waits.serve(&request.ready_keys).await };
        if !request.publications.is_empty() {
            self.0.arrivals.barrier().await;
        }
        let FrontendState { channels, relay, .. } = &*self.0;
        RelayResponse {
            receivers: request.publications.iter().map(|message| self.0.deliver(message)).collect(),
            subscriptions: if request.asks_subscriptions { channels.subscriptions() } else { Vec::new() },
            cluster_address: relay.own_address(),
            unawaited_keys,
            assigned_slots: request.slot_query.and_then(|query| self.0.slot_maps.answer(&query)),
            ..self.0.failover.status(&request)
        }
    }
}
