//! Planner tests of how many replicas are copied at once, and in which order.
//!
//! Not here: the steps of one copy (`tests`).

use std::collections::BTreeMap;

use kv_node_catalog::records::runs;
use kv_proto::pb::admin::v1::{Action, CreateKeyspaceRequest, KeyspaceKind, MoveReplicaRequest, NodeState};

use super::plan::awaits_nodes;
use super::world::World;
use crate::edits::{actions, keyspaces, replica_on};

const GIB: u64 = 1 << 30;

/// The transport's limit on the snapshots that a node sends, and on those that it receives.
const COPIES_PER_NODE: usize = 4;

/// Returns a cluster with one keyspace of large shards, which are numbered from 2.
fn cluster(nodes: u64, shards: u32) -> World {
    let mut world = World::default();
    world.costs.disk = Some(1 << 50);
    world.nodes(nodes).unwrap();
    world.settle().unwrap();
    let kind = KeyspaceKind::Hash.into();
    let request = CreateKeyspaceRequest { name: "users".into(), kind, replicas: 3, shards, ..Default::default() };
    let created = keyspaces::create(&world.records, &request, |_| true, 5);
    world.edit(created).unwrap();
    world.settle().unwrap();
    world.costs.sizes = (2..2 + u64::from(shards)).map(|shard| (shard, 20 * GIB)).collect();
    world
}

fn lose(world: &mut World, node: u64) {
    world.dead.insert(node);
    world.set_node(node, NodeState::Lost).unwrap();
}

/// Starts all copies that the planner allows, lets none of them finish, and returns their actions. Fails if a node
/// exceeds its limits.
fn copies(world: &mut World) -> Vec<Action> {
    world.slow = world.records.nodes.keys().copied().collect();
    world.settle().unwrap();
    let has_learner = |action: &&Action| runs(action) && !world.groups[&action.shard_id].learners.is_empty();
    let copies: Vec<Action> = world.records.actions.values().filter(has_learner).cloned().collect();
    let mut counts = BTreeMap::<(&str, u64), usize>::new();
    for action in &copies {
        *counts.entry(("sends", world.groups[&action.shard_id].leader_node)).or_default() += 1;
        *counts.entry(("receives", action.to_node_id)).or_default() += 1;
    }
    assert!(counts.values().all(|count| *count <= COPIES_PER_NODE), "{counts:?}");
    copies
}

fn shards(actions: &[Action]) -> Vec<u64> {
    actions.iter().map(|action| action.shard_id).collect()
}

/// Lets all copies finish, and checks that the node has no replica left.
fn assert_emptied(world: &mut World, node: u64) {
    world.slow.clear();
    world.settle().unwrap();
    assert!(world.records.shards.values().all(|shard| replica_on(shard, node).is_none()));
}

#[test]
fn thirty_nodes_repair_ten_times_as_many_shards_at_once_as_three() {
    let repairs = |nodes: u64| {
        let mut world = cluster(nodes, 16 * u32::try_from(nodes).unwrap());
        lose(&mut world, nodes);
        // The replacement is the emptiest node, but the other nodes need not wait for it.
        world.nodes(nodes + 1).unwrap();
        let at_once = copies(&mut world).len();
        assert_emptied(&mut world, nodes);
        at_once
    };
    assert_eq!(repairs(3), COPIES_PER_NODE);
    let large = repairs(30);
    assert!(large >= 10 * COPIES_PER_NODE, "{large}");
}

#[test]
fn a_drain_copies_to_many_nodes_at_once() {
    let mut world = cluster(12, 96);
    world.set_node(12, NodeState::Draining).unwrap();
    let at_once = copies(&mut world).len();
    assert!(at_once > 2 * COPIES_PER_NODE, "{at_once}");
    assert_emptied(&mut world, 12);
}

#[test]
fn a_drain_waits_for_the_emptiest_node() {
    let mut world = cluster(6, 48);
    world.nodes(7).unwrap();
    world.set_node(6, NodeState::Draining).unwrap();
    let targets: Vec<u64> = copies(&mut world).iter().map(|action| action.to_node_id).collect();
    assert_eq!(targets, [7; COPIES_PER_NODE]);
}

#[test]
fn the_balancer_fills_several_new_nodes_at_once_and_leaves_each_a_slot() {
    let mut world = cluster(12, 96);
    world.nodes(16).unwrap();
    world.calm = true;
    let copies = copies(&mut world);
    assert!(copies.len() > COPIES_PER_NODE, "{:?}", shards(&copies));
    for node in 13..=16 {
        assert!(copies.iter().filter(|action| action.to_node_id == node).count() < COPIES_PER_NODE);
    }
}

#[test]
fn the_catalog_and_then_the_largest_shards_are_repaired_first() {
    let mut world = cluster(3, 12);
    world.costs.sizes.extend([(9, 21 * GIB), (11, 23 * GIB), (13, 22 * GIB)]);
    lose(&mut world, 3);
    world.nodes(4).unwrap();
    assert_eq!(shards(&copies(&mut world)), [1, 11, 13, 9]);
}

#[test]
fn copies_to_a_full_disk_do_not_keep_the_slots_of_their_sender() {
    let mut world = cluster(3, 24);
    world.nodes(5).unwrap();
    let led_by_first = world.groups.iter().filter(|(shard, group)| **shard > 1 && group.leader_node == 1);
    let led_by_first: Vec<u64> = led_by_first.map(|(shard, _)| *shard).take(COPIES_PER_NODE + 1).collect();
    let start_move = |world: &mut World, shard_id, to_node_id| {
        let request = MoveReplicaRequest { shard_id, from_node_id: 3, to_node_id, epoch: 0 };
        let started = actions::move_replica(&world.records, &request, 5);
        world.edit(started).unwrap();
    };
    led_by_first[1..].iter().for_each(|shard| start_move(&mut world, *shard, 4));
    start_move(&mut world, led_by_first[0], 5);
    assert_eq!(shards(&copies(&mut world)), led_by_first[1..]);
    world.full.insert(4);
    world.settle().unwrap();
    assert!(!world.groups[&led_by_first[0]].learners.is_empty());
}

#[test]
fn a_repair_overtakes_queued_moves() {
    let mut world = cluster(3, 12);
    world.nodes(4).unwrap();
    for shard_id in 2..=12 {
        let request = MoveReplicaRequest { shard_id, from_node_id: 3, to_node_id: 4, epoch: 0 };
        let started = actions::move_replica(&world.records, &request, 5);
        world.edit(started).unwrap();
    }
    let before = copies(&mut world);
    assert_eq!(shards(&before), [2, 3, 4, 5]);
    let damaged = replica_on(&world.records.shards[&13], 2).unwrap().replica_id;
    world.damaged.insert((13, damaged));
    let cancelled = actions::cancel(&world.records, before[0].action_id, 5);
    world.edit(cancelled).unwrap();
    assert_eq!(shards(&copies(&mut world)), [3, 4, 5, 13]);
}

#[test]
fn the_controller_keeps_polling_a_node_that_has_just_joined() {
    let mut world = cluster(3, 1);
    let awaits = |world: &mut World| {
        let observed = world.observe();
        awaits_nodes(&world.records, &observed)
    };
    assert!(!awaits(&mut world));
    world.nodes(4).unwrap();
    world.dead.insert(4);
    assert!(awaits(&mut world));
    world.pass(60);
    assert!(!awaits(&mut world));
}
