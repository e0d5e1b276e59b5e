//! Consistency checks: replicas compare their content through the log, and a diverged replica is quarantined.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use crate::support::{Cluster, eventually, put, scaled, stable};
use kv_proto::ids::{NodeId, ReplicaId};
use kv_raft::replica::{ProposeError, ReadError, ReadMode};
use kv_raft::timing::Timing;
use kv_tier::HANG_TIMEOUT;

fn ids(ids: impl IntoIterator<Item = u64>) -> BTreeSet<ReplicaId> {
    ids.into_iter().map(ReplicaId).collect()
}

/// Disables periodic checks, so that the test decides when a check runs.
fn on_demand() -> Timing {
    Timing { check_interval: None, ..stable() }
}

/// Corrupts one value in a node's data as faulty memory or a faulty disk controller would: file checksums stay valid.
fn flip_a_bit(cluster: &Cluster, node: NodeId) {
    let tables = ["default", "meta", "latest", "history", "changes"];
    let directory = cluster.path(node).join("data");
    let found = rocksdb::DB::list_cf(&rocksdb::Options::default(), &directory).unwrap();
    assert!(found.iter().all(|name| tables.contains(&name.as_str())), "{found:?}");
    let database = rocksdb::DB::open_cf(&rocksdb::Options::default(), &directory, found).unwrap();
    let latest = database.cf_handle("latest").unwrap();
    let (key, mut value) = {
        let mut rows = database.iterator_cf(latest, rocksdb::IteratorMode::Start);
        rows.next().unwrap().map(|(key, value)| (key.to_vec(), value.to_vec())).unwrap()
    };
    *value.last_mut().unwrap() ^= 1;
    database.put_cf(latest, key, value).unwrap();
    database.flush_cf(latest).unwrap();
}

