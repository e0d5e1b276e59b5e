//! Test support: simulates the CPU and disk measurements that nodes report to the controller.
//!
//! Not here: the rest of the simulated cluster (`world`).

use std::collections::BTreeMap;

use kv_node_catalog::records::Records;
use rand::RngExt as _;
use rand::rngs::StdRng;

use super::observed::{Cores, Group, Machine};
use crate::edits::membership::is_provisional;

/// CPU cores of every node.
pub(super) const CORES: u32 = 4;
const DISK: u64 = 1000;

const TIME_CONSTANTS: [f64; 2] = [60.0, 600.0];

/// The fraction by which a noisy measurement may differ from the load.
const NOISE: f64 = 0.2;

/// The CPU cores that a shard uses on its leader and on each follower.
#[derive(Clone, Copy, Default)]
pub(super) struct Load {
    pub(super) leader: f64,
    pub(super) follower: f64,
    /// The load switches on and off at this interval in seconds; 0 for constant load.
    pub(super) wave: u64,
}

#[derive(Default)]
pub(super) struct Costs {
    pub(super) loads: BTreeMap<u64, Load>,
    /// The CPU cores that a node uses besides those of its replicas.
    pub(super) overheads: BTreeMap<u64, f64>,
    pub(super) sizes: BTreeMap<u64, u64>,
    /// The disk size of every node, if it is not [`DISK`].
    pub(super) disk: Option<u64>,
    /// The exceptions from `disk`, by node.
    pub(super) disks: BTreeMap<u64, u64>,
    pub(super) noise: Option<StdRng>,
    /// Whether clients send as fast as they can: all loads are scaled until the busiest node uses all its cores.
    pub(super) saturates: bool,
    pub(super) seconds: u64,
    /// The CPU cores that each node really used during the last interval.
    pub(super) used: BTreeMap<u64, f64>,
    replicas: BTreeMap<(u64, u64), Cores>,
    nodes: BTreeMap<u64, f64>,
    /// The start time of each restarted node.
    started: BTreeMap<u64, u64>,
}

impl Costs {
    /// Divides a shard's load and data evenly between it and its split child.
    pub(super) fn halve(&mut self, shard: u64, child: u64) {
        let whole = self.loads.get(&shard).copied().unwrap_or_default();
        let half = Load { leader: whole.leader / 2.0, follower: whole.follower / 2.0, ..whole };
        self.loads.extend([(shard, half), (child, half)]);
        let bytes = self.bytes(shard).div_ceil(2);
        self.sizes.extend([(shard, bytes), (child, bytes)]);
    }

    pub(super) fn pass(&mut self, seconds: u64, records: &Records, groups: &BTreeMap<u64, Group>) {
        let mut demands = Vec::new();
        self.used = records.nodes.keys().map(|node| (*node, 0.0)).collect();
        for (shard, load) in self.loads.iter().filter_map(|(id, load)| Some((records.shards.get(id)?, load))) {
            let is_off = load.wave > 0 && (self.seconds / load.wave) % 2 == 1;
            let leader = groups.get(&shard.shard_id).map(|group| group.leader);
            for replica in &shard.replicas {
                let cores = if leader == Some(replica.replica_id) { load.leader } else { load.follower };
                let cores = if is_off { 0.0 } else { cores };
                demands.push(((shard.shard_id, replica.replica_id), replica.node_id, cores));
                *self.used.entry(replica.node_id).or_default() += cores;
            }
        }
        self.seconds += seconds;
        let busiest = self.used.values().copied().fold(0.0, f64::max);
        let scale = if self.saturates && busiest > 0.0 { f64::from(CORES) / busiest } else { 1.0 };
        self.used.values_mut().for_each(|cores| *cores *= scale);
        let [fast, slow] = TIME_CONSTANTS.map(|constant| (-(seconds as f64) / constant).exp());
        let mut measured = self.overheads.clone();
        let mut measure = |(key, node, cores): ((u64, u64), u64, f64)| {
            let error = self.noise.as_mut().map_or(0.0, |random| random.random_range(-NOISE..NOISE));
            let now = cores * scale * (1.0 + error);
            *measured.entry(node).or_default() += now;
            let [minute, ten] = self.replicas.get(&key).copied().unwrap_or_default();
            (key, [follow(minute, now, fast), follow(ten, now, slow)])
        };
        self.replicas = demands.into_iter().map(&mut measure).collect();
        for node in records.nodes.keys() {
            let average = self.nodes.entry(*node).or_default();
            *average = follow(*average, measured.get(node).copied().unwrap_or(0.0), fast);
        }
    }

    /// Resets a node's measurements, as a restart does.
    pub(super) fn restart(&mut self, records: &Records, node: u64) {
        self.started.insert(node, self.seconds);
        self.nodes.remove(&node);
        for shard in records.shards.values() {
            for replica in shard.replicas.iter().filter(|replica| replica.node_id == node) {
                self.replicas.remove(&(shard.shard_id, replica.replica_id));
            }
        }
    }

    pub(super) fn of_replicas(&self) -> BTreeMap<(u64, u64), Cores> {
        self.replicas.clone()
    }

    pub(super) fn bytes(&self, shard: u64) -> u64 {
        self.sizes.get(&shard).copied().unwrap_or(1)
    }

    /// Returns the resources of all nodes.
    pub(super) fn machines(&self, records: &Records) -> BTreeMap<u64, Machine> {
        let machine = |node: &u64| {
            let cores_used = self.nodes.get(node).copied().unwrap_or(0.0);
            let uptime_seconds = self.started.get(node).map_or(u64::MAX, |started| self.seconds - started);
            let disk_total = self.disks.get(node).copied().or(self.disk).unwrap_or(DISK);
            (*node, Machine { cores: CORES, cores_used, disk_total, disk_free: disk_total, uptime_seconds })
        };
        let mut machines: BTreeMap<u64, Machine> = records.nodes.keys().map(machine).collect();
        for shard in records.shards.values() {
            let bytes = self.bytes(shard.shard_id);
            for replica in &shard.replicas {
                // A copy takes its space only as it finishes.
                if !is_provisional(shard, replica)
                    && let Some(machine) = machines.get_mut(&replica.node_id)
                {
                    machine.disk_free = machine.disk_free.saturating_sub(bytes);
                }
            }
        }
        machines
    }
}

/// Advances an exponential moving average, of which the fraction `kept` remains.
fn follow(average: f64, now: f64, kept: f64) -> f64 {
    now + (average - now) * kept
}
