//! Raft messages of all shards between two nodes, over one long-lived stream per ordered node pair.
//!
//! A node sends requests on the stream it opened and gets the answers on the same stream. A message carries whatever
//! frames wait at that moment, of whichever shards; no frame ever waits to be joined by more (what nobody waits for may wait before it
//! becomes one: appends). Snapshots have connections of their own, so that they never stand before a heartbeat.
//!
//! Invariants: every queue is bounded, and a full one fails the new call, so a peer that hangs costs its own link's
//! memory and no other peer's time; frames of one shard to one peer keep their order; a stream of another cluster,
//! for another node, of an unknown format or of a process that is not its node is refused before any frame is read; every
//! call ends within its time.
//!
//! Not here: what a frame means to a replica (replica, inbound); which nodes there are (kv-node, directory).

mod service;

mod network;

mod appends;

mod deferral;

mod snapshot;

mod link;

mod handshake;

mod registry;

mod peers;

mod starts;

mod messages;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use kv_net::tls::connector::Connector;
use kv_proto::ids::NodeId;
use kv_proto::levels::FIRST;
use kv_proto::limits::{BATCH_BYTES_MAX, MESSAGE_BYTES_MAX};
use kv_proto::pb::raft::v1::transport_service_server::TransportServiceServer;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::handshake::Refused;
pub(crate) use self::link::CallError;
pub(crate) use self::messages::{
    Checked, Hibernate, decode_agreement, decode_append, decode_checked, decode_hibernate, decode_index,
    decode_transfer, decode_transferred, decode_vote_alone, decode_vote_request, encode_agreement, encode_appended,
    encode_checked, encode_hibernate, encode_index, encode_transfer, encode_transferred, encode_vote_alone,
    encode_vote_response,
};
#[cfg(test)]
pub(crate) use self::messages::{decode_vote_response, encode_vote_request};
pub(crate) use self::network::{Network, Outbound, ReplicaAddress};
pub use self::peers::{Alive, PeerState};
pub use self::registry::Registry;
pub(crate) use self::registry::{Inbound, Origin};
pub use self::service::Service;
pub use self::starts::{GIVEN_UP, Memory, Past};

use self::handshake::RefusedLately;
use self::link::Link;
use self::peers::Peers;
use self::snapshot::Transfers;
use self::starts::Starts;
use crate::clock::{Clock, ClockSample};
use crate::failure::Failure;
use crate::metrics::RaftMetrics;
use crate::timing::Timing;

/// What this node speaks; a peer refuses what it does not know.
pub const TRANSPORT_FORMAT: u32 = 1;

/// A message is sent once its frames reach this size: large enough that the cost of a message does not count, small
/// enough that the heartbeats behind it do not wait long.
pub(crate) const MESSAGE_BYTES_TARGET: usize = 1 << 20;

/// Largest message either way: one frame that begins below the target and holds a largest append request, which is
/// one full read of the log or one largest batch.
pub(crate) const TRANSPORT_MESSAGE_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;

/// What may be on its way to a node over one stream: HTTP/2 lets no more pass in a round trip. An endpoint's window limits what it
/// receives, so this is for the server that other nodes call. As much is on its way to one replica, and TCP lets hardly more pass.
pub const STREAM_WINDOW_BYTES: u32 = 8 << 20;

const _: () = assert!(MESSAGE_BYTES_TARGET + BATCH_BYTES_MAX + (4 << 20) < TRANSPORT_MESSAGE_BYTES_MAX);

/// Where nodes are.
pub trait Directory: Send + Sync + 'static {
    /// `host:port` of a node's gRPC door; None if the node is not known.
    fn address(&self, node: NodeId) -> Option<String>;

    /// A node said that it is reached here.
    fn found(&self, _node: NodeId, _address: &str) {}
}

/// Who this node is and how fast it must be.
#[derive(Clone, Debug)]
pub struct TransportConfig {
    /// Streams of other clusters are refused.
    pub cluster_id: String,
    /// This node.
    pub node: NodeId,
    /// Where others reach this node; empty if it does not tell.
    pub address: String,
    /// Identifies this process start: a random number, or the start time.
    pub incarnation: u64,
    /// What came before it.
    pub past: Past,
    /// The newest feature level that this process knows.
    pub known_level: u32,
    /// Heartbeats and time limits.
    pub timing: Timing,
    /// What secures links.
    pub tls: Connector,
}

/// The node's end of all links; clones share it.
#[derive(Clone)]
pub struct Transport {
    inner: Arc<Inner>,
}

pub(crate) struct Inner {
    config: TransportConfig,
    directory: Arc<dyn Directory>,
    registry: Registry,
    clock: Clock,
    metrics: Arc<RaftMetrics>,
    peers: Peers,
    starts: Starts,
    refused: RefusedLately,
    /// What is known of other nodes' starts is kept at once.
    keep_now: Notify,
    /// Why peers do not take this process for its node, once they said so.
    outcast: Failure,
    links: Mutex<HashMap<NodeId, Arc<Link>>>,
    snapshots: Transfers,
    /// Whether this node's disk is nearly full, which its peers are told.
    full: AtomicBool,
    /// The cluster's feature level, as far as this node knows.
    level: AtomicU32,
    tasks: TaskTracker,
    cancel: CancellationToken,
}

