//! The Raft transport, which multiplexes the messages of all shards over one long-lived gRPC stream per ordered pair of
//! nodes.
//!
//! A node sends requests on the stream that it opened, and receives the responses there. Each Raft message is a
//! *frame*, and a gRPC message carries all frames that are queued at the time. Frames are never delayed for batching,
//! although `appends` may delay a request before it becomes a frame. Snapshots use separate connections, so they never
//! block heartbeats.
//!
//! Invariants: every queue is bounded and fails new calls when full, so a hung peer does not affect other peers; a
//! shard's frames to one peer stay in order; a stream with the wrong cluster, node, format or process is rejected
//! before any frame is read; every call has a timeout.
//!
//! Not here: handling frames (`replica::inbound`); cluster membership and addresses (kv-node, through [`Directory`]).

mod service;

mod network;

mod appends;

mod deferral;

mod contact;

mod snapshot;

mod link;

#[doc(hidden)] // Public for tests/fuzz.
pub mod compression;

mod handshake;

mod fitness;

mod registry;

mod peers;

mod suspicion;

mod starts;

mod bottleneck;

mod congestion;

#[doc(hidden)] // Public for tests/fuzz.
pub mod messages;

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use kv_net::compression::Compression;
use kv_net::tls::connector::Connector;
use kv_proto::ids::NodeId;
use kv_proto::levels::FIRST;
use kv_proto::limits::{BATCH_BYTES_MAX, MESSAGE_BYTES_MAX};
use kv_proto::pb::raft::v1::transport_service_server::TransportServiceServer;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::congestion::ArrivalProgress;
pub use self::fitness::{Fitness, FitnessByNode, FitnessReport};
pub use self::handshake::Refused;
pub(crate) use self::link::CallError;
pub(crate) use self::messages::{
    ChecksumReport, DiskRequest, Hibernate, decode_agreement, decode_append, decode_checked, decode_disk_request,
    decode_hibernate, decode_index, decode_shortage, decode_transfer, decode_transferred, decode_vote_alone,
    decode_vote_request, decode_vote_response, encode_agreement, encode_appended, encode_checked, encode_disk_request,
    encode_hibernate, encode_index, encode_shortage, encode_transfer, encode_transferred, encode_vote_alone,
    encode_vote_request, encode_vote_response,
};
pub(crate) use self::network::{Network, Outbound, ReplicaAddress};
pub use self::peers::{Alive, PeerState};
pub use self::registry::Registry;
pub(crate) use self::registry::{Inbound, Origin};
pub use self::service::Service;
pub use self::snapshot::{RECEIVED_AT_ONCE as SNAPSHOTS_RECEIVED_AT_ONCE, SENT_AT_ONCE as SNAPSHOTS_SENT_AT_ONCE};
pub use self::starts::{GIVEN_UP, KnownStarts, StartStore};

use self::fitness::{FitnessState, Monitor};
use self::handshake::RecentRefusals;
use self::link::Link;
use self::peers::Peers;
use self::snapshot::Transfers;
use self::starts::Starts;
use crate::clock::{Clock, ClockSample};
use crate::failure::Failure;
use crate::flow::WriteRates;
use crate::grouping::Grouping;
use crate::log_store::SyncTime;
use crate::metrics::RaftMetrics;
use crate::tasks::SpawnBoxed as _;
use crate::timing::{Timing, sync_allowance};

/// The transport protocol version. Peers reject versions that they do not support.
pub const TRANSPORT_FORMAT: u32 = 1;

/// The size at which a message is full: large enough to amortize its overhead, and small enough not to delay
/// heartbeats.
pub(crate) const MESSAGE_BYTES_TARGET: usize = 1 << 20;

/// The maximum message size. It covers a nearly full message plus the largest append, which is one full log read or one
/// maximal batch.
pub(crate) const TRANSPORT_MESSAGE_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;

