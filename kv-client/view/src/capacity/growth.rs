//! Predicts the use of resources under more load, and the number of nodes that this load needs.
//!
//! Data and connections grow in proportion. CPU use grows more slowly, because concurrent requests share log entries,
//! syncs and messages: the expected use follows the square root of a node's load until its batches are full, and the
//! pessimistic estimate is proportional. docs/sizing.md compares both with measurements. On more nodes, each request
//! also costs more, by a factor that depends on the kind of client (`node_factor`).
//!
//! Not here: failures at the present load (`failure`).

use super::node_factor::NodeFactor;
use super::report::{CapacityScenario, ClientKind, ClientSizing, NodeCount, Resource, ResourceSizing, Sizing};
use super::usage::{ClusterUsage, ShardUsage, TARGET, fullest};
use crate::human;

/// The CPU time of all nodes for a small request in full batches: the dense put of docs/performance.md.
const BATCHED_REQUEST_SECONDS: f64 = 40e-6;
/// Batching is never expected to make a request cheaper by more than this factor.
const BATCHING_GAIN_MAX: f64 = 4.0;
/// The largest cluster that is considered.
const NODES_MAX: usize = 1000;
/// The fewest voters, or zones, with which a quorum survives the loss of one.
const FAULT_TOLERANT_MIN: usize = 3;

/// How the use of a resource follows a node's load.
#[derive(Clone, Copy)]
struct Curve {
    /// The factor by which batching can still lower the cost of a request.
    gain_max: f64,
}

impl Curve {
    const LINEAR: Self = Self { gain_max: 1.0 };

    fn expected(cluster: &ClusterUsage<'_>, resource: Resource) -> Self {
        if resource != Resource::Cpu || cluster.requests <= 0.0 {
            return Self::LINEAR;
        }
        let cores: f64 = cluster.meters(resource).values().map(|meter| meter.variable).sum();
        Self { gain_max: (cores / cluster.requests / BATCHED_REQUEST_SECONDS).clamp(1.0, BATCHING_GAIN_MAX) }
    }

    /// Returns the factor by which the use grows if the load grows by `times`.
    fn at(self, times: f64) -> f64 {
        times / times.sqrt().min(self.gain_max).max(1.0)
    }
}

fn predictable(cluster: &ClusterUsage<'_>) -> impl Iterator<Item = Resource> {
    Resource::ALL.into_iter().filter(|resource| *resource != Resource::Cpu || !cluster.is_idle)
}

pub(super) fn on_same_nodes(cluster: &ClusterUsage<'_>, times: f64) -> CapacityScenario {
    let figure = |resource| {
        let expected = Curve::expected(cluster, resource).at(times);
        let mut meters = cluster.meters(resource);
        for meter in meters.values_mut() {
            meter.add(meter.variable * (expected - 1.0), meter.variable * (times - 1.0));
        }
        fullest(resource, &meters)
    };
    CapacityScenario { figures: predictable(cluster).filter_map(figure).collect(), ..CapacityScenario::default() }
}

/// Returns how much of a resource the load may use on the smallest node, or `None` if no node reports it.
fn room(cluster: &ClusterUsage<'_>, resource: Resource) -> Option<f64> {
    let meters = cluster.meters(resource);
    meters.values().map(|meter| TARGET * (meter.limit - (meter.used - meter.variable))).reduce(f64::min)
}

/// Returns the shards whose leader alone outgrows a node if its CPU use grows by `factor`.
pub(super) fn hot_shards<'a>(cluster: &'a ClusterUsage<'_>, factor: f64) -> Vec<&'a ShardUsage> {
    let Some(room) = room(cluster, Resource::Cpu).filter(|_| !cluster.is_idle) else { return Vec::new() };
    cluster.shards.iter().filter(|shard| shard.leader_cores * factor > room).collect()
}

/// The failure for which a plan keeps spare nodes.
#[derive(Clone, Copy)]
enum Reserve {
    Nothing,
    Node,
    OneOfZones(usize),
}

impl Reserve {
    fn of(cluster: &ClusterUsage<'_>) -> Self {
        match cluster.zones().len() {
            _ if cluster.replication_factor() < FAULT_TOLERANT_MIN => Self::Nothing,
            zones @ FAULT_TOLERANT_MIN.. => Self::OneOfZones(zones),
            _ => Self::Node,
        }
    }

    fn survivors(self, nodes: usize) -> usize {
        match self {
            Self::Nothing => nodes,
            Self::Node => nodes - 1,
            Self::OneOfZones(zones) => nodes - nodes.div_ceil(zones),
        }
    }

    fn words(self) -> &'static str {
        match self {
            Self::Nothing => "with no spare node",
            Self::Node => "with one node lost",
            Self::OneOfZones(_) => "with one zone lost",
        }
    }
}

