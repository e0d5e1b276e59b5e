//! A leader that cannot reach a majority: its acknowledgements, its status, and the outcome of waiting commands.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::cluster::asleep;
use crate::support::{self, Cluster, awake, eventually, hibernating, put, scaled, stable};
use kv_proto::ids::{NodeId, ReplicaId};
use kv_raft::replica::{ProposeError, ReadError, ReadMode};
use kv_raft::timing::Timing;
use kv_tier::HANG_TIMEOUT;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_without_a_majority_acknowledges_nothing_and_reports_no_quorum() {
    let mut cluster = Cluster::start(3, stable()).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    for node in [1, 2, 3].map(NodeId) {
        if node.0 != leader.replica().0 {
            cluster.kill(node).await;
        }
    }
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        let answer = tokio::time::timeout(Duration::from_secs(2), leader.propose(put("b", "2"))).await;
        match answer {
            Ok(Ok(reply)) => panic!("acknowledged without a majority: {reply:?}"),
            Ok(Err(ProposeError::NoQuorum)) => break,
            // A command that was proposed before the lease expired keeps waiting, and its caller times out.
            Ok(Err(_)) | Err(_) => assert!(Instant::now() < deadline, "the leader must report the lost quorum"),
        }
    }
    assert!(matches!(leader.read(ReadMode::Linearizable).await, Err(ReadError::NoQuorum)));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_reports_a_lost_quorum_whether_awake_or_hibernating() {
    for timing in [stable(), hibernating(Duration::from_secs(1))] {
        let mut cluster = Cluster::start(3, timing).await;
        cluster.put("a", "1").await;
        if cluster.timing.hibernate_after.is_some() {
            asleep(&cluster).await;
        }
        let leader = cluster.leader().await;
        assert!(!leader.status().no_quorum);
        let first = NodeId(leader.replica().0 % 3 + 1);
        drop(leader);
        cluster.kill(first).await;
        // Two of three voters are a majority, so writes continue.
        cluster.put("a", "2").await;
        let leader = cluster.leader().await;
        assert!(!leader.status().no_quorum);
        let second = [1, 2, 3].map(NodeId).into_iter().find(|node| *node != first && node.0 != leader.replica().0);
        cluster.kill(second.unwrap()).await;
        eventually("the leader to report no quorum", || leader.status().no_quorum.then_some(())).await;
        assert!(leader.is_leader(), "the replica leads its term until it learns of a later one");
        drop(leader);
        cluster.restart(first, ReplicaId(first.0)).await;
        cluster.put("b", "2").await;
        let leader = cluster.leader().await;
        eventually("a majority to answer again", || (!leader.status().no_quorum).then_some(())).await;
        drop(leader);
        cluster.stop_all().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_reports_no_lost_quorum_when_it_wakes_from_long_hibernation() {
    let timing = hibernating(Duration::from_secs(1));
    let cluster = Cluster::start(3, timing).await;
    cluster.put("a", "1").await;
    asleep(&cluster).await;
    let leader = cluster.leader().await;
    // Longer than followers may stay silent. The hibernating leader sends nothing, so it gets no responses.
    tokio::time::sleep(scaled(Duration::from_secs(2))).await;
    assert!(!leader.status().no_quorum, "the followers' nodes are alive");
    let watched = async {
        while leader.status().hibernated {
            assert!(!leader.status().no_quorum);
            tokio::task::yield_now().await;
        }
        for _ in 0..1000 {
            assert!(!leader.status().no_quorum, "the leader has only just resumed its heartbeats");
        }
    };
    let (written, ()) = tokio::join!(leader.propose(put("b", "2")), watched);
    assert!(written.is_ok(), "{written:?}");
    drop(leader);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_timeout_reports_whether_the_command_may_still_be_applied() {
    let (mut cluster, leader, others) = support::leader_alone().await;
    let last = leader.status().last;
    let begun = tokio::time::Instant::now();
    let within = |millis| begun + scaled(Duration::from_millis(millis));
    let taken = support::propose_by(&leader, put("taken", "1"), within(300));
    let queued = async {
        eventually("the first command is in the log", || (leader.status().last > last).then_some(())).await;
        let later = support::propose_by(&leader, put("queued", "1"), within(250));
        let sooner = async { (support::propose_by(&leader, put("queued", "1"), within(100)).await, begun.elapsed()) };
        tokio::join!(later, sooner)
    };
    let (taken, (later, sooner)) = tokio::join!(taken, queued);
    assert_eq!(sooner.0, Err(ProposeError::TimedOut { proposed: false }));
    let limit = kv_tier::limit(Duration::from_millis(250));
    assert!(sooner.1 < limit, "the last command has the earliest deadline: {:?}", sooner.1);
    assert_eq!(later, Err(ProposeError::TimedOut { proposed: false }));
    assert_eq!(taken, Err(ProposeError::TimedOut { proposed: true }));
    // The same check without a bound on elapsed time: the deadline of the first queued command is an hour away.
    let now = tokio::time::Instant::now();
    tokio::select! {
        biased;
        later = support::propose_by(&leader, put("queued", "1"), now + Duration::from_secs(3600)) => panic!("{later:?}"),
        sooner = support::propose_by(&leader, put("queued", "1"), now + Duration::from_millis(100)) => {
            assert_eq!(sooner, Err(ProposeError::TimedOut { proposed: false }));
        }
    }
    drop(leader);
    cluster.restart(others[0], ReplicaId(others[0].0)).await;
    cluster.put("d", "1").await;
    assert_eq!(cluster.get("queued").await, None, "the write was reported as not applied");
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn commands_queued_without_a_quorum_are_refused_and_writes_resume_with_a_majority() {
    let (mut cluster, leader, others) = support::leader_alone().await;
    // These writes arrive before the lease expires, so they enter the log and wait there.
    let late = tokio::time::Instant::now() + HANG_TIMEOUT;
    let last = leader.status().last;
    let mut taken = Vec::new();
    for i in 0..2 {
        let proposer = Arc::clone(&leader);
        let write = async move { support::propose_by(&proposer, put(&format!("taken-{i}"), "1"), late).await };
        taken.push(tokio_util::task::TaskTracker::new().spawn(write));
        eventually("the first write is in the log", || (leader.status().last > last).then_some(())).await;
        // Each write must become its own entry, so that the pipeline is full and accepts no more.
        tokio::time::sleep(Duration::from_millis(30)).await;
    }
    let soon = tokio::time::Instant::now() + Duration::from_millis(100);
    let queued = tokio::join!(
        support::propose_by(&leader, put("soon", "1"), soon),
        support::propose_by(&leader, put("late", "1"), late)
    );
    println!("{queued:?}");
    assert!(matches!(queued.0, Err(ProposeError::TimedOut { proposed: false } | ProposeError::NoQuorum)), "{queued:?}");
    assert_eq!(queued.1, Err(ProposeError::NoQuorum));
    assert_eq!(leader.propose(put("c", "1")).await, Err(ProposeError::NoQuorum), "at once, without waiting");
    drop(leader);
    // One follower restores the majority.
    cluster.restart(others[0], ReplicaId(others[0].0)).await;
    for taken in taken {
        println!("{:?}", taken.await.unwrap());
    }
    cluster.put("d", "1").await;
    for key in ["soon", "late", "c"] {
        assert_eq!(cluster.get(key).await, None, "{key} was reported as not applied");
    }
    cluster.converged().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_responses_add_no_heartbeats() {
    const HEARTBEATS: u32 = 20;
    let timing = Timing { heartbeat: awake().heartbeat, ..stable() };
    let mut cluster = Cluster::start(2, timing.clone()).await;
    let leader = NodeId(cluster.leader().await.replica().0);
    let follower = *cluster.nodes.keys().find(|node| **node != leader).unwrap();
    cluster.move_away(follower, timing.heartbeat * 3 / 10).await;
    cluster.put("a", "1").await;
    cluster.converged().await;

    let sent = &cluster.nodes[&leader].metrics.frames_sent;
    let began = Instant::now();
    let goal = sent.get() + u64::from(HEARTBEATS);
    eventually("the heartbeats", || (sent.get() >= goal).then_some(())).await;
    // A stall can only lengthen this time.
    let intervals = began.elapsed().div_duration_f64(timing.heartbeat);
    assert!(intervals > f64::from(HEARTBEATS) * 1.25, "{HEARTBEATS} heartbeats in {intervals} intervals");
    cluster.stop_all().await;
}
