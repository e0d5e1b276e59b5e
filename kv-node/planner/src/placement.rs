//! Replica placement: chooses the nodes for a shard's replicas and its preferred leader. No I/O.
//!
//! Invariants:
//! - a shard has at most one replica per node, and per zone while there are enough zones;
//! - a node's replica and leader counts are compared relative to its weight;
//! - a node that has its share of a keyspace comes after all nodes that do not;
//! - the result is deterministic: ties go to the node with fewer leaders, then to the node that shares the fewest new
//!   shards with the other replicas' nodes, so that many nodes can take part in a repair, then to the smaller node id.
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
    zone: u64,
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
    keyspaces: BTreeMap<u32, KeyspaceCounts>,
    /// How many of the new shards each pair of nodes shares.
    shared: BTreeMap<(u64, u64), u64>,
}

/// The replicas and preferred leaders of one keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct KeyspaceCounts {
    replicas: u64,
    leaders: u64,
    nodes: BTreeMap<u64, Load>,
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

/// Returns a count, scaled by a node's weight for comparison with other nodes.
#[must_use]
pub fn share(count: u64, weight: u32) -> u64 {
    count.saturating_mul(SHARE) / u64::from(weight.max(1))
}

/// Returns a node's part of a total, rounded up, if all nodes together have `weights`.
#[must_use]
pub fn quota(total: u64, weight: u32, weights: u64) -> u64 {
    total.saturating_mul(weight.into()).div_ceil(weights.max(1))
}

/// Like [`share`], but 0 within the node's quota, so that many small keyspaces do not all prefer the heaviest node.
#[must_use]
pub fn excess_share(count: u64, quota: u64, weight: u32) -> u64 {
    if count > quota { share(count, weight) } else { 0 }
}

fn excess_with_one_more(count: u64, total: u64, node: &Load, weights: u64) -> u64 {
    excess_share(count + 1, quota(total, node.weight, weights), node.weight)
}

impl KeyspaceCounts {
    fn of(&self, node: u64) -> Load {
        self.nodes.get(&node).copied().unwrap_or_default()
    }
}

impl Load {
    /// Returns the replica count plus `more`, scaled by weight for comparison with other nodes.
    #[must_use]
    pub fn replicas_with(&self, more: u64) -> u64 {
        share(self.replicas + more, self.weight)
    }

    /// Returns the leader count plus `more`, scaled by weight for comparison with other nodes.
    #[must_use]
    pub fn leaders_with(&self, more: u64) -> u64 {
        share(self.leaders + more, self.weight)
    }
}

