//! The report behind `kvctl balance`: each node's load, the balancer's next steps or the reason it waits, its progress,
//! the imbalances that it cannot correct, and the merges that it leaves to an operator. No I/O.
//!
//! Invariants: the steps and the forecast come from the real planner, run on the controller's latest observation.

use std::collections::BTreeMap;

use kv_node_catalog::records::{Records, runs};
use kv_node_catalog::view::is_member;
use kv_proto::levels::SPLITS;
use kv_proto::pb::admin::v1::{Action, ActionKind, ActionState, BalanceProgress, GetBalanceResponse, NodeLoad, Shard};

use super::cluster_state::ClusterState;
use super::load::SUSTAINED_SECONDS;
use super::observed::Observed;
use crate::edits::levels::of_cluster;
use crate::edits::voters::reduced_voters;
use crate::placement::weight;

/// The remaining time is estimated from the moves that finished this recently.
const RECENT_MOVES_MS: u64 = 3_600_000;

/// The fraction of its capacity by which a node's load may exceed its sustained load before the report mentions it.
const BURST_MIN: f64 = 0.3;

/// Builds the report. `observed` is `None` until the controller has polled the nodes.
#[must_use]
pub fn outlook(records: &Records, observed: Option<&Observed>) -> GetBalanceResponse {
    let paused = records.cluster.as_ref().is_some_and(|cluster| cluster.balance_paused);
    let Some((observed, cluster)) = observed.zip(records.cluster.as_ref()) else {
        let waiting = "the controller has just moved to another node and has not polled the nodes yet".to_owned();
        return GetBalanceResponse { paused, waiting, ..Default::default() };
    };
    let state = ClusterState::new(records, observed);
    let (starts, _) = state.new_work(cluster, true);
    let (planned, imbalances) = state.forecast();
    let nodes = state.loads();
    let idle_reason = || {
        let running = records.actions.values().filter(|action| runs(action)).chain(&starts.actions).next();
        let running =
            running.map(|action| format!("action {} on shard {} must finish first", action.action_id, action.shard_id));
        running.or_else(|| state.lacks()).or_else(|| state.burst(&nodes))
    };
    let waiting = state.balance_blocker().or_else(|| if starts.descriptions.is_empty() { idle_reason() } else { None });
    let progress = state.progress(planned, starts.actions.len());
    GetBalanceResponse {
        paused,
        nodes,
        steps: starts.descriptions,
        waiting: waiting.unwrap_or_default(),
        progress,
        imbalances,
        merge_suggestions: state.merge_suggestions(),
    }
}

