//! The balancer's load model: the utilization of each node, and the effect of moving a leader or replica. No I/O.
//!
//! A node's utilization is the higher of its CPU utilization, scaled by its weight, and its disk utilization. CPU use
//! is averaged over one minute and over ten. A move must improve both averages, so a short spike moves nothing.
//!
//! Invariants: the averages lag behind a move, so the moved load is subtracted at the source and added at the target.
//! This correction decays as the averages catch up.
//!
//! Not here: choosing moves (`balance`).

use std::collections::BTreeMap;

use kv_node_catalog::records::runs;
use kv_proto::pb::admin::v1::{LoadShift, Node, Shard};

use super::cluster_state::ClusterState;
use super::observed::{Cores, Machine};
use crate::edits::replica_on;
use crate::placement::weight;

/// The fraction of its capacity by which a step must relieve the busier of its two nodes.
pub(super) const RELIEF_MIN: f64 = 0.1;

/// Utilization below which no step can bring enough relief, so only replica and leader counts matter.
pub(super) const BUSY_THRESHOLD: f64 = 2.0 * RELIEF_MIN;

/// Time constants of the two exponential moving averages.
const TIME_CONSTANTS_MS: [f64; 2] = [60_000.0, 600_000.0];

/// A node's CPU and disk use, and its capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct ResourceUsage {
    cores: Cores,
    /// The node's CPU cores, scaled by its weight.
    capacity: f64,
    bytes: f64,
    /// `bytes` plus the free disk space.
    space: f64,
}

/// The CPU and disk use that a move shifts between nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Cost {
    pub(super) cores: Cores,
    pub(super) bytes: f64,
}

impl Cost {
    pub(super) fn half(&self) -> Self {
        Self { cores: self.cores.map(|cores| cores / 2.0), bytes: self.bytes / 2.0 }
    }
}

impl ResourceUsage {
    /// Returns the utilization as a fraction of capacity, over one minute and over ten.
    pub(super) fn uses(&self) -> Cores {
        self.cpu().map(|used| used.max(self.disk()))
    }

    pub(super) fn is_busy(&self) -> bool {
        self.cpu().into_iter().any(|used| used >= BUSY_THRESHOLD)
    }

    /// Whether the node can accept a count-based move without becoming busy, or its disk fuller than the source's.
    pub(super) fn takes_quietly(self, cost: &Cost, from: &Self) -> bool {
        let after = self.plus(cost);
        !after.is_busy() && after.disk() <= from.disk().max(BUSY_THRESHOLD)
    }

    pub(super) fn plus(self, cost: &Cost) -> Self {
        Self { cores: add(self.cores, cost.cores, 1.0), bytes: self.bytes + cost.bytes, ..self }
    }

    pub(super) fn minus(self, cost: &Cost) -> Self {
        Self { cores: add(self.cores, cost.cores, -1.0), bytes: self.bytes - cost.bytes, ..self }
    }

    fn cpu(&self) -> Cores {
        self.cores.map(|cores| cores.max(0.0) / self.capacity)
    }

    fn disk(&self) -> f64 {
        if self.space > 0.0 { self.bytes / self.space } else { 0.0 }
    }
}

fn add(cores: Cores, more: Cores, sign: f64) -> Cores {
    let [minute, ten] = cores;
    let [more_minute, more_ten] = more;
    [minute + sign * more_minute, ten + sign * more_ten]
}

/// Describes the imbalance in load between two nodes.
pub(super) fn describe_imbalance(busy: u64, from: &ResourceUsage, idle: u64, to: &ResourceUsage) -> String {
    let [from_cores, _] = from.cpu();
    let [to_cores, _] = to.cpu();
    let (of, from, to) =
        if from.disk() > from_cores { ("disk", from.disk(), to.disk()) } else { ("CPU", from_cores, to_cores) };
    format!("node {busy} uses {:.0} % of its {of}, node {idle} {:.0} %", from * 100.0, to * 100.0)
}

