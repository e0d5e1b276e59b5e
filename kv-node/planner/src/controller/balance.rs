//! The balancer: plans the leader transfers, replica moves and splits that spread shards and their load over the
//! nodes, each with a reason for operators. No I/O.
//!
//! Every round builds a `model` of the placement after all running actions. For each of the `goals` in turn, a `search`
//! compares the nodes and takes legal moves until the free copy slots are used. A node that no move relieves gets one
//! of its shards split (`splits`), or is reported (`imbalances`).
//!
//! Invariants: a round changes a shard at most once.
//!
//! Not here: measuring load (`load`), replacing lost replicas (`repair`).

mod imbalances;
mod splits;
mod search;
mod goals;
mod model;

#[cfg(test)]
mod properties;

#[cfg(test)]
mod scenarios;

use std::collections::BTreeSet;

use kv_node_catalog::records::Record;
use kv_proto::pb::admin::v1::{Action, BalanceProgress, BalanceStep, Imbalance, LoadShift, Replica, Shard};

use self::goals::Goal;
use self::model::{Model, Move, MoveKind, NodeIndex, Resource};
use self::search::{Forecast, Schedule};
use super::cluster_state::ClusterState;
use super::copies::{CopySlots, SLOTS};
use super::observed::Group;
use super::starts::Starts;
use super::step::{AutoSplit, GroupStepKind, Step};
use crate::edits::actions::{Caller, movement};
use crate::edits::replica_on;

/// The most leader transfers at a time, or one per node in a larger cluster. Each delays its shard's requests.
const TRANSFERS_AT_ONCE_MIN: usize = 16;

/// A node that uses this fraction of its cores takes part in only one copy for balance at a time.
const SATURATION: f64 = 0.8;

/// The schedule of one round, which adds the moves that can start now to the round's catalog change.
struct RoundSchedule<'s> {
    starts: &'s mut Starts,
    slots: CopySlots,
    transfers_left: usize,
}

impl<'a> ClusterState<'a> {
    /// Starts moving replicas out of zones that have too many of their shard's voters.
    pub(super) fn spread_over_zones(&'a self, starts: &mut Starts) {
        let is_crowded = |shard: &Shard| {
            let zone = |replica: &Replica| self.zones.id(replica.node_id);
            let replicas = &shard.replicas;
            replicas
                .iter()
                .enumerate()
                .any(|(count, one)| replicas.iter().take(count).any(|other| zone(other) == zone(one)))
        };
        if self.records.shards.values().any(is_crowded) {
            let mut model = Model::new(self, &starts.actions, &starts.claimed);
            model.pursue(Goal::Zones, &mut RoundSchedule { slots: self.used_slots(starts), starts, transfers_left: 0 });
        }
    }

    /// Starts the moves for all other goals. Returns a split that is needed too, and the transfers that are due.
    pub(super) fn balance(&'a self, starts: &mut Starts) -> (Option<AutoSplit>, Vec<Step>) {
        let transfers_max = TRANSFERS_AT_ONCE_MIN.max(self.usable_nodes());
        let away: Vec<_> = self.idle_shards().filter_map(|shard| self.away(shard)).take(transfers_max).collect();
        let mut model = Model::new(self, &starts.actions, &starts.claimed);
        let transfers_left = transfers_max - away.len();
        let mut schedule = RoundSchedule { slots: self.used_slots(starts), starts, transfers_left };
        for goal in model.balancing_goals() {
            model.pursue(goal, &mut schedule);
        }
        let mut transfers = Vec::new();
        let mut descriptions = Vec::new();
        for (shard, group, replica) in away.into_iter().filter(|(shard, ..)| !starts.changes(shard.shard_id)) {
            let kind = GroupStepKind::TransferLeader { replica: replica.replica_id };
            transfers.push(self.group_step(shard, group.leader_node, kind));
            descriptions.push(BalanceStep {
                what: format!("transfers the leadership of shard {} to node {}", shard.shard_id, replica.node_id),
                why: "that node is its preferred leader and is healthy".to_owned(),
            });
        }
        starts.descriptions.extend(descriptions);
        (model.split_for_load(), transfers)
    }

