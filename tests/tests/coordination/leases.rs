//! Keys live as long as their lease, which ends neither early nor late: not by a new leader, nor by an outage.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::FutureExt as _;
use kv_client::{Client, Lease};
use kv_proto::ids::LeaseId;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::wait;
use kv_tier::{HANG_TIMEOUT, limit};
use tokio::time::{Instant, sleep, timeout};

/// Of a lease that is renewed.
const TTL: Duration = Duration::from_secs(6);

/// Of one that nobody renews.
const BRIEF: Duration = Duration::from_secs(3);

/// Keys are deleted "within about a second" after their lease has ended.
const DELETED_WITHIN: Duration = Duration::from_secs(3);

/// A new leader ends no lease for this long.
const GRACE: Duration = Duration::from_secs(5);

/// The most that an outage takes from a lease.
const OUTAGE_COST: Duration = Duration::from_secs(10);

/// Keys that lie in several shards.
const KEYS: usize = 12;

async fn present(client: &Client) -> Result<usize> {
    let found = client.batch_get((0..KEYS).map(|key| format!("service/{key}"))).await?;
    Ok(found.into_iter().flatten().count())
}

/// Waits until all keys are deleted, which the long tier demands within `promised`.
async fn gone(client: &Client, promised: Duration) -> Result<Duration> {
    let begun = Instant::now();
    let all = async {
        while present(client).await? > 0 {
            sleep(Duration::from_millis(50)).await;
        }
        Ok::<_, anyhow::Error>(())
    };
    timeout(limit(promised), all).await.context("the keys outlive their lease")??;
    Ok(begun.elapsed())
}

async fn write(client: &Client, lease: LeaseId) -> Result<()> {
    for key in 0..KEYS {
        client.put(format!("service/{key}"), "here").lease(lease).await?;
    }
    Ok(())
}

/// Kills node 1 and checks that a renewed lease keeps its keys for longer than its TTL. In the gate, a lease that ended while
/// the machine stalled for a whole renewal interval was not renewed in time, and one with twice the TTL takes its place.
async fn outlive_ttl(cluster: &mut Cluster, client: &Client) -> Result<Lease> {
    let mut ttl = TTL;
    loop {
        let mut answered = Instant::now();
        let kept = client.lease(ttl).owner("test").await?;
        write(client, kept.id()).await?;
        if cluster.node(1).is_started() {
            cluster.node_mut(1).kill().await?;
        }
        // Keys go within a second of their lease.
        let end = Instant::now() + ttl + Duration::from_secs(2);
        let mut longest_stall = Duration::ZERO;
        while answered < end {
            sleep(Duration::from_millis(200)).await;
            client.get(kept.id().key()).await?;
            longest_stall = longest_stall.max(answered.elapsed());
            answered = Instant::now();
        }
        let there = present(client).await?;
        let listed = client.keyspace("default").leases().await?;
        if there == KEYS && kept.is_alive() {
            ensure!(listed.len() == 1 && listed.iter().all(|one| one.id == kept.id() && one.left <= ttl), "{listed:?}");
            return Ok(kept);
        }
        longest_stall = longest_stall.max(answered.elapsed());
        ensure!(
            !kv_tier::is_long() && longest_stall >= ttl / 3,
            "a renewed lease of {ttl:?} keeps {there} of {KEYS} keys; the longest stall was {longest_stall:?}"
        );
        kept.revoke().await?;
        ttl *= 2;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_of_several_shards_live_as_long_as_their_lease() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(4)).await?;
    let client = cluster.client().await?;
    outlive_ttl(&mut cluster, &client).await?.revoke().await?;
    println!("gone {:?} after the lease was revoked", gone(&client, DELETED_WITHIN).await?);

    let asked = Instant::now();
    let left = client.lease(BRIEF).grant().await?;
    write(&client, left).await?;
    client.put("service/0", "for good").await?;
    let others = async {
        loop {
            let there = present(&client).await?;
            ensure!(there == KEYS || asked.elapsed() >= BRIEF, "only {there} are there before its time is over");
            if there <= 1 {
                return Ok(());
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(limit(BRIEF + GRACE + DELETED_WITHIN), others).await.context("nobody renews it")??;
    sleep(Duration::from_secs(1)).await;
    ensure!(present(&client).await? == 1, "one was written again without it");
    ensure!(client.keyspace("default").renew_lease(left).await?.is_none());
    cluster.start_missing().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_takes_no_more_than_seconds_from_a_lease() -> Result<()> {
    const LONG: Duration = Duration::from_secs(16);
    const HOUR: Duration = Duration::from_secs(3600);
    let mut cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;
    let granted = Instant::now();
    let measured = client.lease(HOUR).grant().await?;
    let lease = client.lease(LONG).grant().await?;
    client.put("service/0", "here").lease(lease).await?;
    let kept = client.lease(TTL).await?;
    client.put("kept", "here").lease(&kept).await?;
    cluster.kill_all().await?;
    let up_before = granted.elapsed();
    sleep(LONG).await;
    let restarted = Instant::now();
    let uptime = || up_before + restarted.elapsed();
    // No lease may end within the grace period. On a slow machine the test may look later than that.
    let is_late = || !kv_tier::is_long() && uptime() >= GRACE;
    cluster.start_missing().await?;

    let renewal = async {
        let is_renewed = wait::until("the owner to reach the cluster", HANG_TIMEOUT, || async {
            let is_alive = kept.is_alive();
            ensure!(is_alive || kept.lost().now_or_never().is_some(), "no renewal was answered");
            Ok(is_alive)
        })
        .await?;
        ensure!(is_renewed || is_late(), "a lease ended although its owner came back in time");
        anyhow::Ok(())
    };
    let survival = async {
        cluster.ready().await?;
        let client = cluster.client().await?;
        ensure!(present(&client).await? == 1 || is_late(), "it had no chance to be renewed");
        anyhow::Ok(client)
    };
    let ((), client) = tokio::try_join!(renewal, survival)?;

    let listed = client.keyspace("default").leases().await?;
    let left = listed.iter().find(|one| one.id == measured).context("the lease of an hour has ended")?.left;
    ensure!(left + OUTAGE_COST + uptime() >= HOUR, "{left:?} of an hour are left after {:?} of uptime", uptime());
    ensure!(
        listed.iter().all(|one| one.id == kept.id() || one.left + LONG / 2 < one.ttl),
        "its time began anew: {listed:?}"
    );
    let promised = LONG - OUTAGE_COST + GRACE + DELETED_WITHIN;
    println!("gone {:?} after the outage", gone(&client, promised).await?);
    let is_there = client.get("kept").await?.is_some();
    let is_alive = kept.is_alive();
    ensure!(is_alive || !kv_tier::is_long(), "its owner came back in time");
    ensure!(is_there || !is_alive, "a lease that is alive has lost its key");
    cluster.finish().await
}
