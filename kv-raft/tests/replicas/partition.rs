//! Partitions and high latency: their effect on leadership, on reads, and on writes that the leader had accepted.

use std::sync::Arc;
use std::time::Duration;

use crate::support::{self, Cluster, awake, eventually, hibernating, put_tagged, scaled, stable};
use bytes::Bytes;
use kv_proto::ids::{ClientId, NodeId, Sequence};
use kv_raft::command::SessionTag;
use kv_raft::replica::{ProposeError, ReadMode, Replica};
use kv_raft::timing::Timing;
use kv_raft::types::Role;
use kv_tier::HANG_TIMEOUT;

/// Consensus also returns "not leader" for an entry that was truncated from a former leader's log. If the node reported
/// such a write as not applied, the client would retry under a new sequence. Had the entry survived on another replica,
/// the write would then be applied twice.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_has_an_unknown_outcome_if_its_entry_was_truncated() {
    let cluster = Cluster::start(3, stable()).await;
    cluster.put("before", "1").await;
    let old = cluster.leader().await;
    let (term, last) = (old.status().term, old.status().last);
    let alone = NodeId(old.replica().0);
    cluster.isolate(alone);
    let tag = SessionTag { client: ClientId(9), sequence: Sequence(1), lowest_unfinished: Sequence(1) };
    let lost = {
        let old = Arc::clone(&old);
        let deadline = tokio::time::Instant::now() + HANG_TIMEOUT;
        let write = async move { support::propose_by(&old, put_tagged(Some(tag), "lost", "1"), deadline).await };
        tokio_util::task::TaskTracker::new().spawn(write)
    };
    eventually("the entry is in the old leader's log", || (old.status().last > last).then_some(())).await;
    let new = cluster.leader_after(term).await;
    new.propose(support::put("after", "1")).await.unwrap();
    assert!(!lost.is_finished(), "the outcome cannot be known yet");
    cluster.heal();
    let answer = tokio::time::timeout(HANG_TIMEOUT, lost).await.unwrap().unwrap();
    assert_eq!(answer, Err(ProposeError::OutcomeUnknown));
    cluster.put("healed", "1").await;
    assert_eq!(cluster.get("lost").await, None);
    assert_eq!(cluster.get("after").await, Some(Bytes::from_static(b"1")));
    cluster.converged().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_follower_serves_stale_reads_only_within_their_bound() {
    let bound = Duration::from_secs(kv_tier::choose(8, 3));
    let mode = ReadMode::Stale { max_staleness: Some(bound) };
    let cluster = Cluster::start(3, stable()).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    let follower = cluster.nodes.values().map(|node| node.replica()).find(|replica| !replica.is_leader()).unwrap();
    follower.read(mode).await.unwrap();
    cluster.isolate(NodeId(follower.replica().0));
    leader.propose(support::put("a", "2")).await.unwrap();
    let acknowledged = tokio::time::Instant::now();
    let mut served = 0;
    loop {
        let begun = tokio::time::Instant::now();
        match tokio::time::timeout(HANG_TIMEOUT, follower.read(mode)).await.unwrap() {
            Ok(view) if view.get(b"a").unwrap().unwrap().value == Bytes::from_static(b"1") => {
                assert!(begun.duration_since(acknowledged) <= bound, "older than the bound");
                served += 1;
            }
            Ok(_) => panic!("a partitioned follower saw the new write"),
            Err(_) => break,
        }
        if !kv_tier::is_long() {
            // Leaves the CPU to the tests that run beside this one.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
    assert!(served > 0, "the follower serves reads until the bound has passed");
    cluster.heal();
    let deadline = tokio::time::Instant::now() + HANG_TIMEOUT;
    while follower.read(mode).await.is_err() {
        assert!(tokio::time::Instant::now() < deadline, "the follower serves reads again");
    }
    let view = follower.read(mode).await.unwrap();
    assert_eq!(view.get(b"a").unwrap().unwrap().value, Bytes::from_static(b"2"));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partitioned_leader_serves_no_read_that_misses_newer_writes() {
    let cluster = Cluster::start(3, stable()).await;
    cluster.put("a", "1").await;
    let old = cluster.leader().await;
    let (term, alone) = (old.status().term, NodeId(old.replica().0));
    cluster.isolate(alone);
    let new = cluster.leader_after(term).await;
    new.propose(support::put("a", "2")).await.unwrap();
    for mode in [ReadMode::Linearizable, ReadMode::Lease, ReadMode::Stale { max_staleness: Some(Duration::MAX) }] {
        let read = tokio::time::timeout(HANG_TIMEOUT, old.read(mode)).await.unwrap();
        assert!(read.is_err(), "{mode:?} by a leader that was replaced");
    }
    cluster.heal();
    assert_eq!(cluster.get("a").await, Some(Bytes::from_static(b"2")));
    cluster.stop_all().await;
}

/// The one follower that still reaches the leader would refuse its vote forever, and the others need that vote for a
/// majority. An idle leader in this position must not hibernate.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_in_the_minority_is_replaced_by_one_that_reaches_a_majority() {
    for hibernate_after in [None, Timing::default().hibernate_after.map(scaled)] {
        let cluster = Cluster::start(4, Timing { hibernate_after, ..stable() }).await;
        cluster.put("a", "1").await;
        let old = cluster.leader().await;
        let (term, alone) = (old.status().term, NodeId(old.replica().0));
        let others: Vec<NodeId> = cluster.nodes.keys().copied().filter(|node| *node != alone).collect();
        cluster.cut(alone, &others[1..]);
        let new = cluster.leader_after(term).await;
        new.propose(support::put("a", "2")).await.unwrap();
        cluster.heal();
        assert_eq!(cluster.get("a").await, Some(Bytes::from_static(b"2")));
        cluster.stop_all().await;
    }
}

/// An unreachable node must not keep shards awake on the other nodes. When it returns, it must catch up with
/// hibernating shards and must not take over their leadership.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_hibernates_while_a_node_is_down_and_wakes_when_it_returns() {
    let timing = hibernating(Duration::from_millis(500));
    let cluster = Cluster::start(3, timing).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    let term = leader.status().term;
    let sleeps = |replica: &Arc<Replica>| replica.status().hibernated;
    let away = cluster.nodes.values().map(|node| node.replica()).find(|replica| !replica.is_leader()).unwrap();
    let others = || cluster.nodes.values().map(|node| node.replica()).filter(|other| other.replica() != away.replica());
    // A replica that does not campaign sends nothing that wakes the others.
    for stands in kv_tier::choose(vec![false, true], vec![false, true, true, true]) {
        away.set_may_lead(stands);
        cluster.isolate(NodeId(away.replica().0));
        if !stands {
            leader.propose(support::put("a", "2")).await.unwrap();
        }
        eventually("the other replicas hibernate", || others().all(sleeps).then_some(())).await;
        eventually("the isolated replica wakes", || (!sleeps(away)).then_some(())).await;
        cluster.heal();
        eventually("all replicas hibernate", || {
            cluster.nodes.values().map(|node| node.replica()).all(sleeps).then_some(())
        })
        .await;
        assert_eq!((away.status().applied, away.status().term), (leader.status().applied, term));
    }
    cluster.stop_all().await;
}

/// Regression test: every response arrived too late for consensus, so no leader was confirmed by a majority, and each
/// one stopped sending heartbeats.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_stays_although_round_trips_exceed_the_heartbeat_interval() {
    const STABLE_FOR: Duration = Duration::from_secs(4);
    let timing = awake();
    let mut cluster = Cluster::start(3, timing.clone()).await;
    for node in 1..=3 {
        cluster.move_away(NodeId(node), timing.heartbeat * 3 / 4).await;
    }
    let mut led = (0, tokio::time::Instant::now());
    eventually("a stable leader", || {
        let leader =
            cluster.nodes.values().map(|node| node.replica().status()).find(|status| status.role == Role::Leader);
        let term = leader.filter(|leader| !leader.no_quorum).map_or(0, |leader| leader.term);
        if term == 0 || led.0 != term {
            led = (term, tokio::time::Instant::now());
        }
        (led.1.elapsed() > STABLE_FOR).then_some(())
    })
    .await;
    cluster.stop_all().await;
}
