//! Tables of clusters and the capacity that the model computes for them.

use kv_proto::pb::admin::v1::{
    DiskForecast, Node, NodeResources, NodeState, NodeStatus, Replica, ReplicaLoad, ReplicaRole, ReplicaStatus, Shard,
    SplitMode,
};

use super::Resource::{Connections, Cpu, Disk, Memory};
use super::node_factor::NodeFactor;
use super::*;

const GIB: u64 = 1 << 30;
const THREE: &[&[u64]] = &[&[1, 2, 3], &[2, 3, 1], &[3, 1, 2]];
const FOUR: &[&[u64]] = &[&[1, 2, 3], &[2, 3, 4], &[3, 4, 1], &[4, 1, 2]];

/// Nodes have 4 cores, 100 GiB of disk and 100 of 1,000 connections. A shard has 5 GiB and 1,000 writes per second,
/// which cost 0.5 cores on its leader and 0.25 on a follower.
#[derive(Default)]
struct Fixture {
    nodes: Vec<NodeListing>,
    shards: Vec<ShardListing>,
    keyspaces: Vec<Keyspace>,
    loads: Vec<ShardLoad>,
}

fn shard(shard_id: u64, voters: &[u64]) -> ShardListing {
    let status = |&node_id: &u64| {
        let (role, writes, cores) =
            if node_id == voters[0] { ("leader", 1000.0, 0.5) } else { ("follower", 0.0, 0.25) };
        let load = Some(ReplicaLoad { writes, cores, ..Default::default() });
        ReplicaStatus { shard_id, node_id, role: role.to_owned(), data_bytes: 5 * GIB, load, ..Default::default() }
    };
    let voter = |&node_id: &u64| Replica { node_id, replica_id: node_id, role: ReplicaRole::Voter.into() };
    ShardListing {
        shard: Some(Shard { shard_id, replicas: voters.iter().map(voter).collect(), ..Default::default() }),
        replicas: voters.iter().map(status).collect(),
        ..Default::default()
    }
}

fn node(node_id: u64, shards: &[ShardListing]) -> NodeListing {
    let held = shards.iter().flat_map(|shard| &shard.replicas).filter(|replica| replica.node_id == node_id);
    let replicas: Vec<ReplicaStatus> = held.cloned().collect();
    let resources = NodeResources {
        host_id: node_id.to_string(),
        cores: 4.0,
        cpu_pool: "0-3".to_owned(),
        memory_limit_bytes: 8 * GIB,
        memory_budget_bytes: 4 * GIB,
        memory_pool: "host".to_owned(),
        disk_pool: "1".to_owned(),
        connections: 100,
        connection_limit: 1000,
        client_connections: 94,
    };
    let status = NodeStatus {
        node_id,
        uptime_seconds: 86_400,
        cores: 4,
        cores_used: 0.02 + replicas.iter().map(|replica| replica.load.unwrap().cores).sum::<f64>(),
        disk_total_bytes: 101 * GIB,
        disk_free_min_bytes: GIB,
        disk_free_bytes: (100 - 5 * replicas.len() as u64) * GIB,
        resources: Some(resources),
        replicas,
        ..Default::default()
    };
    let node = Some(Node { node_id, state: NodeState::Active.into(), ..Default::default() });
    NodeListing { node, status: Some(status), ..Default::default() }
}

/// Builds a cluster from the voters of each shard, leader first.
fn cluster(placement: &[&[u64]]) -> Fixture {
    let shards: Vec<_> = (2..).zip(placement).map(|(id, voters)| shard(id, voters)).collect();
    let nodes = (1..=placement.concat().into_iter().max().unwrap()).map(|id| node(id, &shards)).collect();
    Fixture { nodes, shards, ..Fixture::default() }
}

impl Fixture {
    fn statuses(mut self, change: impl FnMut(&mut NodeStatus)) -> Self {
        self.nodes.iter_mut().filter_map(|listing| listing.status.as_mut()).for_each(change);
        self
    }

    fn limits(self, change: fn(&mut NodeResources)) -> Self {
        self.statuses(|status| change(status.resources.as_mut().unwrap()))
    }

    fn rates(self, change: fn(&mut ReplicaLoad)) -> Self {
        self.statuses(|status| status.replicas.iter_mut().filter_map(|replica| replica.load.as_mut()).for_each(change))
    }

