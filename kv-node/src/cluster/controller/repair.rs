//! Plans repairs: moves replicas off draining, lost and dead nodes, replaces corrupt replicas, and restores the
//! replication factor. No I/O.
//!
//! Invariants:
//! - at most [`ACTIONS_MAX`] actions run at once, so that snapshots do not saturate the network;
//! - an unreachable node's replica is replaced only if its shard has a quorum without it and most nodes are reachable,
//!   and never onto a disk that it might fill;
//! - where possible, a replica moves within its zone or to a zone without a replica of the shard.
//!
//! Not here: the steps of one action (`actions`), measuring downtime (`downtime`).

use std::collections::BTreeSet;

use kv_proto::pb::admin::v1::{Action, ActionState, NodeState, Replica, ReplicaRole, Shard};

use super::cluster_state::ClusterState;
use super::step::{Step, catalog};
use crate::catalog::change::Change;
use crate::catalog::edits::actions::{Caller, movement, removal, voters, watch};
use crate::catalog::edits::voters::is_forced_by_operator;
use crate::catalog::edits::{BY_CHECK, BY_DRAIN, FORCE_QUORUM, voter_nodes};
use crate::catalog::placement::PlacementCounts;
use crate::catalog::records::Record;
use crate::catalog::zones::others;

/// Maximum number of concurrent actions: each may copy a whole shard.
pub(super) const ACTIONS_MAX: usize = 4;

/// The most data that the balancer may queue for copying ahead of a repair: 4 minutes at the default snapshot rate.
const QUEUED_BYTES_MAX: u64 = 32 << 30;

