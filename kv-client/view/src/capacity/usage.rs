//! Turns the nodes' reports into the measured use of each resource, and finds where its headroom is smallest.
//!
//! Invariants: nodes that share a limit form a pool, in which their use adds up and the limit counts once.
//!
//! Not here: predictions (`failure`, `growth`).

use std::collections::BTreeMap;

use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::admin::v1::{Node, NodeState, NodeStatus, ReplicaLoad, ReplicaRole, ShardListing, SplitMode};

use super::Observations;
use super::report::{CapacityFigure, NodeUse, Pressure, Resource};
use crate::shards::leader_of;

/// The share of a limit that a plan may use. The rest is for peaks, compactions and repair.
pub(super) const TARGET: f64 = 0.7;
/// Memory has a higher target, because the budget already includes most peaks.
const MEMORY_TARGET: f64 = 0.9;
/// A node's CPU use without requests, as kv-raft's load estimate assumes it.
const IDLE_CORES: f64 = 0.02;
/// Below both of these, the cost of requests cannot be distinguished from background work.
const REQUESTS_PER_SECOND_MIN: f64 = 20.0;
const REQUEST_CORES_MIN: f64 = 0.1;
/// The time constant of the nodes' moving averages.
pub(super) const AVERAGE_SECONDS: u64 = 60;
/// Nodes update their moving averages at this interval.
const UPDATE_SECONDS: u64 = 5;

/// One node's use of one resource.
#[derive(Clone, Copy, Debug)]
pub(super) struct Meter<'a> {
    pub(super) used: f64,
    pub(super) used_max: f64,
    /// The part of the measured use that grows with the load.
    pub(super) variable: f64,
    pub(super) limit: f64,
    pool: Pool<'a>,
}

impl Meter<'_> {
    pub(super) fn shares_limit_with(&self, other: &Self) -> bool {
        self.pool == other.pool
    }

    pub(super) fn add(&mut self, expected: f64, most: f64) {
        self.used += expected;
        self.used_max += most;
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Pool<'a> {
    Own(u64),
    Named { host: &'a str, name: &'a str },
}

/// The meters of one resource, by node ID. Nodes that do not report the resource are absent.
pub(super) type Meters<'a> = BTreeMap<u64, Meter<'a>>;

/// A reachable node.
pub(super) struct Member<'a> {
    pub(super) record: &'a Node,
    pub(super) status: &'a NodeStatus,
}

impl<'a> Member<'a> {
    pub(super) fn is_active(&self) -> bool {
        self.record.state() == NodeState::Active
    }

    pub(super) fn loads(&self) -> impl Iterator<Item = ReplicaLoad> {
        let replicas = self.status.replicas.iter().filter(|replica| replica.shard_id != SYSTEM_SHARD.0);
        replicas.filter_map(|replica| replica.load)
    }

    /// Adds up one of the one-minute averages of the node's data replicas.
    pub(super) fn total(&self, average: fn(ReplicaLoad) -> f64) -> f64 {
        self.unbiased(self.loads().map(average).sum())
    }

    /// Corrects the bias of a moving average that began at zero when the node started.
    fn unbiased(&self, average: f64) -> f64 {
        let seconds = (self.status.uptime_seconds / UPDATE_SECONDS).max(1) * UPDATE_SECONDS;
        average / (1.0 - (-(seconds as f64) / AVERAGE_SECONDS as f64).exp())
    }