impl Transport {
    /// Opens no link yet: that happens when a node is named by [`Transport::set_members`] or first written to.
    #[must_use]
    pub fn new(
        mut config: TransportConfig,
        directory: Arc<dyn Directory>,
        registry: Registry,
        clock: Clock,
        metrics: Arc<RaftMetrics>,
    ) -> Self {
        let inner = Arc::new(Inner {
            snapshots: Transfers::new(&config.timing),
            starts: Starts::new(std::mem::take(&mut config.past)),
            config,
            directory,
            registry,
            clock,
            metrics,
            peers: Peers::new(),
            refused: RefusedLately::default(),
            keep_now: Notify::new(),
            outcast: Failure::default(),
            links: Mutex::default(),
            full: AtomicBool::new(false),
            level: AtomicU32::new(FIRST),
            tasks: TaskTracker::new(),
            cancel: CancellationToken::new(),
        });
        inner.tasks.spawn(sweep(Arc::clone(&inner)));
        inner.tasks.spawn(handshake::remember(Arc::clone(&inner)));
        Self { inner }
    }

    /// The service other nodes call; to be added to the node's gRPC server.
    #[must_use]
    pub fn service(&self) -> TransportServiceServer<Service> {
        TransportServiceServer::new(Service::new(Arc::clone(&self.inner)))
            .max_decoding_message_size(TRANSPORT_MESSAGE_BYTES_MAX)
            .max_encoding_message_size(TRANSPORT_MESSAGE_BYTES_MAX)
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.inner.config.node
    }

    /// The replicas messages are delivered to.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.inner.registry
    }

    /// Keeps links to exactly these nodes; this node itself is left out.
    pub fn set_members(&self, nodes: impl IntoIterator<Item = NodeId>) {
        let wanted: std::collections::BTreeSet<NodeId> =
            nodes.into_iter().filter(|node| *node != self.node()).collect();
        let mut gone = Vec::new();
        self.inner.links.lock().retain(|node, link| {
            let keep = wanted.contains(node);
            if !keep {
                link.close();
                gone.push(*node);
            }
            keep
        });
        for node in gone {
            self.inner.peers.forget(node);
        }
        for node in wanted {
            self.inner.link(node);
        }
    }

    /// All nodes this one heard of, in order of their id.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerState> {
        self.inner.peers.states()
    }

    /// How long ago anything came from a node.
    #[must_use]
    pub fn last_heard(&self, node: NodeId) -> Option<Duration> {
        self.inner.peers.last_heard(node)
    }

    /// The longest way to a living node and back; zero until one was measured.
    #[must_use]
    pub fn farthest(&self) -> Duration {
        self.inner.peers.farthest()
    }

    /// Whether a node was heard of lately; this node always is.
    #[must_use]
    pub fn alive(&self, node: NodeId) -> bool {
        node == self.node() || self.last_heard(node).is_some_and(|heard| heard <= self.inner.config.timing.silence())
    }

    /// Whether a node is alive and has room on its disk, as far as it said.
    #[must_use]
    pub fn has_room(&self, node: NodeId) -> bool {
        let is_full = if node == self.node() { self.inner.is_full() } else { self.inner.peers.is_full(node) };
        !is_full && self.alive(node)
    }

    /// Whether a node's clock is further from ours than those of leaders may be, unless most living nodes say that ours is off.
    pub(crate) fn is_clock_off(&self, node: NodeId) -> bool {
        self.inner.peers.is_clock_off(node, self.inner.clock.apart_max_ms(), self.inner.config.timing.silence())
    }

    /// The peers' clocks, as far as they were measured within `age_max`.
    #[must_use]
    pub fn clock_samples(&self, age_max: Duration) -> Vec<ClockSample> {
        self.inner.peers.clock_samples(age_max)
    }

    /// Tells whenever this node's clock was compared with that of another process for the first time.
    #[must_use]
    pub fn watch_clocks(&self) -> watch::Receiver<()> {
        self.inner.peers.watch_compared()
    }

    pub(crate) fn set_snapshot_rate(&self, bytes_per_second: u64) {
        self.inner.snapshots.set_rate(bytes_per_second);
    }

    /// Tells the peers, with the next heartbeat, whether this node's disk is nearly full.
    pub(crate) fn set_full(&self, full: bool) {
        self.inner.full.store(full, Ordering::Relaxed);
    }

    /// Nodes whose build does not know this feature level are refused from now on.
    pub fn set_level(&self, level: u32) {
        self.inner.level.fetch_max(level, Ordering::Relaxed);
    }

    /// The newest feature level that a living node knows.
    #[must_use]
    pub fn known_level(&self, node: NodeId) -> Option<u32> {
        if node == self.node() {
            return Some(self.inner.config.known_level);
        }
        self.alive(node).then(|| self.inner.peers.known_level(node)).flatten()
    }

    /// The living nodes with their incarnations, whenever that changes.
    #[must_use]
    pub fn watch_alive(&self) -> watch::Receiver<Alive> {
        self.inner.peers.watch()
    }

    /// Closes all links and waits until their tasks have ended.
    pub async fn shutdown(&self) {
        self.inner.cancel.cancel();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }

    pub(crate) fn inner(&self) -> &Arc<Inner> {
        &self.inner
    }
}

impl Inner {
    /// The link to a node, set up if it is new.
    pub(crate) fn link(self: &Arc<Self>, node: NodeId) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(&node) {
            return Arc::clone(link);
        }
        let (link, queue) = Link::new(node, self.cancel.child_token());
        links.insert(node, Arc::clone(&link));
        self.tasks.spawn(link::run(Arc::clone(self), Arc::clone(&link), queue));
        link
    }

    fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }
}

/// Says who is alive, once per heartbeat.
async fn sweep(inner: Arc<Inner>) {
    let mut ticks = tokio::time::interval(inner.config.timing.heartbeat);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
    while inner.cancel.run_until_cancelled(ticks.tick()).await.is_some() {
        inner.peers.sweep(inner.config.timing.silence());
    }
}
