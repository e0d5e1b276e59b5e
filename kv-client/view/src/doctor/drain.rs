//! The advice to drain a node, which several rules give.
//!
//! Invariant: a drain is suggested only if the cluster would accept and finish it, if necessary after adding a node.

use kv_proto::pb::admin::v1::{ActionKind, NodeState, ShardListing};

use super::{ClusterState, Help, help, replicas_of};
use crate::shards::is_catalog;

/// Returns the steps that move all replicas off a node, or none if that is impossible or under way. `when` begins the
/// text of the first step.
pub(super) fn steps(cluster: &ClusterState<'_>, node: u64, when: &str) -> Vec<Help> {
    let shards = &cluster.facts.shards;
    let is_held = |listing: &&ShardListing| replicas_of(listing).any(|replica| replica.node_id == node);
    let held: Vec<&ShardListing> = shards.iter().filter(is_held).collect();
    let is_active = cluster.nodes.get(&node).is_some_and(|(node, _)| node.state() == NodeState::Active);
    let is_blocked =
        shards.iter().any(|listing| (is_held(&listing) || is_catalog(listing)) && cluster.is_unavailable(listing));
    if !is_active || is_blocked || cluster.is_out_of_service(node) || held.is_empty() {
        return Vec::new();
    }
    let drain = format!("kvctl node drain {node}");
    if held.iter().all(|listing| has_unclaimed_target(cluster, listing)) {
        return vec![help(format!("{when} move its replicas to other nodes"), drain)];
    }
    let add = format!("{when} add a node, because no other node can take its replicas");
    vec![help(add, cluster.add_node()), help("and then", drain)]
}

/// Returns whether a node is left for one more replica of a shard, after those of draining and lost nodes. A running
/// move frees its source.
fn has_unclaimed_target(cluster: &ClusterState<'_>, listing: &ShardListing) -> bool {
    let shard_id = listing.shard.as_ref().map(|shard| shard.shard_id);
    let mut moves = cluster.running.iter().filter(|action| action.kind() == ActionKind::MoveReplica);
    let source = moves.find(|action| Some(action.shard_id) == shard_id).map(|action| action.from_node_id);
    let staying = replicas_of(listing).filter(|replica| Some(replica.node_id) != source);
    let claims =
        staying.filter_map(|replica| cluster.nodes.get(&replica.node_id)).filter(|(node, _)| node.awaits_targets());
    let freed = usize::from(source.is_some_and(|node| cluster.takes_replicas(node)));
    cluster.target_count(listing) + freed > claims.count()
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{Action, ActionState, Replica, ReplicaRole, StorageStatus};

    use super::super::Facts;
    use super::super::tests::{healthy, kill, node, status, text};
    use super::*;

    const DRAIN: &str = "kvctl node drain 1";
    const ADD_NODE: &str = "scripts/cluster add-node";

    /// Asserts the advice about nodes in each rule that may suggest to drain node 1.
    #[track_caller]
    fn assert_advice(facts: &Facts, expected: &[&str]) {
        let mut facts = facts.clone();
        status(&mut facts, 1).read_only = true;
        status(&mut facts, 1).storage = Some(StorageStatus { log_sync_us: 900_000, ..Default::default() });
        facts.shards[0].replicas[0].quarantined = true;
        for problem in ["disk-full", "disk-slow", "replica-wrong"] {
            let mut commands = text(&facts, problem).1;
            commands.retain(|command| [DRAIN, ADD_NODE].contains(&command.as_str()));
            assert_eq!(commands, expected, "{problem}");
        }
    }

    #[test]
    fn a_drain_needs_a_node_with_space_for_every_replica() {
        let mut facts = healthy();
        assert_advice(&facts, &[ADD_NODE, DRAIN]);
        facts.nodes.push(node(4));
        assert_advice(&facts, &[DRAIN]);
        facts.shards[5].replicas[0].data_bytes = 20 << 30;
        assert_advice(&facts, &[ADD_NODE, DRAIN]);
    }

    #[test]
    fn a_drain_can_count_on_the_source_of_a_running_move() {
        let mut facts = healthy();
        facts.nodes.push(node(4));
        let shard = facts.shards[1].shard.as_mut().unwrap();
        shard.replicas.push(Replica { replica_id: 4, node_id: 4, role: ReplicaRole::Learner.into() });
        let (shard_id, kind, state) = (shard.shard_id, ActionKind::MoveReplica.into(), ActionState::Running.into());
        facts.actions = vec![Action { shard_id, kind, state, from_node_id: 2, to_node_id: 4, ..Default::default() }];
        assert_advice(&facts, &[DRAIN]);
        facts.nodes[1].node.as_mut().unwrap().set_state(NodeState::Draining);
        assert_advice(&facts, &[ADD_NODE, DRAIN]);
    }

    #[test]
    fn a_drain_cannot_count_on_the_target_of_another() {
        let mut facts = healthy();
        facts.nodes.push(node(4));
        facts.nodes[1].node.as_mut().unwrap().set_state(NodeState::Draining);
        assert_advice(&facts, &[ADD_NODE, DRAIN]);
        facts.nodes.push(node(5));
        assert_advice(&facts, &[DRAIN]);
    }

    #[test]
    fn no_drain_is_suggested_during_a_drain_or_without_a_quorum() {
        let mut facts = healthy();
        facts.nodes.push(node(4));
        let mut draining = facts.clone();
        draining.nodes[0].node.as_mut().unwrap().set_state(NodeState::Draining);
        assert_advice(&draining, &[]);
        kill(&mut facts, 2);
        kill(&mut facts, 3);
        assert_advice(&facts, &[]);
    }
}
