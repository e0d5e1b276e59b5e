//! The one assessment of a cluster: which nodes are sick or down, and which shards are available. kvctl's commands,
//! doctor's rules, REST, the console and the webhook all render it, so they agree.
//!
//! Invariants: no I/O and no clock.
//!
//! Not here: obtaining the lists of nodes and shards (`gather`); the definition of an available shard
//! (`shards::availability`); findings and their remedies (`doctor`).

mod nodes;

use std::collections::BTreeMap;

use kv_proto::ids::{SYSTEM_KEYSPACE, SYSTEM_SHARD};
use kv_proto::limits::disk_critical_level;
use kv_proto::pb::admin::v1::{DiskLevel, NodeListing, NodeState, NodeStatus, ShardListing, UnfitCause};

pub use self::nodes::{NodeHealth, Sickness};
pub(crate) use self::nodes::{isolated_observer, witnesses};
use crate::document::document;
use crate::nodes::NodeView;
use crate::shards::{
    Kinds, Outage, ShardState, ShardView, empty_voters, full_nodes, has_down_replica, is_joint, leader_of, voter_nodes,
};

/// The number of voters that the catalog gets once that many nodes are active.
const CATALOG_VOTERS: usize = 3;

/// The condition of a cluster's nodes and shards. All lists hold IDs in ascending order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Assessment {
    /// The nodes that have not been removed.
    pub nodes: BTreeMap<u64, NodeHealth>,
    /// The nodes whose disks are full.
    pub full_nodes: Vec<u64>,
    /// The nodes whose disks complete no sync.
    pub hung_nodes: Vec<u64>,
    /// The shards without a leader, including new ones.
    pub leaderless_shards: Vec<u64>,
    /// The shards whose leader has no quorum.
    pub no_quorum_shards: Vec<u64>,
    /// The data shards whose writes full disks block.
    pub read_only_shards: Vec<u64>,
    /// The shards with a replica that is down.
    pub degraded_shards: Vec<u64>,
    /// The shards with a voter that has no data yet.
    pub empty_voter_shards: Vec<u64>,
    /// The shards whose change of voters is unfinished.
    pub joint_shards: Vec<u64>,
    /// The catalog of a new cluster still lacks voters, so it would stop serving with one node.
    pub catalog_lacks_voters: bool,
    /// Whether a keyspace for data exists.
    pub has_data_shards: bool,
}

impl Assessment {
    /// Assesses these shards, and all nodes.
    pub fn of(nodes: &[NodeListing], shards: &[ShardListing]) -> Self {
        let judge = |listing: &NodeListing| {
            let node = listing.node.as_ref().filter(|node| node.state() != NodeState::Removed)?;
            Some((node.node_id, NodeHealth::of(listing, nodes)))
        };
        let health: BTreeMap<u64, NodeHealth> = nodes.iter().filter_map(judge).collect();
        let hangs = |health: NodeHealth| health.sickness().and_then(Sickness::cause) == Some(UnfitCause::HungDisk);
        let hung_nodes: Vec<u64> = health.iter().filter(|(_, health)| hangs(**health)).map(|(id, _)| *id).collect();
        let ids = |is_wanted: &dyn Fn(&ShardListing) -> bool| {
            let wanted = shards.iter().filter(|listing| is_wanted(listing));
            sorted(wanted.filter_map(|listing| Some(listing.shard.as_ref()?.shard_id)))
        };
        let statuses = nodes.iter().filter_map(|listing| listing.status.as_ref());
        let mut descriptors = shards.iter().filter_map(|listing| listing.shard.as_ref());
        Self {
            nodes: health,
            full_nodes: sorted(statuses.filter(|status| status.read_only).map(|status| status.node_id)),
            leaderless_shards: ids(&|listing| leader_of(listing).is_none()),
            no_quorum_shards: ids(&|listing| ShardState::of(listing, &hung_nodes) == ShardState::NoQuorum),
            read_only_shards: sorted(read_only_shards(shards, nodes)),
            degraded_shards: ids(&has_down_replica),
            empty_voter_shards: ids(&|listing| !empty_voters(listing).is_empty()),
            joint_shards: ids(&is_joint),
            catalog_lacks_voters: catalog_lacks_voters(shards, nodes),
            has_data_shards: descriptors.any(|shard| shard.keyspace_id != SYSTEM_KEYSPACE.0),
            hung_nodes,
        }
    }

    /// Returns the verdict of `kvctl health`: every shard is available, and no disk hangs.
    pub fn is_healthy(&self) -> bool {
        let is_available = self.leaderless_shards.is_empty() && self.no_quorum_shards.is_empty();
        is_available && self.has_data_shards && !self.catalog_lacks_voters && self.hung_nodes.is_empty()
    }

    /// Returns a node's condition.
    pub fn node(&self, id: u64) -> NodeHealth {
        self.nodes.get(&id).copied().unwrap_or(NodeHealth::Down)
    }