async fn with_a_wrong_replica(wrong: impl Fn(ReplicaId) -> u64) -> (Cluster, ReplicaId) {
    let mut cluster = Cluster::start(3, on_demand()).await;
    for i in 0..50 {
        cluster.put(&format!("key-{i}"), "value").await;
    }
    cluster.converged().await;
    let wrong = wrong(cluster.leader().await.replica());
    cluster.nodes[&NodeId(wrong)].context.flush().await.unwrap();
    cluster.kill(NodeId(wrong)).await;
    flip_a_bit(&cluster, NodeId(wrong));
    cluster.restart(NodeId(wrong), ReplicaId(wrong)).await;
    cluster.put("after", "1").await;
    (cluster, ReplicaId(wrong))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_applied_the_same_entries_agree_also_after_a_restart() {
    let mut cluster = Cluster::start(3, on_demand()).await;
    for i in 0..20 {
        cluster.put(&format!("key-{i}"), "value").await;
    }
    let outcome = cluster.leader().await.check(HANG_TIMEOUT).await.unwrap();
    assert_eq!((outcome.equal, outcome.missing), (ids(1..=3), ids([])));
    cluster.kill(NodeId(2)).await;
    cluster.put("while it is away", "1").await;
    // Each check waits for node 2 until it times out. On a busy machine the other reports can also miss that timeout.
    let within = Duration::from_millis(500);
    let deadline = Instant::now() + kv_tier::limit(within);
    let outcome = loop {
        let outcome = cluster.leader().await.check(within).await.unwrap();
        if outcome.missing.len() <= 1 || Instant::now() >= deadline {
            break outcome;
        }
    };
    assert_eq!((outcome.equal, outcome.missing), (ids([1, 3]), ids([2])));
    cluster.restart(NodeId(2), ReplicaId(2)).await;
    cluster.put("back", "1").await;
    let outcome = cluster.leader().await.check(HANG_TIMEOUT).await.unwrap();
    assert_eq!((outcome.equal, outcome.wrong), (ids(1..=3), ids([])));
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_flipped_bit_quarantines_the_replica_permanently() {
    let (mut cluster, wrong) = with_a_wrong_replica(|leader| leader.0 % 3 + 1).await;
    let node = NodeId(wrong.0);
    let outcome = cluster.leader().await.check(HANG_TIMEOUT).await.unwrap();
    assert_eq!((outcome.wrong, outcome.missing), (ids([wrong.0]), ids([])));
    let is_quarantined = |cluster: &Cluster| cluster.nodes[&node].replica().status().quarantined;
    eventually("the replica is quarantined", || is_quarantined(&cluster).then_some(())).await;
    let read = cluster.nodes[&node].replica().read(ReadMode::Stale { max_staleness: None }).await;
    assert!(matches!(read, Err(ReadError::NotLeader { leader: Some(_) })), "{:?}", read.map(drop));

    // The quarantine survives a restart before a flush, because the verdict is in the log.
    cluster.kill(node).await;
    cluster.restart(node, wrong).await;
    eventually("the replica is quarantined again", || is_quarantined(&cluster).then_some(())).await;
    // It also survives a restart after a flush, when the verdict is no longer replayed.
    cluster.nodes[&node].context.flush().await.unwrap();
    cluster.kill(node).await;
    cluster.restart(node, wrong).await;
    assert!(is_quarantined(&cluster));

    // A quarantined replica never leads, but it acknowledges entries, so it forms a majority with the leader.
    let other = NodeId((1..=3).find(|id| *id != wrong.0 && *id != cluster_leader(&cluster)).unwrap());
    cluster.kill(other).await;
    cluster.put("with two of three", "1").await;
    let leader = cluster.leader().await;
    assert_ne!(leader.replica(), wrong);
    drop(leader);
    cluster.stop_all().await;
}

fn cluster_leader(cluster: &Cluster) -> u64 {
    cluster.nodes.values().find(|node| node.replica().is_leader()).map_or(0, |node| node.id.0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_diverged_leader_finds_itself_in_the_minority_and_steps_down() {
    let (cluster, wrong) = with_a_wrong_replica(|leader| leader.0 % 3 + 1).await;
    let node = NodeId(wrong.0);
    let leader = cluster.nodes[&node].replica();
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        // The diverged replica may lose leadership before the check is applied, and still be quarantined.
        match leader.check(HANG_TIMEOUT).await {
            Ok(outcome) => break assert_eq!(outcome.wrong, ids([wrong.0])),
            Err(_) if leader.status().quarantined => break,
            Err(_) => {
                assert!(Instant::now() < deadline, "the diverged replica never led long enough");
                let leads = cluster.leader().await;
                if leads.replica() != wrong {
                    // A leader that has just been replaced refuses the transfer. The next iteration tries its
                    // successor.
                    let _ = leads.transfer_leader(wrong).await;
                }
            }
        }
    }
    eventually("another replica leads", || leader.leader().is_some_and(|now| now.replica != wrong).then_some(())).await;
    let refused = leader.propose(put("a", "1")).await;
    assert!(matches!(refused, Err(ProposeError::NotLeader { .. })), "{refused:?}");
    cluster.put("served by the others", "1").await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn consistency_checks_run_periodically_but_only_after_writes() {
    let interval = scaled(Duration::from_millis(400));
    let cluster = Cluster::start(3, Timing { check_interval: Some(interval), ..stable() }).await;
    cluster.put("a", "1").await;
    let metrics = || cluster.nodes.values().map(|node| node.metrics.checks_equal.get()).sum::<u64>();
    eventually("a check finds the replicas equal", || (metrics() >= 1).then_some(())).await;
    let leader = cluster.leader().await;
    eventually("the last check is the last entry", || {
        let status = leader.status();
        (status.checked == status.applied && status.applied == status.last).then_some(())
    })
    .await;
    let (checks, last) = (metrics(), leader.status().last);
    tokio::time::sleep(interval * kv_tier::choose(2, 5)).await;
    assert_eq!(leader.status().last, last, "an idle shard appends no check entry");
    // On a busy machine the reports of the last check may still have been in transit.
    assert!(metrics() <= checks + kv_tier::choose(1, 0), "{} checks after {checks}", metrics());
    let checks = metrics();
    cluster.put("b", "1").await;
    eventually("another check runs", || (metrics() > checks).then_some(())).await;
    cluster.stop_all().await;
}
