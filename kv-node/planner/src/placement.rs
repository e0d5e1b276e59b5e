//! Replica placement: chooses the nodes for a shard's replicas and its preferred leader. No I/O.
//!
//! Invariants:
//! - a shard has at most one replica per node, and per zone while there are enough zones;
//! - a node's replica and leader counts are compared relative to its weight;
//! - the result is deterministic: ties go to the node with fewer leaders, then to the smaller node id.
//!
//! Not here: deciding when replicas move (`cluster::controller::plan`).

use std::collections::{BTreeMap, BTreeSet};

use kv_node_catalog::records::Records;
use kv_proto::pb::admin::v1::{Node, NodeState, Replica, ReplicaRole, Shard};

use super::zones::Zones;

/// Default node weight.
pub const WEIGHT: u32 = 100;

/// Fixed-point scale, large enough that rounding never makes the shares of two weights equal.
const SHARE: u64 = 1_000_000_000;

/// The numbers of replicas and preferred leaders on a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// Replicas that the catalog assigns to the node.
    pub replicas: u64,
    /// Shards whose preferred leader is on the node.
    pub leaders: u64,
    /// The node's capacity relative to other nodes.
    pub weight: u32,
}

/// The counts of every node that accepts replicas, including empty nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PlacementCounts {
    nodes: BTreeMap<u64, Load>,
    /// Nodes that accept no replicas now but are expected back soon.
    away: BTreeSet<u64>,
    /// Unreachable nodes that get replicas of a new shard but cannot be its first leader.
    silent: BTreeSet<u64>,
    zones: Zones,
}

/// The placement of a new shard's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardPlacement {
    /// Node ids, ascending; the replica on the first has id 1, and so on.
    pub nodes: Vec<u64>,
    /// The node of the preferred leader; one of `nodes`.
    pub leader: u64,
}

/// Returns the node's weight, or the default if none is set.
#[must_use]
pub fn weight(node: &Node) -> u32 {
    if node.weight == 0 { WEIGHT } else { node.weight }
}

impl Load {
    /// Returns the replica count plus `more`, scaled by weight for comparison with other nodes.
    #[must_use]
    pub fn replicas_with(&self, more: u64) -> u64 {
        (self.replicas + more).saturating_mul(SHARE) / u64::from(self.weight.max(1))
    }

    /// Returns the leader count plus `more`, scaled by weight for comparison with other nodes.
    #[must_use]
    pub fn leaders_with(&self, more: u64) -> u64 {
        (self.leaders + more).saturating_mul(SHARE) / u64::from(self.weight.max(1))
    }
}

impl PlacementCounts {
    /// Counts the replicas and preferred leaders of each active node.
    #[must_use]
    pub fn of(records: &Records) -> Self {
        let active = records.nodes.values().filter(|node| node.state() == NodeState::Active);
        let mut nodes: BTreeMap<u64, Load> =
            active.map(|node| (node.node_id, Load { weight: weight(node), ..Load::default() })).collect();
        for shard in records.shards.values() {
            for replica in &shard.replicas {
                if let Some(load) = nodes.get_mut(&replica.node_id) {
                    load.replicas += 1;
                    load.leaders += u64::from(replica.replica_id == shard.preferred_leader_replica_id);
                }
            }
        }
        Self { nodes, zones: Zones::of(records), ..Self::default() }
    }

    /// Iterates in order of node id.
    pub fn iter(&self) -> impl Iterator<Item = (u64, Load)> + '_ {
        self.nodes.iter().map(|(node, load)| (*node, *load))
    }

    /// Keeps only the nodes that pass the filter.
    #[must_use]
    pub fn only(mut self, passes: impl Fn(u64) -> bool) -> Self {
        self.nodes.retain(|node, _| passes(*node));
        self
    }

    /// Keeps the nodes that pass the filter. If they are fewer than `replicas` but a majority, also keeps enough other
    /// nodes, which get no leaders.
    #[must_use]
    pub fn enough_for(mut self, replicas: usize, passes: impl Fn(u64) -> bool) -> Self {
        let others: Vec<u64> = self.nodes.keys().copied().filter(|node| !passes(*node)).collect();
        let missing = replicas.saturating_sub(self.nodes.len() - others.len());
        self.silent = others.into_iter().take(if missing <= replicas / 2 { missing } else { 0 }).collect();
        let silent = self.silent.clone();
        self.only(|node| passes(node) || silent.contains(&node))
    }

    /// Marks nodes as temporarily unavailable.
    #[must_use]
    pub fn without(mut self, away: impl Fn(u64) -> bool) -> Self {
        self.away = self.nodes.keys().copied().filter(|node| away(*node)).collect();
        self
    }

    /// Chooses the node for another replica of a shard that has replicas on `beside`: the emptiest node in the zone
    /// with the fewest of them. Returns `None` if no node qualifies, or if the best one is temporarily unavailable.
    #[must_use]
    pub fn least(&self, beside: &BTreeSet<u64>, excluded: &BTreeSet<u64>) -> Option<u64> {
        let free = self.nodes.iter().filter(|(node, _)| !beside.contains(node) && !excluded.contains(node));
        let rank = |node: &u64, load: &Load| {
            let crowd = self.zones.crowd(*node, beside);
            let is_away = self.away.contains(node);
            (crowd, is_away, load.replicas_with(1), load.leaders_with(1), *node)
        };
        let best = free.min_by_key(|(node, load)| rank(node, load)).map(|(node, _)| *node);
        best.filter(|node| !self.away.contains(node))
    }

    /// Counts one more replica on a node.
    pub fn add_replica(&mut self, node: u64) {
        if let Some(load) = self.nodes.get_mut(&node) {
            load.replicas += 1;
        }
    }

    /// Counts the move of a replica.
    pub fn move_replica(&mut self, from: u64, to: u64) {
        if let Some(load) = self.nodes.get_mut(&from) {
            load.replicas = load.replicas.saturating_sub(1);
        }
        self.add_replica(to);
    }

    /// Counts the move of a preferred leader.
    pub fn move_leader(&mut self, from: u64, to: u64) {
        if let Some(load) = self.nodes.get_mut(&from) {
            load.leaders = load.leaders.saturating_sub(1);
        }
        if let Some(load) = self.nodes.get_mut(&to) {
            load.leaders += 1;
        }
    }

    /// Returns a node's counts; `None` if it accepts no replicas.
    #[must_use]
    pub fn get(&self, node: u64) -> Option<&Load> {
        self.nodes.get(&node)
    }

    /// Places one new shard and counts it; None if there are fewer nodes than replicas.
    pub fn place(&mut self, replicas: usize) -> Option<ShardPlacement> {
        let mut chosen = BTreeSet::new();
        for _ in 0..replicas {
            chosen.insert(self.least(&chosen, &BTreeSet::new())?);
        }
        let leaders = |node: &u64| self.get(*node).map(|load| load.leaders_with(1));
        let leader = *chosen.iter().min_by_key(|node| (self.silent.contains(node), leaders(node), **node))?;
        for node in &chosen {
            self.add_replica(*node);
        }
        self.move_leader(0, leader);
        Some(ShardPlacement { nodes: chosen.into_iter().collect(), leader })
    }
}

