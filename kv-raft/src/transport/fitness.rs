//! Publishes which running nodes are unfit: this node by its own verdict, and its peers by their heartbeats.
//!
//! Invariants: a node that is not alive, or whose build reports nothing, has no cause; nothing here waits for the disk; no
//! guarantee depends on fitness.
//!
//! Not here: the verdict (`monitor`); liveness (`peers`); replacing an unfit leader (`replica::resignation`).

mod monitor;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kv_proto::ids::NodeId;
use kv_proto::pb::admin::v1::UnfitCause;
use kv_proto::pb::raft::v1::Hello;
use parking_lot::Mutex;
use tokio::sync::watch;

pub use self::monitor::FitnessReport;

pub(super) use self::monitor::Monitor;
use self::monitor::{PeerSample, Verdict};
use super::{Inner, Transport};

/// How often a log without writes syncs, so that a node that only serves reads notices a hung disk.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(8);

/// This node's view of a node's fitness. The default is a fit node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Fitness {
    /// Why the node considers itself unfit.
    pub cause: Option<UnfitCause>,
    /// Whether the node has recovered only recently.
    pub is_on_probation: bool,
    /// Whether only one of the two links between this node and that one has worked for some time.
    pub is_one_way: bool,
}

impl Fitness {
    /// The handicap of a node that cannot lead.
    pub(crate) const PROHIBITIVE_HANDICAP: u8 = 3;

    /// Returns whether the node cannot serve as a leader, although it is alive.
    #[must_use]
    pub fn is_out_of_service(self) -> bool {
        self.cause.is_some_and(UnfitCause::is_out_of_service)
    }

    /// Returns whether the node cannot lead a shard of which this node has a replica.
    pub(crate) fn prevents_leading(self) -> bool {
        self.is_out_of_service() || self.is_one_way
    }

    /// Orders nodes as leaders. A fit node has 0, and lower is better.
    pub(crate) fn handicap(self) -> u8 {
        if self.prevents_leading() {
            Self::PROHIBITIVE_HANDICAP
        } else if self.cause.is_some() {
            2
        } else {
            self.is_on_probation.into()
        }
    }
}

/// The nodes whose fitness is not the default, including this node.
pub type FitnessByNode = BTreeMap<NodeId, Fitness>;

/// Which node has opened a stream.
#[derive(Clone, Copy, Debug)]
pub(super) enum Direction {
    Inbound,
    Outbound,
}

/// A peer's latest heartbeats.
#[derive(Clone, Copy, Debug, Default)]
struct Heartbeats {
    inbound: Option<Instant>,
    outbound: Option<Instant>,
    report: FitnessReport,
}

/// The latest verdicts.
#[derive(Default)]
pub(super) struct FitnessState {
    /// Of the peers that were heard within the liveness timeout.
    peers: Mutex<BTreeMap<NodeId, Heartbeats>>,
    own: Mutex<FitnessReport>,
    published: watch::Sender<FitnessByNode>,
}

impl FitnessState {
    pub(super) fn own(&self) -> FitnessReport {
        *self.own.lock()
    }

    pub(super) fn record_heartbeat(&self, hello: &Hello, direction: Direction) {
        let mut peers = self.peers.lock();
        let peer = peers.entry(NodeId(hello.from_node_id)).or_default();
        peer.report = FitnessReport { unfitness: hello.unfitness, probation_ms: hello.probation_ms };
        match direction {
            Direction::Inbound => peer.inbound = Some(Instant::now()),
            Direction::Outbound => peer.outbound = Some(Instant::now()),
        }
    }

    /// Forgets the heartbeats that are older than `silence`, and returns the rest.
    fn recent(&self, silence: Duration) -> BTreeMap<NodeId, Heartbeats> {
        let mut peers = self.peers.lock();
        peers.retain(|_, peer| {
            peer.inbound.take_if(|heard| heard.elapsed() > silence);
            peer.outbound.take_if(|heard| heard.elapsed() > silence);
            peer.inbound.or(peer.outbound).is_some()
        });
        peers.clone()
    }
}

impl Inner {
    /// Samples the disk and the links, and publishes the changes. Called once per heartbeat interval.
    pub(super) fn review_fitness(&self, monitor: &mut Monitor, elapsed: Duration) {
        let silence = self.config.timing.silence();
        let heard = self.fitness.recent(silence);
        let links: BTreeMap<_, _> =
            self.links.lock().iter().map(|(node, link)| (*node, link.congestion.was_within(silence))).collect();
        let sample = |(node, is_link_congested): (NodeId, bool)| PeerSample {
            node,
            has_inbound: heard.get(&node).is_some_and(|peer| peer.inbound.is_some()),
            has_outbound: heard.get(&node).is_some_and(|peer| peer.outbound.is_some()),
            is_congested: is_link_congested || self.peers.is_congested(node, silence),
            round_trip: self.peers.round_trip(node, Duration::MAX).unwrap_or_default(),
            sync_time: self.peers.sync_time(node).unwrap_or_default(),
        };
        let peers: Vec<_> = links.into_iter().map(sample).collect();
        let disk = self.sync_time.get().map(|sync_time| sync_time.sample()).unwrap_or_default();
        let Verdict { report, one_way, wants_probes } = monitor.observe(elapsed, disk, &peers);
        if let Some(sync_time) = self.sync_time.get() {
            let interval = if wants_probes { Duration::ZERO } else { IDLE_PROBE_INTERVAL };
            // A disk is judged only against those of peers.
            sync_time.set_probe_interval((!peers.is_empty()).then_some(interval));
        }
        *self.fitness.own.lock() = report;

        let of_peers = peers.iter().map(|peer| (peer.node, heard.get(&peer.node).copied().unwrap_or_default().report));
        let by_node = of_peers.chain([(self.config.node, report)]).map(|(node, report)| {
            let cause = report.unfitness.map(|unfitness| unfitness.cause());
            (node, Fitness { cause, is_on_probation: report.probation_ms > 0, is_one_way: one_way.contains(&node) })
        });
        let by_node: FitnessByNode = by_node.filter(|(_, fitness)| *fitness != Fitness::default()).collect();
        // Only this function publishes.
        if *self.fitness.published.borrow() != by_node {
            self.fitness.published.send_replace(by_node);
        }
    }
}

impl Transport {
    /// Returns the fitness of this node or a peer.
    #[must_use]
    pub fn fitness(&self, node: NodeId) -> Fitness {
        self.inner.fitness.published.borrow().get(&node).copied().unwrap_or_default()
    }

    /// Returns whether this node is unfit or on probation, or has only one link with a peer.
    pub(crate) fn is_impaired(&self) -> bool {
        let by_node = self.inner.fitness.published.borrow();
        by_node.iter().any(|(node, fitness)| *node == self.node() || fitness.is_one_way)
    }

    /// Makes an idle log sync soon. For work that waits for the disk outside the log, whose syncs alone reveal a hung disk.
    pub fn request_disk_probe(&self) {
        if let Some(sync_time) = self.inner.sync_time.get() {
            sync_time.request_probe();
        }
    }

    /// Subscribes to the changes of [`Transport::fitness`].
    #[must_use]
    pub fn watch_fitness(&self) -> watch::Receiver<FitnessByNode> {
        self.inner.fitness.published.subscribe()
    }

    /// Returns the latest verdict of this node or a live peer on itself.
    #[must_use]
    pub fn fitness_report(&self, node: NodeId) -> FitnessReport {
        let fitness = &self.inner.fitness;
        if node == self.node() {
            return fitness.own();
        }
        fitness.peers.lock().get(&node).map(|peer| peer.report).unwrap_or_default()
    }
}
