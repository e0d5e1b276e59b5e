//! The input of the controller's planners: desired state (the catalog) and observed state, with shared lookups. No I/O.
//!
//! Not here: the planners (`plan`, `repair`, `balance`).

use kv_node_catalog::records::Records;
use kv_proto::limits::REPLICAS_ROOM;
use kv_proto::pb::admin::v1::{ActionState, KeyspaceState, Node, NodeState, Replica, Shard};

use super::observed::{Group, Observed};
use super::step::{GroupStep, GroupStepKind, Step};
use crate::edits::voters::{is_forced_by_operator, odd_at_most, replication_factor};
use crate::zones::Zones;

/// The desired and observed state from which a plan is made.
#[derive(Clone, Copy)]
pub(super) struct ClusterState<'a> {
    pub(super) records: &'a Records,
    pub(super) observed: &'a Observed,
    pub(super) zones: &'a Zones,
}

impl<'a> ClusterState<'a> {
    /// Returns the shards that are neither being created nor deleted, and have no running action.
    pub(super) fn idle_shards(&self) -> impl Iterator<Item = &'a Shard> + use<'a> {
        let records = self.records;
        let deleting = move |shard: &&Shard| {
            let keyspace = records.keyspaces.get(&shard.keyspace_id);
            keyspace.is_none_or(|keyspace| keyspace.state() == KeyspaceState::Deleting)
        };
        let idle = move |shard: &&Shard| !shard.creating && records.running_action(shard.shard_id).is_none();
        records.shards.values().filter(idle).filter(move |shard| !deleting(shard))
    }

    pub(super) fn state(&self, node: u64) -> NodeState {
        self.records.nodes.get(&node).map_or(NodeState::Removed, Node::state)
    }

    pub(super) fn group_step(&self, shard: &Shard, leader_node: u64, kind: GroupStepKind) -> Step {
        Step::Group(GroupStep { shard: shard.shard_id, epoch: shard.epoch, leader_node, kind })
    }

    /// Returns the desired voter count: the keyspace's replication factor or the operator's override. In a smaller
    /// cluster it is the largest odd number that fits, since an even number tolerates no more failures.
    pub(super) fn voters_wanted(&self, shard: &Shard) -> usize {
        let asked = replication_factor(self.records, shard);
        let size = |count: u32| usize::try_from(count).unwrap_or(usize::MAX);
        if shard.fewer_voters {
            return size(shard.voters.min(asked));
        }
        // Before feature level SPLITS, an operator's override was recorded only in the action. The override does not
        // cover the voters that a later recovery has dropped, and ends with a change of the replication factor.
        let last = self.records.actions.values().rfind(|action| action.shard_id == shard.shard_id);
        let last = last.filter(|action| action.planned_epoch >= shard.recovered_epoch && shard.voters == 0);
        if last.is_some_and(|action| action.state() == ActionState::Done && is_forced_by_operator(action)) {
            return 0;
        }
        let asked = size(asked);
        let nodes = self.usable_nodes();
        if nodes >= asked { asked } else { odd_at_most(nodes) }
    }

    pub(super) fn is_damaged(&self, shard: &Shard, replica: u64) -> bool {
        self.observed.damaged.contains(&(shard.shard_id, replica))
    }

    /// Whether a replica could lead its group now.
    pub(super) fn can_lead(&self, shard: &Shard, group: &Group, replica: &Replica) -> bool {
        !self.is_damaged(shard, replica.replica_id)
            && self.state(replica.node_id) == NodeState::Active
            && self.observed.may_lead.contains(&replica.node_id)
            && group.voters.contains(&replica.replica_id)
            && group.caught_up(replica.replica_id)
    }

    /// Whether a node keeps restarting, so that the balancer moves nothing to it yet.
    pub(super) fn is_held_off(&self, node: u64) -> bool {
        self.observed.held_off.contains_key(&node)
    }

    /// Whether an unreachable node is worth waiting for, because it may just be restarting.
    pub(super) fn is_back_soon(&self, node: u64) -> bool {
        let Observed { alive, silent, .. } = self.observed;
        !alive.contains(&node) && !silent.is_suspect(node)
    }

    /// Returns the nodes whose disk a replica of the shard might fill. A shard serves with two of three replicas, but
    /// not on full disks.
    pub(super) fn without_room_for(&self, shard: &Shard) -> impl Iterator<Item = u64> + '_ {
        let needed = self.observed.bytes.get(&shard.shard_id).map_or(0, |bytes| bytes.saturating_mul(REPLICAS_ROOM));
        self.observed.room.iter().filter(move |(_, room)| **room < needed).map(|(node, _)| *node)
    }

    /// Whether a node can receive replicas: it is reachable, has disk space, and had no long outage recently.
    pub(super) fn accepts_replicas(&self, node: u64) -> bool {
        let Observed { alive, full, silent, .. } = self.observed;
        alive.contains(&node) && !full.contains(&node) && !silent.is_suspect(node)
    }

    /// Whether every node that hosts a replica is reachable.
    pub(super) fn all_hosts_reachable(&self) -> bool {
        let mut replicas = self.records.shards.values().flat_map(|shard| &shard.replicas);
        replicas.all(|replica| self.observed.alive.contains(&replica.node_id))
    }

    /// Counts the active, reachable nodes. Called once per shard, so it must not iterate over shards.
    pub(super) fn usable_nodes(&self) -> usize {
        let usable = |node: &&Node| node.state() == NodeState::Active && self.observed.alive.contains(&node.node_id);
        self.records.nodes.values().filter(usable).count()
    }
}
