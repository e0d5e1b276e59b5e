//! Publishes which running nodes are unfit: this node by its own verdict, and its peers by their heartbeats.
//!
//! Invariants: a node that is not alive, or whose build reports nothing, counts as fit; no guarantee depends on fitness.
//!
//! Not here: liveness (`peers`); replacing an unfit leader (`replica`).

use std::collections::BTreeMap;

use kv_proto::ids::NodeId;
use kv_proto::pb::admin::v1::{UnfitCause, Unfitness};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::Transport;

/// A node's verdict on itself, as its heartbeats and its status report it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FitnessReport {
    /// `None` while the node is fit.
    pub unfitness: Option<Unfitness>,
    /// How much longer a node that has recovered must stay fit before it leads again.
    pub probation_ms: u64,
}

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
    /// Returns whether the node cannot serve as a leader, although it is alive.
    #[must_use]
    pub fn is_out_of_service(self) -> bool {
        self.cause.is_some_and(UnfitCause::is_out_of_service)
    }
}

/// The nodes whose fitness is not the default, including this node.
pub type FitnessByNode = BTreeMap<NodeId, Fitness>;

/// The latest verdicts.
#[derive(Default)]
pub(super) struct FitnessState {
    /// Only of the nodes that are unfit or on probation.
    reports: Mutex<BTreeMap<NodeId, FitnessReport>>,
    own: Mutex<FitnessReport>,
    published: watch::Sender<FitnessByNode>,
}

impl FitnessState {
    pub(super) fn own(&self) -> FitnessReport {
        *self.own.lock()
    }
}

impl Transport {
    /// Returns the fitness of this node or a peer.
    #[must_use]
    pub fn fitness(&self, node: NodeId) -> Fitness {
        self.inner.fitness.published.borrow().get(&node).copied().unwrap_or_default()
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
        if node == self.node() { fitness.own() } else { fitness.reports.lock().get(&node).copied().unwrap_or_default() }
    }
}