    fn meter(&self, resource: Resource) -> Option<Meter<'a>> {
        let status = self.status;
        let limits = status.resources.as_ref();
        let (used, variable, limit, pool) = match resource {
            Resource::Disk => {
                let used = status.disk_total_bytes.saturating_sub(status.disk_free_bytes) as f64;
                let data: f64 = status.replicas.iter().map(|replica| replica.data_bytes as f64).sum();
                // A reserve that exceeds the disk leaves a limit that is exceeded, not one that is unknown.
                let usable = status.disk_total_bytes.saturating_sub(status.disk_free_min_bytes).max(1);
                (used, data, usable.min(status.disk_total_bytes) as f64, limits.map(|limits| &limits.disk_pool))
            }
            Resource::Cpu => {
                let used = self.unbiased(status.cores_used);
                let cores = limits.map_or(f64::from(status.cores), |limits| limits.cores);
                (used, (used - IDLE_CORES).max(0.0), cores, limits.map(|limits| &limits.cpu_pool))
            }
            Resource::Memory => {
                let limits = limits?;
                let committed = status.resident_bytes.max(limits.memory_budget_bytes);
                (committed as f64, 0.0, limits.memory_limit_bytes as f64, Some(&limits.memory_pool))
            }
            Resource::Connections => {
                let open = f64::from(limits?.connections);
                (open, open, f64::from(limits?.connection_limit), None)
            }
        };
        let pool = match self.host().zip(pool) {
            Some((host, name)) if !name.is_empty() => Pool::Named { host, name },
            _ => Pool::Own(self.record.node_id),
        };
        (limit > 0.0).then_some(Meter { used, used_max: used, variable, limit, pool })
    }

    pub(super) fn host(&self) -> Option<&'a str> {
        self.status.resources.as_ref().map(|limits| limits.host_id.as_str()).filter(|host| !host.is_empty())
    }
}

/// A shard's placement and cost.
pub(super) struct ShardUsage {
    pub(super) id: u64,
    /// The nodes of the voters, reachable or not.
    pub(super) voters: Vec<u64>,
    pub(super) leader: Option<u64>,
    pub(super) bytes: f64,
    pub(super) leader_cores: f64,
    /// The mean of the followers.
    pub(super) follower_cores: f64,
    /// Why automatic splits cannot spread the shard's load.
    pub(super) indivisible: Option<String>,
}

impl ShardUsage {
    fn of(listing: &ShardListing, members: &BTreeMap<u64, Member<'_>>, seen: Observations<'_>) -> Option<Self> {
        let shard = listing.shard.as_ref()?;
        let id = shard.shard_id;
        let cores = |node: u64| {
            let replica = listing.replicas.iter().find(|replica| replica.node_id == node)?;
            Some(members.get(&node)?.unbiased(replica.load.unwrap_or_default().cores))
        };
        let voters = shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter);
        let voters: Vec<u64> = voters.map(|replica| replica.node_id).collect();
        let leader = leader_of(listing).map(|leader| leader.node_id);
        let followers: Vec<f64> =
            voters.iter().copied().filter(|node| Some(*node) != leader).filter_map(cores).collect();
        let hot_key = seen.loads.iter().find(|load| load.shard_id == id && !load.advice.is_empty());
        let keyspace = seen.keyspaces.iter().find(|keyspace| keyspace.keyspace_id == shard.keyspace_id);
        let unsplit = keyspace.filter(|keyspace| keyspace.split() == SplitMode::Off).map(|keyspace| {
            let name = &keyspace.name;
            if keyspace.etcd.is_some() {
                format!("the etcd keyspace {name:?} has one shard: move some of its keys to further etcd keyspaces")
            } else {
                format!("keyspace {name:?} has automatic splits off: run kvctl shard split {id}")
            }
        });
        Some(Self {
            id,
            voters,
            leader,
            bytes: listing.replicas.iter().map(|replica| replica.data_bytes).max().unwrap_or(0) as f64,
            leader_cores: leader.and_then(cores).unwrap_or(0.0),
            follower_cores: followers.iter().sum::<f64>() / followers.len().max(1) as f64,
            indivisible: hot_key.map(|load| load.advice.clone()).or(unsplit),
        })
    }
}

/// The measured state of the cluster. Removed and drained nodes are left out.
pub(super) struct ClusterUsage<'a> {
    pub(super) members: BTreeMap<u64, Member<'a>>,
    pub(super) unreachable: Vec<u64>,
    pub(super) shards: Vec<ShardUsage>,
    /// Reads and writes per second, without those of the catalog.
    pub(super) requests: f64,
    /// Whether the load is too light to extrapolate its CPU use.
    pub(super) is_idle: bool,
    meters: BTreeMap<Resource, Meters<'a>>,
}