/// Returns the nodes that a resource needs, or `None` if no node reports it. Without `factor`, more nodes cost nothing.
fn nodes_for(
    cluster: &ClusterUsage<'_>,
    resource: Resource,
    times: f64,
    factor: Option<NodeFactor>,
) -> Option<NodeCount> {
    let room = room(cluster, resource)?;
    let meters = cluster.meters(resource);
    let mean = meters.values().map(|meter| meter.variable).sum::<f64>() / meters.len() as f64;
    let replicas = cluster.replication_factor();
    let reserve = Reserve::of(cluster);
    // The clients and leaders of an unreachable node have moved to the others, but its data has not.
    let (present, carriers_min) = match resource {
        Resource::Disk => (cluster.members.len() + cluster.unreachable.len(), replicas),
        Resource::Cpu | Resource::Memory | Resource::Connections => (cluster.members.len(), 1),
    };
    let largest = if cluster.is_in_memory() { 1 } else { NODES_MAX };
    let count = |curve: Curve| {
        let is_indivisible = |shard: &&ShardUsage| shard.indivisible.is_some();
        if resource == Resource::Cpu && hot_shards(cluster, curve.at(times)).iter().any(is_indivisible) {
            return None;
        }
        (replicas..=largest).find(|nodes| {
            // A node holds at most one copy of the data, however few nodes survive.
            let carriers = reserve.survivors(*nodes).max(carriers_min);
            let cost = factor.map_or(1.0, |factor| factor.between(present, carriers));
            mean * cost * curve.at(times * present as f64 / carriers as f64) <= room
        })
    };
    Some(NodeCount { nodes: count(Curve::expected(cluster, resource)), nodes_max: count(Curve::LINEAR) })
}

/// Returns the highest count, or `None` if any of them is.
fn highest(mut counts: impl Iterator<Item = Option<usize>>) -> Option<usize> {
    counts.try_fold(0, |most: usize, count| Some(most.max(count?)))
}

fn cpu_by_client(cluster: &ClusterUsage<'_>, times: f64, factors: &[NodeFactor]) -> Vec<ClientSizing> {
    if cluster.is_idle {
        return Vec::new();
    }
    let sizing = |factor: NodeFactor| {
        let needed = nodes_for(cluster, Resource::Cpu, times, Some(factor))?;
        Some(ClientSizing { client: factor.client, node_factor: factor.on_twelve, needed })
    };
    factors.iter().copied().filter_map(sizing).collect()
}

/// The nodes do not report the kind of their clients, so the pessimistic count covers all kinds.
fn cpu_for_any_client(clients: &[ClientSizing]) -> Option<NodeCount> {
    let shared = clients.iter().find(|one| one.client == ClientKind::SharedClient)?;
    Some(NodeCount { nodes: shared.needed.nodes, nodes_max: highest(clients.iter().map(|one| one.needed.nodes_max)) })
}

pub(super) fn sizing(cluster: &ClusterUsage<'_>, times: f64, factors: &[NodeFactor]) -> Sizing {
    let clients = cpu_by_client(cluster, times, factors);
    let sized = |resource| {
        let needed = match resource {
            Resource::Disk | Resource::Connections => nodes_for(cluster, resource, times, None)?,
            Resource::Cpu => cpu_for_any_client(&clients)?,
            Resource::Memory => return None,
        };
        Some(ResourceSizing { resource, needed })
    };
    let resources: Vec<ResourceSizing> = Resource::ALL.into_iter().filter_map(sized).collect();
    let all = NodeCount {
        nodes: highest(resources.iter().map(|one| one.needed.nodes)),
        nodes_max: highest(resources.iter().map(|one| one.needed.nodes_max)),
    };
    let needed = resources.iter().any(|one| one.resource == Resource::Cpu).then_some(all);
    let short: Vec<_> =
        resources.iter().filter(|one| one.needed.nodes.is_none()).map(|one| one.resource.name()).collect();
    let summary = if !short.is_empty() {
        format!("Adding nodes like these does not provide the {} for {times} times the load.", human::list(&short))
    } else if needed.is_some() {
        let present = cluster.members.len() + cluster.unreachable.len();
        format!("{times} times the load needs {all}; the cluster has {present}.")
    } else {
        format!("There is too little load to tell how many nodes {times} times the load needs.")
    };
    let assumptions = format!(
        "Computed for evenly spread requests, data and connections, on separate machines like the smallest present \
         one. The load may take {} of what is otherwise free, {}. A request costs more CPU time on more nodes: the \
         expected count assumes a shared client, and \"up to\" the costliest kind of client.",
        human::percent(TARGET),
        Reserve::of(cluster).words()
    );
    Sizing { summary, assumptions, needed, resources, clients }
}
