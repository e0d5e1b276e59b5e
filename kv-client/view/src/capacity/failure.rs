//! Predicts the use of resources after nodes fail: voters take over their leaders, other nodes rebuild their replicas,
//! and their clients reconnect.
//!
//! Invariants: a shard without a quorum moves nothing; unreachable nodes count as failed in every quorum.
//!
//! Not here: more load (`growth`).

use std::cmp::Reverse;

use kv_proto::ids::SYSTEM_SHARD;

use super::report::{CapacityFigure, CapacityScenario, Resource};
use super::usage::{ClusterUsage, Meters, ShardUsage, fullest, worst};
use crate::human;

/// A set of nodes that fail together.
struct Failure<'a> {
    cluster: &'a ClusterUsage<'a>,
    name: Option<String>,
    nodes: Vec<u64>,
}

pub(super) fn now(cluster: &ClusterUsage<'_>) -> CapacityScenario {
    worst_of(&[Failure { cluster, name: None, nodes: Vec::new() }])
}

pub(super) fn worst_node(cluster: &ClusterUsage<'_>) -> CapacityScenario {
    worst_of(&cluster.members.keys().map(|node| Failure::of_node(cluster, *node)).collect::<Vec<_>>())
}

/// Returns `None` if no node has a zone. Otherwise a node without a zone is a zone of its own, as in placement.
pub(super) fn worst_zone(cluster: &ClusterUsage<'_>) -> Option<CapacityScenario> {
    let zones = Some(cluster.zones()).filter(|zones| !zones.is_empty())?;
    let named = zones.into_iter().map(|(zone, nodes)| Failure { cluster, name: Some(format!("zone {zone}")), nodes });
    let unnamed = cluster.members.iter().filter(|(_, member)| member.record.zone.is_empty());
    Some(worst_of(&named.chain(unnamed.map(|(node, _)| Failure::of_node(cluster, *node))).collect::<Vec<_>>()))
}

