//! Test support: prints the state of the simulated cluster for golden scripts.

use std::fmt::Write as _;

use kv_proto::pb::admin::v1::{Action, MergeSuggestion, ReplicaRole, Shard};

use super::World;
use crate::controller::outlook::outlook;
use crate::edits::nodes;

impl World {
    pub(in crate::controller) fn show(&self) -> String {
        let mut lines = String::new();
        for node in self.records.nodes.values() {
            let _ = writeln!(lines, "node {} {}", node.node_id, nodes::state_name(node));
        }
        for shard in self.records.shards.values() {
            let _ = writeln!(lines, "{}", self.shard(shard));
        }
        lines
    }

    fn shard(&self, shard: &Shard) -> String {
        let role = |role: ReplicaRole| if role == ReplicaRole::Voter { "" } else { "learner " };
        let replicas = shard
            .replicas
            .iter()
            .map(|replica| format!("{}{}@{}", role(replica.role()), replica.replica_id, replica.node_id));
        let replicas: Vec<String> = replicas.collect();
        let leader = self.groups.get(&shard.shard_id).map_or(0, |group| group.leader);
        let id = shard.shard_id;
        let epoch = shard.epoch;
        let preferred = shard.preferred_leader_replica_id;
        format!("shard {id} epoch {epoch}: {} leader {leader} preferred {preferred}", replicas.join(" "))
    }

    pub(in crate::controller) fn outlook(&mut self) -> String {
        let observed = self.observe();
        let answer = outlook(&self.records, Some(&observed));
        let mut lines = String::new();
        for node in answer.nodes {
            let id = node.node_id;
            let used = node.r#use * 100.0;
            let replicas = node.replicas;
            let leaders = node.leaders;
            let _ = writeln!(lines, "node {id}: {used:.0} %, {replicas} replicas, {leaders} leaders");
        }
        for step in answer.steps {
            let _ = writeln!(lines, "{}: {}", step.what, step.why);
        }
        if !answer.waiting.is_empty() {
            let _ = writeln!(lines, "waits: {}", answer.waiting);
        }
        if let Some(progress) = answer.progress {
            let (replicas, running, leaders) = (progress.replica_moves, progress.running_moves, progress.leader_moves);
            let _ = writeln!(lines, "remaining: {replicas} replica moves ({running} running), {leaders} leader moves");
        }
        for imbalance in answer.imbalances {
            let _ = writeln!(lines, "imbalance: {}: {}", imbalance.description, imbalance.reason);
        }
        lines
    }

    pub(in crate::controller) fn merge_suggestions(&mut self) -> String {
        let observed = self.observe();
        let line = |MergeSuggestion { keyspace, first_shard_id, shards, bytes }| {
            format!("{keyspace}: {shards} shards with {} MiB fit into shard {first_shard_id}\n", bytes >> 20)
        };
        outlook(&self.records, Some(&observed)).merge_suggestions.into_iter().map(line).collect()
    }

    pub(in crate::controller) fn silences(&self) -> String {
        let silent = self.records.nodes.values().filter_map(|node| Some((node.node_id, node.silence?)));
        silent.map(|(node, silence)| format!("node {node} unreachable for {} s\n", silence.counted_ms / 1000)).collect()
    }

    pub(in crate::controller) fn actions(&self) -> String {
        let line = |action: &Action| {
            let state = action.state().as_str_name().trim_start_matches("ACTION_STATE_").to_lowercase();
            let reason = if action.reason.is_empty() { String::new() } else { format!("; {}", action.reason) };
            let Action { action_id, shard_id, percent, progress, .. } = action;
            format!("action {action_id} shard {shard_id} {state} {percent}%: {progress}{reason}\n")
        };
        self.records.actions.values().map(line).collect()
    }
}
