//! Explains in an error message why a shard is unavailable, for example which unreachable nodes cost it its quorum.
//! Does no I/O.
//!
//! Invariants: the text claims only what this node observes. A peer may be unreachable from this node alone, so the
//! text names both nodes.

use kv_node_catalog::ShardInfo;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, SYSTEM_SHARD, ShardId};
use kv_proto::words::nodes;

use crate::router::{has_quorum, voters};

/// Returns the shard whose state may explain an error. `asked` is the request's shard.
#[must_use]
pub fn affected_shard(error: &ServiceError, asked: Option<ShardId>) -> Option<ShardId> {
    if let ServiceError::NoLeader { shard, .. } | ServiceError::OutcomeUnknown { shard, .. } = error {
        Some(*shard)
    } else if let ServiceError::NotLeader { hint } = error {
        // Without a leader to try, the client may get no other answer than this redirect.
        hint.shard.as_ref().filter(|route| route.leader_node_id == 0).map(|route| ShardId(route.shard_id))
    } else {
        asked
    }
}

/// Explains why a shard has no leader. `answers` reports whether a node is reachable from this node, `own`.
#[must_use]
pub fn no_leader(shard: &ShardInfo, own: NodeId, answers: impl Fn(NodeId) -> bool) -> String {
    let name = name(shard.id());
    if shard.descriptor.creating {
        return format!("{name} has no leader yet: it is being created");
    }
    no_quorum(shard, own, &answers).unwrap_or_else(|| {
        let there = sorted_voters(shard, &answers);
        let missed = unreachable(shard, own, &answers).map_or_else(String::new, |missed| missed + ", ");
        format!("{name} has no leader now: {missed}{} may elect one at any moment", nodes(&there))
    })
}

/// Names the unreachable voters of a shard without a quorum. Returns `None` if a majority is reachable.
#[must_use]
pub fn no_quorum(shard: &ShardInfo, own: NodeId, answers: impl Fn(NodeId) -> bool) -> Option<String> {
    if has_quorum(shard, &answers) {
        return None;
    }
    Some(format!("{} has no quorum: {}", name(shard.id()), unreachable(shard, own, answers)?))
}

/// Explains why a shard cannot commit although a majority answers: the disks of the `full` nodes refuse its entries.
#[must_use]
pub fn no_space(shard: &ShardInfo, own: NodeId, full: &[NodeId], answers: impl Fn(NodeId) -> bool) -> String {
    let verb = if full.len() == 1 { "has a full disk" } else { "have full disks" };
    let (missed, remedy) = match unreachable(shard, own, answers) {
        Some(missed) => (format!(", and {missed}"), "free disk space, or bring a missing node back"),
        None => (String::new(), "free disk space"),
    };
    format!("{} cannot commit, because {} {verb}{missed}: {remedy}", name(shard.id()), nodes(full))
}

fn name(shard: ShardId) -> String {
    if shard == SYSTEM_SHARD { format!("shard {shard} (the catalog)") } else { format!("shard {shard}") }
}

/// Names the voters that do not answer, if there are any.
fn unreachable(shard: &ShardInfo, own: NodeId, answers: impl Fn(NodeId) -> bool) -> Option<String> {
    let missing = sorted_voters(shard, |node| !answers(node));
    let verb = if missing.len() == 1 { "does" } else { "do" };
    (!missing.is_empty()).then(|| format!("{} {verb} not answer node {own}", nodes(&missing)))
}

fn sorted_voters(shard: &ShardInfo, is_wanted: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let mut nodes: Vec<NodeId> = voters(shard).filter(|node| is_wanted(*node)).collect();
    nodes.sort_unstable();
    nodes
}

#[cfg(test)]
mod tests {
    use kv_proto::key_range::KeyRange;
    use kv_proto::pb::admin::v1::{Replica, ReplicaRole, Shard};
    use kv_proto::pb::v1::{RouteHint, ShardRoute};

    use super::*;

    fn shard(voters: &[u64], learners: &[u64]) -> ShardInfo {
        let replica =
            |role: ReplicaRole| move |node: &u64| Replica { replica_id: 9, node_id: *node, role: role.into() };
        let voters = voters.iter().map(replica(ReplicaRole::Voter));
        let replicas = voters.chain(learners.iter().map(replica(ReplicaRole::Learner))).collect();
        ShardInfo { descriptor: Shard { shard_id: 2, replicas, ..Default::default() }, range: KeyRange::all() }
    }

    #[test]
    fn the_error_names_the_unreachable_voters_and_the_node_that_observed_them() {
        let told = |shard: &ShardInfo, alive: &[u64]| no_leader(shard, NodeId(3), |node| alive.contains(&node.0));
        let three = shard(&[3, 1, 2], &[4]);
        let electing =
            "shard 2 has no leader now: node 1 does not answer node 3, nodes 2 and 3 may elect one at any moment";
        let creating = ShardInfo { descriptor: Shard { creating: true, ..three.descriptor.clone() }, ..three.clone() };
        for (shard, alive, expected) in [
            (&three, &[3, 4][..], "shard 2 has no quorum: nodes 1 and 2 do not answer node 3"),
            (&three, &[2, 3], electing),
            (&three, &[1, 2, 3], "shard 2 has no leader now: nodes 1, 2 and 3 may elect one at any moment"),
            (&shard(&[1], &[]), &[3], "shard 2 has no quorum: node 1 does not answer node 3"),
            (&shard(&[1, 3], &[]), &[3], "shard 2 has no quorum: node 1 does not answer node 3"),
            (&creating, &[1, 2, 3], "shard 2 has no leader yet: it is being created"),
        ] {
            assert_eq!(told(shard, alive), expected);
        }
    }

    #[test]
    fn a_redirect_is_explained_only_if_it_names_no_leader() {
        let affected = |leader_node_id| {
            let shard = Some(ShardRoute { shard_id: 2, leader_node_id, ..Default::default() });
            affected_shard(&ServiceError::NotLeader { hint: Box::new(RouteHint { shard, current: Vec::new() }) }, None)
        };
        assert_eq!([affected(0), affected(1)], [Some(ShardId(2)), None]);
    }

    #[test]
    fn a_shard_that_misses_a_minority_has_a_quorum() {
        let five = shard(&[1, 2, 3, 4, 5], &[6]);
        assert_eq!(no_quorum(&five, NodeId(3), |node| node.0 < 4), None);
        assert!(no_quorum(&five, NodeId(3), |node| node.0 < 3).is_some());
    }
}
