//! Shards that do not serve are reported before the causes of the outage.

use super::*;

#[test]
fn an_outage_of_half_of_the_shards_comes_before_dead_nodes_and_full_disks() {
    let mut facts = healthy();
    kill(&mut facts, 3);
    status(&mut facts, 2).read_only = true;
    for listing in &mut facts.shards[..3] {
        listing.shard.as_mut().unwrap().replicas.retain(|replica| replica.node_id == 3);
    }
    assert_eq!(
        names(&facts),
        ["critical no-quorum shards 2 to 4", "critical disk-full node 2", "critical node-down node 3"]
    );
}

#[test]
fn the_largest_outage_comes_first() {
    let mut facts = healthy();
    kill(&mut facts, 3);
    facts.shards[0].shard.as_mut().unwrap().replicas.retain(|replica| replica.node_id == 3);
    for replica in facts.shards[1..].iter_mut().flat_map(|listing| &mut listing.replicas) {
        if replica.role == "leader" {
            replica.role = "candidate".into();
        }
    }
    assert_eq!(
        names(&facts),
        ["critical no-leader shards 3 to 7", "critical no-quorum shard 2", "critical node-down node 3"]
    );
}

#[test]
fn an_outage_of_the_catalog_comes_first_and_states_its_consequences() {
    let mut facts = healthy();
    facts.shards.insert(0, ShardListing { keyspace: "system".into(), ..shard(1, 1) });
    facts.shards[0].shard.as_mut().unwrap().replicas.retain(|replica| replica.node_id == 3);
    kill(&mut facts, 3);
    facts.unanswered = vec!["list actions failed: no answer within 5s".into()];
    assert_eq!(
        names(&facts),
        ["critical no-quorum shard 1", "critical catalog-unreadable cluster", "critical node-down node 3"]
    );
    let (what, _) = text(&facts, "no-quorum");
    assert!(what.contains("Shard 1 is the catalog: keyspaces, users and settings cannot be changed"), "{what}");
}

#[test]
fn a_dead_node_counts_unavailable_shards_apart_from_those_that_only_lack_a_replica() {
    let consequence = |facts: &Facts| text(facts, "node-down").0.split_once("): ").unwrap().1.to_owned();
    let mut facts = healthy();
    kill(&mut facts, 3);
    facts.shards[0].shard.as_mut().unwrap().replicas.retain(|replica| replica.node_id == 3);
    assert_eq!(
        consequence(&facts),
        "1 shard with a replica on it is unavailable, and 5 shards have one replica fewer than wanted"
    );
    // One shard has no leader, and the leader of another hears from no majority.
    facts.shards[1].replicas[0].role = "candidate".into();
    facts.shards[2].replicas[1].no_quorum = true;
    assert_eq!(
        consequence(&facts),
        "3 shards with a replica on it are unavailable, and 3 shards have one replica fewer than wanted"
    );
    let mut facts = healthy();
    kill(&mut facts, 3);
    kill(&mut facts, 2);
    assert_eq!(consequence(&facts), "6 shards with a replica on it are unavailable");
}

#[test]
fn shards_that_full_disks_stop_name_the_full_node_and_not_the_network() {
    let mut facts = healthy();
    status(&mut facts, 2).read_only = true;
    for (listing, no_quorum) in facts.shards.iter_mut().zip([true, false]) {
        let leader = listing.replicas.iter_mut().find(|replica| replica.role == "leader").unwrap();
        leader.no_quorum = no_quorum;
        leader.full_node_ids = vec![2];
    }
    assert_eq!([0, 1].map(|at| crate::shards::state(&facts.shards[at])), ["no quorum", "read-only"]);
    assert!(text(&facts, "no-quorum").0.contains("because the disk of node 2 (127.0.0.1:7002) is full"));
    assert!(text(&facts, "disk-full").0.contains("writes to shards 2 and 3 are blocked"));
}