    /// Returns the sick nodes.
    pub fn sick_nodes(&self) -> Vec<SickNodeView> {
        self.nodes.iter().filter_map(|(id, health)| Some(SickNodeView::of(*id, health.sickness()?))).collect()
    }

    /// Returns the sick nodes that hold a replica of a shard.
    pub fn sick_holders(&self, listing: &ShardListing) -> Vec<u64> {
        let holders = listing.shard.iter().flat_map(|shard| &shard.replicas).map(|replica| replica.node_id);
        sorted(holders.filter(|node| self.node(*node).sickness().is_some()))
    }

    /// Returns why a shard is unavailable, if it is.
    pub fn outage(&self, listing: &ShardListing) -> Option<Outage> {
        Outage::of(listing, &self.hung_nodes)
    }

    /// Returns a shard's state.
    pub fn state(&self, listing: &ShardListing) -> ShardState {
        let state = ShardState::of(listing, &self.hung_nodes);
        // The leaders of older builds do not report full disks.
        let is_full = listing.shard.as_ref().is_some_and(|shard| self.read_only_shards.contains(&shard.shard_id));
        if state.is_available() && is_full { ShardState::ReadOnly } else { state }
    }

    /// Returns a shard's document.
    pub fn shard_view(&self, listing: &ShardListing, kinds: &Kinds) -> ShardView {
        let state = self.state(listing);
        ShardView {
            no_quorum: state == ShardState::NoQuorum,
            state: state.name(),
            sick_nodes: self.sick_holders(listing),
            ..ShardView::of(listing, kinds)
        }
    }

    /// Returns a node's document.
    pub fn node_view(&self, listing: &NodeListing, with_replicas: bool) -> NodeView {
        let view = NodeView::of(listing, with_replicas);
        NodeView { sickness: self.node(view.record.node).sickness().map(Sickness::label), ..view }
    }
}

document! {
    /// A node that runs, but cannot do its work.
    SickNodeView(node: u64, sickness: Sickness) {
        node: u64 = node,
        /// hung_disk, slow_disk, no_inbound_links, no_outbound_links or unresponsive.
        cause: &'static str = sickness.label(),
        description: String = format!("node {node} is sick: {}", sickness.description()),
    }
}

fn sorted(ids: impl IntoIterator<Item = u64>) -> Vec<u64> {
    let mut ids: Vec<u64> = ids.into_iter().collect();
    ids.sort_unstable();
    ids
}

/// Returns whether the catalog has fewer than three voters although enough nodes answer and no operator forced that.
fn catalog_lacks_voters(shards: &[ShardListing], nodes: &[NodeListing]) -> bool {
    let lacks_voters = |listing: &ShardListing| {
        listing.shard.as_ref().is_some_and(|shard| shard.shard_id == SYSTEM_SHARD.0 && !shard.fewer_voters)
            && voter_nodes(listing).len() < CATALOG_VOTERS
    };
    let answering = nodes.iter().filter(|listing| listing.status.is_some()).filter_map(|listing| listing.node.as_ref());
    shards.iter().any(lacks_voters)
        && answering.filter(|node| node.state() == NodeState::Active).count() >= CATALOG_VOTERS
}

/// Returns the data shards in which full disks leave no voter that accepts writes, or no majority that stores them.
pub fn read_only_shards<'a>(shards: impl IntoIterator<Item = &'a ShardListing>, nodes: &[NodeListing]) -> Vec<u64> {
    let status_of = |id: u64| nodes.iter().filter_map(|node| node.status.as_ref()).find(|status| status.node_id == id);
    let read_only = shards.into_iter().filter(|listing| {
        let voters: Vec<_> = voter_nodes(listing).into_iter().map(status_of).collect();
        let is_reported = leader_of(listing).is_some()
            && voters.iter().flatten().all(|voter| voter.disk_level() != DiskLevel::Unspecified);
        !full_nodes(listing).is_empty() || (!is_reported && lacks_space(&voters))
    });
    let ids = read_only.filter_map(|listing| Some(listing.shard.as_ref()?.shard_id));
    ids.filter(|id| *id != SYSTEM_SHARD.0).collect()
}

/// Estimates what a shard does not report, because it has no leader or runs older builds. A voter without a status is
/// down.
fn lacks_space(voters: &[Option<&NodeStatus>]) -> bool {
    let running = || voters.iter().flatten();
    let storing = running().filter(|status| status.disk_free_bytes >= disk_critical_level(status.disk_free_min_bytes));
    running().any(|status| status.read_only)
        && (running().all(|status| status.read_only) || storing.count() <= voters.len() / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_is_read_only_if_full_and_dead_voters_leave_no_majority() {
        let node = |free| NodeStatus {
            disk_free_bytes: free,
            disk_free_min_bytes: 100,
            read_only: free < 100,
            ..Default::default()
        };
        let nodes = [500, 80, 30].map(node);
        let [well, low, full] = nodes.each_ref().map(Some);
        let voters = [[well, well, full], [well, low, None], [None; 3], [well, full, None], [low; 3]];
        assert_eq!(voters.map(|voters| lacks_space(&voters)), [false, false, false, true, true]);
    }
}
