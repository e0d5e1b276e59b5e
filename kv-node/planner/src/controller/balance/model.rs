//! The balancer's model of a cluster: the placement that will exist once all running actions have finished, with each
//! node's load and counts. Applying a move updates it, so that one round can plan many moves.
//!
//! Invariants:
//! - a shard's leader is its preferred replica, so an election or a restart does not change the model;
//! - a shard with a replica on an unavailable node is fixed in place.
//!
//! Not here: judging moves (`goals`).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};

use kv_node_catalog::records::runs;
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::levels::SPLITS;
use kv_proto::pb::admin::v1::{Action, ActionKind, Node, NodeState, ReplicaRole, Shard};

use crate::controller::cluster_state::ClusterState;
use crate::controller::observed::CpuLoad;
use crate::edits::levels::of_cluster;
use crate::edits::membership::{DesiredMembership, is_provisional};
use crate::placement::{is_for_leaders, quota, weight};

/// A position in [`Model::nodes`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct NodeIndex(pub(super) usize);

/// A position in [`Model::shards`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ShardIndex(pub(super) usize);

/// A resource that shards use on their nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resource {
    Disk,
    /// The sustained CPU load.
    Cpu,
    /// The CPU load that may return.
    PeakCpu,
}

/// An amount of each [`Resource`], in bytes and cores.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Amounts {
    disk: f64,
    cpu: f64,
    peak_cpu: f64,
}

impl Amounts {
    fn new(bytes: u64, cpu: CpuLoad) -> Self {
        Self { disk: bytes as f64, cpu: cpu.sustained, peak_cpu: cpu.peak }
    }

    pub(super) fn of(&self, resource: Resource) -> f64 {
        match resource {
            Resource::Disk => self.disk,
            Resource::Cpu => self.cpu,
            Resource::PeakCpu => self.peak_cpu,
        }
    }

    /// Returns the sum of these amounts and a multiple of `other`.
    pub(super) fn plus(self, factor: f64, other: Self) -> Self {
        Self {
            disk: self.disk + factor * other.disk,
            cpu: self.cpu + factor * other.cpu,
            peak_cpu: self.peak_cpu + factor * other.peak_cpu,
        }
    }
}

/// Whether a move transfers only the leadership, or a replica with any leadership that it has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MoveKind {
    Leader,
    Replica,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Move {
    pub(super) kind: MoveKind,
    pub(super) shard: ShardIndex,
    pub(super) from: NodeIndex,
    pub(super) to: NodeIndex,
    /// The load that changes nodes.
    pub(super) cost: Amounts,
}

/// Numbers of replicas and of leaders.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Counts {
    replicas: u64,
    leaders: u64,
}

impl Counts {
    pub(super) fn of(self, kind: MoveKind) -> u64 {
        match kind {
            MoveKind::Leader => self.leaders,
            MoveKind::Replica => self.replicas,
        }
    }
}

/// A node's part of one keyspace, and its fair share.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct KeyspacePart {
    pub(super) held: Counts,
    pub(super) quota: Counts,
}

#[derive(Clone)]
pub(super) struct ModelNode<'a> {
    pub(super) record: &'a Node,
    pub(super) zone: u64,
    pub(super) weight: u32,
    /// Whether the node is active, reachable and fit.
    pub(super) is_available: bool,
    pub(super) accepts_replicas: bool,
    pub(super) accepts_leaders: bool,
    pub(super) used: Amounts,
    /// The part of `used` that no move takes along.
    pub(super) overhead: Amounts,
    pub(super) capacity: Amounts,
    /// The free bytes that planned copies have not claimed.
    pub(super) room: u64,
    pub(super) counts: Counts,
    /// By [`ModelShard::keyspace`].
    pub(super) keyspaces: Vec<KeyspacePart>,
    /// The shards that have a voter here, in ascending order.
    pub(super) shards: Vec<ShardIndex>,
}

