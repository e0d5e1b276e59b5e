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

use kv_proto::pb::admin::v1::{LoadShift, Node, Shard};

use super::observed::{Cores, Machine};
use super::picture::Picture;
use crate::catalog::edits::replica_on;
use crate::catalog::placement::weight;
use crate::catalog::records::runs;

/// The fraction of its capacity by which a step must relieve the busier of its two nodes.
pub(super) const RELIEF: f64 = 0.1;

/// Utilization below which no step can bring enough relief, so only replica and leader counts matter.
pub(super) const BUSY: f64 = 2.0 * RELIEF;

/// Time constants of the two exponential moving averages.
const TIME_CONSTANTS_MS: [f64; 2] = [60_000.0, 600_000.0];

/// A node's CPU and disk use, and its capacity.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Burden {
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

impl Burden {
    /// Returns the utilization as a fraction of capacity, over one minute and over ten.
    pub(super) fn uses(&self) -> Cores {
        self.processors().map(|used| used.max(self.disk()))
    }

    pub(super) fn is_busy(&self) -> bool {
        self.processors().into_iter().any(|used| used >= BUSY)
    }

    /// Whether the node can accept a count-based move without becoming busy, or its disk fuller than the source's.
    pub(super) fn takes_quietly(self, cost: &Cost, from: &Self) -> bool {
        let after = self.plus(cost);
        !after.is_busy() && after.disk() <= from.disk().max(BUSY)
    }

    pub(super) fn plus(self, cost: &Cost) -> Self {
        Self { cores: add(self.cores, cost.cores, 1.0), bytes: self.bytes + cost.bytes, ..self }
    }

    pub(super) fn minus(self, cost: &Cost) -> Self {
        Self { cores: add(self.cores, cost.cores, -1.0), bytes: self.bytes - cost.bytes, ..self }
    }

    fn processors(&self) -> Cores {
        self.cores.map(|cores| cores.max(0.0) / self.capacity)
    }

    fn disk(&self) -> f64 {
        if self.space > 0.0 { self.bytes / self.space } else { 0.0 }
    }
}

fn add(cores: Cores, more: Cores, sign: f64) -> Cores {
    let ([minute, ten], [more_minute, more_ten]) = (cores, more);
    [minute + sign * more_minute, ten + sign * more_ten]
}

/// Describes the imbalance in load between two nodes.
pub(super) fn words((busy, from): (u64, &Burden), (idle, to): (u64, &Burden)) -> String {
    let ([from_cores, _], [to_cores, _]) = (from.processors(), to.processors());
    let (of, from, to) =
        if from.disk() > from_cores { ("disk", from.disk(), to.disk()) } else { ("CPU", from_cores, to_cores) };
    format!("node {busy} uses {:.0} % of its {of}, node {idle} {:.0} %", from * 100.0, to * 100.0)
}

/// Returns the drop in the higher utilization of two nodes, in the average that improves less.
pub(super) fn relief(before: (&Burden, &Burden), after: (&Burden, &Burden)) -> f64 {
    let busier = |(one, other): (&Burden, &Burden)| {
        let ([minute, ten], [other_minute, other_ten]) = (one.uses(), other.uses());
        [minute.max(other_minute), ten.max(other_ten)]
    };
    let ([minute, ten], [after_minute, after_ten]) = (busier(before), busier(after));
    (minute - after_minute).min(ten - after_ten)
}

impl Picture<'_> {
    /// Returns the load of each node that reports its resources.
    pub(super) fn burdens(&self) -> BTreeMap<u64, Burden> {
        let tells = |node: &Node| {
            let machine = self.observed.machines.get(&node.node_id).filter(|machine| machine.cores > 0)?;
            Some((node.node_id, unburdened(node, machine)))
        };
        let mut burdens: BTreeMap<u64, Burden> = self.records.nodes.values().filter_map(tells).collect();
        for shard in self.records.shards.values() {
            let bytes = self.observed.bytes.get(&shard.shard_id).copied().unwrap_or(0) as f64;
            for replica in &shard.replicas {
                let Some(burden) = burdens.get_mut(&replica.node_id) else { continue };
                let [minute, ten] = self.cores(shard, replica.replica_id);
                // A node reports only a one-minute average. Its ten-minute average is estimated from its replicas'.
                burden.cores = add(burden.cores, [0.0, ten - minute], 1.0);
                burden.bytes += bytes;
                burden.space += bytes;
            }
            if let Some(shift) = &shard.shift {
                self.correct(shard, shift, &mut burdens);
            }
        }
        burdens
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

    fn correct(&self, shard: &Shard, shift: &LoadShift, burdens: &mut BTreeMap<u64, Burden>) {
        let (cores, since_ms) = (f64::from(shift.millicores) / 1000.0, self.since_shift(shard, shift) as f64);
        let [minute, ten] = TIME_CONSTANTS_MS.map(|constant| cores * (-since_ms / constant).exp());
        if let Some(burden) = burdens.get_mut(&shift.to_node_id) {
            burden.cores = add(burden.cores, [minute, ten], 1.0);
        }
        if let Some(burden) = burdens.get_mut(&shift.from_node_id) {
            // A removed replica no longer contributes its ten-minute average.
            let left = if replica_on(shard, shift.from_node_id).is_some() { ten } else { minute };
            burden.cores = add(burden.cores, [minute, left], -1.0);
        }
    }
}

fn unburdened(node: &Node, machine: &Machine) -> Burden {
    let capacity = f64::from(machine.cores) * f64::from(weight(node)) / 100.0;
    let cores = [machine.cores_used; 2];
    Burden { cores, capacity, bytes: 0.0, space: machine.disk_free as f64 }
}
