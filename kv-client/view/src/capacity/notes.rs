//! States the basis of a capacity report, and the circumstances in which its figures are incomplete or misleading.
//!
//! Not here: the figures (`failure`, `growth`).

use super::growth::hot_shards;
use super::report::{CapacityBasis, CapacityNote, Pressure, Resource, node_names};
use super::usage::{AVERAGE_SECONDS, ClusterUsage, Member, fullest, grouped};
use crate::human;
use crate::nodes::forecast;

/// A load has fallen if its ten-minute average exceeds its one-minute average by this factor.
const FALLEN_FACTOR: f64 = 1.5;

/// The budget per key whose block cache holds the indexes and filters of small keys, and the size of such a key with its
/// value on disk (docs/sizing.md#memory-for-500-million-keys).
const BUDGET_BYTES_PER_KEY: u64 = 10;
const STORED_BYTES_PER_KEY: u64 = 62;

pub(super) fn basis(cluster: &ClusterUsage<'_>) -> Vec<CapacityBasis> {
    let resident = cluster.members.values().map(|member| member.status.resident_bytes).max().unwrap_or(0);
    let of = |resource| {
        let source = match resource {
            Resource::Disk if cluster.is_in_memory() => "The memory that the node has for its data.".to_owned(),
            Resource::Disk => format!(
                "All files on the data directory's file system, against its size less disk_free_min. {}",
                disk_forecast(cluster)
            ),
            Resource::Cpu => "The node's CPU time, against its cores or cgroup quota; other programs are not counted. \
                              \"Up to\" assumes the worst elections and no gain from batching."
                .to_owned(),
            Resource::Memory => format!(
                "The larger of memory_budget and resident memory (at most {} on a node), against the machine's or \
                 cgroup's limit. Caches fill the budget by design, so load does not add to it.{}",
                human::size(resident),
                suitable_keys(cluster).unwrap_or_default()
            ),
            Resource::Connections => {
                "Open gRPC and Redis connections, peers included, against the node's limit.".to_owned()
            }
        };
        CapacityBasis { resource, window: if resource == Resource::Cpu { "1-minute average" } else { "now" }, source }
    };
    Resource::ALL.map(of).into()
}

/// Returns a node's memory budget, if it reports one.
fn budget(member: &Member<'_>) -> Option<u64> {
    member.status.resources.as_ref().map(|limits| limits.memory_budget_bytes).filter(|bytes| *bytes > 0)
}

fn suitable_keys(cluster: &ClusterUsage<'_>) -> Option<String> {
    let millions = cluster.members.values().filter_map(budget).min()? / BUDGET_BYTES_PER_KEY / 1_000_000;
    Some(format!(
        " The smallest budget caches the indexes and filters of about {} million small keys (computed, not measured).",
        human::grouped(millions)
    ))
}

/// Describes the disk that is full first.
fn disk_forecast(cluster: &ClusterUsage<'_>) -> String {
    let known =
        cluster.members.iter().filter_map(|(id, member)| Some((id, member.status, member.status.disk_forecast?)));
    match known.min_by_key(|(.., forecast)| forecast.days_min.unwrap_or(u32::MAX)) {
        Some((id, status, _)) => format!("Worst forecast from up to 28 days: node {id}, {}.", forecast(status)),
        None => "A forecast needs a day of samples.".to_owned(),
    }
}

pub(super) fn caveats(cluster: &ClusterUsage<'_>, times: f64) -> Vec<CapacityNote> {
    let all = [
        ("unreachable", unreachable(cluster)),
        ("older-nodes", older_nodes(cluster)),
        ("memory-storage", memory_storage(cluster)),
        ("idle", idle(cluster)),
        ("recent-start", recent_start(cluster)),
        ("falling-load", falling_load(cluster)),
        ("hot-shard", hot_shard(cluster, times)),
        ("small-cache", small_cache(cluster)),
        ("other-files", other_files(cluster)),
        ("shared-host", shared_host(cluster)),
        ("no-spare-node", no_spare_node(cluster)),
        ("no-zones", no_zones(cluster)),
    ];
    all.into_iter().filter_map(|(kind, what)| Some(CapacityNote { kind, what: what? })).collect()
}

/// Names the nodes, if there are any.
fn named(ids: impl Iterator<Item = u64>) -> Option<String> {
    let mut ids = ids.peekable();
    ids.peek()?;
    Some(node_names(ids))
}

fn members_that(cluster: &ClusterUsage<'_>, test: fn(&Member<'_>) -> bool) -> Option<String> {
    named(cluster.members.iter().filter(|(_, member)| test(member)).map(|(id, _)| *id))
}

fn unreachable(cluster: &ClusterUsage<'_>) -> Option<String> {
    let nodes = named(cluster.unreachable.iter().copied())?;
    Some(format!(
        "No report from {nodes}. The figures cover the other nodes, without pending repairs, and each failure is an \
         additional one. Run kvctl doctor."
    ))
}