/// Returns the drop in the higher utilization of two nodes, in the average that improves less.
pub(super) fn relief(before: (&ResourceUsage, &ResourceUsage), after: (&ResourceUsage, &ResourceUsage)) -> f64 {
    let busier = |(one, other): (&ResourceUsage, &ResourceUsage)| {
        let [minute, ten] = one.uses();
        let [other_minute, other_ten] = other.uses();
        [minute.max(other_minute), ten.max(other_ten)]
    };
    let [minute, ten] = busier(before);
    let [after_minute, after_ten] = busier(after);
    (minute - after_minute).min(ten - after_ten)
}

impl ClusterState<'_> {
    /// Returns the load of each node that reports its resources.
    pub(super) fn usages(&self) -> BTreeMap<u64, ResourceUsage> {
        let tells = |node: &Node| {
            let machine = self.observed.machines.get(&node.node_id).filter(|machine| machine.cores > 0)?;
            Some((node.node_id, base_usage(node, machine)))
        };
        let mut usages: BTreeMap<u64, ResourceUsage> = self.records.nodes.values().filter_map(tells).collect();
        for shard in self.records.shards.values() {
            let bytes = self.observed.bytes.get(&shard.shard_id).copied().unwrap_or(0) as f64;
            for replica in &shard.replicas {
                let Some(usage) = usages.get_mut(&replica.node_id) else { continue };
                let [minute, ten] = self.cores(shard, replica.replica_id);
                // A node reports only a one-minute average. Its ten-minute average is estimated from its replicas'.
                usage.cores = add(usage.cores, [0.0, ten - minute], 1.0);
                usage.bytes += bytes;
                usage.space += bytes;
            }
            if let Some(shift) = &shard.shift {
                self.correct(shard, shift, &mut usages);
            }
        }
        usages
    }

    /// Returns a replica's CPU use.
    pub(super) fn cores(&self, shard: &Shard, replica: u64) -> Cores {
        self.observed.costs.get(&(shard.shard_id, replica)).copied().unwrap_or_default()
    }

    /// Returns the milliseconds since the shard's last load-based move ended.
    pub(super) fn since_shift(&self, shard: &Shard, shift: &LoadShift) -> u64 {
        let last = self.records.actions.values().rfind(|action| action.shard_id == shard.shard_id);
        let ended_ms = last.map_or(0, |action| if runs(action) { u64::MAX } else { action.ended_ms });
        // Controllers' clocks differ, and a clock that was set back must not pin a shard for long.
        let since = self.observed.now_ms.abs_diff(shift.at_ms);
        if ended_ms > shift.at_ms { since.min(self.observed.now_ms.saturating_sub(ended_ms)) } else { since }
    }

    fn correct(&self, shard: &Shard, shift: &LoadShift, usages: &mut BTreeMap<u64, ResourceUsage>) {
        let cores = f64::from(shift.millicores) / 1000.0;
        let since_ms = self.since_shift(shard, shift) as f64;
        let [minute, ten] = TIME_CONSTANTS_MS.map(|constant| cores * (-since_ms / constant).exp());
        if let Some(usage) = usages.get_mut(&shift.to_node_id) {
            usage.cores = add(usage.cores, [minute, ten], 1.0);
        }
        if let Some(usage) = usages.get_mut(&shift.from_node_id) {
            // A removed replica no longer contributes its ten-minute average.
            let left = if replica_on(shard, shift.from_node_id).is_some() { ten } else { minute };
            usage.cores = add(usage.cores, [minute, left], -1.0);
        }
    }
}

fn base_usage(node: &Node, machine: &Machine) -> ResourceUsage {
    let capacity = f64::from(machine.cores) * f64::from(weight(node)) / 100.0;
    let cores = [machine.cores_used; 2];
    ResourceUsage { cores, capacity, bytes: 0.0, space: machine.disk_free as f64 }
}
