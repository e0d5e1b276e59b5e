//! Decides whether a node is well, sick or down, from its own status and from the heartbeats that other nodes receive.
//!
//! Invariants: a node is never called down on the word of one node that cannot reach it, if another node can.

use kv_proto::pb::admin::v1::{NodeListing, NodeStatus, PeerStatus, UnfitCause, Unfitness};

use crate::nodes::is_member;

/// A running node sends several heartbeats within this time.
const HEARD_RECENTLY_MS: u64 = 750;

/// A sync of this duration hangs, even if the node calls itself fit because its peers' disks hang too, or because its
/// build does not judge its fitness.
const HUNG_SYNC_MS: u64 = 10_000;

/// The condition of a node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum NodeHealth {
    /// It answers, and is fit.
    Up,
    /// It was sick, and receives no leaders or replicas for this many more milliseconds.
    Recovering(u64),
    /// Its process runs, but cannot do its work.
    Sick(Sickness),
    /// It does not answer.
    Down,
    /// The only node that answered cannot connect to any other.
    Unknown,
}

/// Why a node is sick.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Sickness {
    /// It has found itself unfit.
    Unfit(Unfitness),
    /// It exchanges heartbeats with another node, but does not report its status.
    Unresponsive,
}

impl Sickness {
    /// Returns the name in JSON, which is also the label of the metric `kv_unfit`.
    pub fn label(self) -> &'static str {
        self.cause().map_or("unresponsive", UnfitCause::label)
    }

    /// Returns a clause about the node, such as "its disk hangs".
    pub fn description(self) -> &'static str {
        self.cause().map_or("it sends heartbeats, but does not report its status", UnfitCause::description)
    }

    /// Returns one or two words for a table.
    pub fn word(self) -> &'static str {
        match self.cause() {
            Some(UnfitCause::HungDisk) => "disk hangs",
            Some(UnfitCause::SlowDisk) => "slow disk",
            Some(UnfitCause::NoInboundLinks | UnfitCause::NoOutboundLinks) => "cut off",
            Some(UnfitCause::Unspecified) => "sick",
            None => "unresponsive",
        }
    }

    /// Returns the cause that the node has found.
    pub fn cause(self) -> Option<UnfitCause> {
        match self {
            Self::Unfit(unfitness) => Some(unfitness.cause()),
            Self::Unresponsive => None,
        }
    }

    /// Returns whether the node serves no requests.
    pub fn is_out_of_service(self) -> bool {
        self.cause().is_some_and(UnfitCause::is_out_of_service)
    }
}

impl NodeHealth {
    /// Judges one of `nodes`.
    pub(crate) fn of(listing: &NodeListing, nodes: &[NodeListing]) -> Self {
        if let Some(status) = &listing.status {
            return match status.unfitness.or_else(|| hung_sync(status)) {
                Some(unfitness) => Self::Sick(Sickness::Unfit(unfitness)),
                None if status.probation_ms > 0 => Self::Recovering(status.probation_ms),
                None => Self::Up,
            };
        }
        let Some(id) = listing.node.as_ref().map(|node| node.node_id).filter(|_| is_member(listing)) else {
            return Self::Down;
        };
        if let Some(unfitness) = reports_on(id, nodes).find_map(|(_, peer)| peer.unfitness) {
            Self::Sick(Sickness::Unfit(unfitness))
        } else if isolated_observer(nodes).is_some() {
            Self::Unknown
        } else if witnesses(id, nodes).any(|(_, peer)| peer.connected) {
            Self::Sick(Sickness::Unresponsive)
        } else {
            Self::Down
        }
    }

    /// Returns why the node is sick, if it is.
    pub fn sickness(self) -> Option<Sickness> {
        match self {
            Self::Sick(sickness) => Some(sickness),
            Self::Up | Self::Recovering(_) | Self::Down | Self::Unknown => None,
        }
    }
}

fn hung_sync(status: &NodeStatus) -> Option<Unfitness> {
    let sync_ms = status.storage.as_ref()?.log_sync_us / 1000;
    (sync_ms >= HUNG_SYNC_MS).then_some(Unfitness { cause: UnfitCause::HungDisk.into(), duration_ms: sync_ms, sync_ms })
}

/// Returns each other node that has answered, with its view of this node.
fn reports_on(node: u64, nodes: &[NodeListing]) -> impl Iterator<Item = (u64, &PeerStatus)> {
    let statuses = nodes.iter().filter_map(|listing| listing.status.as_ref());
    statuses.filter_map(move |status| Some((status.node_id, status.peers.iter().find(|peer| peer.node_id == node)?)))
}

/// Like [`reports_on`], for the nodes that have just received a message from this node.
pub(crate) fn witnesses(node: u64, nodes: &[NodeListing]) -> impl Iterator<Item = (u64, &PeerStatus)> {
    reports_on(node, nodes).filter(|(_, peer)| peer.last_heard_ms < HEARD_RECENTLY_MS)
}

/// Returns the only node that has answered, if it cannot open connections. Its list then says nothing about the others.
pub(crate) fn isolated_observer(nodes: &[NodeListing]) -> Option<u64> {
    let mut statuses = nodes.iter().filter_map(|listing| listing.status.as_ref());
    let only = statuses.next().filter(|_| statuses.next().is_none())?;
    (only.unfitness?.cause() == UnfitCause::NoOutboundLinks).then_some(only.node_id)
}
