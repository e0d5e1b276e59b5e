//! The controller's planner: compares the catalog with the observed cluster and returns one round's steps. No I/O.
//!
//! In order: record completed work, advance running actions, align the descriptors of idle shards with their Raft
//! groups, move leaders off draining nodes, and start new work. The free copy slots go to repairs, then to zone
//! corrections, then to drains, and then to the balancer.
//!
//! Invariants: no work waits for an action on another shard, except for its copy slots.
//!
//! Not here: choosing new actions (`repair`, `balance`), the steps of one action (`actions`).

use kv_node_base::log;
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, Records, runs};
use kv_node_catalog::view::is_member;
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{
    Action, BalanceStep, Cluster, Keyspace, KeyspaceState, MergeShardsRequest, Node, NodeState, Shard,
};

use super::cluster_state::ClusterState;
use super::copies::Urgency;
use super::observed::{Group, Observed};
use super::starts::Starts;
use super::step::{GroupStepKind, Step, catalog};
use super::{actions, deletion};
use crate::edits::merges::{self, reshaped};
use crate::edits::nodes::holds;
use crate::edits::{keyspaces, levels};

/// Maximum number of ended actions kept for operators to inspect.
const ENDED_KEPT: usize = 100;

/// For this long, an operator's ended action is kept in preference to automatic ones, so that kvctl learns its outcome.
const OUTCOME_KEPT_MS: u64 = 60_000;

/// The balancer waits this long after an operator's action starts or ends, because further commands often follow.
const OPERATOR_PAUSE_MS: u64 = 5000;

/// For this long after it has joined, a node that has not responded counts as starting.
const STARTUP_MS: u64 = 10_000;

/// Whether nodes are about to make progress that only a poll reveals, and for which a caller or a repair waits: a node
/// that has just joined starts, reachable nodes elect a new shard's leader or persist a pending feature level, or a
/// keyspace is being deleted and does not wait for an unreachable node.
pub fn awaits_nodes(records: &Records, observed: &Observed) -> bool {
    let members = || records.nodes.values().filter(|node| is_member(node));
    let has_answered = |node: &Node| observed.alive.contains(&node.node_id);
    let is_starting = |node: &Node| !has_answered(node) && observed.now_ms.abs_diff(node.joined_ms) < STARTUP_MS;
    let is_pending = records.cluster.as_ref().map(levels::of_cluster).is_some_and(|(level, next)| next > level);
    let is_erased_soon = |keyspace: &Keyspace| {
        let mut former_voters = keyspace.former_voters.iter().flat_map(|set| &set.node_ids);
        keyspace.state() == KeyspaceState::Deleting && former_voters.all(|node| observed.alive.contains(node))
    };
    members().any(is_starting)
        || records.keyspaces.values().any(is_erased_soon)
        || ((is_pending || records.shards.values().any(|shard| shard.creating)) && members().all(has_answered))
}

/// Returns all steps of this round.
#[must_use]
pub fn plan(records: &Records, observed: &Observed) -> Vec<Step> {
    let Some(cluster) = &records.cluster else { return Vec::new() };
    let state = ClusterState::new(records, observed);
    if let Some(step) = state.note_recoveries() {
        return vec![step];
    }
    let mut steps: Vec<Step> = Vec::new();
    steps.extend(state.settle_creation());
    steps.extend(state.raise_level());
    steps.extend(state.default_keyspace());
    steps.extend(state.deletions());
    steps.extend(state.nodes_done());
    steps.extend(state.advance_actions());
    steps.extend(state.settle());
    steps.extend(state.drain_leaders());
    let (starts, others) = state.new_work(cluster, state.balance_blocker().is_none());
    steps.extend(starts.step());
    steps.extend(others);
    // Last, so that earlier steps that are conditional on the node records do not conflict.
    steps.extend(state.note_nodes());
    steps.extend(state.forget_ended());
    steps
}

impl<'a> ClusterState<'a> {
    /// Returns why the balancer must wait, if it must.
    pub(super) fn balance_blocker(&self) -> Option<String> {
        if self.records.cluster.as_ref().is_some_and(|cluster| cluster.balance_paused) {
            return Some("it is paused".to_owned());
        }
        let is_recent = |action: &Action| {
            let changed_ms = if runs(action) { action.started_ms } else { action.ended_ms };
            action.reason.is_empty() && self.observed.now_ms.abs_diff(changed_ms) < OPERATOR_PAUSE_MS
        };
        (!self.observed.calm || self.records.actions.values().any(is_recent))
            .then(|| "nodes or shards changed a few seconds ago".to_owned())
    }

