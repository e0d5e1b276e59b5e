//! Three replicas of a shard in one process, with real gRPC and real directories.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::support::{self, Cluster, SHARD, awake, eventually, hibernating, put, scaled, stable};
use bytes::Bytes;
use kv_proto::ids::{NodeId, ReplicaId};
use kv_raft::command::Reply;
use kv_raft::replica::{InitialGroup, MembershipError, ProposeError, ReadError, ReadMode};
use kv_raft::timing::Timing;
use kv_tier::HANG_TIMEOUT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_the_leader_and_reach_it_after_its_restart() {
    let mut cluster = Cluster::start(3, awake()).await;
    for i in 0..20 {
        cluster.put(&format!("before-{i}"), "1").await;
    }
    let lost = NodeId(cluster.leader().await.replica().0);
    let killed = Instant::now();
    cluster.kill(lost).await;
    cluster.put("after", "2").await;
    println!("first write after the leader was lost: {:?}", killed.elapsed());
    for i in 0..20 {
        assert_eq!(cluster.get(&format!("before-{i}")).await, Some(Bytes::from_static(b"1")));
    }
    cluster.restart(lost, ReplicaId(lost.0)).await;
    cluster.put("back", "3").await;
    cluster.converged().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_group_elects_a_leader_without_its_preferred_replica_which_joins_later() {
    let mut cluster = Cluster::empty(awake());
    let voters = (1..=3).map(|id| (ReplicaId(id), NodeId(id))).collect();
    let group = InitialGroup { voters, first_leader: ReplicaId(2) };
    for id in [1, 3, 2] {
        if id == 2 {
            cluster.put("key", "value").await;
        }
        cluster.start_node(NodeId(id)).await;
        cluster.start_member(SHARD, NodeId(id), ReplicaId(id), Some(group.clone())).await;
    }
    cluster.converged().await;
    assert_eq!(cluster.get("key").await, Some(Bytes::from_static(b"value")));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_replica_reports_its_voters_as_soon_as_it_has_started() {
    let mut cluster = Cluster::start(1, awake()).await;
    cluster.put("key", "value").await;
    for _ in 0..5 {
        cluster.kill(NodeId(1)).await;
        let voters = cluster.restart(NodeId(1), ReplicaId(1)).await.standing().voters;
        assert_eq!(Vec::from_iter(voters), [(ReplicaId(1), NodeId(1))]);
    }
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_missed_purged_entries_gets_a_snapshot() {
    let timing = Timing { log_entries_kept: 5, ..stable() };
    let mut cluster = Cluster::start(3, timing).await;
    cluster.put("first", "1").await;
    let leader = cluster.leader().await.replica();
    let away = NodeId(if leader == ReplicaId(1) { 2 } else { 1 });
    cluster.kill(away).await;
    let last = {
        let leader = cluster.leader().await;
        for i in 0..600 {
            leader.propose(put(&format!("key-{i}"), &"v".repeat(100))).await.unwrap();
        }
        leader.status().last
    };
    for node in cluster.nodes.values() {
        node.context.flush().await.unwrap();
    }
    eventually("the log is purged", || {
        let purged = cluster.nodes.values().map(|node| node.replica().status().purged).min()?;
        (purged > last - 300).then_some(())
    })
    .await;
    cluster.restart(away, ReplicaId(away.0)).await;
    cluster.put("last", "2").await;
    cluster.converged().await;
    let installed = &cluster.nodes[&away].metrics.snapshots_installed;
    eventually("a snapshot is installed", || (installed.get() >= 1).then_some(())).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_of_all_nodes_loses_nothing() {
    let mut cluster = Cluster::start(3, awake()).await;
    for i in 0..50 {
        cluster.put(&format!("key-{i}"), "1").await;
    }
    for node in 1..=3 {
        cluster.kill(NodeId(node)).await;
    }
    for node in 1..=3 {
        cluster.restart(NodeId(node), ReplicaId(node)).await;
    }
    for i in 0..50 {
        assert_eq!(cluster.get(&format!("key-{i}")).await, Some(Bytes::from_static(b"1")));
    }
    cluster.converged().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_moves_to_a_fourth_node_and_leadership_with_it() {
    let mut cluster = Cluster::start(3, stable()).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    cluster.start_node(NodeId(4)).await;
    cluster.start_replica(NodeId(4), ReplicaId(4), None).await;
    eventually("the new node is seen alive", || all_see_alive(&cluster, NodeId(4)).then_some(())).await;
    leader.add_learner(ReplicaId(4), NodeId(4)).await.unwrap();
    leader.add_learner(ReplicaId(4), NodeId(4)).await.unwrap();
    let refused = leader.add_learner(ReplicaId(5), NodeId(4)).await;
    assert!(matches!(refused, Err(MembershipError::Refused(_))), "{refused:?}");
    let caught_up = || leader.status().followers.iter().any(|f| f.replica == ReplicaId(4) && f.lag == 0);
    eventually("the learner has caught up", || caught_up().then_some(())).await;
    let gone = [1, 2, 3].map(ReplicaId).into_iter().find(|replica| *replica != leader.replica()).unwrap();
    let voters: BTreeSet<_> = [1, 2, 3, 4].map(ReplicaId).into_iter().filter(|replica| *replica != gone).collect();
    leader.change_voters(voters.clone()).await.unwrap();
    leader.change_voters(voters.clone()).await.unwrap();
    assert_eq!(leader.status().voters.iter().map(|(voter, _)| *voter).collect::<BTreeSet<_>>(), voters);
    let refused = leader.transfer_leader(gone).await;
    assert!(matches!(refused, Err(MembershipError::Refused(_))), "{refused:?}");
    leader.transfer_leader(ReplicaId(4)).await.unwrap();
    let destroyed = cluster.nodes.get_mut(&NodeId(gone.0)).unwrap().replicas.remove(&SHARD).unwrap();
    destroyed.destroy().await.unwrap();
    assert!(cluster.nodes[&NodeId(gone.0)].context.data().replicas().is_empty());
    cluster.kill(NodeId(gone.0)).await;
    assert_eq!(cluster.leader().await.replica(), ReplicaId(4));
    cluster.put("b", "2").await;
    cluster.converged().await;
    cluster.stop_all().await;
}

fn all_see_alive(cluster: &Cluster, node: NodeId) -> bool {
    cluster.nodes.values().all(|other| other.transport.alive(node))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_is_not_transferred_to_a_dead_replica_and_leaves_an_ineligible_one() {
    let mut cluster = Cluster::start(3, stable()).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    leader.set_may_lead(false);
    let next = eventually("another replica leads", || leader.leader().filter(|now| now.replica != leader.replica()));
    let next = next.await;
    leader.set_may_lead(true);
    let next = Arc::clone(cluster.nodes[&next.node].replica());
    cluster.leader().await;
    let dead = leader.replica();
    cluster.kill(NodeId(dead.0)).await;
    eventually("the node is seen as dead", || (!sees_alive(&cluster, next.replica(), dead)).then_some(())).await;
    let refused = next.transfer_leader(dead).await;
    assert_eq!(refused, Err(MembershipError::NotAlive { replica: dead, node: NodeId(dead.0) }));
    cluster.put("b", "2").await;
    cluster.stop_all().await;
}

fn sees_alive(cluster: &Cluster, next: ReplicaId, other: ReplicaId) -> bool {
    cluster.nodes[&NodeId(next.0)].transport.alive(NodeId(other.0))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_shard_hibernates_wakes_on_a_request_and_replaces_a_lost_leader() {
    let timing = hibernating(Duration::from_secs(1));
    let mut cluster = Cluster::start(3, timing).await;
    cluster.put("a", "1").await;
    asleep(&cluster).await;
    let leader = cluster.leader().await;
    let term = leader.status().term;
    let begun = Instant::now();
    leader.propose(put("b", "2")).await.unwrap();
    println!("first write to a hibernating shard: {:?}", begun.elapsed());
    assert_eq!(leader.status().term, term, "waking needs no election");
    asleep(&cluster).await;
    let begun = Instant::now();
    let view = leader.read(ReadMode::Linearizable).await.unwrap();
    println!("first read of a hibernating shard: {:?}", begun.elapsed());
    assert_eq!(view.get(b"b").unwrap().unwrap().value, Bytes::from_static(b"2"));
    // A round that times out on a busy machine falls back to openraft, which wakes the shard.
    let mut attempts = 0..5;
    while !leader.is_hibernated() {
        assert!(attempts.next().is_some(), "every read wakes the shard");
        asleep(&cluster).await;
        leader.read(ReadMode::Linearizable).await.unwrap();
    }
    asleep(&cluster).await;
    // Longer than any election timeout: no follower campaigns while the leader's node is alive.
    tokio::time::sleep(scaled(Duration::from_secs(2))).await;
    assert_eq!(leader.status().term, term);
    asleep(&cluster).await;
    let lost = NodeId(leader.replica().0);
    // The node's engines close when the last handle is dropped.
    drop((leader, view));
    let killed = Instant::now();
    cluster.kill(lost).await;
    cluster.put("c", "3").await;
    println!("first write after the leader of a hibernating shard was lost: {:?}", killed.elapsed());
    cluster.restart(lost, ReplicaId(lost.0)).await;
    cluster.put("d", "4").await;
    asleep(&cluster).await;
    cluster.converged().await;
    cluster.stop_all().await;
}

/// Regression test: consensus counted hibernation as time without a quorum, after which the leader alternated between
/// silent and active turns of 0.9 s. Every second request that woke a shard waited for a silent turn to end, or was
/// refused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_serves_at_once_however_long_it_hibernated() {
    let timing = hibernating(Duration::from_millis(500));
    let turn = timing.election_max * 2;
    let cluster = Cluster::start(3, timing).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    // The gate tries two sleeps that differ by one turn: one of them would end in a silent turn.
    for quarter in kv_tier::choose(vec![2, 6], (1..=8).collect()) {
        asleep(&cluster).await;
        tokio::time::sleep(turn / 4 * quarter).await;
        let written = leader.propose(put("b", "2")).await;
        assert!(matches!(written, Ok(Reply::Written { .. })), "after {quarter} quarters: {written:?}");
    }
    cluster.stop_all().await;
}

pub(crate) async fn asleep(cluster: &Cluster) {
    eventually("all replicas hibernate", || {
        cluster.nodes.values().all(|node| node.replica().status().hibernated).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_that_wait_together_share_entries_and_readers_share_rounds() {
    let cluster = Cluster::start(3, stable()).await;
    let leader = cluster.leader().await;
    let metrics = &cluster.nodes[&NodeId(leader.replica().0)].metrics;
    let (entries, rounds) = (metrics.proposals.get(), metrics.read_rounds.get());
    let begun = Instant::now();
    let writes = (0..2000).map(|i| {
        let leader = Arc::clone(&leader);
        async move { leader.propose(put(&format!("key-{i}"), "value")).await }
    });
    for written in futures::future::join_all(writes).await {
        assert!(matches!(written, Ok(Reply::Written { .. })), "{written:?}");
    }
    println!("2000 writes at once: {:?} in {} entries", begun.elapsed(), metrics.proposals.get() - entries);
    assert!(metrics.proposals.get() - entries < 200);
    let begun = Instant::now();
    let reads = (0..2000).map(|_| leader.read(ReadMode::Linearizable));
    assert!(futures::future::join_all(reads).await.iter().all(Result::is_ok));
    println!("2000 reads at once: {:?} in {} rounds", begun.elapsed(), metrics.read_rounds.get() - rounds);
    assert!(metrics.read_rounds.get() - rounds < 200);
    let by_consensus = metrics.consensus_read_rounds.get();
    assert!(by_consensus < metrics.read_rounds.get() - rounds, "votes alone confirm an active leader");
    cluster.converged().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_read_consistency_level_keeps_its_guarantee() {
    let mut cluster = Cluster::start(3, stable()).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    let follower = cluster.nodes.values().map(|node| node.replica()).find(|replica| !replica.is_leader()).unwrap();
    let follower = Arc::clone(follower);

    let refused = follower.read(ReadMode::Linearizable).await;
    assert!(matches!(refused, Err(ReadError::NotLeader { leader: Some(info) }) if info.replica == leader.replica()));
    let refused = follower.propose(put("a", "2")).await;
    assert!(matches!(refused, Err(ProposeError::NotLeader { leader: Some(info) }) if info.replica == leader.replica()));
    leader.read(ReadMode::Lease).await.unwrap();

    let clock = cluster.nodes[&NodeId(leader.replica().0)].context.clock().clone();
    let at = clock.now();
    let before = leader.read(ReadMode::Snapshot { at }).await.unwrap();
    assert_eq!(before.get_at(b"a", at).unwrap().unwrap().value, Bytes::from_static(b"1"));
    cluster.put("a", "2").await;
    let again = leader.read(ReadMode::Snapshot { at }).await.unwrap();
    assert_eq!(again.get_at(b"a", at).unwrap().unwrap().value, Bytes::from_static(b"1"), "a snapshot does not change");
    assert_eq!(again.get(b"a").unwrap().unwrap().value, Bytes::from_static(b"2"));

    let within = |bound: Duration| ReadMode::Stale { max_staleness: Some(bound) };
    for replica in [&leader, &follower] {
        let view = replica.read(within(Duration::ZERO)).await.unwrap();
        assert_eq!(
            view.get(b"a").unwrap().unwrap().value,
            Bytes::from_static(b"2"),
            "the read sees every acknowledged write"
        );
    }
    let others: Vec<_> = cluster.nodes.keys().copied().filter(|node| node.0 != follower.replica().0).collect();
    for node in others {
        cluster.kill(node).await;
    }
    follower.read(ReadMode::Stale { max_staleness: None }).await.unwrap();
    follower.read(within(Duration::from_secs(3600))).await.unwrap();
    let refused = follower.read(within(Duration::ZERO)).await;
    assert!(matches!(refused, Err(ReadError::NotLeader { .. })), "no leader confirms that the follower is current");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_of_another_cluster_is_refused() {
    let mut cluster = Cluster::empty(awake());
    cluster.start_node(NodeId(1)).await;
    cluster.start_node(NodeId(2)).await;
    eventually("the two nodes are connected", || {
        let linked = |node: &support::TestNode| node.transport.peers().iter().any(|peer| peer.connected);
        cluster.nodes.values().all(linked).then_some(())
    })
    .await;
    cluster.start_node_of("other", NodeId(3)).await;
    let stranger = &cluster.nodes[&NodeId(3)].transport;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(stranger.peers().iter().all(|peer| !peer.connected && peer.last_heard.is_none()), "{:?}", stranger.peers());
    assert!(!cluster.nodes[&NodeId(1)].transport.alive(NodeId(3)));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replica_with_failed_storage_is_noticed_at_once_and_acknowledges_nothing() {
    let cluster = Cluster::start(3, stable()).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    let context = &cluster.nodes[&NodeId(leader.replica().0)].context;
    context.log().close().await;
    let answer = leader.propose(put("b", "2")).await;
    assert!(matches!(answer, Err(ProposeError::OutcomeUnknown | ProposeError::Fatal(_))), "{answer:?}");
    let reason = tokio::time::timeout(HANG_TIMEOUT, context.failed()).await.unwrap();
    println!("failure: {reason}");
    assert!(matches!(leader.propose(put("b", "2")).await, Err(ProposeError::Fatal(_))));
    assert!(matches!(leader.read(ReadMode::Linearizable).await, Err(ReadError::Fatal(_))));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unresponsive_peer_does_not_slow_down_the_others() {
    let mut cluster = Cluster::start(3, stable()).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await.replica();
    let hung = NodeId(if leader == ReplicaId(3) { 2 } else { 3 });
    cluster.kill(hung).await;
    let hole = cluster.replace_by_a_hole(hung).await;
    let leader = cluster.leader().await;
    let limit = kv_tier::limit(Duration::from_secs(1));
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_secs(3) {
        let written = tokio::time::timeout(limit, leader.propose(put("b", "2"))).await;
        assert!(matches!(written, Ok(Ok(_))), "{written:?}");
    }
    drop((hole, leader));
    cluster.restart(hung, ReplicaId(hung.0)).await;
    cluster.put("c", "3").await;
    cluster.converged().await;
    cluster.stop_all().await;
}