impl PlacementCounts {
    /// Counts the replicas and preferred leaders of each active node.
    #[must_use]
    pub fn of(records: &Records) -> Self {
        let active = records.nodes.values().filter(|node| node.state() == NodeState::Active);
        let zones = Zones::of(records);
        let load = |node: &Node| Load { weight: weight(node), zone: zones.id(node.node_id), ..Load::default() };
        let nodes = active.map(|node| (node.node_id, load(node))).collect();
        let mut counts = Self { nodes, zones, ..Self::default() };
        for shard in records.shards.values() {
            let keyspace = counts.keyspaces.entry(shard.keyspace_id).or_default();
            keyspace.replicas += shard.replicas.len() as u64;
            keyspace.leaders += 1;
            for replica in &shard.replicas {
                let leaders = u64::from(replica.replica_id == shard.preferred_leader_replica_id);
                counts.add(shard.keyspace_id, replica.node_id, 1, leaders);
            }
        }
        counts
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
    pub fn least_for(&self, keyspace: u32, beside: &BTreeSet<u64>, excluded: &BTreeSet<u64>) -> Option<u64> {
        let zones: Vec<u64> = beside.iter().map(|node| self.zones.id(*node)).collect();
        let crowd = |load: &Load| zones.iter().filter(|zone| **zone == load.zone).count();
        let (all, weights) = (self.keyspaces.get(&keyspace), self.weights());
        let mut best: Option<(usize, bool, [u64; 4], u64)> = None;
        for (node, load) in &self.nodes {
            let crowd = crowd(load);
            if best.is_some_and(|(fewest, ..)| fewest < crowd) || beside.contains(node) || excluded.contains(node) {
                continue;
            }
            let excess = all.map_or(0, |all| excess_with_one_more(all.of(*node).replicas, all.replicas, load, weights));
            let shared: u64 = beside.iter().filter_map(|other| self.shared.get(&(*node, *other))).sum();
            let shares = [excess, load.replicas_with(1), load.leaders_with(1), shared];
            let rank = (crowd, self.away.contains(node), shares, *node);
            best = Some(best.map_or(rank, |best| rank.min(best)));
        }
        best.filter(|(_, is_away, ..)| !is_away).map(|(.., node)| node)
    }

    /// Returns any node that could take another replica of such a shard, which is much faster than choosing the best.
    #[must_use]
    pub fn any_free(&self, beside: &BTreeSet<u64>, excluded: &BTreeSet<u64>) -> Option<u64> {
        self.nodes.keys().copied().find(|node| [beside, excluded, &self.away].iter().all(|set| !set.contains(node)))
    }

    fn weights(&self) -> u64 {
        self.nodes.values().map(|load| u64::from(load.weight)).sum()
    }

    /// Counts one more replica of a keyspace on a node.
    pub fn add_replica(&mut self, keyspace: u32, node: u64) {
        self.add(keyspace, node, 1, 0);
    }

    fn add(&mut self, keyspace: u32, node: u64, replicas: u64, leaders: u64) {
        let part = self.keyspaces.entry(keyspace).or_default().nodes.entry(node).or_default();
        for load in self.nodes.get_mut(&node).into_iter().chain([part]) {
            load.replicas += replicas;
            load.leaders += leaders;
        }
    }

    /// Returns a node's counts; `None` if it accepts no replicas.
    #[must_use]
    pub fn get(&self, node: u64) -> Option<&Load> {
        self.nodes.get(&node)
    }

    /// Places the shards of a new keyspace and counts them; `None` if there are fewer nodes than replicas.
    pub fn place(&mut self, keyspace: u32, shards: usize, replicas: usize) -> Option<Vec<ShardPlacement>> {
        let (all_replicas, leaders) = ((shards * replicas) as u64, shards as u64);
        self.keyspaces.insert(keyspace, KeyspaceCounts { replicas: all_replicas, leaders, nodes: BTreeMap::new() });
        (0..shards).map(|_| self.place_shard(keyspace, replicas)).collect()
    }

    fn place_shard(&mut self, keyspace: u32, replicas: usize) -> Option<ShardPlacement> {
        let mut chosen = BTreeSet::new();
        for _ in 0..replicas {
            chosen.insert(self.least_for(keyspace, &chosen, &BTreeSet::new())?);
        }
        let weights = self.weights();
        let leaders = |node: u64| {
            let load = self.get(node)?;
            let all = self.keyspaces.get(&keyspace)?;
            Some((excess_with_one_more(all.of(node).leaders, all.leaders, load, weights), load.leaders_with(1)))
        };
        let leader = *chosen.iter().min_by_key(|node| (self.silent.contains(node), leaders(**node), **node))?;
        for node in &chosen {
            self.add(keyspace, *node, 1, u64::from(*node == leader));
            for other in &chosen {
                *self.shared.entry((*node, *other)).or_default() += 1;
            }
        }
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
            for spread in loads.place(2, shards, replicas).unwrap() {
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
        for ShardPlacement { nodes, .. } in loads.place(2, 12, 3).unwrap() {
            assert!(nodes.iter().filter(|node| **node <= 3).count() <= 1, "{nodes:?}");
        }
        // Then they are spread as evenly as can be.
        for ShardPlacement { nodes, .. } in loads.place(3, 12, 5).unwrap() {
            assert_eq!(nodes.iter().filter(|node| **node <= 3).count(), 2, "{nodes:?}");
        }
    }

    #[test]
    fn a_node_takes_replicas_and_leaders_by_its_weight() {
        let mut loads = zoned(&["", "", ""], &[100, 200, 0]);
        // Small keyspaces follow the weights as a large one does.
        loads.place(2, 20, 1).unwrap();
        for keyspace in 3..23 {
            loads.place(keyspace, 1, 1).unwrap();
        }
        let counts: Vec<(u64, u64)> = loads.iter().map(|(_, load)| (load.replicas, load.leaders)).collect();
        assert_eq!(counts, [(10, 10), (20, 20), (10, 10)]);
    }

    #[test]
    fn a_new_keyspace_spreads_over_full_and_empty_nodes() {
        let mut loads = loads(9);
        (1..=6).for_each(|node| loads.add(2, node, 24, 8));
        let placed = loads.place(3, 18, 3).unwrap();
        for node in 1..=9 {
            assert!((5..=7).contains(&placed.iter().filter(|shard| shard.nodes.contains(&node)).count()), "{placed:?}");
        }
    }

    #[test]
    fn more_replicas_than_nodes_are_not_placed() {
        assert_eq!(loads(2).place(2, 1, 3), None);
    }
}