/// The HTTP/2 stream window, which limits the bytes per round trip. The receiver sets it, so it applies to the server
/// that other nodes call. It equals the in-flight limit per follower, and TCP allows little more.
pub const STREAM_WINDOW_BYTES: u32 = 8 << 20;

const _: () = assert!(MESSAGE_BYTES_TARGET + BATCH_BYTES_MAX + (4 << 20) < TRANSPORT_MESSAGE_BYTES_MAX);

/// Resolves node ids to addresses.
pub trait Directory: Send + Sync + 'static {
    /// Returns the `host:port` of a node's gRPC server, or `None` for an unknown node.
    fn address(&self, node: NodeId) -> Option<String>;

    /// Records the address that a node advertised.
    fn found(&self, _node: NodeId, _address: &str) {}

    /// Returns whether both nodes have a zone, and their zones differ.
    fn are_in_different_zones(&self, _one: NodeId, _other: NodeId) -> bool {
        false
    }
}

/// This node's identity and transport settings.
#[derive(Clone, Debug)]
pub struct TransportConfig {
    /// Streams of other clusters are refused.
    pub cluster_id: String,
    /// This node.
    pub node: NodeId,
    /// This node's advertised address. Empty advertises none.
    pub address: String,
    /// Identifies this process start: a random number, or the start time.
    pub incarnation: u64,
    /// The history of process starts on this node and its peers.
    pub past: KnownStarts,
    /// The highest feature level that this process supports.
    pub known_level: u32,
    /// Heartbeats and time limits.
    pub timing: Timing,
    /// The TLS connector for links.
    pub tls: Connector,
    /// Which appends are compressed, and how snapshots are.
    pub compression: Compression,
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
    fitness: FitnessState,
    starts: Starts,
    refused: RecentRefusals,
    /// Requests that the peers' starts be persisted immediately.
    keep_now: Notify,
    /// The reason, once a peer has rejected this process.
    outcast: Failure,
    links: Mutex<HashMap<NodeId, Arc<Link>>>,
    snapshots: Transfers,
    /// Leaders propose in these groups, and their append streams adapt their delays to them.
    pub(crate) commit_groups: Arc<Grouping>,
    /// Whether this node's disk is nearly full, and its free space or 0. Heartbeats report both to peers.
    full: AtomicBool,
    free_bytes: AtomicU64,
    /// The sync time of this node's log. Heartbeats report it to peers.
    sync_time: OnceLock<Arc<SyncTime>>,
    /// The cluster's feature level, as far as this node knows.
    level: AtomicU32,
    tasks: TaskTracker,
    cancel: CancellationToken,
}

