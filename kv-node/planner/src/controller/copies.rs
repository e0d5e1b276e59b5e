//! Admission control for replica copies: decides which actions may copy a shard now. No I/O.
//!
//! A copy occupies a slot on its sender, the shard's leader, and on each receiver until that replica has caught up. A
//! node has as many slots as the transport runs snapshots, so the number of concurrent copies grows with the cluster.
//!
//! Invariants:
//! - a copy that has started is never held back, even if a change of leader puts a node above its limit;
//! - free slots are offered to the shards with the fewest healthy voters first;
//! - an action that copies nothing needs no slot: a split, a merge, a removal, or one that waits for a node or leader.
//!
//! Not here: choosing the actions (`repair`, `balance`), and their steps (`actions`).

use std::collections::{BTreeMap, BTreeSet};

use kv_node_catalog::records::runs;
use kv_proto::pb::admin::v1::{Action, ActionKind, NodeState, Replica, ReplicaRole, Shard};
use kv_raft::transport::{SNAPSHOTS_RECEIVED_AT_ONCE, SNAPSHOTS_SENT_AT_ONCE};

use super::cluster_state::ClusterState;
use super::starts::Starts;
use crate::edits::membership::DesiredMembership;
use crate::edits::replica_on;

/// The copies that a node sends at a time, and those that it receives.
pub(super) const SLOTS: usize = SNAPSHOTS_RECEIVED_AT_ONCE;
const _: () = assert!(SLOTS == SNAPSHOTS_SENT_AT_ONCE);

/// How urgently a shard needs a copy. The most urgent value sorts first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Urgency {
    /// The shard lacks a voter, or has one that is unreachable, lost or corrupt.
    Degraded { healthy_voters: usize },
    /// The shard is fully replicated, as in a drain or a move for balance.
    Routine,
}

/// The data transfer that an action still needs.
pub(super) struct ReplicaCopy {
    action_id: u64,
    sender: u64,
    receivers: Vec<u64>,
    /// Whether the receivers are learners of the Raft group, so that the leader is sending to them.
    has_started: bool,
    urgency: Urgency,
}

impl ReplicaCopy {
    /// Whether this copy is offered a slot before a new action of that urgency.
    pub(super) fn precedes(&self, urgency: Urgency) -> bool {
        self.has_started || self.urgency <= urgency
    }
}

/// The number of copies that each node sends and receives.
#[derive(Default)]
pub(super) struct CopySlots {
    sending: BTreeMap<u64, usize>,
    receiving: BTreeMap<u64, usize>,
}

impl CopySlots {
    /// Returns the nodes that can receive no further copy.
    pub(super) fn busy_receivers(&self) -> impl Iterator<Item = u64> {
        let busy = self.receiving.iter().filter(|(_, copies)| **copies >= SLOTS);
        busy.map(|(node, _)| *node)
    }

    pub(super) fn sending(&self, node: u64) -> usize {
        self.sending.get(&node).copied().unwrap_or(0)
    }

    pub(super) fn receiving(&self, node: u64) -> usize {
        self.receiving.get(&node).copied().unwrap_or(0)
    }

    /// Counts the copy if it has started or all of its nodes have a free slot. Returns whether it was counted.
    pub(super) fn admit(&mut self, copy: &ReplicaCopy) -> bool {
        let is_free =
            self.sending(copy.sender) < SLOTS && copy.receivers.iter().all(|node| self.receiving(*node) < SLOTS);
        let is_admitted = copy.has_started || is_free;
        if is_admitted {
            self.occupy(copy);
        }
        is_admitted
    }

    pub(super) fn occupy(&mut self, copy: &ReplicaCopy) {
        *self.sending.entry(copy.sender).or_default() += copy.receivers.len();
        for node in &copy.receivers {
            *self.receiving.entry(*node).or_default() += 1;
        }
    }
}

impl ClusterState<'_> {
    /// Returns how urgently the shard needs a copy.
    pub(super) fn urgency(&self, shard: &Shard) -> Urgency {
        let is_healthy = |replica: &&Replica| {
            replica.role() == ReplicaRole::Voter
                && self.observed.alive.contains(&replica.node_id)
                && !self.observed.is_out_of_service(replica.node_id)
                && self.state(replica.node_id) != NodeState::Lost
                && !self.is_damaged(shard, replica.replica_id)
        };
        let healthy_voters = shard.replicas.iter().filter(is_healthy).count();
        let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter).count();
        let is_degraded = healthy_voters < voters.max(self.voters_wanted(shard));
        if is_degraded { Urgency::Degraded { healthy_voters } } else { Urgency::Routine }
    }

    /// Returns the copy that an action needs now, if any.
    pub(super) fn copy_of(&self, action: &Action) -> Option<ReplicaCopy> {
        if matches!(action.kind(), ActionKind::Split | ActionKind::Merge | ActionKind::RemoveReplica) {
            return None;
        }
        let shard = self.records.shards.get(&action.shard_id)?;
        let group = self.observed.groups.get(&action.shard_id)?;
        let member_on = |node: u64| replica_on(shard, node).map(|on| on.replica_id).filter(|id| group.names(*id));
        let has_data = |node: u64| member_on(node).is_some_and(|id| group.voters.contains(&id) || group.caught_up(id));
        let goal = DesiredMembership::of(action, shard);
        let nodes = goal.voters.union(&goal.learners).copied();
        // A learner with a full or hung disk may refuse its copy for good, and must not keep the sender's slot.
        let is_stuck = |node: u64| {
            (self.observed.full.contains(&node) || self.observed.is_out_of_service(node)) && member_on(node).is_some()
        };
        let receives = |node: &u64| self.observed.alive.contains(node) && !has_data(*node) && !is_stuck(*node);
        let receivers: Vec<u64> = nodes.filter(receives).collect();
        (!receivers.is_empty()).then(|| ReplicaCopy {
            action_id: action.action_id,
            sender: group.leader_node,
            has_started: receivers.iter().all(|node| member_on(*node).is_some()),
            receivers,
            urgency: self.urgency(shard),
        })
    }

    /// Returns the copies of the running actions and of those that start, in the order in which they are offered slots.
    pub(super) fn copy_queue(&self, starting: &[Action]) -> Vec<ReplicaCopy> {
        let running = self.records.actions.values().filter(|action| runs(action)).chain(starting);
        let mut copies: Vec<ReplicaCopy> = running.filter_map(|action| self.copy_of(action)).collect();
        copies.sort_by_key(|copy| (!copy.has_started, copy.urgency, copy.action_id));
        copies
    }

    /// Returns the ids of the running actions that must wait for a slot.
    pub(super) fn waiting_actions(&self) -> BTreeSet<u64> {
        let mut slots = CopySlots::default();
        self.copy_queue(&[]).into_iter().filter(|copy| !slots.admit(copy)).map(|copy| copy.action_id).collect()
    }

    /// Returns the slots that copies use or wait for.
    pub(super) fn used_slots(&self, starts: &Starts) -> CopySlots {
        let mut slots = CopySlots::default();
        for copy in self.copy_queue(&starts.actions) {
            slots.occupy(&copy);
        }
        slots
    }
}
