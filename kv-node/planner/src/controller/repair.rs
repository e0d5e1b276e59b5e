//! Plans repairs: moves replicas off draining, lost and dead nodes and off slow disks, replaces corrupt replicas, and
//! restores the replication factor. No I/O.
//!
//! Invariants:
//! - an action starts only if its nodes have a free slot for its copy;
//! - the replica of an unreachable or sick node is replaced only if its shard has a quorum without it and most nodes
//!   work, and never onto a disk that it might fill;
//! - where possible, a replica moves within its zone or to a zone without a replica of the shard.
//!
//! Not here: the slots (`copies`), the steps of one action (`actions`), measuring downtime (`downtime`).

use std::cmp::Reverse;
use std::collections::BTreeSet;

use kv_node_catalog::records::runs;
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::admin::v1::{Action, NodeState, Replica, ReplicaRole, Shard};

use super::cluster_state::ClusterState;
use super::copies::{CopySlots, SLOTS, Urgency};
use super::starts::Starts;
use crate::edits::actions::{Caller, movement, removal, voters};
use crate::edits::nodes::spare_learner;
use crate::edits::voters::odd_at_most;
use crate::edits::{BY_CHECK, BY_DRAIN, FORCE_QUORUM, replica_on, voter_nodes};
use crate::placement::PlacementCounts;
use crate::zones::others;

/// The load of the nodes that could receive a replica.
struct Targets {
    counts: PlacementCounts,
    slots: CopySlots,
    /// Whether any target will do, because the caller only asks whether a repair is possible.
    is_probe: bool,
}

impl<'a> ClusterState<'a> {
    /// Returns the shards that need a repair, a drain or fewer voters, most urgent first.
    pub(super) fn needy_shards(&self) -> Vec<(Urgency, &'a Shard)> {
        let (gone, targets) = (self.gone(), Targets { is_probe: true, ..self.targets(&[]) });
        let needy = self.idle_shards().filter(|shard| self.repair(shard, &gone, &targets, 0).is_some());
        let mut needy: Vec<(Urgency, &Shard)> = needy.map(|shard| (self.urgency(shard), shard)).collect();
        // Every action needs the catalog. Then the longest copies start first, so that none runs alone at the end.
        needy.sort_by_cached_key(|(urgency, shard)| {
            (*urgency, shard.shard_id != SYSTEM_SHARD.0, Reverse(self.observed.bytes.get(&shard.shard_id).copied()))
        });
        needy
    }

    /// Starts the actions of the needy shards for which there are free slots.
    pub(super) fn start_repairs(&self, needy: &[(Urgency, &Shard)], starts: &mut Starts) {
        if needy.is_empty() {
            return;
        }
        let (gone, mut targets) = (self.gone(), self.targets(&starts.actions));
        let mut running = self.copy_queue(&starts.actions).into_iter().peekable();
        for (urgency, shard) in needy {
            if starts.is_full() {
                break;
            }
            while let Some(copy) = running.next_if(|copy| copy.precedes(*urgency)) {
                targets.slots.admit(&copy);
            }
            let Some(action) = self.repair(shard, &gone, &targets, 0) else { continue };
            if self.copy_of(&action).is_some_and(|copy| !targets.slots.admit(&copy)) {
                continue;
            }
            count_new_replicas(&mut targets.counts, shard, &action);
            starts.start_repair(action);
        }
    }

    fn targets(&self, starting: &[Action]) -> Targets {
        let mut counts = PlacementCounts::of(self.records)
            .only(|node| self.accepts_replicas(node) || self.is_back_soon(node))
            .without(|node| self.is_back_soon(node));
        for action in self.records.actions.values().filter(|action| runs(action)).chain(starting) {
            if let Some(shard) = self.records.shards.get(&action.shard_id) {
                count_new_replicas(&mut counts, shard, action);
            }
        }
        Targets { counts, slots: CopySlots::default(), is_probe: false }
    }