    /// Gives each node one letter as its zone.
    fn zones(mut self, letters: &str) -> Self {
        for (listing, zone) in self.nodes.iter_mut().zip(letters.chars()) {
            listing.node.as_mut().unwrap().zone = zone.to_string();
        }
        self
    }

    fn last_node_down(mut self) -> Self {
        self.nodes.last_mut().unwrap().status = None;
        self
    }

    fn plan(&self, times: f64) -> CapacityView {
        let Self { nodes, shards, keyspaces, loads } = self;
        plan(Observations { nodes, shards, keyspaces, loads }, LoadFactor(times))
    }

    /// Takes the node factors of a shared client and of Redis, so that a new measurement changes no test.
    fn sizing(&self, times: f64, shared: f64, redis: f64) -> Sizing {
        let Self { nodes, shards, keyspaces, loads } = self;
        let factors = [(ClientKind::SharedClient, shared), (ClientKind::Redis, redis)]
            .map(|(client, on_twelve)| NodeFactor { client, on_twelve });
        growth::sizing(&ClusterUsage::of(Observations { nodes, shards, keyspaces, loads }), times, &factors)
    }
}

fn usage(scenario: &CapacityScenario, resource: Resource) -> String {
    let figure = scenario.figures.iter().find(|figure| figure.resource == resource);
    figure.map_or("unknown".to_owned(), |figure| format!("{}: {}", figure.state.name(), figure.usage()))
}

fn one_host() -> Fixture {
    let shared = cluster(THREE).limits(|limits| limits.host_id = "same".to_owned());
    shared.statuses(|status| status.disk_free_bytes = 53 * GIB)
}

fn idle() -> Fixture {
    cluster(FOUR).rates(|load| *load = ReplicaLoad::default())
}

fn older() -> Fixture {
    cluster(FOUR).statuses(|status| status.resources = None)
}

fn in_memory() -> Fixture {
    cluster(&[&[1]]).statuses(|status| status.in_memory = true)
}

fn hot_key() -> Fixture {
    let load = ShardLoad { shard_id: 3, advice: "one key takes 90 % of shard 3".to_owned(), ..Default::default() };
    Fixture { loads: vec![load], ..cluster(THREE) }
}

#[test]
fn the_present_use_counts_shared_limits_once() {
    let containers =
        one_host().statuses(|status| status.resources.as_mut().unwrap().cpu_pool = status.node_id.to_string());
    for (fixture, resource, expected) in [
        (cluster(THREE), Disk, "ok: 16.0 GiB of 100.0 GiB"),
        (cluster(THREE), Cpu, "ok: 1.02 of 4.00 cores"),
        (cluster(THREE), Memory, "ok: 4.0 GiB of 8.0 GiB"),
        (cluster(THREE), Connections, "ok: 100 of 1,000"),
        (cluster(THREE).statuses(|status| status.resident_bytes = 8 * GIB), Memory, "tight: 8.0 GiB of 8.0 GiB"),
        (cluster(THREE).statuses(|status| status.uptime_seconds = 60), Cpu, "ok: 1.61 of 4.00 cores"),
        (cluster(THREE).limits(|limits| limits.cores = 1.25), Cpu, "tight: 1.02 of 1.25 cores"),
        (one_host(), Disk, "ok: 48.0 GiB of 100.0 GiB"),
        (one_host(), Cpu, "tight: 3.06 of 4.00 cores"),
        (one_host(), Memory, "exceeded: 12.0 GiB of 8.0 GiB"),
        (containers, Cpu, "ok: 1.02 of 4.00 cores"),
        (older(), Cpu, "ok: 1.02 of 4.00 cores"),
        (older(), Memory, "unknown"),
        (older(), Connections, "unknown"),
        (Fixture::default(), Disk, "unknown"),
    ] {
        assert_eq!(usage(&fixture.plan(2.0).now, resource), expected);
    }
}

