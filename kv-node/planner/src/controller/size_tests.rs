//! Planner tests with shards and disks of realistic sizes.
//!
//! Not here: the split size itself (`split_size`), golden scripts (`tests`).

use kv_node_catalog::records::runs;
use kv_proto::levels::NEWEST;
use kv_proto::pb::admin::v1::{Action, CreateKeyspaceRequest, KeyspaceKind, NodeState};
use kv_proto::timestamp::Timestamp;
use kv_raft::replica::Replica;

use super::costs::Load;
use super::merge;
use super::observed::Commits;
use super::plan::plan;
use super::step::Step;
use super::world::World;
use crate::edits::{keyspaces, voter_nodes};

const GIB: u64 = 1 << 30;
const HOUR_SECONDS: u64 = 3600;

/// Returns three nodes with large disks and one keyspace, whose shards are numbered from 2.
fn cluster(shards: u32, shard_bytes: u64) -> World {
    cluster_with("users", shards, shard_bytes)
}

fn cluster_with(keyspace: &str, shards: u32, shard_bytes: u64) -> World {
    let mut world = World::default();
    world.costs.disk = Some(4096 * GIB);
    world.nodes(3).unwrap();
    let cluster = world.records.cluster.as_mut().unwrap();
    (cluster.feature_level, cluster.next_feature_level) = (NEWEST, NEWEST);
    let kind = KeyspaceKind::Hash.into();
    let request = CreateKeyspaceRequest { name: keyspace.into(), kind, replicas: 3, shards, ..Default::default() };
    let created = keyspaces::create(&world.records, &request, |_| true, 5);
    world.edit(created).unwrap();
    world.settle().unwrap();
    world.costs.sizes = (2..2 + u64::from(shards)).map(|shard| (shard, shard_bytes)).collect();
    world
}

/// Like [`cluster`], but balanced, and with shards that were split automatically three hours ago.
fn mergeable(shards: u32, shard_bytes: u64) -> World {
    let mut world = cluster(shards, shard_bytes);
    world.calm = true;
    world.settle().unwrap();
    world.records.shards.values_mut().for_each(|shard| shard.joinable = true);
    world.pass(3 * HOUR_SECONDS);
    world
}

fn plans_split(world: &mut World) -> bool {
    let observed = world.observe();
    plan(&world.records, &observed).iter().any(|step| matches!(step, Step::AutoSplit(_)))
}

fn running(world: &World) -> Vec<Action> {
    world.records.actions.values().filter(|action| runs(action)).cloned().collect()
}

#[test]
fn a_terabyte_stays_in_32_shards_until_nodes_are_added() {
    let mut world = cluster(32, 32 * GIB);
    assert!(!plans_split(&mut world));
    world.nodes(6).unwrap();
    assert!(plans_split(&mut world));
}

#[test]
fn an_explicit_split_size_is_used_as_it_is() {
    for (shard_bytes, split_bytes, splits) in [(3 * GIB, 2 * GIB, true), (300 * GIB, 400 * GIB, false)] {
        let mut world = cluster(12, shard_bytes);
        assert_eq!(plans_split(&mut world), !splits);
        world.records.keyspaces.values_mut().for_each(|keyspace| keyspace.split_bytes = split_bytes);
        assert_eq!(plans_split(&mut world), splits);
    }
}

#[test]
fn an_explicit_split_size_applies_to_a_redis_database() {
    let mut world = cluster_with("redis0", 1, 3 * GIB);
    assert!(!plans_split(&mut world));
    world.records.keyspaces.values_mut().for_each(|keyspace| keyspace.split_bytes = 2 * GIB);
    assert!(plans_split(&mut world));
}

#[test]
fn replacing_a_node_does_not_split_a_redis_database() {
    for is_dead in [false, true] {
        let mut world = cluster_with("redis0", 1, 20 * GIB);
        world.pass(2 * HOUR_SECONDS);
        world.nodes(4).unwrap();
        assert!(!plans_split(&mut world));
        if is_dead {
            world.dead.insert(3);
        } else {
            world.set_node(3, NodeState::Draining).unwrap();
        }
        world.pass(2 * HOUR_SECONDS);
        let steps = world.settle().unwrap();
        assert!(!steps.contains(" is split: "), "{steps}");
    }
}

#[test]
fn load_splits_a_redis_database_only_with_several_shards_or_further_nodes() {
    let splits = |shards, nodes| {
        let mut world = cluster_with("redis0", shards, 1);
        world.nodes(nodes).unwrap();
        world.calm = true;
        world.settle().unwrap();
        world.pass(2 * HOUR_SECONDS);
        world.costs.loads.insert(2, Load { leader: 3.2, follower: 0.4, wave: 0 });
        world.watch(10).unwrap().contains(" is split: ")
    };
    assert_eq!([splits(1, 3), splits(2, 3), splits(1, 6)], [false, true, true]);
}