impl ClusterState<'_> {
    /// Returns a condition that limits the balancer, if any.
    fn lacks(&self) -> Option<String> {
        let holders = || self.records.shards.values().flat_map(|shard| &shard.replicas).map(|replica| replica.node_id);
        if let Some(node) = holders().find(|node| !self.observed.alive.contains(node)) {
            return Some(format!("node {node} is unreachable, so its shards stay in place"));
        }
        if let Some(node) = self.observed.alive.iter().find(|node| !self.observed.is_fit(**node)) {
            return Some(format!("node {node} is unfit or has only just recovered, so its shards stay in place"));
        }
        if let Some((node, remaining)) = self.observed.held_off.first_key_value() {
            return Some(format!(
                "node {node} keeps restarting, and must stay up for another {} s",
                remaining.as_secs()
            ));
        }
        let (level, _) = self.records.cluster.as_ref().map(of_cluster)?;
        (level < SPLITS).then(|| {
            format!(
                "only replica and leader counts are balanced below feature level {SPLITS}: run `kvctl upgrade \
                 finish` once every node runs this build"
            )
        })
    }

    /// Names a node that is far busier than another, with load that the balancer does not count yet.
    fn burst(&self, nodes: &[NodeLoad]) -> Option<String> {
        let loads = &self.observed.loads;
        let busiest = nodes.iter().max_by(|one, other| one.r#use.total_cmp(&other.r#use))?;
        let id = busiest.node_id;
        let mut sustained = loads.overheads.get(&id).map_or(0.0, |load| load.sustained);
        for shard in self.records.shards.values() {
            let Some(load) = loads.shards.get(&shard.shard_id) else { continue };
            let leads = self.observed.groups.get(&shard.shard_id).is_some_and(|group| group.leader_node == id);
            let replica = if leads { load.leader } else { load.follower };
            if shard.replicas.iter().any(|replica| replica.node_id == id) {
                sustained += replica.sustained;
            }
        }
        let is_uneven = nodes.iter().any(|node| node.r#use + BURST_MIN < busiest.r#use);
        (is_uneven && self.cpu_fraction(id, busiest.cores_used - sustained) > BURST_MIN)
            .then(|| format!("the load on node {id} has not lasted {SUSTAINED_SECONDS} s yet"))
    }

    /// Adds the running moves and those of drains and repairs to the planned ones, and estimates their duration.
    fn progress(&self, mut progress: BalanceProgress, starting: usize) -> Option<BalanceProgress> {
        let copies = |action: &&Action| matches!(action.kind(), ActionKind::MoveReplica | ActionKind::ChangeVoters);
        let moves = || self.records.actions.values().filter(copies);
        let running: Vec<&Action> = moves().filter(|action| runs(action)).collect();
        let departing = self.records.shards.values().flat_map(|shard| {
            let is_moving =
                |node| running.iter().any(|action| (action.shard_id, action.from_node_id) == (shard.shard_id, node));
            let waits = move |node: &u64| self.is_departing(*node) && !is_moving(*node);
            shard.replicas.iter().map(|replica| replica.node_id).filter(waits).map(|_| shard.shard_id)
        });
        let needs_copy = |shard: &&Shard| {
            reduced_voters(self.records, shard).is_none()
                && !shard.replicas.iter().any(|on| self.is_departing(on.node_id))
        };
        let repairs =
            self.needy_shards().into_iter().map(|(_, shard)| shard).filter(needs_copy).map(|shard| shard.shard_id);
        for shard in running.iter().map(|action| action.shard_id).chain(departing).chain(repairs) {
            progress.replica_moves += 1;
            progress.bytes = progress.bytes.saturating_add(self.observed.bytes.get(&shard).copied().unwrap_or(0));
        }
        progress.running_moves = count(running.len());
        let is_recent = |action: &&Action| {
            action.state() == ActionState::Done && self.observed.now_ms.abs_diff(action.ended_ms) < RECENT_MOVES_MS
        };
        let durations = moves().filter(is_recent).map(|action| action.ended_ms.saturating_sub(action.started_ms));
        let durations: Vec<u64> = durations.collect();
        let mean_ms = durations.iter().sum::<u64>().checked_div(durations.len() as u64);
        let waves = progress.replica_moves.div_ceil(count(running.len() + starting).max(1));
        progress.remaining_seconds = mean_ms.map(|mean_ms| mean_ms.saturating_mul(waves.into()).div_ceil(1000).max(1));
        (progress.replica_moves + progress.leader_moves > 0).then_some(progress)
    }

    /// Returns the fraction of a node's CPU capacity that these cores are.
    fn cpu_fraction(&self, node: u64, cores: f64) -> f64 {
        let threads = self.observed.machines.get(&node).map_or(0, |machine| machine.cores);
        let capacity = f64::from(threads) * f64::from(self.records.nodes.get(&node).map_or(0, weight)) / 100.0;
        if capacity > 0.0 { cores / capacity } else { 0.0 }
    }

    fn loads(&self) -> Vec<NodeLoad> {
        let mut held = BTreeMap::<u64, (usize, u64)>::new();
        for shard in self.records.shards.values() {
            let size = self.observed.bytes.get(&shard.shard_id).copied().unwrap_or(0);
            for replica in &shard.replicas {
                let (replicas, bytes) = held.entry(replica.node_id).or_default();
                (*replicas, *bytes) = (*replicas + 1, bytes.saturating_add(size));
            }
        }
        let load = |node_id: u64| {
            let reported = self.observed.machines.get(&node_id).filter(|machine| machine.cores > 0);
            let machine = self.observed.machines.get(&node_id).copied().unwrap_or_default();
            let (replicas, bytes) = held.get(&node_id).copied().unwrap_or_default();
            let disk = bytes as f64 / bytes.saturating_add(machine.disk_free).max(1) as f64;
            let led = self.observed.groups.values().filter(|group| group.leader_node == node_id);
            NodeLoad {
                node_id,
                r#use: reported.map_or(0.0, |machine| self.cpu_fraction(node_id, machine.cores_used).max(disk)),
                cores_used: machine.cores_used,
                cores: machine.cores,
                disk_used_bytes: machine.disk_total.saturating_sub(machine.disk_free),
                disk_total_bytes: machine.disk_total,
                replicas: count(replicas),
                leaders: count(led.count()),
            }
        };
        self.records.nodes.values().filter(|node| is_member(node)).map(|node| load(node.node_id)).collect()
    }
}

fn count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
