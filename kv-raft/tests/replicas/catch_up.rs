//! Lagging replicas catch up under a write load, and the leader's log stays bounded meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::support::{Cluster, SHARD, awake, eventually, put, stable};
use kv_proto::ids::{NodeId, ReplicaId};
use kv_raft::replica::{DiskSpace, MembershipError, Replica};
use kv_raft::timing::Timing;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;

/// Writes continuously until it is dropped.
struct Load {
    written: Arc<AtomicU64>,
    _writers: JoinSet<()>,
}

impl Load {
    /// Overwrites a few keys, so that the size of the data stays constant.
    fn start(leader: &Arc<Replica>, value_bytes: usize) -> Self {
        let written = Arc::<AtomicU64>::default();
        let mut writers = JoinSet::new();
        for writer in 0..4 {
            let (leader, written) = (Arc::clone(leader), Arc::clone(&written));
            writers.spawn(async move {
                let value = random(value_bytes, writer);
                loop {
                    leader.propose(put(&format!("written-{writer}"), &value)).await.unwrap();
                    written.fetch_add(1, Ordering::Relaxed);
                }
            });
        }
        Self { written, _writers: writers }
    }

    async fn await_more_writes(&self) {
        let until = self.written.load(Ordering::Relaxed) + 200;
        eventually("more writes", || (self.written.load(Ordering::Relaxed) > until).then_some(())).await;
    }
}

/// Text that compression cannot shrink; each `number` gives a different one.
fn random(bytes: usize, number: u64) -> String {
    let mut random = SmallRng::seed_from_u64(kv_tier::seed().wrapping_add(number));
    (0..bytes).map(|_| char::from(random.random_range(b'0'..=b'z'))).collect()
}

/// Retains very little log and flushes often. Long election timeouts keep the leader in place on a busy machine.
fn short_log() -> Timing {
    let (flush_interval, election_min, election_max) =
        (Duration::from_millis(50), Duration::from_secs(3), Duration::from_secs(4));
    Timing { flush_interval, log_entries_kept: 10, log_bytes_kept: 64 << 10, election_min, election_max, ..awake() }
}

/// Two followers of a leader.
fn followers(leader: &Replica) -> [NodeId; 2] {
    let leader = leader.replica().0;
    [leader % 3 + 1, (leader + 1) % 3 + 1].map(NodeId)
}

fn purged(replica: &Replica) -> u64 {
    replica.status().purged
}

/// The lag of replica `of`, as the leader reports it.
fn lag(leader: &Replica, of: ReplicaId) -> u64 {
    leader.status().followers.iter().find(|follower| follower.replica == of).unwrap().lag
}