#[test]
fn a_larger_split_size_causes_no_merges() {
    let mut world = mergeable(32, GIB);
    world.costs.sizes.insert(3, 1);
    assert_eq!(world.round(), "");
    world.costs.sizes.insert(2, GIB / 4);
    assert!(world.round().contains("merges shards 2 and 3"));
}

/// Two mergeable shards with a retention of one hour. Shard 2 was last written three hours ago, and shard 3 just now.
fn retained() -> World {
    let mut world = mergeable(2, 1);
    world.records.keyspaces.values_mut().for_each(|keyspace| keyspace.retention_seconds = HOUR_SECONDS);
    let now = Timestamp::from_millis(world.observe().now_ms);
    for (shard, written) in [(2, Timestamp(1)), (3, now)] {
        world.groups.get_mut(&shard).unwrap().commits = Some(Commits { last: written, last_change: written });
    }
    world
}

/// Returns the minute of each no-op and of the first merge. `each_minute` runs before the controller.
fn steps_until_merge(mut world: World, each_minute: impl Fn(&mut World, Timestamp)) -> Vec<String> {
    let mut steps = Vec::new();
    for minute in 1..=300 {
        let now = Timestamp::from_millis(world.pass(60).now_ms);
        each_minute(&mut world, now);
        let done = world.round();
        if done.contains("merges shards 2 and 3") {
            steps.push(format!("{minute}: merge"));
            break;
        }
        steps.extend(done.lines().map(|line| format!("{minute}: {line}")));
    }
    steps
}

#[test]
fn shards_with_a_retention_are_merged_once_their_positions_have_been_fresh_for_that_long() {
    let steps = steps_until_merge(retained(), |_, _| {});
    let [no_op, merge] = &steps[..] else { panic!("{steps:?}") };
    assert!(no_op.starts_with("61: shard 2 ") && no_op.ends_with("commit a no-op, which prepares a merge"), "{no_op}");
    assert_eq!(merge, "121: merge");
}

#[test]
fn commits_without_changes_do_not_prevent_a_merge_but_writes_do() {
    let commit = |world: &mut World, now, is_write: bool| {
        for commits in world.groups.values_mut().filter_map(|group| group.commits.as_mut()) {
            *commits = Commits { last: now, last_change: if is_write { now } else { commits.last_change } };
        }
    };
    assert_eq!(steps_until_merge(retained(), |world, now| commit(world, now, false)), ["62: merge"]);
    assert_eq!(steps_until_merge(retained(), |world, now| commit(world, now, true)), [""; 0]);
}

#[test]
fn shards_with_a_retention_are_not_merged_if_a_leader_does_not_report_its_commits() {
    let mut world = retained();
    world.groups.get_mut(&2).unwrap().commits = None;
    assert_eq!(steps_until_merge(world, |_, _| {}), [""; 0]);
}

#[test]
fn only_a_merge_with_an_oversized_step_waits_a_day() {
    for (why, waits) in [(Replica::MERGE_STEP_TOO_LARGE, true), ("timed out", false)] {
        let mut world = mergeable(2, 1);
        assert!(world.round().contains("merges shards 2 and 3"));
        let refused = merge::refused(&running(&world)[0], why, world.observe().now_ms);
        let base = world.records.clone();
        world.execute(&base, vec![refused]);
        if waits {
            world.pass(23 * HOUR_SECONDS);
            assert_eq!(world.round(), "");
        }
        world.pass(2 * HOUR_SECONDS);
        assert!(world.round().contains("merges shards 2 and 3"));
    }
}

#[test]
fn balancing_leaves_capacity_for_a_repair() {
    let moves = |shard_bytes| {
        let mut world = cluster(60, shard_bytes);
        world.nodes(4).unwrap();
        world.settle().unwrap();
        world.calm = true;
        world.round();
        running(&world).len()
    };
    assert_eq!([GIB, 20 * GIB].map(moves), [3, 3]);
}

#[test]
fn a_drain_avoids_a_disk_that_cannot_hold_the_replica() {
    for tight in [4, 5] {
        let mut world = cluster(3, 2 * GIB);
        world.nodes(5).unwrap();
        world.room.insert(tight, GIB);
        world.set_node(3, NodeState::Draining).unwrap();
        world.settle().unwrap();
        for shard in world.records.shards.values().skip(1) {
            let nodes = voter_nodes(shard);
            assert!(!nodes.contains(&3) && !nodes.contains(&tight), "{nodes:?}");
        }
    }
}
