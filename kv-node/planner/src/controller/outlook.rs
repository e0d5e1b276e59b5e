//! The report behind `kvctl balance`: each node's load, and the balancer's next steps or the reason it waits. No I/O.
//!
//! Invariants: the steps come from the real planner, run on the controller's latest observation.

use kv_node_catalog::records::Records;
use kv_node_catalog::view::is_member;
use kv_proto::levels::SPLITS;
use kv_proto::pb::admin::v1::{GetBalanceResponse, Node, NodeLoad};

use super::cluster_state::ClusterState;
use super::observed::Observed;
use crate::edits::levels::of_cluster;
use crate::zones::Zones;

/// Builds the report. `observed` is `None` until the controller has polled the nodes.
#[must_use]
pub fn outlook(records: &Records, observed: Option<&Observed>) -> GetBalanceResponse {
    let paused = records.cluster.as_ref().is_some_and(|cluster| cluster.balance_paused);
    let Some(observed) = observed else {
        let waiting = "the controller has just moved to another node and has not polled the nodes yet".to_owned();
        return GetBalanceResponse { paused, waiting, ..Default::default() };
    };
    let zones = Zones::of(records);
    let state = ClusterState { records, observed, zones: &zones };
    let steps = state.balance().descriptions;
    let first = || state.needed().first().map(|step| format!("another step has priority: {step}"));
    let waiting = state.balance_blocker().or_else(first);
    let waiting = waiting.or_else(|| if steps.is_empty() { state.lacks() } else { None }).unwrap_or_default();
    GetBalanceResponse { paused, nodes: state.loads(), steps, waiting, ..Default::default() }
}

impl ClusterState<'_> {
    /// Returns the missing precondition for load-based balancing, if any.
    fn lacks(&self) -> Option<String> {
        let mut holders = self.records.shards.values().flat_map(|shard| &shard.replicas);
        if let Some(silent) = holders.find(|replica| !self.observed.alive.contains(&replica.node_id)) {
            return Some(format!("node {} holds replicas and is unreachable", silent.node_id));
        }
        if let Some((node, remaining)) = self.observed.held_off.first_key_value() {
            return Some(format!(
                "node {node} keeps restarting, and must stay up for another {} s",
                remaining.as_secs()
            ));
        }
        let (level, _) = self.records.cluster.as_ref().map(of_cluster)?;
        if level < SPLITS {
            return Some(format!(
                "only replica and leader counts are balanced below feature level {SPLITS}: run `kvctl upgrade \
                 finish` once every node runs this build"
            ));
        }
        (!self.observed.measured)
            .then(|| "a leader moved in the last 30 s, so load measurements are not reliable yet".to_owned())
    }

    fn loads(&self) -> Vec<NodeLoad> {
        let usages = self.usages();
        let load = |node: &Node| {
            let node_id = node.node_id;
            let machine = self.observed.machines.get(&node_id).copied().unwrap_or_default();
            let [minute, _] = usages.get(&node_id).map_or([0.0; 2], |usage| usage.uses());
            let replicas = self.records.shards.values().flat_map(|shard| &shard.replicas);
            let led = self.observed.groups.values().filter(|group| group.leader_node == node_id);
            let count = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
            NodeLoad {
                node_id,
                r#use: minute,
                cores_used: machine.cores_used,
                cores: machine.cores,
                disk_used_bytes: machine.disk_total.saturating_sub(machine.disk_free),
                disk_total_bytes: machine.disk_total,
                replicas: count(replicas.filter(|replica| replica.node_id == node_id).count()),
                leaders: count(led.count()),
            }
        };
        self.records.nodes.values().filter(|node| is_member(node)).map(load).collect()
    }
}
