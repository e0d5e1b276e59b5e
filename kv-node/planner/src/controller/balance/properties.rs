//! A seeded property test of the planner on random clusters with uneven zones, weights and disks.
//!
//! Each cluster gets a skewed load with noisy measurements, more nodes, a shift of its load, and failures. After each
//! of these, the planner must come to rest within a bound on time and moves, and stay there. The simulation checks the
//! safety of every step. At rest, a search of all moves, which shares no code with the balancer, must find none that is
//! legal and clearly better.
//!
//! Not here: the goals for particular clusters (`scenarios`).

use std::collections::BTreeMap;

use kv_proto::pb::admin::v1::{Shard, UnfitCause};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use crate::controller::costs::{CORES, Load};
use crate::controller::simulation::{DISK_BYTES, Simulation};
use crate::edits::voter_nodes;

const MINUTE: u64 = 60;

/// Longer than a load takes to count as sustained.
const QUIET_SECONDS: u64 = 3 * MINUTE;

/// The bounds for one disturbance: on the time until the last step, and on the moves of any one shard per replica.
const REST_WITHIN_SECONDS: u64 = 40 * MINUTE;
const MOVES_PER_REPLICA_MAX: u64 = 4;

/// Room for a load that has ended is given up gradually, with a time constant of an hour. Among [`MANY_NODES`], one or
/// another gains room for a further shard until the old load is all but forgotten.
const LARGE_SHIFT_REST_WITHIN_SECONDS: u64 = 5 * 60 * MINUTE;
const MANY_NODES: usize = 30;

/// A keyspace is created with at most this many shards. A cluster with more counts as large.
const KEYSPACE_SHARDS_MAX: u32 = 1000;

struct Trial {
    cluster: Simulation,
    random: StdRng,
    seed: u64,
    /// 0 if the nodes name no zone.
    zones: u32,
    is_uniform: bool,
}

/// Prints the seed of a trial that fails.
impl Drop for Trial {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("the failed cluster is the first of TEST_SEED={}", self.seed);
        }
    }
}

impl Trial {
    /// Creates a cluster whose shards are placed on most of its nodes, with disks about a third full.
    fn new(seed: u64, nodes: u64, shards: u32) -> Self {
        let mut random = StdRng::seed_from_u64(seed);
        let zones = [0, 2, 3, 3, 3, 5][random.random_range(0..6)];
        let is_uniform = random.random_bool(0.3);
        let mut trial = Self { cluster: Simulation::new(), random, seed, zones, is_uniform };
        (trial.cluster.idle_seconds, trial.cluster.skips_steps) = (15, shards > KEYSPACE_SHARDS_MAX);
        trial.cluster.world.costs.noise = Some(StdRng::seed_from_u64(seed));
        trial.add_nodes(nodes);
        let mut left = shards;
        while left > 0 {
            let count = trial.random.random_range(1..=left.min(KEYSPACE_SHARDS_MAX));
            let replicas = if nodes >= 7 && trial.random.random_bool(0.2) { 5 } else { 3 };
            trial.cluster.create_keyspace(count, replicas);
            left -= count;
        }
        let fill = trial.random.random_range(0.0..0.35);
        let mean_bytes = fill * (DISK_BYTES * nodes) as f64 / f64::from(3 * shards);
        for shard in trial.cluster.shard_ids() {
            let bytes = mean_bytes * trial.random.random_range(0.1..1.9);
            trial.cluster.world.costs.sizes.insert(shard, bytes as u64);
        }
        // Splits by size and merges would only add noise to the counts of moves.
        trial.cluster.world.records.keyspaces.values_mut().for_each(|keyspace| keyspace.split_bytes = u64::MAX);
        trial
    }

    fn add_nodes(&mut self, count: u64) {
        for _ in 0..count {
            let zone =
                if self.zones == 0 { String::new() } else { format!("z{}", self.random.random_range(0..self.zones)) };
            let mut factor = || if self.is_uniform { 2 } else { [1, 2, 2, 2, 4][self.random.random_range(0..5)] };
            let (weight, disk) = (50 * factor(), DISK_BYTES / 2 * u64::from(factor()));
            let node = self.cluster.add_node(&zone, weight);
            self.cluster.world.costs.disks.insert(node, disk);
        }
    }

