//! The balancer's goals for growth, hot shards, zones and merges, in simulated time. Each test prints its row of the
//! table in `docs/results/balancing.md`.
//!
//! A round of the controller takes a second here, and a copy of a large shard a minute.
//!
//! Not here: random clusters (`properties`).

use std::collections::BTreeSet;

use kv_proto::pb::admin::v1::NodeState;

use crate::controller::costs::{CORES, Load};
use crate::controller::outlook::outlook;
use crate::controller::simulation::Simulation;
use crate::edits::voter_nodes;

const MINUTE: u64 = 60;
const GIB: u64 = 1 << 30;

/// Returns a cluster at rest, with its nodes in three zones and one keyspace.
fn cluster(nodes: u64, shards: u32) -> Simulation {
    let mut cluster = Simulation::new();
    add_nodes(&mut cluster, nodes);
    cluster.create_keyspace(shards, 3);
    cluster.run_to_rest(5 * MINUTE, 10);
    cluster.reset_counts();
    cluster
}

fn add_nodes(cluster: &mut Simulation, count: u64) {
    for turn in 0..count {
        cluster.add_node(&format!("z{}", turn % 3), 100);
    }
}

/// Returns the load of the busiest node as a multiple of the mean.
fn spread(cluster: &Simulation) -> f64 {
    let used = &cluster.world.costs.used;
    used.values().copied().fold(0.0, f64::max) * used.len() as f64 / used.values().sum::<f64>()
}

#[test]
fn three_saturated_nodes_share_their_load_with_nine_new_ones_within_15_minutes() {
    for (name, follower) in [("reads", 0.03), ("writes", 0.5)] {
        let mut cluster = cluster(3, 9);
        for shard in cluster.shard_ids() {
            cluster.world.costs.loads.insert(shard, Load { leader: 1.0, follower, wave: 0 });
            cluster.world.costs.sizes.insert(shard, GIB);
        }
        (cluster.world.costs.saturates, cluster.world.copy_seconds) = (true, MINUTE);
        cluster.run_for(10 * MINUTE);
        assert_eq!(cluster.changes(), 0, "an even load moved shards");
        add_nodes(&mut cluster, 9);
        let seconds =
            cluster.run_until(15 * MINUTE, |cluster| cluster.world.costs.used.len() == 12 && spread(cluster) <= 1.25);
        cluster.run_to_rest(30 * MINUTE, 10 * MINUTE);
        assert!(spread(&cluster) <= 1.25, "{name}: {:?}", cluster.world.costs.used);
        let (moves, shards) = (cluster.replica_moves, cluster.shard_ids().len());
        println!("3 to 12 nodes under {name}: {seconds} s; at rest after {moves} moves, with {shards} shards");
    }
}

#[test]
fn a_hot_shard_beside_idle_nodes_is_split_and_spread_within_3_minutes() {
    let mut cluster = cluster(9, 1);
    let shard = cluster.shard_ids()[0];
    cluster.world.costs.loads.insert(shard, Load { leader: f64::from(CORES), follower: 0.4, wave: 0 });
    cluster.run_for(10);
    let is_spread =
        |cluster: &Simulation| cluster.world.costs.used.values().all(|cores| *cores <= f64::from(CORES) / 3.0);
    let seconds = 10 + cluster.run_until(3 * MINUTE - 10, is_spread);
    cluster.run_to_rest(30 * MINUTE, 10 * MINUTE);
    let shards = cluster.shard_ids().len();
    assert!(shards <= 8, "{shards} shards");
    println!("a hot shard: {seconds} s, {shards} shards");
}

#[test]
fn a_hot_shard_is_split_instead_of_moved_whole_to_a_slightly_less_busy_node() {
    let mut cluster = cluster(9, 1);
    let shard = cluster.shard_ids()[0];
    let leader = 0.8 * f64::from(CORES);
    cluster.world.costs.loads.insert(shard, Load { leader, follower: 0.8 * leader, wave: 0 });
    let voters = voter_nodes(&cluster.world.records.shards[&shard]);
    cluster.world.costs.overheads.extend(voters.into_iter().map(|node| (node, 0.08 * leader)));
    cluster.run_until(3 * MINUTE, |cluster| cluster.splits + cluster.replica_moves > 0);
    assert_eq!((cluster.splits, cluster.replica_moves), (1, 0));
}

#[test]
fn sixty_small_shards_return_to_their_zone_within_a_minute() {
    let mut cluster = cluster(9, 60);
    let zone = BTreeSet::from([3, 6, 9]);
    let in_zone = |cluster: &Simulation| {
        let shards = cluster.world.records.shards.values().skip(1);
        shards.filter(|shard| !voter_nodes(shard).is_disjoint(&zone)).count()
    };
    cluster.world.dead.clone_from(&zone);
    cluster.run_until(20 * MINUTE, |cluster| in_zone(cluster) == 0);
    // Nodes that were away for long accept replicas only after a minute.
    cluster.world.dead.clear();
    cluster.run_until(2 * MINUTE, |cluster| cluster.world.records.nodes.values().all(|node| node.silence.is_none()));
    let seconds = cluster.run_until(MINUTE, |cluster| in_zone(cluster) == 60);
    println!("60 shards after a zone's return: {seconds} s");
}

#[test]
fn sixty_pairs_of_empty_shards_are_merged_within_a_minute() {
    let mut cluster = cluster(3, 120);
    cluster.world.records.shards.values_mut().for_each(|shard| shard.joinable = true);
    cluster.world.pass(3 * 60 * MINUTE);
    let seconds = cluster.run_until(MINUTE, |cluster| cluster.shard_ids().len() <= 60);
    println!("60 merges: {seconds} s");
}

#[test]
fn a_cluster_that_doubles_or_halves_moves_few_more_replicas_than_it_must() {
    let nodes = kv_tier::choose(6, 30);
    let mut cluster = cluster(nodes, 10 * u32::try_from(nodes).unwrap());
    for shards in [1, 4, 7, 24] {
        cluster.create_keyspace(shards, 3);
    }
    cluster.run_to_rest(10 * MINUTE, 10);
    cluster.reset_counts();
    cluster.world.copy_seconds = 10;
    let least = cluster.shard_ids().len() as f64 * 3.0 / 2.0;
    add_nodes(&mut cluster, nodes);
    cluster.run_for(30);
    let observed = cluster.world.observe();
    let progress = outlook(&cluster.world.records, Some(&observed)).progress.unwrap();
    let expected = cluster.replica_moves + u64::from(progress.replica_moves - progress.running_moves);
    let seconds = cluster.run_to_rest(60 * MINUTE, 10);
    let growing = cluster.replica_moves as f64 / least;
    assert!(expected.abs_diff(cluster.replica_moves) * 10 <= expected, "{progress:?}, {}", cluster.replica_moves);
    let estimate = progress.remaining_seconds.unwrap();
    assert!((seconds / 2..=seconds * 2).contains(&estimate), "estimated {estimate} s, took {seconds} s");
    cluster.reset_counts();
    for node in nodes + 1..=2 * nodes {
        cluster.world.set_node(node, NodeState::Draining).unwrap();
    }
    cluster.run_to_rest(60 * MINUTE, 10);
    let shrinking = cluster.replica_moves as f64 / least;
    println!("replicas moved between {nodes} nodes and twice as many: {growing:.2} and {shrinking:.2} of the minimum");
    assert!(growing <= 1.25 && shrinking <= 1.25);
}