    /// Returns the repair action that a shard needs, if any.
    fn repair(&self, shard: &Shard, gone: &BTreeSet<u64>, targets: &Targets, action_id: u64) -> Option<Action> {
        let leaves = |node: &u64| self.is_departing(*node);
        let caller = Caller { now_ms: self.observed.now_ms, epoch: shard.epoch, force: &[] };
        if let Some(action) = self.remove_surplus(shard, action_id) {
            return Some(action);
        }
        // Replacing a dead voter has priority over a drain when both need the same free node.
        if let Some((from, to)) = self.replace_gone(shard, gone, targets) {
            let minutes = self.observed.silent.nodes.get(&from).map_or(0, |silent| silent.as_secs() / 60);
            let condition = if self.observed.is_out_of_service(from) { "unfit" } else { "unreachable" };
            let reason = format!("node {from} has been {condition} for {minutes} minutes");
            return Some(Action { reason, ..movement(shard, from, to, action_id, &caller) });
        }
        let departing = || shard.replicas.iter().map(|replica| replica.node_id).filter(leaves);
        // A forced drain can end without a target, so it chooses last.
        if let Some(from) = departing().min_by_key(|node| (self.is_drain_forced(*node), *node)) {
            let is_lost = self.state(from) == NodeState::Lost;
            let reason =
                if is_lost { format!("the data of node {from} is lost") } else { format!("node {from} is draining") };
            let learner = || spare_learner(self.records, shard, from).filter(|node| self.can_promote_on(*node));
            if let Some(to) = self.new_host(shard, from, targets).or_else(learner) {
                return Some(Action { reason, ..movement(shard, from, to, action_id, &caller) });
            }
            let force = [FORCE_QUORUM.to_owned(), BY_DRAIN.to_owned()];
            let caller = Caller { force: &force, ..caller };
            let may_leave = |node: &u64| self.is_drain_forced(*node) && self.has_majority_without(shard, *node);
            let forced = departing().filter(may_leave).min()?;
            let reason = format!("node {forced} is draining");
            return Some(Action { reason, ..removal(shard, forced, action_id, &caller) });
        }
        if let Some(wrong) = shard.replicas.iter().find(|replica| self.is_damaged(shard, replica.replica_id)) {
            let reason = format!("the content of its replica on node {} differs from the others", wrong.node_id);
            return self.replace(shard, wrong, targets, action_id, &caller).map(|action| Action { reason, ..action });
        }
        self.add_voters(shard, targets, action_id, &caller)
            .or_else(|| self.leave_slow_disk(shard, targets, action_id, &caller))
    }

    /// Moves a replica off a disk that has been slow for as long as a node may be unreachable. The replica still works,
    /// so it stays unless all voters are in service, and a target has ample room and keeps the zones as far apart.
    fn leave_slow_disk(&self, shard: &Shard, targets: &Targets, action_id: u64, caller: &Caller<'_>) -> Option<Action> {
        let limit = self.observed.silent.max;
        let mut overdue = self.observed.slow_for.iter().filter(|(_, slow_for)| !limit.is_zero() && **slow_for >= limit);
        overdue.find_map(|(&from, slow_for)| {
            replica_on(shard, from)?;
            self.observed.groups.get(&shard.shard_id)?;
            if !voter_nodes(shard).into_iter().all(|node| self.is_in_service(node)) {
                return None;
            }
            let crowded = self.records.nodes.keys().copied().filter(|to| self.zones.would_crowd(shard, from, *to));
            let excluded = crowded.chain(self.without_room_for(shard)).collect();
            let to = self.elsewhere(shard, from, excluded, targets)?;
            let reason = format!("the disk of node {from} has been slow for {} minutes", slow_for.as_secs() / 60);
            Some(Action { reason, ..movement(shard, from, to, action_id, caller) })
        })
    }

