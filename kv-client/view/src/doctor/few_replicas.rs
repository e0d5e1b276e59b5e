//! Doctor rule for keyspaces with a replication factor below three in a cluster that has the nodes for three replicas.
//!
//! The rule counts each shard's voters, because an operator may have added some by hand. It skips shards whose
//! descriptor records that an operator chose their number.
//!
//! Not here: shards with fewer voters than their keyspace's replication factor (`shards`).

use kv_proto::pb::admin::v1::{Keyspace, KeyspaceState, NodeState};

use super::{ClusterState, Finding, Severity, finding};
use crate::human;
use crate::shards::voter_nodes;

/// The fewest voters with which a shard survives the loss of a node.
const VOTERS_MIN: usize = 3;

/// One finding for each keyspace with such shards.
pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let active = cluster.nodes.iter().filter(|(_, (node, _))| node.state() == NodeState::Active);
    let active: Vec<u64> = active.map(|(id, _)| *id).collect();
    if active.len() < VOTERS_MIN {
        return Vec::new();
    }
    let keyspaces = cluster.facts.keyspaces.iter();
    keyspaces
        .filter(|keyspace| keyspace.state() == KeyspaceState::Ready && (keyspace.replicas as usize) < VOTERS_MIN)
        .filter_map(|keyspace| finding_of(cluster, keyspace, &active))
        .collect()
}

fn finding_of(cluster: &ClusterState<'_>, keyspace: &Keyspace, active: &[u64]) -> Option<Finding> {
    let shards = cluster.facts.shards.iter().filter_map(|listing| {
        let shard = listing.shard.as_ref().filter(|shard| shard.keyspace_id == keyspace.keyspace_id)?;
        (!shard.fewer_voters && shard.voters == 0 && voter_nodes(listing).len() < VOTERS_MIN)
            .then_some((shard.shard_id, listing))
    });
    let mut shards: Vec<_> = shards.collect();
    shards.sort_by_key(|(id, _)| *id);
    let &(first, listing) = shards.first()?;
    let ids: Vec<u64> = shards.iter().map(|(id, _)| *id).collect();
    let name = crate::text::show(keyspace.name.as_bytes());
    let what = format!(
        "keyspace {name} has fewer than {VOTERS_MIN} replicas of {}, although the cluster has {} nodes: one failed \
         node can stop its requests, and one lost disk can lose its data",
        human::shards(&ids),
        active.len()
    );
    let current: Vec<String> = voter_nodes(listing).iter().map(u64::to_string).collect();
    let each = if ids.len() == 1 { "" } else { "; for each of these shards" };
    Some(
        finding(Severity::Warning, "few-replicas", format!("keyspace {name}"), what)
            .help("add replicas", format!("kvctl keyspace update {name} --replicas {VOTERS_MIN}"))
            .help(
                format!("or confirm the current nodes, if this is intended{each}"),
                format!("kvctl shard change-voters {first} --nodes {} --force quorum", current.join(",")),
            ),
    )
}

#[cfg(test)]
mod tests {
    use super::super::tests::{healthy, names, text};
    use super::*;

    #[test]
    fn a_single_replica_is_reported_unless_it_was_chosen_or_the_cluster_is_small() {
        let mut facts = healthy();
        facts.keyspaces[0].replicas = 1;
        assert_eq!(names(&facts), [""; 0], "its shards have three voters");
        for listing in &mut facts.shards[..2] {
            listing.replicas.retain(|replica| replica.role == "leader");
            let leader = listing.replicas[0].node_id;
            listing.shard.as_mut().unwrap().replicas.retain(|replica| replica.node_id == leader);
        }
        assert_eq!(names(&facts), ["warning few-replicas keyspace default"]);
        let (what, commands) = text(&facts, "few-replicas");
        assert!(what.contains("fewer than 3 replicas of shards 2 and 3"), "{what}");
        let expected =
            ["kvctl keyspace update default --replicas 3", "kvctl shard change-voters 2 --nodes 3 --force quorum"];
        assert_eq!(commands, expected);

        let mut small = facts.clone();
        small.nodes[1].node.as_mut().unwrap().set_state(NodeState::Removed);
        assert!(!names(&small).concat().contains("few-replicas"));

        for listing in &mut facts.shards[..2] {
            listing.shard.as_mut().unwrap().fewer_voters = true;
        }
        assert_eq!(names(&facts), [""; 0]);
    }
}