#[test]
fn a_lost_node_moves_its_leaders_replicas_and_clients() {
    for (fixture, resource, expected) in [
        (cluster(THREE), Disk, "ok: 16.0 GiB of 100.0 GiB"),
        (cluster(FOUR), Disk, "ok: 21.0 GiB of 100.0 GiB"),
        (one_host(), Disk, "ok: 48.0 GiB of 100.0 GiB"),
        (cluster(THREE), Cpu, "ok: 1.27 of 4.00 cores"),
        (cluster(THREE).statuses(|status| status.cores_used += 0.8), Cpu, "ok: 2.17 (up to 2.47) of 4.00 cores"),
        (cluster(FOUR), Cpu, "ok: 1.52 of 4.00 cores"),
        (cluster(&THREE.repeat(2)), Cpu, "ok: 2.27 (up to 2.52) of 4.00 cores"),
        (cluster(THREE), Connections, "ok: 150 of 1,000"),
        (cluster(&[&[1], &[2]]), Disk, "ok: 6.0 GiB of 100.0 GiB"),
        (in_memory(), Cpu, "unknown"),
    ] {
        assert_eq!(usage(&fixture.plan(2.0).node_lost, resource), expected);
    }
}

#[test]
fn a_replica_is_rebuilt_in_its_own_zone_unless_the_zone_is_lost() {
    let halves: &[&[u64]] = &[&[1, 2, 3], &[4, 5, 6]];
    let view = cluster(&halves.repeat(4)).zones("abcabc").plan(2.0);
    assert_eq!(usage(&view.node_lost, Disk), "ok: 41.0 GiB of 100.0 GiB");
    assert_eq!(view.node_lost.figures[0].location(), "node 4, without node 1");
    assert_eq!(usage(&view.zone_lost.unwrap(), Disk), "ok: 31.0 GiB of 100.0 GiB");
}

#[test]
fn a_lost_quorum_is_named() {
    for (fixture, node, zone) in [
        (cluster(THREE).zones("abc"), None, None),
        (cluster(FOUR).zones("abcc"), None, Some("No quorum without zone c for 2 of 4 shards.")),
        (cluster(THREE).last_node_down(), Some("No quorum without node 1 for 3 of 3 shards."), None),
        (cluster(&[&[1, 2, 3], &[2]]), Some("No quorum without node 2 for 1 of 2 shards."), None),
    ] {
        let view = fixture.plan(2.0);
        assert_eq!(view.now.outage, None);
        assert_eq!(view.node_lost.outage.as_deref(), node);
        assert_eq!(view.zone_lost.unwrap_or_default().outage.as_deref(), zone);
    }
}

#[test]
fn cpu_grows_slowly_until_batches_are_full() {
    for (fixture, times, resource, expected) in [
        (cluster(THREE), 4.0, Cpu, "ok: 2.02 (up to 4.02) of 4.00 cores"),
        (cluster(THREE), 100.0, Cpu, "exceeded: 25.02 (up to 100.02) of 4.00 cores"),
        (cluster(THREE).rates(|load| load.writes *= 50.0), 4.0, Cpu, "exceeded: 4.02 of 4.00 cores"),
        (idle(), 4.0, Cpu, "unknown"),
        (cluster(THREE), 4.0, Disk, "ok: 61.0 GiB of 100.0 GiB"),
        (cluster(THREE), 4.0, Memory, "ok: 4.0 GiB of 8.0 GiB"),
        (cluster(THREE), 8.0, Connections, "tight: 800 of 1,000"),
    ] {
        assert_eq!(usage(&fixture.plan(times).grown, resource), expected);
    }
}

#[test]
fn the_node_count_includes_a_failure() {
    let keyspaces = vec![Keyspace { split: SplitMode::Off.into(), ..Default::default() }];
    for (fixture, times, expected) in [
        (cluster(THREE), 1.0, "needs 3 nodes;"),
        (cluster(THREE), 4.0, "needs 3 nodes (up to 6);"),
        (cluster(THREE), 10.0, "needs 8 nodes (up to 12);"),
        (cluster(THREE).zones("abc"), 10.0, "needs 11 nodes (up to 17);"),
        (cluster(THREE).limits(|limits| limits.connections = 900), 2.0, "needs 9 nodes;"),
        (hot_key(), 10.0, "needs 8 nodes (no upper estimate);"),
        (hot_key(), 40.0, "does not provide the CPU for"),
        (Fixture { keyspaces, ..cluster(THREE) }, 40.0, "does not provide the CPU for"),
        (idle(), 2.0, "too little load"),
        (cluster(THREE).statuses(|status| status.disk_free_bytes = 11 * GIB), 2.0, "needs 7 nodes;"),
        (in_memory(), 2.0, "needs 1 node;"),
        (in_memory(), 15.0, "does not provide the disk and connections for"),
    ] {
        let summary = fixture.sizing(times, 1.0, 1.0).summary;
        assert!(summary.contains(expected), "{summary} lacks {expected}");
    }
}

