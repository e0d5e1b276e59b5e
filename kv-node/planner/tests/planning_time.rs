//! Benchmarks one round of planning for 100 nodes and 5,000 shards, in the states that cost the planner most.
//!
//! This is an integration test because unit tests are never optimised. `docs/results/balancing.md` has its command.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_node_catalog::Change;
use kv_node_catalog::records::{Record, RecordKey, Records};
use kv_node_planner::controller::observed::{CpuLoad, Group, Loads, Machine, Observed, ShardLoad};
use kv_node_planner::controller::outlook::outlook;
use kv_node_planner::controller::plan::plan;
use kv_node_planner::controller::step::Step;
use kv_node_planner::placement::PlacementCounts;
use kv_proto::levels::NEWEST;
use kv_proto::pb::admin::v1::{Cluster, Keyspace, KeyspaceState, Node, NodeState, Replica, ReplicaRole, Shard};
use kv_proto::timestamp::Timestamp;

const NODES: u64 = 100;
const KEYSPACES: u32 = 20;
const SHARDS_PER_KEYSPACE: usize = 250;
const ROUND_MAX: Duration = Duration::from_millis(100);
const ROUNDS: usize = 4;
const REPETITIONS: usize = 5;

/// Half of the nodes are in one zone, so that most pairs of nodes differ in load but allow no move.
fn zone(node: u64) -> &'static str {
    match node % 4 {
        0 | 1 => "a",
        2 => "b",
        _ => "c",
    }
}

/// Returns a cluster whose shards are on the nodes that pass a filter.
fn records(holds: impl Fn(u64) -> bool) -> Records {
    let mut records = Records::default();
    let cluster = Cluster { feature_level: NEWEST, next_feature_level: NEWEST, ..Cluster::default() };
    records.insert(Record::Cluster(cluster), Timestamp(1));
    for node_id in 1..=NODES {
        let node = Node { node_id, zone: zone(node_id).into(), state: NodeState::Active.into(), ..Node::default() };
        records.insert(Record::Node(node), Timestamp(1));
    }
    let mut counts = PlacementCounts::of(&records).only(holds);
    for keyspace_id in 2..2 + KEYSPACES {
        let keyspace = Keyspace { keyspace_id, replicas: 3, state: KeyspaceState::Ready.into(), ..Keyspace::default() };
        records.insert(Record::Keyspace(keyspace), Timestamp(1));
        for placed in counts.place(keyspace_id, SHARDS_PER_KEYSPACE, 3).unwrap() {
            let voter = |node_id| Replica { replica_id: node_id, node_id, role: ReplicaRole::Voter.into() };
            let shard_id = records.shards.len() as u64 + 2;
            let shard = Shard {
                shard_id,
                keyspace_id,
                start: shard_id.to_be_bytes().to_vec().into(),
                end: (shard_id + 1).to_be_bytes().to_vec().into(),
                joinable: true,
                replicas: placed.nodes.into_iter().map(voter).collect(),
                preferred_leader_replica_id: placed.leader,
                ..Shard::default()
            };
            records.insert(Record::Shard(shard), Timestamp(1));
        }
    }
    records
}

/// Returns the observation of a cluster in which every 50th shard is busy. The other nodes are unreachable for good.
fn observed(records: &Records, is_alive: impl Fn(u64) -> bool) -> Observed {
    let alive: BTreeSet<u64> = (1..=NODES).filter(|node| is_alive(*node)).collect();
    let machine = Machine { cores: 4, disk_total: 1 << 40, disk_free: 1 << 39, ..Machine::default() };
    let mut observed = Observed {
        now_ms: 1 << 40,
        merge_after_ms: 1,
        calm: true,
        machines: alive.iter().map(|node| (*node, machine)).collect(),
        room: alive.iter().map(|node| (*node, machine.disk_free)).collect(),
        may_lead: alive.clone(),
        alive,
        ..Observed::default()
    };
    observed.silent.max = Duration::from_secs(600);
    observed.silent.nodes =
        (1..=NODES).filter(|node| !is_alive(*node)).map(|node| (node, observed.silent.max)).collect();
    let mut loads = Loads::default();
    for (id, shard) in &records.shards {
        let voters: BTreeSet<u64> = shard.replicas.iter().map(|replica| replica.replica_id).collect();
        let mut leaders = [shard.preferred_leader_replica_id].into_iter().chain(voters.iter().copied());
        let leader = leaders.find(|node| is_alive(*node)).unwrap();
        observed.held.extend(voters.iter().filter(|node| is_alive(**node)).map(|replica| (*id, *replica)));
        let matched = voters.iter().map(|replica| (*replica, 1)).collect();
        observed.groups.insert(*id, Group { leader_node: leader, leader, voters, matched, ..Group::default() });
        observed.bytes.insert(*id, 1 << 31);
        let cores = if id % 50 == 0 { 0.5 } else { 0.02 };
        let load = |cores| CpuLoad { sustained: cores, remembered: cores, peak: cores };
        loads.shards.insert(*id, ShardLoad { leader: load(cores), follower: load(cores / 4.0) });
    }
    Observed { loads: Arc::new(loads), ..observed }
}

fn starts_actions(change: &Change) -> bool {
    change.writes().any(|(key, _)| key == RecordKey::Cluster)
}

/// Returns the shortest duration of a call, which other processes have disturbed least.
fn fastest<T>(call: impl Fn() -> T) -> Duration {
    let measure = |_| {
        let start = Instant::now();
        std::hint::black_box(call());
        start.elapsed()
    };
    (0..REPETITIONS).map(measure).min().unwrap()
}

#[test]
#[ignore = "long tier: measures time"]
fn a_round_for_100_nodes_and_5000_shards_is_planned_within_100_ms() {
    type Filter = fn(u64) -> bool;
    let (all, two_zones): (Filter, Filter) = (|_| true, |node| zone(node) != "c");
    let states: [(&str, Filter, Filter); 4] = [
        ("uneven zones and a skewed load", all, all),
        ("half of the nodes are new", |node| node <= NODES / 2, all),
        ("a zone is lost", all, two_zones),
        ("a zone has returned", two_zones, all),
    ];
    let mut slowest = Duration::ZERO;
    for (name, holds, is_alive) in states {
        let mut records = records(holds);
        let observed = observed(&records, is_alive);
        assert!(!plan(&records, &observed).is_empty(), "{name}");
        let start = Instant::now();
        let moves = outlook(&records, Some(&observed)).progress.unwrap_or_default().replica_moves;
        let report = start.elapsed();
        // Later rounds find fewer free slots, and search longer.
        let mut round = Duration::ZERO;
        for _ in 0..ROUNDS {
            round = round.max(fastest(|| plan(&records, &observed)));
            for step in plan(&records, &observed) {
                if let Step::Catalog { change, .. } = step {
                    records = if starts_actions(&change) { change.applied_to(&records, Timestamp(1)) } else { records };
                }
            }
        }
        println!("{name}: the slowest round {round:.0?}; the report, which forecasts {moves} moves, {report:.0?}");
        slowest = slowest.max(round);
    }
    assert!(slowest < kv_tier::limit(ROUND_MAX), "{slowest:?}");
}