impl Transport {
    /// Creates the transport. A link opens when [`Transport::set_members`] names its node, or on first use.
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
            fitness: FitnessState::default(),
            refused: RecentRefusals::default(),
            keep_now: Notify::new(),
            outcast: Failure::default(),
            links: Mutex::default(),
            commit_groups: Arc::new(Grouping::of_commits()),
            full: AtomicBool::new(false),
            free_bytes: AtomicU64::new(0),
            sync_time: OnceLock::new(),
            level: AtomicU32::new(FIRST),
            tasks: TaskTracker::new(),
            cancel: CancellationToken::new(),
        });
        inner.tasks.spawn_boxed(sweep(Arc::clone(&inner)));
        inner.tasks.spawn_boxed(handshake::remember(Arc::clone(&inner)));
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

    /// Returns all known peers, ordered by id.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerState> {
        self.inner.peers.states()
    }

    /// Returns the time since the last message from a node.
    #[must_use]
    pub fn last_heard(&self, node: NodeId) -> Option<Duration> {
        self.inner.peers.last_heard(node)
    }

    /// Returns the round-trip time to a node, or `None` if it is not alive or not yet measured.
    pub(crate) fn round_trip(&self, node: NodeId) -> Option<Duration> {
        self.inner.peers.round_trip(node, self.inner.config.timing.silence())
    }

    /// Returns the longest round trip to a live node, or zero before the first measurement.
    #[must_use]
    pub fn farthest(&self) -> Duration {
        self.inner.peers.farthest()
    }

    /// Returns whether a node has recently sent a message. This node is always alive.
    #[must_use]
    pub fn alive(&self, node: NodeId) -> bool {
        node == self.node() || self.last_heard(node).is_some_and(|heard| heard <= self.inner.config.timing.silence())
    }

    /// Returns whether a node's connections have closed and cannot be reopened. This is a hint that its process has ended,
    /// on which no guarantee may depend.
    #[must_use]
    pub fn is_suspected(&self, node: NodeId) -> bool {
        self.inner.peers.is_suspected(node)
    }

    /// Returns whether a stream to or from a node is open. The last one closes before the node is suspected.
    #[must_use]
    pub fn has_streams(&self, node: NodeId) -> bool {
        self.inner.peers.has_streams(node)
    }

    /// Subscribes to the changes of [`Transport::is_suspected`].
    #[must_use]
    pub fn watch_suspects(&self) -> watch::Receiver<()> {
        self.inner.peers.watch_suspects()
    }

    /// Returns whether a node is alive and has not reported a nearly full disk.
    #[must_use]
    pub fn has_room(&self, node: NodeId) -> bool {
        let is_full = if node == self.node() { self.inner.is_full() } else { self.inner.peers.is_full(node) };
        !is_full && self.alive(node)
    }

    /// Returns the free disk space of a live node, if it is known to be less than `needed`.
    #[must_use]
    pub fn free_bytes_below(&self, node: NodeId, needed: u64) -> Option<u64> {
        let free = if node == self.node() { self.inner.free_bytes() } else { self.inner.peers.free_bytes(node) };
        ((1..needed).contains(&free) && self.alive(node)).then_some(free)
    }

    /// Sets the free space of this node's disk. The next heartbeat reports it.
    pub fn set_free_bytes(&self, bytes: u64) {
        self.inner.free_bytes.store(bytes.max(1), Ordering::Relaxed);
    }

    /// Returns how long a node's log currently takes to sync, or `None` if the node is not alive.
    pub(crate) fn sync_time(&self, node: NodeId) -> Option<Duration> {
        if node == self.node() {
            return Some(self.inner.own_sync_time());
        }
        self.inner.peers.sync_time(node).filter(|_| self.alive(node))
    }

    /// Returns whether a large message from a node is arriving, behind which its heartbeats wait.
    pub(crate) fn is_congested_from(&self, node: NodeId) -> bool {
        self.inner.peers.is_congested(node, self.inner.config.timing.silence())
    }

    /// Returns whether this node's messages to a node wait behind bulk data.
    pub(crate) fn is_congested_to(&self, node: NodeId) -> bool {
        let silence = self.inner.config.timing.silence();
        self.inner.links.lock().get(&node).is_some_and(|link| link.congestion.was_within(silence))
    }

    /// Returns the rates at which leaders may write to a node, or `None` for a peer that is not alive or is out of service.
    #[must_use]
    pub fn write_rates(&self, node: NodeId) -> Option<WriteRates> {
        let peers = &self.inner.peers;
        if node == self.node() {
            Some(peers.own_rates())
        } else {
            peers.rates(node, self.inner.config.timing.silence()).filter(|_| !self.fitness(node).is_out_of_service())
        }
    }

    /// Sets this node's write rates, which heartbeats report to peers.
    pub(crate) fn set_write_rates(&self, rates: WriteRates) {
        self.inner.peers.set_rates(None, rates);
    }

    /// Returns whether any live node limits regular writes.
    pub(crate) fn is_any_paced(&self) -> bool {
        self.inner.peers.is_any_paced()
    }

    /// Returns the time to allow for one durable write on this node.
    #[must_use]
    pub fn own_write(&self) -> Duration {
        sync_allowance(self.inner.own_sync_time())
    }

    /// Returns the time to allow for one durable write on this node, or on the peer in service with the slowest disk.
    #[must_use]
    pub fn slowest_write(&self) -> Duration {
        self.slowest_peer_write().max(self.own_write())
    }

    /// Like [`Transport::slowest_write`], without this node.
    pub(crate) fn slowest_peer_write(&self) -> Duration {
        let is_awaited = |node| !self.fitness(node).is_out_of_service();
        sync_allowance(self.inner.peers.slowest_sync_time(self.inner.config.timing.silence(), is_awaited))
    }

    /// Reports this sync time to peers from now on. Only the first call has an effect.
    pub(crate) fn report_sync_time(&self, sync_time: Arc<SyncTime>) {
        self.inner.sync_time.get_or_init(|| sync_time);
    }

    /// Returns whether a node's clock offset is too large for a leader, unless most live nodes indicate that our clock
    /// is the wrong one.
    pub(crate) fn is_clock_off(&self, node: NodeId) -> bool {
        self.inner.peers.is_clock_off(node, self.inner.clock.apart_max_ms(), self.inner.config.timing.silence())
    }

    /// The peers' clocks, as far as they were measured within `age_max`.
    #[must_use]
    pub fn clock_samples(&self, age_max: Duration) -> Vec<ClockSample> {
        self.inner.peers.clock_samples(age_max)
    }

    /// Subscribes to the first clock measurement of each peer process.
    #[must_use]
    pub fn watch_clocks(&self) -> watch::Receiver<()> {
        self.inner.peers.watch_compared()
    }

    pub(crate) fn set_snapshot_rate(&self, bytes_per_second: u64) {
        self.inner.snapshots.set_rate(bytes_per_second);
    }

    /// Sets whether this node's disk is nearly full. The next heartbeat reports it.
    pub(crate) fn set_full(&self, full: bool) {
        self.inner.full.store(full, Ordering::Relaxed);
    }

    /// Rejects nodes that do not support this feature level from now on.
    pub fn set_level(&self, level: u32) {
        self.inner.level.fetch_max(level, Ordering::Relaxed);
    }

    /// Returns the highest feature level that a live node supports.
    #[must_use]
    pub fn known_level(&self, node: NodeId) -> Option<u32> {
        if node == self.node() {
            return Some(self.inner.config.known_level);
        }
        self.alive(node).then(|| self.inner.peers.known_level(node)).flatten()
    }

    /// Subscribes to the set of live nodes and their incarnations.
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
    /// Returns the link to a node, creating it if necessary.
    pub(crate) fn link(self: &Arc<Self>, node: NodeId) -> Arc<Link> {
        let mut links = self.links.lock();
        if let Some(link) = links.get(&node) {
            return Arc::clone(link);
        }
        let (link, queue) = Link::new(node, self.cancel.child_token());
        links.insert(node, Arc::clone(&link));
        self.tasks.spawn_boxed(link::run(Arc::clone(self), Arc::clone(&link), queue));
        link
    }

    fn own_sync_time(&self) -> Duration {
        self.sync_time.get().map_or(Duration::ZERO, |sync_time| sync_time.get())
    }

    fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    fn is_full(&self) -> bool {
        self.full.load(Ordering::Relaxed)
    }
}

/// Publishes the liveness and fitness of the nodes once per heartbeat interval.
async fn sweep(inner: Arc<Inner>) {
    let mut ticks = crate::ticks::interval(inner.config.timing.heartbeat);
    let mut monitor = Monitor::new(inner.config.timing.clone());
    let mut last_tick = Instant::now();
    while inner.cancel.run_until_cancelled(ticks.tick()).await.is_some() {
        inner.peers.sweep(inner.config.timing.silence());
        let now = Instant::now();
        inner.review_fitness(&mut monitor, now - std::mem::replace(&mut last_tick, now));
    }
}