fn worst_of(failures: &[Failure<'_>]) -> CapacityScenario {
    let figure = |resource| worst(failures.iter().filter_map(|failure| failure.figure(resource)));
    let outage = failures.iter().filter_map(Failure::outage).min_by_key(|(shards, _)| Reverse(*shards));
    let (shards, outage) = outage.unzip();
    CapacityScenario {
        figures: Resource::ALL.into_iter().filter_map(figure).collect(),
        unavailable_shards: shards.unwrap_or(0),
        outage,
    }
}

impl<'a> Failure<'a> {
    fn of_node(cluster: &'a ClusterUsage<'a>, node: u64) -> Self {
        Self { cluster, name: Some(format!("node {node}")), nodes: vec![node] }
    }

    fn survives(&self, node: u64) -> bool {
        !self.nodes.contains(&node) && self.cluster.members.contains_key(&node)
    }

    fn survivors(&self, shard: &ShardUsage) -> impl Iterator<Item = u64> {
        shard.voters.iter().copied().filter(|node| self.survives(*node))
    }

    fn has_quorum(&self, shard: &ShardUsage) -> bool {
        self.survivors(shard).count() * 2 > shard.voters.len()
    }

    /// Counts and describes the shards without a quorum, if there are any.
    fn outage(&self) -> Option<(usize, String)> {
        let shards = &self.cluster.shards;
        let down: Vec<u64> = shards.iter().filter(|shard| !self.has_quorum(shard)).map(|shard| shard.id).collect();
        let cause = self.name.as_ref().map(|name| format!(" without {name}")).unwrap_or_default();
        let catalog = if down.contains(&SYSTEM_SHARD.0) { ", including the catalog" } else { "" };
        let what = format!("No quorum{cause} for {} of {}{catalog}.", down.len(), human::count(shards.len(), "shard"));
        (!down.is_empty()).then_some((down.len(), what))
    }

    fn figure(&self, resource: Resource) -> Option<CapacityFigure> {
        let (mut meters, lost): (Meters<'_>, Meters<'_>) =
            self.cluster.meters(resource).into_iter().partition(|(node, _)| self.survives(*node));
        match resource {
            Resource::Disk => {
                // A failed node's files stay on a disk that it shares.
                for gone in lost.values() {
                    if let Some(meter) = meters.values_mut().find(|meter| meter.shares_limit_with(gone)) {
                        meter.add(gone.used, gone.used);
                    }
                }
                self.rebuild(&mut meters, |shard| shard.bytes);
            }
            Resource::Cpu => {
                let moved = self.elect(&mut meters);
                // CPU time that no replica is charged for, such as forwarding, is expected to move in the same
                // proportion as the replicas' time.
                let failed = lost.keys().filter_map(|node| self.cluster.members.get(node));
                let charged: f64 = failed.map(|member| member.total(|load| load.cores)).sum();
                let rest = (lost.values().map(|meter| meter.variable).sum::<f64>() - charged).max(0.0);
                spread(&mut meters, if moved < charged { rest * moved / charged } else { rest }, rest);
                self.rebuild(&mut meters, |shard| shard.follower_cores);
            }
            Resource::Memory => {}
            Resource::Connections => {
                let open: f64 = lost.values().map(|meter| meter.used).sum();
                spread(&mut meters, open, open);
            }
        }
        Some(CapacityFigure { lost: self.name.clone(), ..fullest(resource, &meters)? })
    }

    /// Returns the shards that lose a voter and keep their quorum.
    fn degraded(&self) -> impl Iterator<Item = &ShardUsage> {
        let shards = self.cluster.shards.iter();
        shards.filter(|shard| shard.voters.iter().any(|node| self.nodes.contains(node)) && self.has_quorum(shard))
    }

    /// Moves each lost leader to the least busy voter. In the pessimistic estimate, every voter wins the election.
    /// Returns the cores that moved.
    fn elect(&self, meters: &mut Meters<'_>) -> f64 {
        let mut moved = 0.0;
        for shard in self.degraded().filter(|shard| shard.leader.is_some_and(|node| self.nodes.contains(&node))) {
            let extra = (shard.leader_cores - shard.follower_cores).max(0.0);
            let successor = emptiest(meters, self.survivors(shard).map(|node| (0, node)));
            for node in self.survivors(shard) {
                let expected = if Some(node) == successor { extra } else { 0.0 };
                meters.entry(node).and_modify(|meter| meter.add(expected, extra));
            }
            moved += extra;
        }
        moved
    }

    /// Places each lost replica on the emptiest node that has none, in the zone with the fewest of the shard's voters.
    fn rebuild(&self, meters: &mut Meters<'_>, cost: fn(&ShardUsage) -> f64) {
        let members = &self.cluster.members;
        for shard in self.degraded().filter(|shard| cost(shard) > 0.0) {
            let mut holders: Vec<u64> = self.survivors(shard).collect();
            for _ in shard.voters.iter().filter(|node| self.nodes.contains(node)) {
                let zones: Vec<&str> =
                    holders.iter().filter_map(|node| Some(members.get(node)?.record.zone.as_str())).collect();
                let crowd = |zone: &str| zones.iter().filter(|other| !zone.is_empty() && **other == zone).count();
                let free = members.iter().filter(|(node, member)| member.is_active() && !holders.contains(node));
                let candidates = free.map(|(node, member)| (crowd(&member.record.zone), *node));
                let Some(target) = emptiest(meters, candidates) else { break };
                meters.entry(target).and_modify(|meter| meter.add(cost(shard), cost(shard)));
                holders.push(target);
            }
        }
    }
}

fn spread(meters: &mut Meters<'_>, expected: f64, most: f64) {
    let nodes = meters.len() as f64;
    meters.values_mut().for_each(|meter| meter.add(expected / nodes, most / nodes));
}

/// Chooses among pairs of rank and node: the lowest rank, then the lowest utilization.
fn emptiest(meters: &Meters<'_>, candidates: impl Iterator<Item = (usize, u64)>) -> Option<u64> {
    let rated =
        candidates.filter_map(|(rank, node)| meters.get(&node).map(|meter| (rank, meter.used / meter.limit, node)));
    rated.min_by(|left, right| left.0.cmp(&right.0).then(left.1.total_cmp(&right.1))).map(|(.., node)| node)
}