impl ClusterState<'_> {
    /// Returns how many of these shards the balancer may start to copy. A repair waits while [`ACTIONS_MAX`] actions
    /// run, so only short copies may reach that number.
    pub(super) fn copies_allowed(&self, shards: impl Iterator<Item = u64>) -> usize {
        let totals = shards.scan(0_u64, |total, shard| {
            *total = total.saturating_add(self.observed.bytes.get(&shard).copied().unwrap_or(0));
            Some(*total)
        });
        totals.take_while(|total| *total <= QUEUED_BYTES_MAX).count().max(ACTIONS_MAX - 1)
    }

    /// Starts repair actions. They share one catalog change, since each allocates an id from the same counter.
    pub(super) fn begin(&self) -> Option<Step> {
        let mut cluster = self.records.cluster.clone()?;
        let mut free = ACTIONS_MAX
            .saturating_sub(self.records.actions.values().filter(|action| self.counts_towards_limit(action)).count());
        let mut loads = PlacementCounts::of(self.records)
            .only(|node| self.accepts_replicas(node) || self.is_back_soon(node))
            .without(|node| self.is_back_soon(node));
        let gone = self.gone();
        let mut change = Change::default();
        for shard in self.idle_shards() {
            if free == 0 {
                break;
            }
            let Some(action) = self.repair(shard, &gone, &mut loads, cluster.next_action_id) else { continue };
            cluster.next_action_id += 1;
            watch(&mut change, &action);
            change.put(Record::Action(action));
            free -= 1;
        }
        if change.is_empty() {
            return None;
        }
        change.put(Record::Cluster(cluster));
        catalog(change, "begins actions")
    }

    /// Returns the repair action that a shard needs, if any.
    fn repair(
        &self,
        shard: &Shard,
        gone: &BTreeSet<u64>,
        loads: &mut PlacementCounts,
        action_id: u64,
    ) -> Option<Action> {
        let leaves = |node: &u64| matches!(self.state(*node), NodeState::Draining | NodeState::Lost);
        let caller = Caller { now_ms: self.observed.now_ms, epoch: shard.epoch, force: &[] };
        // Replacing a dead voter has priority over a drain when both need the same free node.
        if let Some((from, to)) = self.replace_gone(shard, gone, loads) {
            let minutes = self.observed.silent.nodes.get(&from).map_or(0, |silent| silent.as_secs() / 60);
            let reason = format!("node {from} has been unreachable for {minutes} minutes");
            return Some(Action { reason, ..movement(shard, from, to, action_id, &caller) });
        }
        if let Some(from) = shard.replicas.iter().map(|replica| replica.node_id).filter(leaves).min() {
            let is_lost = self.state(from) == NodeState::Lost;
            let reason =
                if is_lost { format!("the data of node {from} is lost") } else { format!("node {from} is draining") };
            if let Some(to) = self.new_host(shard, from, loads) {
                return Some(Action { reason, ..movement(shard, from, to, action_id, &caller) });
            }
            let force = [FORCE_QUORUM.to_owned(), BY_DRAIN.to_owned()];
            let caller = Caller { force: &force, ..caller };
            let is_forced = self.was_forced(from);
            return is_forced.then(|| Action { reason, ..removal(shard, from, action_id, &caller) });
        }
        if let Some(wrong) = shard.replicas.iter().find(|replica| self.is_damaged(shard, replica.replica_id)) {
            let reason = format!("the content of its replica on node {} differs from the others", wrong.node_id);
            return self.replace(shard, wrong, loads, action_id, &caller).map(|action| Action { reason, ..action });
        }
        let wanted = self.voters_wanted(shard);
        let mut nodes = voter_nodes(shard);
        let had = nodes.len();
        if had >= wanted {
            return None;
        }
        while nodes.len() < wanted {
            // Prefer an existing learner, which already has the data.
            let is_new = |node: &u64| !nodes.contains(node) && self.observed.alive.contains(node);
            let learner = shard
                .replicas
                .iter()
                .find(|replica| replica.role() == ReplicaRole::Learner && is_new(&replica.node_id));
            let added = learner.map(|replica| replica.node_id).or_else(|| loads.least(&nodes, &BTreeSet::new()))?;
            loads.add_replica(added);
            nodes.insert(added);
        }
        let reason = format!("it has {had} of {wanted} voters");
        Some(Action { reason, ..voters(shard, &nodes, action_id, &caller) })
    }

    /// Chooses the node for a replica that must leave `from`, if possible one whose disk can hold the replica.
    fn new_host(&self, shard: &Shard, from: u64, loads: &mut PlacementCounts) -> Option<u64> {
        let bytes = self.observed.bytes.get(&shard.shard_id).copied().unwrap_or(0);
        let too_small = self.observed.room.iter().filter(|(_, room)| **room < bytes).map(|(node, _)| *node);
        elsewhere(shard, from, too_small.collect(), loads).or_else(|| elsewhere(shard, from, BTreeSet::new(), loads))
    }

    /// Returns the nodes that have been unreachable for too long. Returns none while at least half of the nodes with
    /// replicas are unreachable: that suggests a network or power outage, and the others could not hold all the data.
    fn gone(&self) -> BTreeSet<u64> {
        let replicas = self.records.shards.values().flat_map(|shard| &shard.replicas);
        let holders: BTreeSet<u64> = replicas.map(|replica| replica.node_id).collect();
        let (answer, silent): (BTreeSet<u64>, BTreeSet<u64>) =
            holders.into_iter().partition(|node| self.observed.alive.contains(node));
        let is_gone = |node: &u64| answer.len() > silent.len() && self.observed.silent.is_gone(*node);
        silent.iter().copied().filter(is_gone).collect()
    }

    /// Returns a dead node with a voter of the shard, and the node to replace it. The dead node stays a member: if it
    /// returns, it destroys the replaced replicas and accepts new ones.
    fn replace_gone(&self, shard: &Shard, gone: &BTreeSet<u64>, loads: &mut PlacementCounts) -> Option<(u64, u64)> {
        let voters = voter_nodes(shard);
        let from = *voters.intersection(gone).next()?;
        let answering = voters.intersection(&self.observed.alive).count();
        if answering * 2 <= voters.len() || !self.observed.groups.contains_key(&shard.shard_id) {
            return None;
        }
        Some((from, elsewhere(shard, from, self.without_room_for(shard).collect(), loads)?))
    }

    /// Replaces a corrupt replica by moving it to another node. Without a spare node, it is removed and later added
    /// again, but only while all other voters are healthy, since the group is smaller in between.
    fn replace(
        &self,
        shard: &Shard,
        wrong: &Replica,
        loads: &mut PlacementCounts,
        action_id: u64,
        caller: &Caller<'_>,
    ) -> Option<Action> {
        if let Some(to) = self.new_host(shard, wrong.node_id, loads) {
            return Some(movement(shard, wrong.node_id, to, action_id, caller));
        }
        let others = shard
            .replicas
            .iter()
            .filter(|replica| replica.role() == ReplicaRole::Voter && replica.replica_id != wrong.replica_id);
        let others: Vec<u64> = others.map(|replica| replica.replica_id).collect();
        let is_sound = |replica: &u64| {
            self.observed.held.contains(&(shard.shard_id, *replica)) && !self.is_damaged(shard, *replica)
        };
        let force = [FORCE_QUORUM.to_owned(), BY_CHECK.to_owned()];
        let safe = others.len() >= 2 && others.iter().all(is_sound);
        safe.then(|| removal(shard, wrong.node_id, action_id, &Caller { force: &force, ..*caller }))
    }

    /// Returns the desired voter count: the keyspace's replication factor or the operator's override. In a smaller
    /// cluster it is the largest odd number that fits, since an even number tolerates no more failures.
    fn voters_wanted(&self, shard: &Shard) -> usize {
        let asked = self.records.keyspaces.get(&shard.keyspace_id).map_or(1, |keyspace| keyspace.replicas);
        let size = |count: u32| usize::try_from(count).unwrap_or(usize::MAX);
        if shard.fewer_voters {
            return size(shard.voters.min(asked));
        }
        // Before feature level SPLITS, an operator's override was recorded only in the action.
        let last = self.records.actions.values().rfind(|action| action.shard_id == shard.shard_id);
        if last.is_some_and(|action| action.state() == ActionState::Done && is_forced_by_operator(action)) {
            return 0;
        }
        let asked = size(asked);
        let nodes = self.usable_nodes();
        if nodes >= asked { asked } else { nodes.saturating_sub(1) / 2 * 2 + 1 }
    }

    /// Whether the node's drain was forced, which allows shards to continue with fewer replicas.
    fn was_forced(&self, node: u64) -> bool {
        let forced = |action: &Action| action.from_node_id == node && action.forced.iter().any(|name| name == BY_DRAIN);
        self.state(node) == NodeState::Draining && self.records.actions.values().any(forced)
    }
}

/// Chooses the target node for a replica that leaves `from`, and counts the replica there.
fn elsewhere(shard: &Shard, from: u64, mut excluded: BTreeSet<u64>, loads: &mut PlacementCounts) -> Option<u64> {
    excluded.insert(from);
    let to = loads.least(&others(shard, from), &excluded)?;
    loads.add_replica(to);
    Some(to)
}