fn older_nodes(cluster: &ClusterUsage<'_>) -> Option<String> {
    let nodes = members_that(cluster, |member| member.status.resources.is_none())?;
    Some(format!(
        "Memory, connections and shared hosts are unknown for {nodes}: older builds neither report nor relay them."
    ))
}

fn memory_storage(cluster: &ClusterUsage<'_>) -> Option<String> {
    let what = "This node stores its data in memory: \"disk\" is its memory for data, a failure loses all data, and no \
                node can be added.";
    cluster.is_in_memory().then(|| what.to_owned())
}

fn idle(cluster: &ClusterUsage<'_>) -> Option<String> {
    let what = "The cluster is nearly idle, so CPU use is not extrapolated. Check again at peak load.";
    cluster.is_idle.then(|| what.to_owned())
}

fn recent_start(cluster: &ClusterUsage<'_>) -> Option<String> {
    let nodes = members_that(cluster, |member| member.status.uptime_seconds < AVERAGE_SECONDS)?;
    Some(format!("The averages of {nodes} cover less than a minute, including the start."))
}

fn falling_load(cluster: &ClusterUsage<'_>) -> Option<String> {
    let loads = || cluster.members.values().flat_map(|member| member.loads());
    let minute: f64 = loads().map(|load| load.cores).sum();
    let ten_minutes: f64 = loads().map(|load| load.cores_long).sum();
    (!cluster.is_idle && ten_minutes > minute * FALLEN_FACTOR).then(|| {
        format!(
            "Requests use {minute:.2} cores now, but used {ten_minutes:.2} over ten minutes. Check again at peak load."
        )
    })
}

fn hot_shard(cluster: &ClusterUsage<'_>, times: f64) -> Option<String> {
    let shard = hot_shards(cluster, times).into_iter().max_by(|left, right| {
        let by_remedy = left.indivisible.is_some().cmp(&right.indivisible.is_some());
        by_remedy.then(left.leader_cores.total_cmp(&right.leader_cores))
    })?;
    let remedy = match &shard.indivisible {
        Some(why) => format!("More nodes cannot help, because {why}"),
        None => "More nodes help only if the shard can split: check kvctl shard top for hot keys".to_owned(),
    };
    let cores = shard.leader_cores * times;
    Some(format!(
        "The leader of shard {} would need up to {cores:.2} cores, too much for one node. {remedy}.",
        shard.id
    ))
}

/// Nodes report no number of keys, so it is computed from the size of their data.
fn small_cache(cluster: &ClusterUsage<'_>) -> Option<String> {
    let keys = |member: &Member<'_>| {
        let data = member.status.replicas.iter().fold(0_u64, |sum, replica| sum.saturating_add(replica.data_bytes));
        data / STORED_BYTES_PER_KEY
    };
    let is_short =
        |member: &Member<'_>| budget(member).is_some_and(|bytes| bytes / BUDGET_BYTES_PER_KEY < keys(member));
    let short = cluster.members.iter().filter(|(_, member)| is_short(member));
    let most = short.clone().map(|(_, member)| keys(member)).max()?;
    Some(format!(
        "If the values are small, the indexes and filters of {} exceed the block cache, and a get takes several disk \
         reads. At {STORED_BYTES_PER_KEY} stored bytes per key, a node has up to {} million keys, which need a \
         memory_budget of {} (computed, not measured).",
        node_names(short.map(|(id, _)| *id)),
        human::grouped(most / 1_000_000),
        human::size(most * BUDGET_BYTES_PER_KEY)
    ))
}

fn other_files(cluster: &ClusterUsage<'_>) -> Option<String> {
    let mut disks = cluster.meters(Resource::Disk);
    disks.values_mut().for_each(|disk| disk.used -= disk.variable);
    let disk = fullest(Resource::Disk, &disks).filter(|disk| disk.state != Pressure::Ok)?;
    Some(format!(
        "Files other than shard data take {} of the disk of {}, and more nodes do not reduce them.",
        human::percent(1.0 - disk.headroom),
        disk.location()
    ))
}

fn shared_host(cluster: &ClusterUsage<'_>) -> Option<String> {
    let hosts = grouped(cluster.members.iter().filter_map(|(id, member)| Some((member.host()?, *id))));
    let nodes = named(hosts.into_values().filter(|nodes| nodes.len() > 1).flatten())?;
    Some(format!(
        "Several nodes run on one host ({nodes}). They fail together, and a limit that they share is counted once."
    ))
}

fn no_spare_node(cluster: &ClusterUsage<'_>) -> Option<String> {
    let replicas = cluster.replication_factor();
    let active = cluster.members.values().filter(|member| member.is_active()).count();
    (replicas > 1 && replicas >= active).then(|| {
        format!(
            "With {replicas} replicas on {}, a lost replica cannot be rebuilt until a node returns or joins.",
            human::count(active, "active node")
        )
    })
}

fn no_zones(cluster: &ClusterUsage<'_>) -> Option<String> {
    let what = "No node has a zone, so the loss of a zone is not shown. Set zones with kvctl node set --zone.";
    (cluster.members.len() > 1 && cluster.zones().is_empty()).then(|| what.to_owned())
}