    /// Gives the shards new loads with a heavy tail.
    fn shift_load(&mut self) {
        let shards = self.cluster.shard_ids();
        let weights: Vec<f64> = shards.iter().map(|_| self.random.random_range(0.002..1.0_f64).powf(-0.7)).collect();
        let follower = self.random.random_range(0.0..0.5);
        let nodes = self.cluster.world.records.nodes.len() as f64;
        let cores = self.random.random_range(0.0..0.6) * nodes * f64::from(CORES);
        let unit = cores / (1.0 + 2.0 * follower) / weights.iter().sum::<f64>();
        let load = |weight: f64| Load { leader: unit * weight, follower: unit * weight * follower, wave: 0 };
        self.cluster.world.costs.loads = shards.into_iter().zip(weights.into_iter().map(load)).collect();
    }

    fn fail_node(&mut self) -> u64 {
        let world = &mut self.cluster.world;
        let node = self.random.random_range(1..=world.records.nodes.len() as u64);
        if self.random.random_bool(0.5) {
            world.dead.insert(node);
        } else {
            world.unfit.insert(node, UnfitCause::HungDisk);
        }
        node
    }

    fn recover(&mut self, node: u64) {
        let world = &mut self.cluster.world;
        world.dead.clear();
        world.unfit.clear();
        world.costs.restart(&world.records, node);
    }

    /// Runs until the planner rests, and checks the bounds on its moves.
    fn converge(&mut self, disturbance: &str) {
        self.converge_within(disturbance, REST_WITHIN_SECONDS);
    }

    fn converge_within(&mut self, disturbance: &str, seconds_max: u64) {
        let seconds = self.cluster.run_to_rest(seconds_max, QUIET_SECONDS);
        self.check_moves(disturbance, seconds);
    }

    /// Checks the bounds on the moves of the last `seconds`, and resets their counts.
    fn check_moves(&mut self, disturbance: &str, seconds: u64) {
        let cluster = &mut self.cluster;
        let Simulation { rounds, replica_moves, leader_moves, splits, .. } = *cluster;
        let records = &cluster.world.records;
        let (nodes, shards) = (records.nodes.len() as u64, records.shards.len());
        println!(
            "{nodes} nodes, {shards} shards, {disturbance}: {seconds} s, {rounds} rounds, {replica_moves} replica \
             moves, {leader_moves} leader moves, {splits} splits"
        );
        let replicas: u64 = records.shards.values().map(|shard| shard.replicas.len() as u64).sum();
        assert!(replica_moves <= 2 * replicas && leader_moves <= replicas && splits <= 8 * nodes, "{disturbance}");
        for (shard, moves) in &cluster.moves_by_shard {
            let replicas = records.shards[shard].replicas.len() as u64;
            assert!(*moves <= MOVES_PER_REPLICA_MAX * replicas, "{disturbance}: shard {shard} moved {moves} times");
        }
        cluster.reset_counts();
    }

    /// Disturbs the cluster in every way.
    fn disturb(&mut self, added_nodes: u64) {
        self.shift_load();
        self.converge("load");
        self.add_nodes(added_nodes);
        self.converge("more nodes");
        self.shift_load();
        if self.cluster.world.records.nodes.len() < MANY_NODES {
            self.converge("shifted load");
        } else {
            // Only a few moves may come later than in a small cluster.
            self.cluster.run_for(REST_WITHIN_SECONDS);
            self.check_moves("shifted load", REST_WITHIN_SECONDS);
            self.stay_at_rest(15 * MINUTE);
            let seconds = self.cluster.run_to_rest(LARGE_SHIFT_REST_WITHIN_SECONDS, QUIET_SECONDS);
            self.check_few_moves();
            println!("the old load was forgotten after another {seconds} s");
        }
        self.outlast_failure();
    }

    /// Fails a node for longer than it may be away, and then lets it return.
    fn outlast_failure(&mut self) {
        let node = self.fail_node();
        self.cluster.run_for(11 * MINUTE);
        self.converge("a failed node");
        let shards = self.cluster.world.records.shards.values();
        let has_spare_node = |shard: &&Shard| shard.replicas.len() < self.cluster.world.records.nodes.len();
        assert!(shards.filter(has_spare_node).all(|shard| !voter_nodes(shard).contains(&node)), "node {node}");
        self.recover(node);
        self.converge("its return");
    }

    /// Checks that noise causes no back and forth. A node at the edge of a limit may still shed a shard.
    fn stay_at_rest(&mut self, seconds: u64) {
        self.cluster.run_for(seconds);
        self.check_few_moves();
    }

