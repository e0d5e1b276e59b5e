//! Early elections after closed connections. The lease outlasts most of these tests, so only a waiver lets them elect.

use std::sync::Arc;

use kv_proto::ids::NodeId;
use kv_raft::replica::{ReadMode, Replica};
use kv_raft::timing::Timing;
use kv_tier::HANG_TIMEOUT;

use crate::support::{self, Cluster, eventually, stable};

fn long_lease() -> Timing {
    Timing { election_min: HANG_TIMEOUT * 2, election_max: HANG_TIMEOUT * 3, ..stable() }
}

fn node_of(replica: &Replica) -> NodeId {
    NodeId(replica.replica().0)
}

fn followers(cluster: &Cluster, leader: &Replica) -> Vec<NodeId> {
    cluster.nodes.keys().copied().filter(|node| *node != node_of(leader)).collect()
}

fn early_elections(cluster: &Cluster) -> u64 {
    cluster.nodes.values().map(|node| node.metrics.early_elections.get()).sum()
}

fn set_fast_failover(cluster: &Cluster, enabled: bool) {
    cluster.nodes.values().for_each(|node| node.replica().set_fast_failover(enabled));
}

/// Starts a cluster whose connections can be reset, and waits until all replicas have one write.
async fn start(nodes: u64, timing: Timing, fast_failover: bool) -> (Cluster, Arc<Replica>) {
    let cluster = Cluster::start_with_relays(nodes, timing).await;
    set_fast_failover(&cluster, fast_failover);
    cluster.put("a", "1").await;
    cluster.converged().await;
    let leader = cluster.leader().await;
    (cluster, leader)
}

/// Cuts `old` off, and checks that it serves no lease read once its successor has written.
async fn replace_and_read(cluster: &Cluster, old: &Replica) {
    let term = old.status().term;
    cluster.reset(node_of(old), &followers(cluster, old));
    cluster.leader_after(term).await.propose(support::put("a", "2")).await.unwrap();
    assert!(old.is_leader(), "the old leader does not know of its successor");
    let rounds = &cluster.nodes[&node_of(old)].metrics.read_rounds;
    let before = rounds.get();
    tokio::select! {
        read = old.read(ReadMode::Lease) => assert!(read.is_err(), "a replaced leader served a lease read"),
        () = eventually("a quorum round", || (rounds.get() > before).then_some(())) => {}
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_waived_its_lease_is_replaced_within_it_and_serves_no_stale_read() {
    for nodes in [3, 5] {
        let (cluster, old) = start(nodes, long_lease(), true).await;
        // The waiver outlives the setting.
        set_fast_failover(&cluster, false);
        replace_and_read(&cluster, &old).await;
        assert_eq!(early_elections(&cluster), 1, "only the best of {nodes} voters campaigns");
        cluster.stop_all().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn followers_honour_a_lease_that_only_their_own_setting_would_waive() {
    let (cluster, old) = start(3, stable(), false).await;
    followers(&cluster, &old).iter().for_each(|node| cluster.nodes[node].replica().set_fast_failover(true));
    replace_and_read(&cluster, &old).await;
    assert_eq!(early_elections(&cluster), 1);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_that_still_reaches_the_leader_vetoes_an_early_election() {
    let (cluster, leader) = start(5, long_lease(), true).await;
    let cut = followers(&cluster, &leader).split_off(1);
    cluster.reset(node_of(&leader), &cut);
    for node in &cut {
        let sent = &cluster.nodes[node].metrics.frames_sent;
        let before = sent.get();
        eventually("several polls", || (sent.get() > before + 12).then_some(())).await;
    }
    assert_eq!(early_elections(&cluster), 0);
    assert_eq!(cluster.leader().await.replica(), leader.replica());
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_serves_reads_from_its_lease_again_after_fast_failover_is_turned_off() {
    let (cluster, old) = start(3, stable(), true).await;
    let rounds_of_a_read = async |leader: &Replica| {
        cluster.put("a", "2").await;
        let rounds = &cluster.nodes[&node_of(leader)].metrics.read_rounds;
        let before = rounds.get();
        leader.read(ReadMode::Lease).await.unwrap();
        rounds.get() - before
    };
    assert_eq!(rounds_of_a_read(&old).await, 1);
    let term = old.status().term;
    set_fast_failover(&cluster, false);
    assert_eq!(rounds_of_a_read(&*cluster.leader_after(term).await).await, 0);
    cluster.stop_all().await;
}