/// Regression test: the leader purged its log while a snapshot was in transit, so the receiver needed another snapshot,
/// and never caught up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_snapshot_is_enough_however_much_is_written_during_the_transfer() {
    let mut cluster = Cluster::start(3, Timing { snapshot_bytes_per_second: 1 << 20, ..short_log() }).await;
    for key in 0..24 {
        cluster.put(&format!("data-{key}"), &random(128 << 10, key)).await;
    }
    let leader = cluster.leader().await;
    let [away, _] = followers(&leader);
    let behind = last_index(&leader);
    cluster.kill(away).await;
    let load = Load::start(&leader, 1 << 10);
    eventually("the log to be purged past the follower", || (purged(&leader) > behind).then_some(())).await;
    cluster.restart(away, ReplicaId(away.0)).await;
    let installed = &cluster.nodes[&away].metrics.snapshots_installed;
    // A few of these are worth a purge, also on a machine that is too busy for many small writes.
    let large = random(128 << 10, 0);
    for _ in (0..50).take_while(|_| installed.get() == 0) {
        cluster.put("large", &large).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    eventually("a snapshot", || (installed.get() >= 1).then_some(())).await;
    eventually("the follower to catch up", || (lag(&leader, ReplicaId(away.0)) < 200).then_some(())).await;
    load.await_more_writes().await;
    assert_eq!(installed.get(), 1, "the follower caught up from the log after one snapshot");
    eventually("the retained entries to be purged", || (purged(&leader) + 2_000 > leader.status().last).then_some(()))
        .await;
    drop(load);
    cluster.converged().await;
    drop(leader);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_that_lacks_few_but_large_entries_is_not_promoted() {
    let mut cluster = Cluster::start(3, stable()).await;
    let value = random(1 << 20, 0);
    for _ in 0..8 {
        cluster.put("large", &value).await;
    }
    let leader = cluster.leader().await;
    // The node is alive but has no replica yet, so the learner receives nothing.
    cluster.start_node(NodeId(4)).await;
    let transport = &cluster.nodes[&NodeId(leader.replica().0)].transport;
    eventually("the new node to be seen alive", || transport.alive(NodeId(4)).then_some(())).await;
    leader.add_learner(ReplicaId(4), NodeId(4)).await.unwrap();
    let voters = [1, 2, 3, 4].map(ReplicaId);
    let refused = leader.change_voters(voters.into()).await;
    assert!(matches!(refused, Err(MembershipError::Lagging { .. })), "{refused:?}");

    cluster.start_replica(NodeId(4), ReplicaId(4), None).await;
    eventually("the learner to catch up", || (lag(&leader, ReplicaId(4)) == 0).then_some(())).await;
    leader.change_voters(voters.into()).await.unwrap();
    drop(leader);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_of_an_idle_shard_shrinks_when_the_disk_runs_low() {
    let timing = Timing { log_entries_kept: 1000, log_bytes_kept: 64 << 20, ..short_log() };
    let cluster = Cluster::start(1, timing.clone()).await;
    let value = random(1 << 20, 0);
    for _ in 0..4 {
        cluster.put("large", &value).await;
    }
    let leader = cluster.leader().await;
    eventually("a flush", || (leader.status().durable == leader.status().last).then_some(())).await;
    // Time for the purge to find nothing to do. The test also passes if it takes longer.
    tokio::time::sleep(timing.flush_interval * 4).await;
    assert_eq!(purged(&leader), 0);
    cluster.nodes[&NodeId(1)].context.set_room(DiskSpace::Low);
    eventually("a purge", || (purged(&leader) > 0).then_some(())).await;
    drop(leader);
    cluster.stop_all().await;
}

fn last_index(leader: &Replica) -> u64 {
    leader.status().last
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slow_follower_retains_only_the_log_entries_that_it_lacks() {
    let mut cluster = Cluster::start(3, short_log()).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    let [slow, _] = followers(&leader);
    cluster.move_away(slow, Duration::from_millis(80)).await;
    let load = Load::start(&leader, 8 << 10);
    for _ in 0..3 {
        load.await_more_writes().await;
        let last = leader.status().last;
        eventually("all entries so far to be purged", || (purged(&leader) >= last).then_some(())).await;
    }
    assert_eq!(cluster.nodes[&slow].metrics.snapshots_installed.get(), 0, "the follower caught up from the log");
    drop(load);
    cluster.converged().await;
    drop(leader);
    cluster.stop_all().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_is_too_far_behind_gets_a_snapshot_and_does_not_block_purging() {
    let mut cluster = Cluster::start(3, Timing { log_bytes_held: 0, ..short_log() }).await;
    cluster.put("a", "1").await;
    let leader = cluster.leader().await;
    let [slow, _] = followers(&leader);
    cluster.move_away(slow, Duration::from_millis(250)).await;
    // The leader also purges once a follower has stalled, so a purge alone does not show that it kept to its budget.
    let held_bytes = &cluster.nodes[&NodeId(leader.replica().0)].metrics.log_bytes_held;
    let is_purged = |index: u64| {
        assert_eq!(held_bytes.get(), 0, "the leader retains more log than its budget allows");
        purged(&leader) >= index
    };
    // The partition keeps the follower behind, however long the leader takes to flush and purge.
    cluster.isolate(slow);
    let first_missed = last_index(&leader) + 1;
    let load = Load::start(&leader, 8 << 10);
    eventually("the log to be purged past the follower", || is_purged(first_missed).then_some(())).await;
    cluster.heal();
    let installed = &cluster.nodes[&slow].metrics.snapshots_installed;
    eventually("a snapshot", || (installed.get() >= 1).then_some(())).await;
    let last = leader.status().last;
    eventually("all entries so far to be purged", || is_purged(last).then_some(())).await;
    drop(load);
    cluster.converged().await;
    assert!(cluster.nodes[&slow].context.data().checksum(SHARD).is_ok());
    drop(leader);
    cluster.stop_all().await;
}
