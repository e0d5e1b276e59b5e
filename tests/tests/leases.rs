//! Keys live as long as their lease, which ends neither early nor late: not by a new leader, nor by an outage.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_client::Client;
use kv_tests::cluster::Cluster;
use kv_tests::settings::Settings;
use tokio::time::{Instant, sleep, timeout};

/// Of a lease that is renewed: it outlasts a machine that stands still for seconds.
const TTL: Duration = Duration::from_secs(6);

/// Of one that nobody renews.
const BRIEF: Duration = Duration::from_secs(3);

/// For the cluster to notice: each leader that is elected meanwhile waits for owners to come back.
const NOTICED: Duration = Duration::from_secs(30);

/// Keys that lie in several shards.
const KEYS: usize = 12;

async fn present(client: &Client) -> Result<usize> {
    let found = client.batch_get((0..KEYS).map(|key| format!("service/{key}"))).await?;
    Ok(found.into_iter().flatten().count())
}

async fn gone(client: &Client) -> Result<Duration> {
    let begun = Instant::now();
    let all = async {
        while present(client).await? > 0 {
            sleep(Duration::from_millis(50)).await;
        }
        Ok::<_, anyhow::Error>(())
    };
    timeout(NOTICED, all).await.context("the keys outlive their lease")??;
    Ok(begun.elapsed())
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_of_several_shards_live_as_long_as_their_lease() -> Result<()> {
    let mut cluster = Cluster::start(Settings::default().shards(4)).await?;
    let client = cluster.client().await?;
    let write = async |lease| {
        for key in 0..KEYS {
            client.put(format!("service/{key}"), "here").lease(lease).await?;
        }
        Ok::<_, anyhow::Error>(())
    };

    let kept = client.lease(TTL).owner("test").await?;
    write(kept.id()).await?;
    cluster.node_mut(1).kill().await?;
    // Keys go within a second of their lease.
    sleep(TTL + Duration::from_secs(2)).await;
    ensure!(present(&client).await? == KEYS && kept.is_alive(), "it is renewed, whoever leads");
    let listed = client.keyspace("default").leases().await?;
    ensure!(listed.len() == 1 && listed.iter().all(|one| one.id == kept.id() && one.left <= TTL), "{listed:?}");
    kept.revoke().await?;
    println!("gone {:?} after the lease was revoked", gone(&client).await?);

    let asked = Instant::now();
    let left = client.lease(BRIEF).grant().await?;
    write(left).await?;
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
    timeout(NOTICED, others).await.context("nobody renews it")??;
    sleep(Duration::from_secs(1)).await;
    ensure!(present(&client).await? == 1, "one was written again without it");
    ensure!(client.keyspace("default").renew_lease(left).await?.is_none());
    cluster.start_missing().await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outage_takes_no_more_than_seconds_from_a_lease() -> Result<()> {
    const LONG: Duration = Duration::from_secs(16);
    let mut cluster = Cluster::of_three().await?;
    let client = cluster.client().await?;
    let lease = client.lease(LONG).grant().await?;
    client.put("service/0", "here").lease(lease).await?;
    let kept = client.lease(TTL).await?;
    client.put("kept", "here").lease(&kept).await?;
    for node in 1..=3 {
        cluster.node_mut(node).kill().await?;
    }
    sleep(LONG).await;
    cluster.start_missing().await?;
    cluster.ready().await?;
    let client = cluster.client().await?;
    ensure!(present(&client).await? == 1, "it had no chance to be renewed");
    let listed = client.keyspace("default").leases().await?;
    ensure!(listed.iter().all(|one| one.left < LONG / 2), "its time began anew: {listed:?}");
    println!("gone {:?} after the outage", gone(&client).await?);
    ensure!(kept.is_alive() && client.get("kept").await?.is_some(), "its owner came back in time");
    cluster.finish().await
}