/// Whether a node is in a leader zone of the shard's keyspace. Always true if the keyspace has no leader zones.
#[must_use]
pub fn is_for_leaders(records: &Records, shard: &Shard, node: u64) -> bool {
    let zones = records.keyspaces.get(&shard.keyspace_id).map_or(&[][..], |keyspace| &keyspace.leader_zones);
    zones.is_empty() || records.nodes.get(&node).is_some_and(|node| zones.contains(&node.zone))
}

/// Chooses a new preferred leader among a shard's voters: on an active node, in a leader zone, with the fewest
/// preferred leaders.
#[must_use]
pub fn preferred_among(records: &Records, shard: &Shard) -> u64 {
    let loads = PlacementCounts::of(records);
    let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
    let rank = |replica: &Replica| {
        let node = replica.node_id;
        let leaders = loads.get(node).map(|load| load.leaders_with(1));
        (leaders.is_none(), !is_for_leaders(records, shard, node), leaders, replica.replica_id)
    };
    voters.min_by_key(|replica| rank(replica)).map_or(0, |replica| replica.replica_id)
}

#[cfg(test)]
mod tests {
    use kv_node_catalog::records::Record;
    use kv_proto::pb::admin::v1::Node;
    use kv_proto::timestamp::Timestamp;

    use super::*;

    fn loads(nodes: u64) -> PlacementCounts {
        let mut records = Records::default();
        for node_id in 1..=nodes {
            let node = Node { node_id, state: NodeState::Active.into(), ..Default::default() };
            records.insert(Record::Node(node), Timestamp(1));
        }
        PlacementCounts::of(&records)
    }

    #[test]
    fn shards_and_leaders_spread_evenly() {
        for (nodes, shards, replicas) in [(3, 6, 3), (5, 10, 3), (4, 8, 1), (7, 21, 5)] {
            let mut loads = loads(nodes);
            for _ in 0..shards {
                let spread = loads.place(replicas).unwrap();
                assert_eq!(spread.nodes.len(), replicas);
                assert!(spread.nodes.contains(&spread.leader));
            }
            let counts: Vec<Load> = loads.iter().map(|(_, load)| load).collect();
            let range = |count: fn(&Load) -> u64| {
                counts.iter().map(count).max().unwrap() - counts.iter().map(count).min().unwrap()
            };
            assert!(range(|load| load.replicas) <= 1, "{nodes} nodes: {counts:?}");
            // Replicas come first: where they fall on part of the nodes, leaders follow as well as they can.
            assert!(range(|load| load.leaders) <= 2, "{nodes} nodes: {counts:?}");
        }
    }

    fn zoned(zones: &[&str], weights: &[u32]) -> PlacementCounts {
        let mut records = Records::default();
        for ((node_id, zone), weight) in (1..).zip(zones).zip(weights) {
            let zone = (*zone).to_owned();
            let node = Node { node_id, zone, weight: *weight, state: NodeState::Active.into(), ..Default::default() };
            records.insert(Record::Node(node), Timestamp(1));
        }
        PlacementCounts::of(&records)
    }

    #[test]
    fn no_zone_has_two_replicas_of_a_shard_while_there_are_enough() {
        let mut loads = zoned(&["a", "a", "a", "b", "c", ""], &[100; 6]);
        for _ in 0..12 {
            let nodes = loads.place(3).unwrap().nodes;
            assert!(nodes.iter().filter(|node| **node <= 3).count() <= 1, "{nodes:?}");
        }
        // Then they are spread as evenly as can be.
        for _ in 0..12 {
            let nodes = loads.place(5).unwrap().nodes;
            assert_eq!(nodes.iter().filter(|node| **node <= 3).count(), 2, "{nodes:?}");
        }
    }

    #[test]
    fn a_node_takes_replicas_and_leaders_by_its_weight() {
        let mut loads = zoned(&["", "", ""], &[100, 200, 0]);
        for _ in 0..40 {
            loads.place(1).unwrap();
        }
        let counts: Vec<(u64, u64)> = loads.iter().map(|(_, load)| (load.replicas, load.leaders)).collect();
        assert_eq!(counts, [(10, 10), (20, 20), (10, 10)]);
    }

    #[test]
    fn more_replicas_than_nodes_are_not_placed() {
        assert_eq!(loads(2).place(3), None);
    }
}