impl ModelNode<'_> {
    /// Returns the fraction of the node's capacity that an amount takes; 0 if the capacity is unknown.
    pub(super) fn fraction(&self, resource: Resource, amount: f64) -> f64 {
        let capacity = self.capacity.of(resource);
        if capacity > 0.0 { amount / capacity } else { 0.0 }
    }

    pub(super) fn utilization(&self, resource: Resource) -> f64 {
        self.fraction(resource, self.used.of(resource))
    }

    pub(super) fn part(&self, keyspace: usize) -> KeyspacePart {
        self.keyspaces.get(keyspace).copied().unwrap_or_default()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mobility {
    /// The shard may move now.
    Ready,
    /// The shard may move again after its running action, or after a short wait.
    Busy,
    /// The shard has a replica on an unavailable node, or needs a repair.
    Fixed,
}

#[derive(Clone)]
pub(super) struct ModelShard<'a> {
    pub(super) record: &'a Shard,
    /// The position of the shard's keyspace in the catalog.
    pub(super) keyspace: usize,
    pub(super) voters: Vec<NodeIndex>,
    /// Learners count, but stay where an operator has placed them.
    pub(super) learners: Vec<NodeIndex>,
    pub(super) leader: NodeIndex,
    pub(super) is_catalog: bool,
    pub(super) has_leader_zones: bool,
    pub(super) bytes: u64,
    follower_cost: Amounts,
    /// The cost of the leader beyond that of a follower.
    leadership_cost: Amounts,
    pub(super) mobility: Mobility,
}

#[derive(Clone)]
pub(super) struct Model<'a> {
    pub(super) state: &'a ClusterState<'a>,
    /// In order of node id.
    pub(super) nodes: Vec<ModelNode<'a>>,
    /// In order of keyspace.
    pub(super) shards: Vec<ModelShard<'a>>,
    /// The mean utilization of the available nodes.
    pub(super) mean: Amounts,
}

impl<'a> Model<'a> {
    /// Builds the model. `started` are the actions of this round, and `claimed` the shards that other work waits for.
    pub(super) fn new(state: &'a ClusterState<'a>, started: &[Action], claimed: &BTreeSet<u64>) -> Self {
        let records = state.records;
        // Below this level, a controller of an older build could undo moves for load to even out the counts.
        let by_load = records.cluster.as_ref().is_some_and(|cluster| of_cluster(cluster).0 >= SPLITS);
        let nodes = records.nodes.values().map(|node| model_node(state, node, by_load)).collect();
        let mut model = Self { state, nodes, shards: Vec::new(), mean: Amounts::default() };
        let actions = records.actions.values().filter(|action| runs(action)).chain(started);
        let actions: BTreeMap<u64, &Action> = actions.map(|action| (action.shard_id, action)).collect();
        let keyspaces: BTreeMap<u32, usize> = records.keyspaces.keys().copied().zip(0..).collect();
        let mut shards: Vec<&Shard> = records.shards.values().filter(|shard| !state.is_being_deleted(shard)).collect();
        shards.sort_by_key(|shard| shard.keyspace_id);
        for shard in shards {
            let keyspace = keyspaces.get(&shard.keyspace_id).copied().unwrap_or(0);
            let action = actions.get(&shard.shard_id).copied();
            let Some(mut modelled) = model.shard(shard, keyspace, action, by_load) else { continue };
            let mut members = modelled.voters.iter().chain(&modelled.learners);
            if claimed.contains(&shard.shard_id) || members.any(|node| !model[*node].is_available) {
                modelled.mobility = Mobility::Fixed;
            } else if action.is_some() || !state.is_settled(shard) {
                modelled.mobility = Mobility::Busy;
            }
            model.add(modelled);
        }
        model.set_quotas();
        let mean = |resource| model.mean_utilization(resource);
        model.mean =
            Amounts { disk: mean(Resource::Disk), cpu: mean(Resource::Cpu), peak_cpu: mean(Resource::PeakCpu) };
        model
    }

    fn index_of(&self, node: u64) -> Option<NodeIndex> {
        self.nodes.binary_search_by_key(&node, |known| known.record.node_id).ok().map(NodeIndex)
    }

    pub(super) fn node_indexes(&self) -> impl Iterator<Item = NodeIndex> + use<> {
        (0..self.nodes.len()).map(NodeIndex)
    }

