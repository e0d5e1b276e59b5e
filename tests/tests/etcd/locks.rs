//! The Lock and Election services.

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use kv_tests::cluster::Cluster;
use kv_tests::wait;
use kv_tier::HANG_TIMEOUT;
use kv_workloads::etcd::election::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use kv_workloads::etcd::lock::{LockRequest, UnlockRequest};
use kv_workloads::etcd::{EtcdClient, ObserveStream, UnaryRequest, pb, revision_of};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::{Code, Status};

use super::support::{STORE, connect, create, one_node, put, range, run};
use super::users::{create_user, fails, log_in};

/// A call in progress, which is canceled when this is dropped.
struct Pending<T>(JoinSet<Result<T, Status>>);

impl<T: 'static> Pending<T> {
    async fn result(mut self) -> Result<Result<T, Status>> {
        Ok(timeout(HANG_TIMEOUT, self.0.join_next()).await?.context("there is no call")??)
    }
}

/// Starts a call, and waits until it has written its key.
async fn enqueue<R: UnaryRequest + 'static>(etcd: &EtcdClient, request: R) -> Result<Pending<R::Response>> {
    let before = revision_of(etcd.call(range("job/")).await?.header);
    let mut call = JoinSet::new();
    let client = etcd.clone();
    call.spawn(async move { client.call(request).await });
    wait::until("the waiter's key", HANG_TIMEOUT, || async {
        ensure!(etcd.call(range("job/")).await?.kvs.iter().any(|kv| kv.mod_revision > before));
        Ok(())
    })
    .await?;
    Ok(Pending(call))
}

fn lock(lease: i64) -> LockRequest {
    LockRequest { name: "job".into(), lease }
}

fn campaign(lease: i64, value: &'static str) -> CampaignRequest {
    CampaignRequest { name: "job".into(), lease, value: value.into() }
}

/// Returns the revision of the release.
async fn unlock(etcd: &EtcdClient, key: impl Into<Bytes>) -> Result<i64> {
    Ok(revision_of(etcd.call(UnlockRequest { key: key.into() }).await?.header))
}

async fn grant(etcd: &EtcdClient, leases: &[i64]) -> Result<()> {
    for &id in leases {
        etcd.call(pb::LeaseGrantRequest { id, ttl: 600 }).await?;
    }
    Ok(())
}

async fn await_queue(etcd: &EtcdClient, expected: &[&str]) -> Result<()> {
    wait::until("the keys of the queue", HANG_TIMEOUT, || async {
        let keys: Vec<_> = etcd.call(range("job/")).await?.kvs.into_iter().map(|kv| kv.key).collect();
        ensure!(keys == expected, "the keys are {keys:?}");
        Ok(())
    })
    .await
}

async fn await_watches(cluster: &Cluster, expected: u64) -> Result<()> {
    wait::until("the number of watches", HANG_TIMEOUT, || async {
        ensure!(cluster.counter_total("kv_etcd_watches").await? == expected);
        Ok(())
    })
    .await
}

