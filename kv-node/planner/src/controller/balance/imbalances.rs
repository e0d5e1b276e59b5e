//! Names the imbalances that remain in a model at rest, each with the reason why no move corrects it.
//!
//! Invariants: the limits lie above those at which the balancer acts, so a cluster that is merely granular has none.
//!
//! Not here: the rest of the report (`outlook`).

use kv_proto::pb::admin::v1::{Imbalance, ImbalanceKind, NodeState, SplitMode};

use super::goals::name;
use super::model::{Mobility, Model, ModelShard, Move, MoveKind, NodeIndex, Resource, ShardIndex};
use crate::controller::observed::SplitRefusal;
use crate::zones;

/// A node is reported if it exceeds the mean by this factor, and also by a fraction of its capacity or by a count.
const REPORTED_FACTOR: f64 = 1.25;
const REPORTED_UTILIZATION: f64 = 0.1;
const REPORTED_COUNT: f64 = 3.0;

const UNAVAILABLE: &str = "its shards stay in place while they have a replica on an unavailable node, or need a repair";
const NO_TARGET: &str = "the other nodes lack disk space or accept no replicas now: see `kvctl doctor`";

impl Model<'_> {
    pub(super) fn imbalances(&self) -> Vec<Imbalance> {
        let mut imbalances: Vec<Imbalance> = self.crowded_zones().into_iter().chain(self.stray_leaders()).collect();
        let nodes = || self.node_indexes().filter(|node| self[*node].is_available);
        for resource in [Resource::Disk, Resource::Cpu] {
            imbalances.extend(nodes().filter_map(|node| self.overload(node, resource)));
        }
        imbalances.extend(self.surplus_of_replicas());
        imbalances
    }

    fn crowded_zones(&self) -> Option<Imbalance> {
        let active: Vec<NodeIndex> =
            self.node_indexes().filter(|node| self[*node].record.state() == NodeState::Active).collect();
        let is_crowded = |index: &ShardIndex| {
            let voters = &self[*index].voters;
            let shares_zone =
                |from: &&NodeIndex| voters.iter().any(|other| other != *from && self[*other].zone == self[**from].zone);
            let mut free = active.iter().filter(|to| !voters.contains(to));
            let crowded: Vec<&NodeIndex> = voters.iter().filter(shares_zone).collect();
            !crowded.is_empty()
                && free.any(|to| crowded.iter().any(|from| self.zone_effect(*index, **from, *to).is_lt()))
        };
        let crowded: Vec<ShardIndex> = (0..self.shards.len()).map(ShardIndex).filter(is_crowded).collect();
        let first = &self[*crowded.first()?];
        let reason = if first.mobility == Mobility::Fixed {
            "they have a replica on an unavailable node, or need a repair first"
        } else {
            "the nodes of the other zones are unavailable or lack disk space: see `kvctl doctor`"
        };
        Some(Imbalance {
            kind: ImbalanceKind::Zones.into(),
            node_id: 0,
            shard_id: first.record.shard_id,
            description: format!("the replicas of {} are spread unevenly over the zones", shards(crowded.len())),
            reason: reason.to_owned(),
        })
    }

    fn stray_leaders(&self) -> Option<Imbalance> {
        let is_stray = |shard: &&ModelShard<'_>| !self.is_for_leaders(shard, shard.leader);
        let stray: Vec<&ModelShard<'_>> = self.shards.iter().filter(is_stray).collect();
        Some(Imbalance {
            kind: ImbalanceKind::Leaders.into(),
            node_id: 0,
            shard_id: stray.first()?.record.shard_id,
            description: format!("the leaders of {} are outside their keyspace's leader zones", shards(stray.len())),
            reason: "no voter in those zones can lead now: check the zones with `kvctl shard list`".to_owned(),
        })
    }

    fn overload(&self, index: NodeIndex, resource: Resource) -> Option<Imbalance> {
        let (node, mean) = (&self[index], self.mean.of(resource));
        let utilization = node.utilization(resource);
        let is_cpu = resource == Resource::Cpu;
        let is_reported = self.exceeds(index, resource, REPORTED_FACTOR) && utilization > mean + REPORTED_UTILIZATION;
        if !is_reported || (is_cpu && self.move_of_part(index).is_some()) {
            return None;
        }
        let cost = |shard: ShardIndex| self.cost(MoveKind::Replica, shard, index).of(resource);
        let largest = node.shards.iter().copied().max_by(|one, other| cost(*one).total_cmp(&cost(*other)));
        let dominant = largest.filter(|shard| cost(*shard) * 3.0 > node.used.of(resource));
        let reason = if node.overhead.of(resource) * 2.0 > node.used.of(resource) {
            "most of that load is not caused by its replicas, but by connections, forwarded requests or background \
             work: spread the clients over all nodes"
                .to_owned()
        } else {
            let unsplit = dominant.filter(|_| is_cpu).and_then(|shard| self.why_unsplit(&self[shard]));
            unsplit.unwrap_or_else(|| self.why_unmoved(index, largest, resource))
        };
        let (id, used, mean) = (node.record.node_id, utilization * 100.0, mean * 100.0);
        Some(Imbalance {
            kind: if is_cpu { ImbalanceKind::Cpu } else { ImbalanceKind::Disk }.into(),
            node_id: id,
            shard_id: dominant.map_or(0, |shard| self[shard].record.shard_id),
            description: format!("node {id} uses {used:.0} % of its {}, and the mean is {mean:.0} %", name(resource)),
            reason,
        })
    }

    fn why_unsplit(&self, shard: &ModelShard<'_>) -> Option<String> {
        let id = shard.record.shard_id;
        let keyspace = self.state.records.keyspaces.get(&shard.record.keyspace_id)?;
        Some(match self.state.observed.split_refusals.get(&id) {
            Some(SplitRefusal::HotKey) => format!(
                "one key or hash tag receives most of the requests of shard {id}, so a split would not help: find it \
                 with `kvctl shard top`"
            ),
            Some(SplitRefusal::SpanningRequests) => format!(
                "most requests of shard {id} would span both halves of a split: give keys that are used together one \
                 hash tag or prefix"
            ),
            Some(SplitRefusal::Unknown) => format!("the leader of shard {id} has not found a key that halves its load"),
            None if keyspace.etcd.is_some() => {
                format!("shard {id} holds an etcd keyspace, which cannot be split: create further etcd keyspaces")
            }
            None if keyspace.split() == SplitMode::Off => {
                format!("shard {id} must be split, but automatic splits are off for keyspace {:?}", keyspace.name)
            }
            None if self.state.stays_whole_under_load(shard.record) => format!(
                "shard {id} holds a whole Redis database, and a split would slow its pipelines and multi-key commands: \
                 if its clients use neither, run `kvctl shard split {id}`"
            ),
            None => return None,
        })
    }

    /// Explains why a node's largest replica stays.
    fn why_unmoved(&self, from: NodeIndex, largest: Option<ShardIndex>, resource: Resource) -> String {
        let Some(shard) = largest.filter(|shard| self[*shard].mobility != Mobility::Fixed) else {
            return UNAVAILABLE.to_owned();
        };
        let is_emptier = |to: &NodeIndex| self[*to].is_available && !self.exceeds(*to, resource, 1.0);
        let free: Vec<NodeIndex> =
            self.node_indexes().filter(is_emptier).filter(|to| !self[shard].voters.contains(to)).collect();
        let cost = self.cost(MoveKind::Replica, shard, from);
        let is_legal = |to: &NodeIndex| self.is_legal(&Move { kind: MoveKind::Replica, shard, from, to: *to, cost });
        if free.is_empty() {
            "every node with less load has a replica of its largest shard already: add nodes".to_owned()
        } else if free.iter().all(|to| self.zone_effect(shard, from, *to).is_gt()) {
            self.small_zone(from)
        } else if !free.iter().any(is_legal) && self[shard].has_leader_zones {
            "the nodes with less load are outside the leader zones of its keyspaces: add nodes in those zones"
                .to_owned()
        } else if !free.iter().any(is_legal) {
            NO_TARGET.to_owned()
        } else {
            let id = self[shard].record.shard_id;
            format!("any move would overload the CPU or disk of another node: split shard {id}, or add nodes")
        }
    }

    fn small_zone(&self, node: NodeIndex) -> String {
        let zone = zones::name(self[node].record);
        format!("its replicas must stay in {zone}, which has less capacity than the others: add nodes there")
    }

    /// Reports the node with the most replicas for its weight, if the zones keep them there.
    fn surplus_of_replicas(&self) -> Option<Imbalance> {
        let nodes = || self.node_indexes().filter(|node| self[*node].is_available);
        let count = |node: NodeIndex| self[node].counts.of(MoveKind::Replica) as f64;
        let per_weight = |node: NodeIndex| count(node) / f64::from(self[node].weight);
        let from = nodes().max_by(|one, other| per_weight(*one).total_cmp(&per_weight(*other)))?;
        let weights: f64 = nodes().map(|node| f64::from(self[node].weight)).sum();
        let mean = nodes().map(count).sum::<f64>() / weights;
        let fair = mean * f64::from(self[from].weight);
        if count(from) <= fair * REPORTED_FACTOR + REPORTED_COUNT {
            return None;
        }
        let emptier: Vec<NodeIndex> = nodes().filter(|node| per_weight(*node) < mean).collect();
        let is_confined = |shard: &ShardIndex| emptier.iter().all(|to| self.zone_effect(*shard, from, *to).is_gt());
        let is_zoned = !self[from].record.zone.is_empty();
        let id = self[from].record.node_id;
        (is_zoned && self[from].shards.iter().all(is_confined)).then(|| Imbalance {
            kind: ImbalanceKind::Replicas.into(),
            node_id: id,
            shard_id: 0,
            description: format!("node {id} has {} replicas, and its share by weight is {fair:.0}", count(from)),
            reason: self.small_zone(from),
        })
    }
}

fn shards(count: usize) -> String {
    if count == 1 { "1 shard".to_owned() } else { format!("{count} shards") }
}