    fn shard(
        &self,
        record: &'a Shard,
        keyspace: usize,
        action: Option<&Action>,
        by_load: bool,
    ) -> Option<ModelShard<'a>> {
        let observed = self.state.observed;
        let preferred = record.replicas.iter().find(|replica| replica.replica_id == record.preferred_leader_replica_id);
        let mut leader = preferred.map(|replica| replica.node_id);
        let (voters, learners): (Vec<NodeIndex>, Vec<NodeIndex>) = if let Some(action) = action {
            if action.kind() == ActionKind::MoveReplica && leader == Some(action.from_node_id) {
                leader = Some(action.to_node_id);
            }
            let goal = DesiredMembership::of(action, record);
            let indexes = |nodes: BTreeSet<u64>| nodes.into_iter().filter_map(|node| self.index_of(node)).collect();
            (indexes(goal.voters), indexes(goal.learners))
        } else {
            let indexes = |role: ReplicaRole| {
                let replicas = record.replicas.iter().filter(|replica| replica.role() == role);
                replicas.filter_map(|replica| self.index_of(replica.node_id)).collect()
            };
            (indexes(ReplicaRole::Voter), indexes(ReplicaRole::Learner))
        };
        let leader = leader.and_then(|node| self.index_of(node)).filter(|node| voters.contains(node));
        let bytes = observed.bytes.get(&record.shard_id).copied().unwrap_or(0);
        let load = observed.loads.shards.get(&record.shard_id).copied().filter(|_| by_load).unwrap_or_default();
        let leadership_cost = Amounts {
            disk: 0.0,
            cpu: (load.leader.sustained - load.follower.sustained).max(0.0),
            peak_cpu: (load.leader.peak - load.follower.peak).max(0.0),
        };
        let keyspace_record = self.state.records.keyspaces.get(&record.keyspace_id);
        Some(ModelShard {
            record,
            keyspace,
            leader: leader.or(voters.first().copied())?,
            voters,
            learners,
            is_catalog: record.shard_id == SYSTEM_SHARD.0,
            has_leader_zones: keyspace_record.is_some_and(|keyspace| !keyspace.leader_zones.is_empty()),
            bytes,
            follower_cost: Amounts::new(if by_load { bytes } else { 0 }, load.follower),
            leadership_cost,
            mobility: Mobility::Ready,
        })
    }

    fn add(&mut self, shard: ModelShard<'a>) {
        let index = ShardIndex(self.shards.len());
        for member in shard.voters.iter().chain(&shard.learners) {
            let node = &mut self[*member];
            node.count(MoveKind::Replica, shard.keyspace, 1);
            node.used = node.used.plus(1.0, shard.follower_cost);
            let here = shard.record.replicas.iter().find(|replica| replica.node_id == node.record.node_id);
            if here.is_none_or(|replica| is_provisional(shard.record, replica)) {
                node.room = node.room.saturating_sub(shard.bytes);
            }
        }
        for voter in &shard.voters {
            self[*voter].shards.push(index);
        }
        // A disk's capacity is its free space and the data that is on it already.
        for replica in &shard.record.replicas {
            let has_data = !is_provisional(shard.record, replica);
            if let Some(node) = self.index_of(replica.node_id).filter(|_| has_data) {
                self[node].capacity.disk += shard.follower_cost.disk;
            }
        }
        let leader = &mut self[shard.leader];
        leader.count(MoveKind::Leader, shard.keyspace, 1);
        leader.used = leader.used.plus(1.0, shard.leadership_cost);
        self.shards.push(shard);
    }

    /// Divides each keyspace by weight. An unreachable node that has replicas keeps its share, as it is expected back.
    fn set_quotas(&mut self) {
        let has_share = |node: &&ModelNode<'_>| {
            node.record.state() == NodeState::Active && (node.is_available || node.counts.replicas > 0)
        };
        let weights = self.nodes.iter().filter(has_share).map(|node| u64::from(node.weight)).sum();
        let mut totals = vec![Counts::default(); self.state.records.keyspaces.len()];
        for node in &self.nodes {
            for (total, part) in totals.iter_mut().zip(&node.keyspaces) {
                total.replicas += part.held.replicas;
                total.leaders += part.held.leaders;
            }
        }
        for node in &mut self.nodes {
            for (total, part) in totals.iter().zip(&mut node.keyspaces) {
                let [replicas, leaders] = [total.replicas, total.leaders].map(|all| quota(all, node.weight, weights));
                part.quota = Counts { replicas, leaders };
            }
        }
    }

    fn mean_utilization(&self, resource: Resource) -> f64 {
        let nodes = || self.nodes.iter().filter(|node| node.is_available && node.capacity.of(resource) > 0.0);
        let capacity: f64 = nodes().map(|node| node.capacity.of(resource)).sum();
        if capacity > 0.0 { nodes().map(|node| node.used.of(resource)).sum::<f64>() / capacity } else { 0.0 }
    }

    /// Returns the load that a shard's replica, or only its leadership, puts on a node.
    pub(super) fn cost(&self, kind: MoveKind, shard: ShardIndex, node: NodeIndex) -> Amounts {
        let shard = &self[shard];
        let leadership = if shard.leader == node { shard.leadership_cost } else { Amounts::default() };
        if kind == MoveKind::Replica { leadership.plus(1.0, shard.follower_cost) } else { leadership }
    }

    /// Whether a node is in a leader zone of the shard's keyspace, or the keyspace has none.
    pub(super) fn is_for_leaders(&self, shard: &ModelShard<'_>, node: NodeIndex) -> bool {
        !shard.has_leader_zones || is_for_leaders(self.state.records, shard.record, self[node].record.node_id)
    }

    pub(super) fn apply(&mut self, planned: &Move) {
        let Move { kind, shard: index, from, to, cost } = *planned;
        let ModelShard { keyspace, leader, bytes, .. } = self[index];
        self[from].used = self[from].used.plus(-1.0, cost);
        self[to].used = self[to].used.plus(1.0, cost);
        if leader == from {
            self[index].leader = to;
            self[from].count(MoveKind::Leader, keyspace, -1);
            self[to].count(MoveKind::Leader, keyspace, 1);
        }
        if kind == MoveKind::Replica {
            self[index].voters.retain(|voter| *voter != from);
            self[index].voters.push(to);
            self[from].count(MoveKind::Replica, keyspace, -1);
            self[from].shards.retain(|shard| *shard != index);
            self[to].count(MoveKind::Replica, keyspace, 1);
            let position = self[to].shards.partition_point(|shard| *shard < index);
            self[to].shards.insert(position, index);
            self[to].room = self[to].room.saturating_sub(bytes);
        }
    }
}

