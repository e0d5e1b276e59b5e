//! Leader transfer, and how the leader continues if the target does not take over.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use crate::support::{self, Cluster, SHARD, awake, eventually, stable};
use kv_proto::ids::{NodeId, ReplicaId};
use kv_raft::replica::{DiskSpace, MembershipError, Replica};
use kv_raft::timing::Timing;

/// Returns the leader and another voter that is fully caught up.
async fn leader_and_successor(cluster: &Cluster) -> (Arc<Replica>, Arc<Replica>) {
    cluster.put("a", "1").await;
    cluster.converged().await;
    let leader = cluster.leader().await;
    let successor = cluster.nodes.values().map(|node| node.replica()).find(|replica| !replica.is_leader()).unwrap();
    (leader, Arc::clone(successor))
}

/// If the target does not take over, openraft's own transfer leaves a leader that accepts no writes. That lasts until
/// the others elect a leader, or forever while reads keep renewing its lease.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_keeps_its_term_if_the_transfer_target_does_not_take_over() {
    let cluster = Cluster::start(3, stable()).await;
    let (leader, successor) = leader_and_successor(&cluster).await;
    let term = leader.status().term;
    successor.stop().await;
    let refused = leader.transfer_leader(successor.replica()).await;
    assert!(matches!(refused, Err(MembershipError::Refused(_))), "{refused:?}");
    leader.propose(support::put("b", "2")).await.unwrap();
    assert_eq!((leader.is_leader(), leader.status().term), (true, term));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_continue_in_the_same_term_while_the_transfer_target_is_partitioned() {
    let cluster = Cluster::start(3, stable()).await;
    let (leader, successor) = leader_and_successor(&cluster).await;
    let term = leader.status().term;
    cluster.isolate(NodeId(successor.replica().0));
    let (handed_over, written) =
        tokio::join!(leader.transfer_leader(successor.replica()), leader.propose(support::put("b", "2")));
    assert!(handed_over.is_err(), "{handed_over:?}");
    written.unwrap();
    assert_eq!((leader.is_leader(), leader.status().term), (true, term));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_not_transferred_to_a_replica_that_cannot_lead() {
    let mut cluster = Cluster::start(3, stable()).await;
    let (leader, successor) = leader_and_successor(&cluster).await;
    let term = leader.status().term;
    leader.transfer_leader(leader.replica()).await.unwrap();

    cluster.start_node(NodeId(4)).await;
    cluster.start_replica(NodeId(4), ReplicaId(4), None).await;
    let transport = &cluster.nodes[&NodeId(leader.replica().0)].transport;
    eventually("the new node is seen alive", || transport.alive(NodeId(4)).then_some(())).await;
    leader.add_learner(ReplicaId(4), NodeId(4)).await.unwrap();
    let to_a_learner = leader.transfer_leader(ReplicaId(4)).await;
    assert!(matches!(to_a_learner, Err(MembershipError::Refused(_))), "{to_a_learner:?}");

    let full = NodeId(successor.replica().0);
    cluster.nodes[&full].context.set_room(DiskSpace::Low);
    eventually("the leader learns that the disk is full", || (!transport.has_room(full)).then_some(())).await;
    let to_a_full_node = leader.transfer_leader(successor.replica()).await;
    assert!(matches!(to_a_full_node, Err(MembershipError::Refused(_))), "{to_a_full_node:?}");
    assert_eq!((leader.is_leader(), leader.status().term), (true, term));
    cluster.stop_all().await;
}

/// The controller moves leadership away before it removes a voter, but leadership may return in between.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_removes_itself_transfers_leadership_without_an_election_timeout() {
    let hour = Duration::from_secs(3600);
    let mut cluster = Cluster::start(1, Timing { election_min: hour, election_max: hour * 2, ..awake() }).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    let term = leader.status().term;
    for id in [2, 3] {
        cluster.start_node(NodeId(id)).await;
        cluster.start_replica(NodeId(id), ReplicaId(id), None).await;
        leader.add_learner(ReplicaId(id), NodeId(id)).await.unwrap();
    }
    let is_alive = |id: &NodeId| cluster.nodes.values().all(|node| node.id == *id || node.transport.alive(*id));
    eventually("all nodes see each other alive", || cluster.nodes.keys().all(is_alive).then_some(())).await;
    let caught_up = || leader.status().followers.iter().filter(|follower| follower.lag == 0).count();
    eventually("the learners have caught up", || (caught_up() == 2).then_some(())).await;

    leader.change_voters(BTreeSet::from([ReplicaId(2), ReplicaId(3)])).await.unwrap();
    assert_ne!(cluster.leader_after(term).await.replica(), leader.replica());
    cluster.kill(NodeId(1)).await;
    cluster.put("b", "2").await;
    assert_eq!(cluster.get("a").await.as_deref(), Some(b"1".as_slice()));
    cluster.stop_all().await;
}

/// A replica with a full disk campaigns only while the shard has no leader. Regression test: a former leader still
/// considered itself the leader after a restart, so the only replica with every acknowledged entry never campaigned.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_former_leader_with_a_full_disk_that_alone_has_every_entry_is_elected() {
    let mut cluster = Cluster::start(3, stable()).await;
    let (leader, follower) = leader_and_successor(&cluster).await;
    let (led, behind) = (NodeId(leader.replica().0), NodeId(follower.replica().0));
    // A handle to a replica keeps its directory open.
    drop(follower);
    let other = [1, 2, 3].map(NodeId).into_iter().find(|node| ![led, behind].contains(node)).unwrap();
    cluster.kill(behind).await;
    leader.propose(support::put("b", "2")).await.unwrap();
    drop(leader);
    for node in [other, led] {
        cluster.kill(node).await;
    }
    // The rest waits for several election timeouts, and tolerates any election.
    cluster.timing = awake();
    cluster.restart(behind, ReplicaId(behind.0)).await;
    cluster.start_node(led).await;
    cluster.nodes[&led].context.set_room(DiskSpace::Low);
    let replica = cluster.start_replica(led, ReplicaId(led.0), None).await;
    replica.set_may_lead(false);
    eventually("a replica leads", || {
        cluster.nodes.values().any(|node| node.replicas[&SHARD].is_leader()).then_some(())
    })
    .await;
    assert_eq!(cluster.get("b").await.as_deref(), Some(b"2".as_slice()));
    cluster.stop_all().await;
}
