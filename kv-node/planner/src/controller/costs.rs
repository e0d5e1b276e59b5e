//! Test support: simulates the CPU and disk measurements that nodes report in the controller's golden scripts.
//!
//! Not here: the rest of the simulated cluster (`world`).

use std::collections::BTreeMap;

use kv_node_catalog::records::Records;

use super::observed::{Cores, Group, Machine};
use super::transfers::Transfers;

/// CPU cores of every node.
const CORES: u32 = 4;
const DISK: u64 = 1000;

const TIME_CONSTANTS: [f64; 2] = [60.0, 600.0];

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
    pub(super) sizes: BTreeMap<u64, u64>,
    /// The disk size of every node, if it is not [`DISK`].
    pub(super) disk: Option<u64>,
    pub(super) seconds: u64,
    pub(super) transfers: Transfers,
    replicas: BTreeMap<(u64, u64), Cores>,
    nodes: BTreeMap<u64, f64>,
    /// The start time of each restarted node.
    started: BTreeMap<u64, u64>,
}

impl Costs {
    /// Divides a shard's load evenly between it and its split child.
    pub(super) fn halve(&mut self, shard: u64, child: u64) {
        let whole = self.loads.get(&shard).copied().unwrap_or_default();
        let half = Load { leader: whole.leader / 2.0, follower: whole.follower / 2.0, ..whole };
        self.loads.extend([(shard, half), (child, half)]);
    }

    pub(super) fn pass(&mut self, seconds: u64, records: &Records, groups: &BTreeMap<u64, Group>) {
        self.seconds += seconds;
        self.transfers.note(groups, std::time::Duration::from_secs(seconds));
        let mut replicas = BTreeMap::new();
        let mut nodes: BTreeMap<u64, f64> = records.nodes.keys().map(|node| (*node, 0.0)).collect();
        for shard in records.shards.values() {
            let load = self.loads.get(&shard.shard_id).copied().unwrap_or_default();
            let is_off = load.wave > 0 && (self.seconds / load.wave) % 2 == 1;
            for replica in &shard.replicas {
                let key = (shard.shard_id, replica.replica_id);
                let leads = groups.get(&shard.shard_id).is_some_and(|group| group.leader == replica.replica_id);
                let now = if is_off {
                    0.0
                } else if leads {
                    load.leader
                } else {
                    load.follower
                };
                let [minute, ten] = self.replicas.get(&key).copied().unwrap_or_default();
                let [fast, slow] = TIME_CONSTANTS;
                replicas.insert(key, [follow(minute, now, seconds, fast), follow(ten, now, seconds, slow)]);
                *nodes.entry(replica.node_id).or_default() += now;
            }
        }
        for (node, now) in &mut nodes {
            *now = follow(self.nodes.get(node).copied().unwrap_or(0.0), *now, seconds, TIME_CONSTANTS[0]);
        }
        (self.replicas, self.nodes) = (replicas, nodes);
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

    pub(super) fn machine(&self, records: &Records, node: u64) -> Machine {
        let held = records.shards.values().filter(|shard| shard.replicas.iter().any(|replica| replica.node_id == node));
        let held: u64 = held.map(|shard| self.bytes(shard.shard_id)).sum();
        let cores_used = self.nodes.get(&node).copied().unwrap_or(0.0);
        let uptime_seconds = self.started.get(&node).map_or(u64::MAX, |started| self.seconds - started);
        let disk_total = self.disk.unwrap_or(DISK);
        let disk_free = disk_total.saturating_sub(held);
        Machine { cores: CORES, cores_used, disk_total, disk_free, uptime_seconds }
    }
}

/// Advances an exponential moving average.
fn follow(average: f64, now: f64, seconds: u64, constant: f64) -> f64 {
    now + (average - now) * (-(seconds as f64) / constant).exp()
}
