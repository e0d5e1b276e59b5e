//! Splits and changes of voters that are interrupted at the worst time.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_proto::levels::NEWEST;
use kv_raft::timing::Timing;
use openraft::RaftLogReader as _;
use openraft::storage::{RaftLogStorage as _, RaftLogStorageExt as _};

use crate::support::{Cluster, SHARD, eventually, put, stable};

const CHILD: ShardId = ShardId(8);

fn ids<const N: usize>(ids: [u64; N]) -> BTreeSet<ReplicaId> {
    ids.map(ReplicaId).into()
}

/// Starts three voters that keep little of their logs.
async fn with_short_logs() -> Cluster {
    let timing = Timing { flush_interval: Duration::from_millis(50), log_entries_kept: 10, ..stable() };
    let cluster = Cluster::start(3, timing).await;
    for node in cluster.nodes.values() {
        node.context.follow_level(NEWEST, NEWEST).await.unwrap();
    }
    cluster
}

/// Starts a node with a learner, and waits until that has the leader's whole log.
async fn add_learner(cluster: &mut Cluster, id: u64) {
    let leader = cluster.leader().await;
    cluster.start_node(NodeId(id)).await;
    cluster.nodes[&NodeId(id)].context.follow_level(NEWEST, NEWEST).await.unwrap();
    cluster.start_replica(NodeId(id), ReplicaId(id), None).await;
    leader.add_learner(ReplicaId(id), NodeId(id)).await.unwrap();
    let transport = &cluster.nodes[&NodeId(leader.replica().0)].transport;
    let has_caught_up =
        || leader.status().followers.iter().any(|follower| follower.replica.0 == id && follower.lag == 0);
    eventually("the learner to catch up", || (transport.alive(NodeId(id)) && has_caught_up()).then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_has_logged_a_split_keeps_the_child_although_it_needs_a_snapshot() {
    let mut cluster = with_short_logs().await;
    cluster.put("x", "in the child").await;
    cluster.converged().await;
    let leader = cluster.leader().await;
    let leader_id = leader.replica();
    let late = ReplicaId(leader_id.0 % 3 + 1);
    let late_node = NodeId(late.0);
    cluster.nodes.get_mut(&late_node).unwrap().replicas.remove(&SHARD).unwrap().stop().await;
    assert!(leader.split(&Bytes::from("m"), CHILD, 0).await.unwrap());
    assert_eq!(leader.unconfirmed_child().await.unwrap(), Some(CHILD));

    // The follower has received the entry, and has not learnt that it is committed.
    let log = |replica: ReplicaId| cluster.nodes[&NodeId(replica.0)].context.log().store(SHARD, replica).unwrap();
    let mut late_log = log(late);
    let next = late_log.bounds().last_log_id.unwrap().index + 1;
    let entries = log(leader_id).get_log_reader().await.try_get_log_entries(next..).await.unwrap();
    late_log.blocking_append(entries).await.unwrap();
    drop(late_log);

    // The next leader knows of the split only from a snapshot.
    while leader.status().purged < next + 10 {
        leader.propose(put("a", "in the parent")).await.unwrap();
    }
    add_learner(&mut cluster, 4).await;
    leader.change_voters(ids([1, 2, 3, 4])).await.unwrap();
    leader.transfer_leader(ReplicaId(4)).await.unwrap();
    cluster.put("a", "under the next leader").await;

    cluster.start_replica(late_node, late, None).await;
    let node = &cluster.nodes[&late_node];
    eventually("a snapshot", || (node.metrics.snapshots_installed.get() > 0).then_some(())).await;
    let found = node.context.data().view(CHILD).expect("the follower has the child").get(b"x").unwrap();
    assert_eq!(found.map(|found| found.value), Some("in the child".into()));

    for id in 1..=3 {
        cluster.start_replica_of(CHILD, NodeId(id), ReplicaId(id), None).await;
    }
    let child = cluster.nodes[&NodeId(leader_id.0)].replicas[&CHILD].clone();
    eventually("the child to commit an entry", || (child.status().applied > 0).then_some(())).await;
    cluster.leader().await.transfer_leader(leader_id).await.unwrap();
    assert_eq!(cluster.leader().await.unconfirmed_child().await.unwrap(), None);
    drop((leader, child));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_leaves_a_joint_configuration_that_its_caller_has_abandoned() {
    let mut cluster = Cluster::start(1, stable()).await;
    cluster.put("a", "1").await;
    for id in [2, 3] {
        add_learner(&mut cluster, id).await;
    }
    for id in [2, 3] {
        cluster.nodes.get_mut(&NodeId(id)).unwrap().replicas.remove(&SHARD).unwrap().stop().await;
    }
    let leader = cluster.leader().await;
    tokio::select! {
        changed = leader.change_voters(ids([1, 2, 3])) => unreachable!("without the new voters: {changed:?}"),
        () = eventually("the joint configuration", || leader.status().joint.then_some(())) => {}
    }
    for id in [2, 3] {
        cluster.start_replica(NodeId(id), ReplicaId(id), None).await;
    }
    let is_uniform = || {
        cluster.nodes.values().all(|node| node.replica().status().voters.len() == 3 && !node.replica().status().joint)
    };
    eventually("the change to be completed", || is_uniform().then_some(())).await;
    drop(leader);
    cluster.kill(NodeId(1)).await;
    cluster.put("a", "2").await;
    cluster.stop_all().await;
}
