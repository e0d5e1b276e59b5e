//! Failure domains (zones, such as racks or availability zones) over which a shard's replicas are spread. No I/O.
//!
//! Invariants: a node without a zone is a zone of its own.
//!
//! Not here: choosing the node for a replica (`placement`).

use std::collections::{BTreeMap, BTreeSet};

use kv_node_base::refusals::refused;
use kv_node_catalog::records::Records;
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{Node, NodeState, Shard};

/// Maps each node to its zone, which is identified by the smallest node id in it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Zones(BTreeMap<u64, u64>);

impl Zones {
    /// Indexes all nodes, including former members.
    #[must_use]
    pub fn of(records: &Records) -> Self {
        let mut first = BTreeMap::new();
        let zone = |node: &Node| match node.zone.as_str() {
            "" => (node.node_id, node.node_id),
            name => (node.node_id, *first.entry(name.to_owned()).or_insert(node.node_id)),
        };
        Self(records.nodes.values().map(zone).collect())
    }

    /// Returns the id of a node's zone.
    #[must_use]
    pub fn id(&self, node: u64) -> u64 {
        self.0.get(&node).copied().unwrap_or(node)
    }

    /// Counts the nodes of `among` that are in the same zone as `node`.
    #[must_use]
    pub fn crowd(&self, node: u64, among: &BTreeSet<u64>) -> usize {
        let zone = self.0.get(&node);
        among.iter().filter(|other| self.0.get(other) == zone).count()
    }

    /// Whether moving a replica would spread the shard over fewer zones, or less evenly.
    #[must_use]
    pub fn would_crowd(&self, shard: &Shard, from: u64, to: u64) -> bool {
        let stay = others(shard, from);
        self.crowd(to, &stay) > self.crowd(from, &stay)
    }
}

/// Returns the nodes of the shard's replicas, except `node`.
#[must_use]
pub fn others(shard: &Shard, node: u64) -> BTreeSet<u64> {
    shard.replicas.iter().map(|replica| replica.node_id).filter(|other| *other != node).collect()
}

/// Describes the node's zone for messages.
#[must_use]
pub fn name(node: &Node) -> String {
    if node.zone.is_empty() { format!("node {}", node.node_id) } else { format!("zone {:?}", node.zone) }
}

/// Refuses an operator's move that puts two replicas in one zone, since the balancer would undo it. A move off a
/// departing node is allowed: the node may be the last of its zone.
pub fn check_move(records: &Records, shard: &Shard, from: u64, to: u64) -> Result<(), ServiceError> {
    let is_active = |id| records.nodes.get(&id).filter(|node| node.state() == NodeState::Active);
    let (Some(source), Some(target)) = (is_active(from), is_active(to)) else { return Ok(()) };
    if !Zones::of(records).would_crowd(shard, from, to) {
        return Ok(());
    }
    let why = format!(
        "shard {} has another replica in {}, and node {from} holds its only one in {}: choose a node in that \
         zone, or in a zone without a replica",
        shard.shard_id,
        name(target),
        name(source)
    );
    Err(refused(why))
}