    /// Plans the actions and moves that start in this round, and returns them with the steps on single shards.
    pub(super) fn new_work(&'a self, cluster: &Cluster, balances: bool) -> (Starts, Vec<Step>) {
        let mut starts = Starts::new(cluster.clone());
        let needy = self.needy_shards();
        starts.claimed.extend(needy.iter().map(|(_, shard)| shard.shard_id));
        let (repairs, drains) = needy.split_at(needy.partition_point(|(urgency, _)| *urgency != Urgency::Routine));
        self.start_repairs(repairs, &mut starts);
        if balances {
            self.spread_over_zones(&mut starts);
        }
        self.start_repairs(drains, &mut starts);
        let mut split = self.split_largest(&mut starts);
        let mut steps = Vec::new();
        if balances {
            let preparations = self.start_merges(&mut starts);
            let (by_load, transfers) = self.balance(&mut starts);
            if let Some(by_load) = &by_load {
                let what = format!("splits shard {} into two halves of equal load", by_load.shard);
                starts.descriptions.push(BalanceStep { what, why: by_load.why.clone() });
            }
            (split, steps) = (split.or(by_load), transfers);
            steps.extend(preparations);
        }
        // A split would take the id of an action that this round starts.
        steps.extend(split.filter(|_| starts.actions.is_empty()).map(Step::AutoSplit));
        (starts, steps)
    }

    /// Marks shards that elected their first leader as created, and keyspaces as ready once all their shards are.
    fn settle_creation(&self) -> Option<Step> {
        let mut change = Change::default();
        let elected = |shard: &&Shard| shard.creating && self.observed.groups.contains_key(&shard.shard_id);
        for shard in self.records.shards.values().filter(elected) {
            change.put(Record::Shard(Shard { creating: false, ..shard.clone() }));
        }
        for keyspace in self.records.keyspaces.values() {
            let creates = |shard: &Shard| {
                let elected = self.observed.groups.contains_key(&shard.shard_id);
                shard.keyspace_id == keyspace.keyspace_id && shard.creating && !elected
            };
            if keyspace.state() == KeyspaceState::Creating && !self.records.shards.values().any(creates) {
                let mut ready = keyspace.clone();
                ready.set_state(KeyspaceState::Ready);
                ready.epoch += 1;
                change.put(Record::Keyspace(ready));
            }
        }
        catalog(change, "shards elected their first leaders")
    }

    fn default_keyspace(&self) -> Option<Step> {
        let cluster = self.records.cluster.as_ref()?;
        if cluster.bootstrap_nodes == 0 || usize::try_from(cluster.bootstrap_nodes).ok()? > self.usable_nodes() {
            return None;
        }
        let usable = |node: u64| self.observed.alive.contains(&node);
        match keyspaces::create_default(self.records, usable, self.observed.now_ms) {
            Ok(change) => catalog(change, "creates the default keyspace"),
            Err(ServiceError::AlreadyExists { .. }) => {
                let mut change = Change::default();
                let mut cluster = cluster.clone();
                cluster.bootstrap_nodes = 0;
                change.put(Record::Cluster(cluster));
                catalog(change, "finds the default keyspace created already")
            }
            Err(error) => {
                log::error!(%error, "the default keyspace cannot be created");
                None
            }
        }
    }

    fn deletions(&self) -> Vec<Step> {
        let deleting = self.records.keyspaces.values().filter(|keyspace| keyspace.state() == KeyspaceState::Deleting);
        deleting.filter_map(|keyspace| deletion::next(self.records, self.observed, keyspace)).collect()
    }

    /// Persists the downtime of unreachable nodes, for later controllers and for operators.
    fn note_nodes(&self) -> Option<Step> {
        let mut change = Change::default();
        for node in self.records.nodes.values() {
            if let Some(silence) = self.observed.silent.record(node, self.observed.now_ms) {
                change.put(Record::Node(Node { silence, ..node.clone() }));
            }
        }
        catalog(change, "records which nodes are unreachable")
    }