    /// Returns a shard's preferred replica if that does not lead, but could.
    fn away(&self, shard: &'a Shard) -> Option<(&'a Shard, &'a Group, &'a Replica)> {
        let group = self.observed.groups.get(&shard.shard_id)?;
        let preferred =
            shard.replicas.iter().find(|replica| replica.replica_id == shard.preferred_leader_replica_id)?;
        let is_due = group.leader != preferred.replica_id
            && self.can_lead(shard, group, preferred)
            && !self.is_held_off(preferred.node_id)
            && !self.observed.stuck.contains(&shard.shard_id);
        is_due.then_some((shard, group, preferred))
    }

    /// Returns the moves that have not started yet, and the imbalances that will remain after them.
    pub(super) fn forecast(&'a self) -> (BalanceProgress, Vec<Imbalance>) {
        let mut model = Model::new(self, &[], &BTreeSet::new());
        // The placement after a drain is not known yet.
        let is_draining = self.records.nodes.keys().any(|node| self.is_departing(*node));
        let Forecast { replica_moves, leader_moves, bytes } = Forecast::of(&mut model);
        let away = self.idle_shards().filter_map(|shard| self.away(shard)).count();
        let leader_moves = leader_moves.saturating_add(u32::try_from(away).unwrap_or(u32::MAX));
        let imbalances = if is_draining { Vec::new() } else { model.imbalances() };
        (BalanceProgress { replica_moves, leader_moves, bytes, ..BalanceProgress::default() }, imbalances)
    }

    /// Returns how many copies a node may send, and receive, at a time for a goal.
    fn slots_for(&self, goal: Goal, node: u64) -> usize {
        if goal == Goal::Zones {
            return SLOTS;
        }
        let machine = self.observed.machines.get(&node).filter(|machine| machine.cores > 0);
        let is_saturated = machine.is_some_and(|machine| machine.cores_used >= SATURATION * f64::from(machine.cores));
        // A copy cannot be interrupted, so one slot stays free for a repair.
        if is_saturated { 1 } else { SLOTS - 1 }
    }
}

impl Schedule for RoundSchedule<'_> {
    fn has_capacity(&self, kind: MoveKind) -> bool {
        if kind == MoveKind::Leader { self.transfers_left > 0 } else { !self.starts.is_full() }
    }

    fn includes_busy_shards(&self) -> bool {
        false
    }

    fn can_receive(&self, model: &Model<'_>, goal: Goal, node: NodeIndex) -> bool {
        let node = model[node].record.node_id;
        self.slots.receiving(node) < model.state.slots_for(goal, node)
    }

    fn allows(&self, model: &Model<'_>, goal: Goal, planned: &Move) -> bool {
        let state = model.state;
        let (shard, to) = (model[planned.shard].record, model[planned.to].record.node_id);
        let Some(group) = state.observed.groups.get(&shard.shard_id) else { return false };
        if planned.kind == MoveKind::Leader {
            return replica_on(shard, to).is_some_and(|replica| state.can_lead(shard, group, replica));
        }
        self.slots.sending(group.leader_node) < state.slots_for(goal, group.leader_node)
    }

    fn take(&mut self, model: &Model<'_>, goal: Goal, planned: &Move) {
        let state = model.state;
        let now_ms = state.observed.now_ms;
        let mut shard = model[planned.shard].record.clone();
        let [from, to] = [planned.from, planned.to].map(|node| model[node].record.node_id);
        let why = model.describe(goal, planned.from, planned.to);
        if matches!(goal, Goal::Load(_)) {
            let millicores = (planned.cost.of(Resource::Cpu) * 1000.0) as u32;
            shard.shift = Some(LoadShift { from_node_id: from, to_node_id: to, millicores, at_ms: now_ms });
        }
        let moved = if planned.kind == MoveKind::Leader {
            // The next round transfers the leadership.
            shard.preferred_leader_replica_id = replica_on(&shard, to).map_or(0, |replica| replica.replica_id);
            self.transfers_left -= 1;
            "the leader"
        } else {
            let caller = Caller { now_ms, epoch: shard.epoch, force: &[] };
            let action = Action { reason: why.clone(), ..movement(&shard, from, to, 0, &caller) };
            if let Some(copy) = state.copy_of(&action) {
                self.slots.occupy(&copy);
            }
            self.starts.start(action);
            "a replica"
        };
        let what = format!("moves {moved} of shard {} from node {from} to {to}", shard.shard_id);
        self.starts.describe(format!("{what}: {why}"), BalanceStep { what, why });
        if shard != *model[planned.shard].record {
            self.starts.put(Record::Shard(shard));
        }
    }
}
