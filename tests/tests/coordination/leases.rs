//! Keys live as long as their lease, and a lease expires neither early nor late, even after a failover or an outage of
//! the whole cluster.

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

/// The TTL of a lease that is renewed.
const TTL: Duration = Duration::from_secs(6);

/// The TTL of a lease that is not renewed.
const SHORT_TTL: Duration = Duration::from_secs(3);

/// Keys are deleted "within about a second" after their lease has ended.
const DELETED_WITHIN: Duration = Duration::from_secs(3);

/// A new leader expires no lease for this long.
const GRACE: Duration = Duration::from_secs(5);

/// The most that an outage takes from the stored remaining time of a lease. The next leader gives it back.
const OUTAGE_COST: Duration = Duration::from_secs(10);

/// Enough keys to span several shards.
const KEYS: usize = 12;

async fn count_keys(client: &Client) -> Result<usize> {
    let found = client.batch_get((0..KEYS).map(|key| format!("service/{key}"))).await?;
    Ok(found.into_iter().flatten().count())
}

/// Waits until all keys are deleted, and returns how long that took. The long tier enforces `deadline`.
async fn await_deleted(client: &Client, deadline: Duration) -> Result<Duration> {
    let begun = Instant::now();
    let all = async {
        while count_keys(client).await? > 0 {
            sleep(Duration::from_millis(50)).await;
        }
        Ok::<_, anyhow::Error>(())
    };
    timeout(limit(deadline), all).await.context("the keys outlive their lease")??;
    Ok(begun.elapsed())
}

async fn write(client: &Client, lease: LeaseId) -> Result<()> {
    for key in 0..KEYS {
        client.put(format!("service/{key}"), "here").lease(lease).await?;
    }
    Ok(())
}

/// Kills node 1 and checks that a renewed lease keeps its keys for longer than its TTL.
///
/// In the gate, the machine may stall for a whole renewal interval, so that the lease expires legitimately. The check
/// is then repeated with twice the TTL.
async fn outlive_ttl(cluster: &mut Cluster, client: &Client) -> Result<Lease> {
    let mut ttl = TTL;
    loop {
        let mut answered = Instant::now();
        let kept = client.lease(ttl).owner("test").await?;
        write(client, kept.id()).await?;
        if cluster.node(1).is_started() {
            cluster.node_mut(1).kill().await?;
        }
        // If the lease expired, its keys would be deleted within a second.
        let end = Instant::now() + ttl + Duration::from_secs(2);
        let mut longest_stall = Duration::ZERO;
        while answered < end {
            sleep(Duration::from_millis(200)).await;
            client.get(kept.id().key()).await?;
            longest_stall = longest_stall.max(answered.elapsed());
            answered = Instant::now();
        }
        let there = count_keys(client).await?;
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
    println!("the keys were deleted {:?} after the lease was revoked", await_deleted(&client, DELETED_WITHIN).await?);

    let requested_at = Instant::now();
    let left = client.lease(SHORT_TTL).grant().await?;
    write(&client, left).await?;
    client.put("service/0", "for good").await?;
    let others = async {
        loop {
            let there = count_keys(&client).await?;
            ensure!(
                there == KEYS || requested_at.elapsed() >= SHORT_TTL,
                "only {there} keys exist before the lease has expired"
            );
            if there <= 1 {
                return Ok(());
            }
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(limit(SHORT_TTL + GRACE + DELETED_WITHIN), others)
        .await
        .context("the keys of an unrenewed lease were not deleted")??;
    sleep(Duration::from_secs(1)).await;
    ensure!(count_keys(&client).await? == 1, "exactly the key that was rewritten without the lease must remain");
    ensure!(client.keyspace("default").renew_lease(left).await?.is_none());
    cluster.start_missing().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_of_all_nodes_neither_ends_nor_resets_a_lease() -> Result<()> {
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
    // No lease may expire within the grace period. On a slow machine, the test may check only after that period.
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
        ensure!(count_keys(&client).await? == 1 || is_late(), "a lease expired before its owner could renew it");
        anyhow::Ok(client)
    };
    let ((), client) = tokio::try_join!(renewal, survival)?;

    let listed = client.keyspace("default").leases().await?;
    let left = listed.iter().find(|one| one.id == measured).context("the lease of an hour has ended")?.left;
    ensure!(left + OUTAGE_COST + uptime() >= HOUR, "{left:?} of an hour are left after {:?} of uptime", uptime());
    ensure!(
        listed.iter().all(|one| one.id == kept.id() || one.left + LONG / 2 < one.ttl),
        "the restart reset a lease's remaining time: {listed:?}"
    );
    let deadline = LONG + DELETED_WITHIN;
    println!("the keys were deleted {:?} after the outage", await_deleted(&client, deadline).await?);
    ensure!(uptime() + Duration::from_secs(1) >= LONG, "a lease of {LONG:?} ended after {:?} of uptime", uptime());
    let is_there = client.get("kept").await?.is_some();
    let is_alive = kept.is_alive();
    ensure!(is_alive || !kv_tier::is_long(), "a lease expired although its owner reconnected in time");
    ensure!(is_there || !is_alive, "a lease that is alive has lost its key");
    cluster.finish().await
}
