//! The input of the controller's planners: desired state (the catalog) and observed state, with shared lookups. No I/O.
//!
//! Not here: the planners (`plan`, `repair`, `balance`).

use std::collections::{BTreeMap, BTreeSet};

use kv_node_catalog::records::{Records, runs};
use kv_proto::limits::REPLICAS_ROOM;
use kv_proto::pb::admin::v1::{Action, ActionState, KeyspaceState, Node, NodeState, Replica, ReplicaRole, Shard};

use super::observed::{Group, Observed};
use super::step::{GroupStep, GroupStepKind, Step};
use crate::edits::voters::{is_forced_by_operator, odd_at_most, reduced_voters, replication_factor};
use crate::zones::Zones;

/// After an action has failed or was cancelled, its shard is not moved or merged for this long.
const RETRY_DELAY_MS: u64 = 20_000;

/// After an action has failed, its shard is repaired only onto disks with ample room for this long.
const CAUTION_PERIOD_MS: u64 = 600_000;

/// The desired and observed state from which a plan is made.
pub(super) struct ClusterState<'a> {
    pub(super) records: &'a Records,
    pub(super) observed: &'a Observed,
    pub(super) zones: Zones,
    /// The latest action of each shard.
    last_actions: BTreeMap<u64, &'a Action>,
    idle_shards: Vec<&'a Shard>,
    usable_nodes: usize,
}

impl<'a> ClusterState<'a> {
    pub(super) fn new(records: &'a Records, observed: &'a Observed) -> Self {
        let last_actions = records.actions.values().map(|action| (action.shard_id, action)).collect();
        let usable = |node: &&Node| node.state() == NodeState::Active && observed.alive.contains(&node.node_id);
        let usable_nodes = records.nodes.values().filter(usable).count();
        let zones = Zones::of(records);
        let mut state = Self { records, observed, zones, last_actions, idle_shards: Vec::new(), usable_nodes };
        let running = records.actions.values().filter(|action| runs(action));
        let busy: BTreeSet<u64> = running.flat_map(|action| [action.shard_id, action.merged_shard_id]).collect();
        let is_idle =
            |shard: &&Shard| !shard.creating && !busy.contains(&shard.shard_id) && !state.is_being_deleted(shard);
        state.idle_shards = records.shards.values().filter(is_idle).collect();
        state
    }

    /// Returns the shards that are neither being created nor deleted, and have no running action.
    pub(super) fn idle_shards(&self) -> impl Iterator<Item = &'a Shard> {
        self.idle_shards.iter().copied()
    }

    pub(super) fn is_being_deleted(&self, shard: &Shard) -> bool {
        self.records
            .keyspaces
            .get(&shard.keyspace_id)
            .is_none_or(|keyspace| keyspace.state() == KeyspaceState::Deleting)
    }

    /// Whether a shard is idle and measured, and its group is intact and matches the catalog. Only then is it moved for
    /// balance, or merged.
    pub(super) fn is_settled(&self, shard: &Shard) -> bool {
        let id = shard.shard_id;
        let Some(group) = self.observed.groups.get(&id) else { return false };
        let is_intact = |replica: &Replica| {
            let members = if replica.role() == ReplicaRole::Voter { &group.voters } else { &group.learners };
            members.contains(&replica.replica_id)
                && self.observed.held.contains(&(id, replica.replica_id))
                && !self.is_damaged(shard, replica.replica_id)
        };
        let has_just_failed = |action: &&Action| {
            action.state() != ActionState::Done && self.observed.now_ms.abs_diff(action.ended_ms) < RETRY_DELAY_MS
        };
        self.idle_shards.binary_search_by_key(&id, |idle| idle.shard_id).is_ok()
            && !(group.is_joint || group.frozen)
            && group.range_epoch == shard.range_epoch
            && group.voters.len() + group.learners.len() == shard.replicas.len()
            && shard.replicas.iter().all(is_intact)
            && shard.provisional_replica_ids.is_empty()
            && reduced_voters(self.records, shard).is_none()
            && self.observed.bytes.contains_key(&id)
            && !self.observed.stuck.contains(&id)
            && !self.last_actions.get(&id).is_some_and(has_just_failed)
    }

    /// Whether the shard's last action has failed recently, possibly because its copy filled a disk.
    pub(super) fn has_failed_recently(&self, shard: &Shard) -> bool {
        self.last_actions.get(&shard.shard_id).is_some_and(|action| {
            action.state() == ActionState::Failed && self.observed.now_ms.abs_diff(action.ended_ms) < CAUTION_PERIOD_MS
        })
    }

    /// Whether a node is active, reachable and fit.
    pub(super) fn is_available(&self, node: u64) -> bool {
        self.state(node) == NodeState::Active && self.observed.alive.contains(&node) && self.observed.is_fit(node)
    }

    /// Whether all replicas must leave a node.
    pub(super) fn is_departing(&self, node: u64) -> bool {
        matches!(self.state(node), NodeState::Draining | NodeState::Lost)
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
        let last = self.last_actions.get(&shard.shard_id);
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
            && self.is_available(replica.node_id)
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

    /// Whether a node can receive replicas: it is reachable and fit, has disk space, and had no long outage recently.
    pub(super) fn accepts_replicas(&self, node: u64) -> bool {
        let Observed { alive, full, silent, .. } = self.observed;
        alive.contains(&node) && self.observed.is_fit(node) && !full.contains(&node) && !silent.is_suspect(node)
    }

    /// Counts the active, reachable nodes.
    pub(super) fn usable_nodes(&self) -> usize {
        self.usable_nodes
    }
}