async fn expect_leader(observer: &mut ObserveStream, value: &str) -> Result<()> {
    let leader = timeout(HANG_TIMEOUT, observer.receive()).await??.kv.unwrap_or_default();
    ensure!(leader.value == value, "expected {value:?}, not {leader:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_lock_passes_in_order_to_the_waiters_that_remain() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    fails(etcd.call(lock(9)).await, Code::Unknown, "etcdserver: requested lease not found")?;
    grant(&etcd, &[1, 2, 3, 255, -26]).await?;
    // A client library holds the lock.
    etcd.call(put("job/1", 1)).await?;
    let first = enqueue(&etcd, lock(255)).await?;
    let canceled = enqueue(&etcd, lock(2)).await?;
    let disconnected = enqueue(&connect(&cluster, 1).await?, lock(3)).await?;
    let second = enqueue(&etcd, lock(-26)).await?;
    drop((canceled, disconnected));
    wait::until("a lease to expire during its wait", HANG_TIMEOUT, || async {
        let id = etcd.call(pb::LeaseGrantRequest { id: 0, ttl: 2 }).await?.id;
        fails(etcd.call(lock(id)).await, Code::Unknown, "mutex: session is expired")
    })
    .await?;
    await_queue(&etcd, &["job/-1a", "job/1", "job/ff"]).await?;

    let mut owner = Bytes::from("job/1");
    for waiter in [first, second] {
        let released = unlock(&etcd, owner).await?;
        let acquired = waiter.result().await??;
        ensure!(revision_of(acquired.header) == released, "{acquired:?}");
        owner = acquired.key;
    }
    unlock(&etcd, owner).await?;
    await_watches(&cluster, 0).await?;

    let acquired = etcd.call(lock(0)).await?;
    let id = etcd.call(range("job/")).await?.kvs.remove(0).lease;
    ensure!(etcd.call(pb::LeaseTimeToLiveRequest { id, keys: false }).await?.granted_ttl == 60);
    ensure!(etcd.call(lock(id)).await? == acquired, "the owner's second call changed the lock");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canceled_etcd_lock_call_keeps_a_key_that_a_later_call_has_taken_over() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    grant(&etcd, &[1, 2]).await?;
    etcd.call(lock(1)).await?;
    let abandoned = enqueue(&etcd, lock(2)).await?;
    let repeated = enqueue(&etcd, lock(2)).await?;
    await_watches(&cluster, 4).await?;
    let applied = etcd.call(pb::StatusRequest {}).await?.raft_applied_index;
    drop(abandoned);
    wait::until("the withdrawal", HANG_TIMEOUT, || async {
        ensure!(etcd.call(pb::StatusRequest {}).await?.raft_applied_index > applied);
        Ok(())
    })
    .await?;
    let released = unlock(&etcd, "job/1").await?;
    ensure!(repeated.result().await??.key == "job/2");

    // A withdrawal could still be on its way, so a call that need not wait rewrites the key too.
    etcd.call(lock(2)).await?;
    ensure!(etcd.get("job/2").await?.is_some_and(|kv| kv.mod_revision > released));

    // So does a waiter whose key a delayed call has rewritten.
    let overtaken = enqueue(&etcd, campaign(1, "own")).await?;
    etcd.call(put("job/1", 1)).await?;
    let released = unlock(&etcd, "job/2").await?;
    overtaken.result().await??;
    ensure!(etcd.get("job/1").await?.is_some_and(|kv| kv.mod_revision > released && kv.value == "own"));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_etcd_election_reports_each_leader_and_refuses_a_former_one() -> Result<()> {
    let cluster = Cluster::start(one_node()).await?;
    let etcd = create(&cluster, "").await?;
    grant(&etcd, &[1, 2, 3]).await?;
    let current = || etcd.call(LeaderRequest { name: "job".into() });
    fails(current().await, Code::Unknown, "election: no leader")?;
    fails(etcd.call(ResignRequest::default()).await, Code::Unknown, "\"leader\" field must be provided")?;
    let mut observer = etcd.observe("job").await?;
    await_watches(&cluster, 1).await?;
    let leader = etcd.call(campaign(1, "ann")).await?.leader;
    let revoked = enqueue(&etcd, campaign(2, "bob")).await?;
    let successor = enqueue(&etcd, campaign(3, "cy")).await?;
    let proclaim = || etcd.call(ProclaimRequest { leader: leader.clone(), value: "proclaimed".into() });
    proclaim().await?;
    ensure!(etcd.call(campaign(1, "repeated")).await?.leader == leader);
    etcd.call(pb::LeaseRevokeRequest { id: 2 }).await?;
    fails(revoked.result().await?, Code::Unknown, "election: session is expired")?;
    etcd.call(ResignRequest { leader: leader.clone() }).await?;
    successor.result().await??;
    for value in ["ann", "proclaimed", "repeated", "cy"] {
        expect_leader(&mut observer, value).await?;
    }

    etcd.call(pb::LeaseRevokeRequest { id: 3 }).await?;
    etcd.call(campaign(1, "second term")).await?;
    expect_leader(&mut observer, "second term").await?;
    fails(proclaim().await, Code::Unknown, "election: not leader")?;
    etcd.call(ResignRequest { leader }).await?;
    ensure!(current().await?.kv.is_some_and(|kv| kv.value == "second term"));
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_candidates_keep_their_order_through_a_leader_kill_a_compaction_and_a_shutdown() -> Result<()> {
    let mut cluster = Cluster::start(one_node().nodes(3).expect_crashes()).await?;
    create(&cluster, "").await?;
    let mut admin = cluster.admin().await?;
    let shard = admin.first_shard(STORE).await?;
    let killed = usize::try_from(admin.leader(shard).await?)?;
    let stopped = killed % 3 + 1;
    let etcd = connect(&cluster, stopped % 3 + 1).await?;
    grant(&etcd, &[1, 2, 3]).await?;
    etcd.call(campaign(1, "ann")).await?;
    let mut observer = etcd.observe("job").await?;
    expect_leader(&mut observer, "ann").await?;
    let interrupted = enqueue(&connect(&cluster, stopped).await?, campaign(2, "bob")).await?;
    let last = enqueue(&etcd, campaign(3, "cy")).await?;

    cluster.node_mut(killed).kill().await?;
    let write = || wait::until("a write", HANG_TIMEOUT, || async { Ok(etcd.put("other", "v").await?) });
    etcd.call(pb::CompactionRequest { revision: write().await?, physical: false }).await?;
    cluster.restart(killed).await?;
    cluster.node_mut(stopped).stop().await?;
    fails(interrupted.result().await?, Code::Unavailable, "etcdserver: server stopped")?;
    write().await?;
    let repeated = enqueue(&etcd, campaign(2, "bob")).await?;
    for (previous, candidate, value) in [("job/1", repeated, "bob"), ("job/2", last, "cy")] {
        unlock(&etcd, previous).await?;
        candidate.result().await??;
        expect_leader(&mut observer, value).await?;
    }
    cluster.restart(stopped).await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn etcd_locks_and_elections_need_permissions_on_their_name() -> Result<()> {
    const DENIED: &str = "etcdserver: permission denied";

    let cluster = Cluster::start(one_node().secure()).await?;
    let operator = create(&cluster, "").await?;
    create_user(&cluster, "ann", &["read,write:store:job/"]).await?;
    create_user(&cluster, "bob", &["read,write:store:other/"]).await?;
    let ann = log_in(&operator, "ann").await?;
    let bob = log_in(&operator, "bob").await?;
    grant(&ann, &[1, 2]).await?;
    grant(&bob, &[3]).await?;
    let leader = ann.call(campaign(1, "ann")).await?.leader;
    fails(ann.call(lock(3)).await, Code::Unknown, DENIED)?;
    fails(bob.call(lock(3)).await, Code::Unknown, DENIED)?;
    fails(bob.call(UnlockRequest { key: "job/1".into() }).await, Code::Unknown, DENIED)?;
    fails(bob.call(ResignRequest { leader }).await, Code::Unknown, DENIED)?;
    fails(bob.call(LeaderRequest { name: "job".into() }).await, Code::Unknown, DENIED)?;
    fails(bob.observe("job").await?.receive().await, Code::PermissionDenied, DENIED)?;
    drop(enqueue(&ann, lock(2)).await?);
    await_queue(&operator, &["job/1"]).await?;

    let waiter = enqueue(&ann, lock(2)).await?;
    run(&cluster, "role delete ann", 0).await?;
    unlock(&operator, "job/1").await?;
    fails(waiter.result().await?, Code::Unknown, DENIED)?;
    cluster.finish().await
}