#[test]
fn the_count_for_cpu_ranges_from_a_shared_client_to_the_costliest_kind() {
    let counts = |fixture: Fixture, times| -> Vec<String> {
        fixture.sizing(times, 1.5, 3.0).counts().map(|(title, count)| format!("{title}: {count}")).collect()
    };
    assert_eq!(
        counts(cluster(THREE), 10.0),
        [
            "disk: 8 nodes",
            "CPU: 7 nodes (up to 57)",
            "connections: 6 nodes",
            "CPU, shared client: 7 nodes (up to 20)",
            "CPU, Redis: 57 nodes"
        ]
    );
    assert_eq!(counts(cluster(THREE), 1.0), ["disk: 3 nodes", "CPU: 3 nodes", "connections: 3 nodes"]);
    assert!(idle().plan(10.0).sizing.clients.is_empty());
    assert_eq!(cluster(THREE).plan(10.0).sizing.clients.len(), node_factor::MEASURED.len());
}

#[test]
fn each_limit_of_the_model_has_a_note() {
    for (fixture, times, expected) in [
        (cluster(FOUR), 2.0, ""),
        (cluster(FOUR), 10.0, "hot-shard"),
        (cluster(THREE), 2.0, "no-spare-node"),
        (cluster(FOUR).last_node_down(), 2.0, "unreachable no-spare-node"),
        (cluster(FOUR).statuses(|status| status.uptime_seconds = 59), 2.0, "recent-start"),
        (cluster(FOUR).statuses(|status| status.disk_free_bytes = 5 * GIB), 2.0, "other-files"),
        (cluster(FOUR).rates(|load| load.cores_long = 1.0), 2.0, "falling-load"),
        (one_host(), 2.0, "shared-host no-spare-node"),
        (
            one_host().statuses(|status| status.disk_free_bytes = 0).statuses(|status| status.replicas.truncate(1)),
            2.0,
            "other-files shared-host no-spare-node",
        ),
        (idle(), 1000.0, "idle"),
        (older(), 2.0, "older-nodes"),
        (in_memory(), 2.0, "memory-storage"),
    ] {
        let kinds: Vec<_> = fixture.zones("abcd").plan(times).notes.iter().map(|note| note.kind).collect();
        assert_eq!(kinds.join(" "), expected);
    }
    assert_eq!(cluster(FOUR).plan(2.0).notes[0].kind, "no-zones");
    assert!(hot_key().plan(10.0).notes[0].what.ends_with("cannot help, because one key takes 90 % of shard 3."));
}

#[test]
fn the_budget_for_small_keys_is_computed_from_the_size_of_the_data() {
    let view = cluster(FOUR).limits(|limits| limits.memory_budget_bytes = 2 * GIB).zones("abcd").plan(2.0);
    let [note] = &view.notes[..] else { panic!("{:?}", view.notes) };
    assert_eq!(note.kind, "small-cache");
    assert!(note.what.contains("259 million keys, which need a memory_budget of 2.4 GiB"), "{}", note.what);
    let memory = view.basis.iter().find(|basis| basis.resource == Memory).unwrap();
    assert!(memory.source.ends_with("214 million small keys (computed, not measured)."), "{}", memory.source);
}

#[test]
fn the_basis_names_the_disk_that_is_full_first() {
    let fixture = cluster(THREE).statuses(|status| {
        let days = [None, Some(9), Some(40)][status.node_id as usize - 1];
        status.disk_forecast = Some(DiskForecast { bytes_per_day: 1, days_min: days, days_max: days });
    });
    assert!(fixture.plan(2.0).basis[0].source.ends_with("node 2, full in 9 days."));
}

#[test]
fn a_load_factor_is_from_one_to_a_thousand() {
    assert_eq!("2.5".parse(), Ok(LoadFactor(2.5)));
    for text in ["", "0.9", "-2", "1001", "NaN", "inf", "2x"] {
        assert!(text.parse::<LoadFactor>().is_err(), "{text}");
    }
}