    fn check_few_moves(&mut self) {
        let nodes = self.cluster.world.records.nodes.len() as u64;
        let moves = &self.cluster.moves_by_shard;
        assert!(self.cluster.changes() <= 2 * nodes && moves.values().all(|moves| *moves <= 4), "{moves:?}");
        self.cluster.reset_counts();
    }
}

/// A node's true state. `cpu` and `disk` are fractions of its capacity.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    cpu: f64,
    disk: f64,
    replicas: f64,
    leaders: f64,
}

/// An exhaustive search for better placements, on the true loads.
struct Oracle<'a> {
    cluster: &'a Simulation,
    nodes: BTreeMap<u64, Usage>,
}

impl<'a> Oracle<'a> {
    fn new(cluster: &'a Simulation) -> Self {
        let mut oracle =
            Self { cluster, nodes: cluster.world.records.nodes.keys().map(|id| (*id, Usage::default())).collect() };
        for shard in cluster.world.records.shards.values() {
            for node in voter_nodes(shard) {
                let usage = oracle.with(node, shard, 1.0, f64::from(node == oracle.leader(shard)));
                oracle.nodes.insert(node, usage);
            }
        }
        oracle
    }

    fn leader(&self, shard: &Shard) -> u64 {
        self.cluster.world.groups[&shard.shard_id].leader_node
    }

    fn weight(&self, node: u64) -> f64 {
        f64::from(self.cluster.world.records.nodes[&node].weight) / 100.0
    }

    /// Returns a node's usage after it has gained, or lost, a shard's replica and leadership.
    fn with(&self, node: u64, shard: &Shard, replicas: f64, leaders: f64) -> Usage {
        let costs = &self.cluster.world.costs;
        let load = costs.loads.get(&shard.shard_id).copied().unwrap_or_default();
        let cores = replicas * load.follower + leaders * (load.leader - load.follower);
        let before = self.nodes[&node];
        Usage {
            cpu: before.cpu + cores / f64::from(CORES) / self.weight(node),
            disk: before.disk + replicas * costs.bytes(shard.shard_id) as f64 / costs.disks[&node] as f64,
            replicas: before.replicas + replicas,
            leaders: before.leaders + leaders,
        }
    }

    /// Returns the mean of a usage, weighted by capacity.
    fn mean(&self, usage: impl Fn(&Usage) -> f64, capacity: impl Fn(u64) -> f64) -> f64 {
        let used: f64 = self.nodes.iter().map(|(node, known)| usage(known) * capacity(*node)).sum();
        used / self.nodes.keys().map(|node| capacity(*node)).sum::<f64>()
    }

    fn keyspace_count(&self, shard: &Shard, holds: impl Fn(&Shard) -> bool) -> f64 {
        let shards = self.cluster.world.records.shards.values();
        shards.filter(|other| other.keyspace_id == shard.keyspace_id && holds(other)).count() as f64
    }

