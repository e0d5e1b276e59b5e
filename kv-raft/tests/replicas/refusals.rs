//! A shard keeps serving after a move or a merge that cannot finish, and a node refuses a peer that is too old.

use kv_proto::ids::{NodeId, ReplicaId};
use kv_proto::levels::NEWEST;
use kv_raft::replica::{MembershipError, Replica};
use kv_tier::HANG_TIMEOUT;

use crate::support::{Cluster, awake, eventually, stable};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_can_be_removed_but_a_voter_cannot() {
    let mut cluster = Cluster::start(3, stable()).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    let learner = ReplicaId(4);
    let is_replicated_to = || leader.status().followers.iter().any(|follower| follower.replica == learner);
    cluster.start_node(NodeId(4)).await;
    cluster.start_replica(NodeId(4), learner, None).await;
    let is_heard = || cluster.nodes.values().all(|node| node.transport.alive(NodeId(4)));
    eventually("the new node is seen alive", || is_heard().then_some(())).await;
    leader.add_learner(learner, NodeId(4)).await.unwrap();
    eventually("the leader replicates to the learner", || is_replicated_to().then_some(())).await;
    cluster.kill(NodeId(4)).await;

    leader.remove_learner(learner).await.unwrap();
    eventually("the leader forgets the learner", || (!is_replicated_to()).then_some(())).await;
    leader.remove_learner(learner).await.expect("the controller may repeat the step");
    let refused = leader.remove_learner(ReplicaId(1)).await;
    assert!(matches!(&refused, Err(MembershipError::Refused(why)) if why.contains("is a voter")), "{refused:?}");
    assert_eq!(leader.status().voters.len(), 3);
    cluster.put("b", "2").await;
    cluster.converged().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_serves_again_when_a_slot_is_too_large_to_merge() {
    let cluster = Cluster::start(1, stable()).await;
    let value = "v".repeat(512 << 10);
    for number in 0..8 {
        cluster.put(&format!("slot{number}"), &value).await;
    }
    let leader = cluster.leader().await;
    cluster.nodes[&NodeId(1)].context.follow_level(NEWEST, NEWEST).await.unwrap();
    let epoch = || leader.range().unwrap().1;
    // The first piece is the empty range before the slot.
    leader.cede(epoch(), 0, "slot".len()).await.unwrap();
    assert!(leader.is_frozen());
    leader.thaw(epoch(), b"slot").await.unwrap();

    let refused = leader.cede(epoch(), 0, "slot".len()).await.map(|piece| piece.len());
    let Err(MembershipError::Refused(why)) = refused else { panic!("{refused:?}") };
    assert!(why.starts_with(Replica::MERGE_STEP_TOO_LARGE) && why.contains("hash slot"), "{why}");
    assert!(!leader.is_frozen());
    cluster.put("slot0", "new").await;
    assert_eq!(cluster.get("slot0").await.unwrap(), "new");
    assert!(cluster.get("slot7").await.unwrap() == value);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_below_the_feature_level_is_refused_whichever_side_connects() {
    let (current, old) = (NodeId(1), NodeId(2));
    for dialer in [current, old] {
        let mut cluster = Cluster::empty(stable());
        cluster.start_node(current).await;
        cluster.nodes[&current].transport.set_level(NEWEST + 1);
        cluster.cut(current, &[old]);
        cluster.start_node(old).await;
        cluster.heal_from(dialer);

        let transport = &cluster.nodes[&current].transport;
        let refused = eventually("the old node is refused", || transport.refused().pop()).await;
        assert!(refused.why.contains("feature levels up to"), "{refused:?}");
        assert!(!transport.alive(old));
        cluster.stop_all().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_a_peer_keeps_refusing_stops_and_reports_the_reason() {
    let (current, old) = (NodeId(1), NodeId(2));
    let mut cluster = Cluster::empty(awake());
    cluster.start_node(current).await;
    cluster.nodes[&current].transport.set_level(NEWEST + 1);
    cluster.start_node(old).await;
    let reason = tokio::time::timeout(HANG_TIMEOUT, cluster.nodes[&old].transport.outcast()).await.unwrap();
    assert!(reason.contains("node 1 rejected it") && reason.contains("feature levels up to"), "{reason}");
    cluster.stop_all().await;
}