    /// Marks empty draining nodes as drained, and lost nodes as removed once their replicas are replaced.
    fn nodes_done(&self) -> Option<Step> {
        let mut change = Change::default();
        let departing = self.records.nodes.values().filter(|node| self.is_departing(node.node_id));
        for node in departing.filter(|node| holds(self.records, node.node_id).is_empty()) {
            let involved = |action: &Action| {
                let mut nodes = [&action.from_node_id, &action.to_node_id].into_iter().chain(&action.voter_node_ids);
                runs(action) && nodes.any(|id| *id == node.node_id)
            };
            let next = match node.state() {
                NodeState::Draining if !self.records.actions.values().any(involved) => NodeState::Drained,
                NodeState::Lost => NodeState::Removed,
                NodeState::Draining
                | NodeState::Active
                | NodeState::Drained
                | NodeState::Removed
                | NodeState::Unspecified => continue,
            };
            change.put(Record::Node(Node { state: next.into(), ..node.clone() }));
        }
        catalog(change, "departing nodes have no replicas left")
    }

    fn advance_actions(&self) -> Vec<Step> {
        let waiting = self.waiting_actions();
        let running =
            self.records.actions.values().filter(|action| runs(action) && !waiting.contains(&action.action_id));
        running.filter_map(|action| actions::next(self.records, self.observed, action)).collect()
    }

    /// Cleans up after cancelled and interrupted actions.
    fn settle(&self) -> Vec<Step> {
        let mut steps = Vec::new();
        for shard in self.idle_shards() {
            let Some(group) = self.observed.groups.get(&shard.shard_id) else { continue };
            if let Some(target) = self.interrupted_merge_target(shard, group) {
                let request = MergeShardsRequest { shard_id: target.shard_id, epoch: target.epoch };
                let why = "an earlier merge was interrupted";
                if let Ok((change, action)) = merges::merge(self.records, &request, why, self.observed.now_ms) {
                    steps.extend(catalog(change, &format!("action {}: {why}", action.action_id)));
                }
                continue;
            }
            if group.range_epoch > shard.range_epoch && !group.frozen && group.range_end == shard.end {
                // A split or merge was aborted. Later plans must use the new range epoch.
                let mut change = Change::default();
                change.put(Record::Shard(reshaped(shard, group.range_epoch, self.observed.now_ms)));
                steps.extend(catalog(change, &format!("shard {} keeps its range", shard.shard_id)));
                continue;
            }
            if let Some(replica) = actions::stray_learner(shard, group) {
                steps.push(self.group_step(shard, group.leader_node, GroupStepKind::RemoveLearner { replica }));
            } else {
                steps.extend(actions::settle(self.records, shard, group));
            }
        }
        steps
    }

    /// Returns the target of an interrupted merge of this shard whose result the catalog lacks. Merging them again
    /// determines their boundary. This happens if a step of a replaced controller was still applied.
    fn interrupted_merge_target(&self, shard: &Shard, group: &Group) -> Option<&'a Shard> {
        if !group.frozen && group.range_epoch <= shard.range_epoch {
            return None;
        }
        let target = merges::before(self.records, shard)?;
        let target_group = self.observed.groups.get(&target.shard_id)?;
        let has_grown = target_group.range_epoch > target.range_epoch && target_group.range_end != target.end;
        (group.frozen || has_grown).then_some(target)
    }

    /// Transfers leadership away from draining nodes.
    fn drain_leaders(&self) -> Vec<Step> {
        let leads_on_draining = |shard: &&Shard| {
            let group = self.observed.groups.get(&shard.shard_id);
            group.is_some_and(|group| self.state(group.leader_node) == NodeState::Draining)
        };
        self.idle_shards().filter(leads_on_draining).filter_map(|shard| self.hand_over(shard)).collect()
    }

    fn hand_over(&self, shard: &Shard) -> Option<Step> {
        let group = self.observed.groups.get(&shard.shard_id)?;
        let successors = shard.replicas.iter().filter(|replica| self.can_lead(shard, group, replica));
        let successor = successors
            .max_by_key(|replica| (!self.is_held_off(replica.node_id), group.matched.get(&replica.replica_id)))?;
        let kind = GroupStepKind::TransferLeader { replica: successor.replica_id };
        Some(self.group_step(shard, group.leader_node, kind))
    }

    fn forget_ended(&self) -> Option<Step> {
        let mut ended: Vec<&Action> = self.records.actions.values().filter(|action| !runs(action)).collect();
        let is_awaited = |action: &Action| {
            action.reason.is_empty() && self.observed.now_ms.abs_diff(action.ended_ms) < OUTCOME_KEPT_MS
        };
        ended.sort_by_key(|action| (is_awaited(action), action.ended_ms));
        let surplus = ended.len().saturating_sub(ENDED_KEPT);
        let mut change = Change::default();
        for action in ended.into_iter().take(surplus) {
            change.delete(kv_node_catalog::RecordKey::Action(action.action_id));
        }
        catalog(change, "deletes old actions")
    }
}