    /// Returns what a move would clearly improve, if it is legal. `to` takes the replica unless it has one.
    fn improvement(&self, shard: &Shard, from: u64, to: u64) -> Option<&'static str> {
        let replicas = f64::from(!voter_nodes(shard).contains(&to));
        let leaders = f64::from(self.leader(shard) == from);
        let copies = replicas > 0.0;
        let [crowding, after] = [from, to].map(|node| self.cluster.crowding(shard, from, node));
        if copies && after != crowding {
            return (after < crowding).then_some("zones");
        }
        if shard.shard_id == 1 || replicas + leaders == 0.0 {
            return None;
        }
        let (source, left) = (self.nodes[&from], self.with(from, shard, -replicas, -leaders));
        let taken = self.with(to, shard, replicas, leaders);
        let mean_cpu = self.mean(|usage| usage.cpu, |node| self.weight(node));
        let mean_disk = self.mean(|usage| usage.disk, |node| self.cluster.world.costs.disks[&node] as f64);
        let relieves = |usage: fn(&Usage) -> f64, mean: f64| {
            let is_large = usage(&source) - usage(&left) > usage(&source) / source.replicas / 2.0;
            usage(&source) > (1.25 * mean).max(0.35) && usage(&taken) < 0.85 * usage(&source) && is_large
        };
        if relieves(|usage| usage.disk, mean_disk) {
            return Some("disk");
        }
        if copies && taken.disk > (1.1 * mean_disk).max(0.24) {
            return None;
        }
        if relieves(|usage| usage.cpu, mean_cpu) {
            return Some("CPU");
        }
        if self.cluster.world.costs.loads.values().any(|load| load.leader > 0.0) {
            return None;
        }
        let holds =
            |other: &Shard, node| if copies { voter_nodes(other).contains(&node) } else { self.leader(other) == node };
        let [many, few] = [from, to].map(|node| self.keyspace_count(shard, |other| holds(other, node)));
        let weights: f64 = self.nodes.keys().map(|node| self.weight(*node)).sum();
        let all = self.keyspace_count(shard, |_| true) * if copies { shard.replicas.len() as f64 } else { 1.0 };
        let is_above_share = |count: f64, node: u64| count > (all * self.weight(node) / weights).ceil();
        let is_more_even = |many: f64, after: f64| after / self.weight(to) < many / self.weight(from);
        if is_above_share(many, from) && is_more_even(many, few + 1.0) {
            return Some("a keyspace's counts");
        }
        let (many, after) = if copies { (source.replicas, taken.replicas) } else { (source.leaders, taken.leaders) };
        (is_more_even(many, after) && !is_above_share(few + 1.0, to)).then_some("the total counts")
    }

    fn assert_no_better_move(&self) {
        for shard in self.cluster.world.records.shards.values() {
            for from in voter_nodes(shard) {
                for to in self.nodes.keys().filter(|to| **to != from) {
                    let improved = self.improvement(shard, from, *to);
                    assert_eq!(improved, None, "shard {} from node {from} to {to}: {:#?}", shard.shard_id, self.nodes);
                }
            }
        }
    }
}

/// Returns the seeds of a test's clusters.
fn seeds(count: u64) -> impl Iterator<Item = u64> {
    (0..count).map(|number| kv_tier::seed().wrapping_add(number))
}

fn small_trial(seed: u64) -> Trial {
    let mut random = StdRng::seed_from_u64(!seed);
    Trial::new(seed, random.random_range(3..=8), random.random_range(4..=30))
}

#[test]
fn an_idle_cluster_rests_only_when_no_move_evens_it_out() {
    for seed in seeds(kv_tier::choose(10, 300)) {
        let mut trial = small_trial(seed);
        let added = trial.random.random_range(1..=5);
        trial.add_nodes(added);
        trial.converge("more nodes");
        Oracle::new(&trial.cluster).assert_no_better_move();
    }
}

#[test]
fn a_small_cluster_under_load_converges_and_rests_only_when_no_move_relieves_it() {
    for seed in seeds(kv_tier::choose(3, 100)) {
        let mut trial = small_trial(seed);
        let added = trial.random.random_range(1..=5);
        trial.disturb(added);
        // After a while, a shard may return to a node that it has left because of load.
        trial.stay_at_rest(15 * MINUTE);
        trial.converge("nothing");
        Oracle::new(&trial.cluster).assert_no_better_move();
    }
}

#[test]
#[ignore = "long tier: simulates an hour of each cluster"]
fn a_cluster_of_30_nodes_converges() {
    for seed in seeds(kv_tier::choose(1, 5)) {
        let mut trial = Trial::new(seed, 20, 500);
        trial.disturb(10);
        trial.stay_at_rest(15 * MINUTE);
    }
}

#[test]
#[ignore = "long tier: plans hundreds of rounds for the largest cluster"]
fn the_largest_cluster_converges_under_a_shifting_load() {
    let mut trial = Trial::new(kv_tier::seed(), 100, 5000);
    trial.shift_load();
    trial.converge("load");
    trial.shift_load();
    trial.converge_within("shifted load", LARGE_SHIFT_REST_WITHIN_SECONDS);
    trial.stay_at_rest(5 * MINUTE);
}

#[test]
#[ignore = "long tier: plans hundreds of rounds for the largest cluster"]
fn the_largest_cluster_converges_after_growth() {
    let mut trial = Trial::new(kv_tier::seed(), 90, 5000);
    trial.shift_load();
    trial.add_nodes(10);
    trial.converge("load and more nodes");
}

#[test]
#[ignore = "long tier: plans hundreds of rounds for the largest cluster"]
fn the_largest_cluster_converges_after_a_failure() {
    let mut trial = Trial::new(kv_tier::seed(), 100, 5000);
    trial.shift_load();
    trial.outlast_failure();
}