impl<'a> ClusterUsage<'a> {
    pub(super) fn of(seen: Observations<'a>) -> Self {
        let mut members = BTreeMap::new();
        let mut unreachable = Vec::new();
        for listing in seen.nodes {
            let is_used = |node: &&Node| !matches!(node.state(), NodeState::Removed | NodeState::Drained);
            let Some(record) = listing.node.as_ref().filter(is_used) else { continue };
            if let Some(status) = &listing.status {
                members.insert(record.node_id, Member { record, status });
            } else {
                unreachable.push(record.node_id);
            }
        }
        let total = |rate: fn(ReplicaLoad) -> f64| members.values().fold(0.0, |sum, member| sum + member.total(rate));
        let requests = total(|load| load.reads + load.writes);
        Self {
            is_idle: requests < REQUESTS_PER_SECOND_MIN && total(|load| load.cores) < REQUEST_CORES_MIN,
            shards: seen.shards.iter().filter_map(|listing| ShardUsage::of(listing, &members, seen)).collect(),
            meters: Resource::ALL.map(|resource| (resource, measure(&members, resource))).into(),
            members,
            unreachable,
            requests,
        }
    }

    pub(super) fn meters(&self, resource: Resource) -> Meters<'a> {
        self.meters.get(&resource).cloned().unwrap_or_default()
    }

    /// Returns the nodes of each named zone.
    pub(super) fn zones(&self) -> BTreeMap<&'a str, Vec<u64>> {
        let zones = self.members.iter().map(|(id, member)| (member.record.zone.as_str(), *id));
        grouped(zones.filter(|(zone, _)| !zone.is_empty()))
    }

    /// Returns the highest number of voters of a data shard.
    pub(super) fn replication_factor(&self) -> usize {
        let data = self.shards.iter().filter(|shard| shard.id != SYSTEM_SHARD.0);
        data.map(|shard| shard.voters.len()).max().unwrap_or(1)
    }

    pub(super) fn is_in_memory(&self) -> bool {
        self.members.values().any(|member| member.status.in_memory)
    }
}

fn measure<'a>(members: &BTreeMap<u64, Member<'a>>, resource: Resource) -> Meters<'a> {
    let mut meters: Meters<'a> =
        members.iter().filter_map(|(id, member)| Some((*id, member.meter(resource)?))).collect();
    if resource == Resource::Disk {
        // Each node reports its whole file system. It is charged its data and an equal part of all other files.
        for pool in grouped(meters.values_mut().map(|meter| (meter.pool, meter))).into_values() {
            let data: f64 = pool.iter().map(|meter| meter.variable).sum();
            let nodes = pool.len() as f64;
            for meter in pool {
                meter.used = meter.variable + (meter.used - data) / nodes;
                meter.used_max = meter.used;
            }
        }
    }
    meters
}

pub(super) fn grouped<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups: BTreeMap<K, Vec<V>> = BTreeMap::new();
    for (key, value) in pairs {
        groups.entry(key).or_default().push(value);
    }
    groups
}

/// Returns the figure of the pool with the least headroom.
pub(super) fn fullest(resource: Resource, meters: &Meters<'_>) -> Option<CapacityFigure> {
    let target = if resource == Resource::Memory { MEMORY_TARGET } else { TARGET };
    let pools = grouped(meters.iter().map(|(node, meter)| (meter.pool, (*node, meter))));
    worst(pools.values().map(|pool| {
        let used: f64 = pool.iter().map(|(_, meter)| meter.used).sum();
        let limit = pool.iter().map(|(_, meter)| meter.limit).fold(f64::INFINITY, f64::min);
        let nodes = pool.iter().map(|&(node, meter)| NodeUse { node, used: meter.used, used_max: meter.used_max });
        CapacityFigure {
            resource,
            used,
            used_max: pool.iter().map(|(_, meter)| meter.used_max).sum(),
            limit,
            headroom: 1.0 - used / limit,
            state: match used / limit {
                share if share <= target => Pressure::Ok,
                share if share <= 1.0 => Pressure::Tight,
                _ => Pressure::Exceeded,
            },
            nodes: nodes.collect(),
            lost: None,
        }
    }))
}

pub(super) fn worst(figures: impl Iterator<Item = CapacityFigure>) -> Option<CapacityFigure> {
    figures.min_by(|left, right| left.headroom.total_cmp(&right.headroom))
}