    /// Adds the voters that a shard lacks. With too few targets, it grows to the largest odd number that they allow.
    fn add_voters(&self, shard: &Shard, targets: &Targets, action_id: u64, caller: &Caller<'_>) -> Option<Action> {
        let wanted = self.voters_wanted(shard);
        let had = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter).count();
        if had >= wanted {
            return None;
        }
        let mut nodes = voter_nodes(shard);
        let mut enlarged = None;
        while nodes.len() < wanted {
            // Prefer an existing learner, which already has the data.
            let is_new = |node: &u64| !nodes.contains(node) && self.can_promote_on(*node);
            let learner = shard
                .replicas
                .iter()
                .find(|replica| replica.role() == ReplicaRole::Learner && is_new(&replica.node_id));
            let other = || self.target(shard, &nodes, BTreeSet::new(), targets);
            let Some(added) = learner.map(|replica| replica.node_id).or_else(other) else { break };
            nodes.insert(added);
            if nodes.len() == wanted || nodes.len() == odd_at_most(nodes.len()) {
                enlarged = Some(nodes.clone());
            }
        }
        let reason = format!("it has {had} of {wanted} voters");
        Some(Action { reason, ..voters(shard, &enlarged?, action_id, caller) })
    }

    /// Chooses the node for a replica that must leave `from`, if possible one whose disk can hold the replica.
    fn new_host(&self, shard: &Shard, from: u64, targets: &Targets) -> Option<u64> {
        let bytes = self.observed.bytes.get(&shard.shard_id).copied().unwrap_or(0);
        let too_small = self.observed.room.iter().filter(|(_, room)| **room < bytes).map(|(node, _)| *node);
        let roomy = self.elsewhere(shard, from, too_small.collect(), targets);
        roomy.or_else(|| self.elsewhere(shard, from, BTreeSet::new(), targets))
    }

    /// Chooses the target node for a replica that leaves `from`.
    fn elsewhere(&self, shard: &Shard, from: u64, mut excluded: BTreeSet<u64>, targets: &Targets) -> Option<u64> {
        excluded.insert(from);
        self.target(shard, &others(shard, from), excluded, targets)
    }

    /// Chooses the node for a replica beside those on the nodes `beside`. If the best node has no free slot, a degraded
    /// shard takes another in an equally good zone, even though the balancer may have to move that replica again.
    fn target(
        &self,
        shard: &Shard,
        beside: &BTreeSet<u64>,
        mut excluded: BTreeSet<u64>,
        targets: &Targets,
    ) -> Option<u64> {
        // A rollback frees the disk that the copy has filled, and the next copy would fill it again.
        if self.has_failed_recently(shard) {
            excluded.extend(self.without_room_for(shard));
        }
        // Without a slot at the shard's leader, no copy starts now.
        let sender = self.observed.groups.get(&shard.shard_id).map_or(0, |group| group.leader_node);
        if targets.is_probe || targets.slots.sending(sender) >= SLOTS {
            return targets.counts.any_free(beside, &excluded);
        }
        let best = targets.counts.least_for(shard.keyspace_id, beside, &excluded)?;
        if targets.slots.receiving(best) < SLOTS || self.urgency(shard) == Urgency::Routine {
            return Some(best);
        }
        excluded.extend(targets.slots.busy_receivers().chain(self.without_room_for(shard)));
        let is_as_good = |node: &u64| self.zones.crowd(*node, beside) <= self.zones.crowd(best, beside);
        Some(targets.counts.least_for(shard.keyspace_id, beside, &excluded).filter(is_as_good).unwrap_or(best))
    }

    /// Returns the nodes that have been out of service for too long. Returns none while at least half of the nodes with
    /// replicas are out: that suggests a network or power outage, and the others could not hold all the data.
    fn gone(&self) -> BTreeSet<u64> {
        if self.observed.silent.nodes.is_empty() {
            return BTreeSet::new();
        }
        let replicas = self.records.shards.values().flat_map(|shard| &shard.replicas);
        let holders: BTreeSet<u64> = replicas.map(|replica| replica.node_id).collect();
        let (answer, silent): (BTreeSet<u64>, BTreeSet<u64>) =
            holders.into_iter().partition(|node| self.is_in_service(*node));
        let is_gone = |node: &u64| answer.len() > silent.len() && self.observed.silent.is_gone(*node);
        silent.iter().copied().filter(is_gone).collect()
    }

    /// Returns a dead node with a voter of the shard, and the node to replace it. The dead node stays a member: if it
    /// returns, it destroys the replaced replicas and accepts new ones.
    fn replace_gone(&self, shard: &Shard, gone: &BTreeSet<u64>, targets: &Targets) -> Option<(u64, u64)> {
        gone.first()?;
        let voters = voter_nodes(shard);
        let from = *voters.intersection(gone).next()?;
        let answering = voters.iter().filter(|node| self.is_in_service(**node)).count();
        if answering * 2 <= voters.len() || !self.observed.groups.contains_key(&shard.shard_id) {
            return None;
        }
        Some((from, self.elsewhere(shard, from, self.without_room_for(shard).collect(), targets)?))
    }

    /// Replaces a corrupt replica by moving it to another node. Without a spare node, it is removed and later added
    /// again, but only while all other voters are healthy, since the group is smaller in between.
    fn replace(
        &self,
        shard: &Shard,
        wrong: &Replica,
        targets: &Targets,
        action_id: u64,
        caller: &Caller<'_>,
    ) -> Option<Action> {
        if let Some(to) = self.new_host(shard, wrong.node_id, targets) {
            return Some(movement(shard, wrong.node_id, to, action_id, caller));
        }
        let others = shard
            .replicas
            .iter()
            .filter(|replica| replica.role() == ReplicaRole::Voter && replica.replica_id != wrong.replica_id);
        let others: Vec<&Replica> = others.collect();
        let is_sound = |replica: &&Replica| {
            self.observed.works(shard.shard_id, replica) && !self.is_damaged(shard, replica.replica_id)
        };
        let force = [FORCE_QUORUM.to_owned(), BY_CHECK.to_owned()];
        let safe = others.len() >= 2 && others.iter().all(is_sound);
        safe.then(|| removal(shard, wrong.node_id, action_id, &Caller { force: &force, ..*caller }))
    }

    fn is_in_service(&self, node: u64) -> bool {
        self.observed.alive.contains(&node) && !self.observed.is_out_of_service(node)
    }

    /// Whether most of the shard's voters on other nodes work.
    fn has_majority_without(&self, shard: &Shard, node: u64) -> bool {
        let mut voters = voter_nodes(shard);
        voters.remove(&node);
        self.observed.has_majority(shard, &voters)
    }

    /// Whether a learner on the node could work as a voter.
    fn can_promote_on(&self, node: u64) -> bool {
        self.is_in_service(node) && !self.observed.full.contains(&node)
    }

    /// Whether the node is in a forced drain, which allows shards to continue with fewer replicas.
    fn is_drain_forced(&self, node: u64) -> bool {
        self.records.nodes.get(&node).is_some_and(|node| node.state() == NodeState::Draining && node.drain_forced)
    }
}

/// Counts the replicas that an action has yet to add to the catalog.
fn count_new_replicas(counts: &mut PlacementCounts, shard: &Shard, action: &Action) {
    let nodes = action.voter_node_ids.iter().copied().chain([action.to_node_id]);
    for node in nodes.filter(|node| replica_on(shard, *node).is_none()) {
        counts.add_replica(shard.keyspace_id, node);
    }
}
