//! A leader reserves disk space for a deletion on all replicas, and a replica without that space waits.

use kv_proto::ids::NodeId;
use kv_raft::command::{EncodedCommand, EtcdOperation};
use kv_raft::disk_space::account::{DiskAccount, SMALL_DELETION_BYTES_MAX};
use kv_raft::replica::Replica;

use crate::support::{Cluster, eventually, stable};

const DISK_BYTES: u64 = SMALL_DELETION_BYTES_MAX + 1;

fn deletion() -> EncodedCommand {
    EtcdOperation::LargeDeletion { encoded: &[], generation: 0, disk_bytes: DISK_BYTES }.command()
}

fn account(cluster: &Cluster, node: NodeId) -> &DiskAccount {
    cluster.nodes[&node].context.data().disk()
}

/// Makes a node refuse every claim of [`DISK_BYTES`].
fn fill(cluster: &Cluster, node: NodeId) {
    account(cluster, node).set_free_min(u64::MAX);
}

fn followers(cluster: &Cluster, leader: &Replica) -> Vec<NodeId> {
    cluster.nodes.keys().copied().filter(|node| node.0 != leader.replica().0).collect()
}

async fn await_reserved(cluster: &Cluster, bytes: u64) {
    let is_reserved = || cluster.nodes.keys().all(|node| account(cluster, *node).reserved_bytes() == bytes);
    eventually("all nodes have the expected reservations", || is_reserved().then_some(())).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn space_is_reserved_on_every_replica_until_the_deletion_is_applied_abandoned_or_refused() {
    let cluster = Cluster::start(3, stable()).await;
    cluster.put("a", "1").await;
    cluster.converged().await;
    let leader = cluster.leader().await;
    for is_proposed in [true, false] {
        let promise = leader.reserve_disk(DISK_BYTES).await.unwrap();
        await_reserved(&cluster, DISK_BYTES).await;
        if is_proposed {
            leader.propose(deletion()).await.unwrap();
        }
        drop(promise);
        await_reserved(&cluster, 0).await;
    }
    // The other nodes are asked first, and grant the space.
    fill(&cluster, NodeId(3));
    assert_eq!(leader.reserve_disk(DISK_BYTES).await.err().map(|(node, _)| node), Some(NodeId(3)));
    await_reserved(&cluster, 0).await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_stays_behind_until_it_has_the_space_for_a_large_deletion() {
    let cluster = Cluster::start(3, stable()).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    let node = followers(&cluster, &leader)[0];
    let follower = cluster.nodes[&node].replica();
    fill(&cluster, node);
    cluster.converged().await;
    let before = leader.status().last;
    leader.propose(deletion()).await.unwrap();
    let wait = eventually("the follower waits", || account(&cluster, node).waits().pop()).await;
    assert!(wait.to_string().contains("shard 7"), "{wait}");
    for _ in 0..256 {
        cluster.put("b", "2").await;
    }
    eventually("the follower has its limit of entries", || (follower.status().last >= before + 256).then_some(()))
        .await;
    cluster.put("c", "3").await;
    let status = follower.status();
    assert!(status.applied <= before && status.last < leader.status().last, "{status:?}");
    account(&cluster, node).set_free_min(0);
    cluster.converged().await;
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_replica_with_the_space_for_a_committed_deletion_becomes_the_leader() {
    let cluster = Cluster::start(3, stable()).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    let [full, spacious] = followers(&cluster, &leader)[..] else { panic!("two followers") };
    fill(&cluster, NodeId(leader.replica().0));
    fill(&cluster, full);
    let successor = cluster.nodes[&spacious].replica();
    tokio::select! {
        Ok(reply) = leader.propose(deletion()) => panic!("applied without the space: {reply:?}"),
        () = eventually("the third replica leads", || successor.is_leader().then_some(())) => {}
    }
    cluster.put("b", "2").await;
    assert_eq!(cluster.get("b").await.unwrap(), "2");
    cluster.nodes.keys().for_each(|node| account(&cluster, *node).set_free_min(0));
    cluster.converged().await;
    cluster.stop_all().await;
}