impl ModelNode<'_> {
    fn count(&mut self, kind: MoveKind, keyspace: usize, change: i64) {
        let part = self.keyspaces.get_mut(keyspace).map(|part| &mut part.held);
        for counts in part.into_iter().chain([&mut self.counts]) {
            let count = if kind == MoveKind::Leader { &mut counts.leaders } else { &mut counts.replicas };
            *count = count.saturating_add_signed(change);
        }
    }
}

fn model_node<'a>(state: &ClusterState<'a>, record: &'a Node, by_load: bool) -> ModelNode<'a> {
    let (id, observed) = (record.node_id, state.observed);
    let is_available = state.is_available(id);
    let is_target = is_available && !state.is_held_off(id);
    let machine = observed.machines.get(&id).copied().unwrap_or_default();
    let cores = f64::from(machine.cores) * f64::from(weight(record)) / 100.0;
    let overhead = observed.loads.overheads.get(&id).copied().filter(|_| by_load).unwrap_or_default();
    ModelNode {
        record,
        zone: state.zones.id(id),
        weight: weight(record),
        is_available,
        accepts_replicas: is_target && state.accepts_replicas(id),
        accepts_leaders: is_target && observed.may_lead.contains(&id),
        used: Amounts::new(0, overhead),
        overhead: Amounts::new(0, overhead),
        capacity: Amounts { disk: machine.disk_free as f64, cpu: cores, peak_cpu: cores },
        room: observed.room.get(&id).copied().unwrap_or(u64::MAX),
        counts: Counts::default(),
        keyspaces: vec![KeyspacePart::default(); state.records.keyspaces.len()],
        shards: Vec::new(),
    }
}

/// Implements indexing of the model by one of its index types.
macro_rules! index_by {
    ($index:ty, $field:ident, $output:ident) => {
        #[allow(clippy::indexing_slicing, reason = "indexes come from the model, which never shrinks")]
        impl<'a> Index<$index> for Model<'a> {
            type Output = $output<'a>;

            fn index(&self, index: $index) -> &Self::Output {
                &self.$field[index.0]
            }
        }

        #[allow(clippy::indexing_slicing, reason = "indexes come from the model, which never shrinks")]
        impl IndexMut<$index> for Model<'_> {
            fn index_mut(&mut self, index: $index) -> &mut Self::Output {
                &mut self.$field[index.0]
            }
        }
    };
}

index_by!(NodeIndex, nodes, ModelNode);
index_by!(ShardIndex, shards, ModelShard);
