//! The metrics of lock waits, caches and expiry follow the loads that they describe.
//!
//! `metrics_page` checks the list of all metrics.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::open_metrics::Exposition;
use kv_tests::{http, wait};
use kv_tier::HANG_TIMEOUT;

async fn one_node() -> Result<Cluster> {
    Cluster::start(Settings::default().nodes(1).shards(2)).await
}

async fn metric(cluster: &Cluster, name: &str, labels: &[(&str, &str)]) -> Result<f64> {
    let (_, text) = http::get(&cluster.node(1).http_address(), "/metrics").await?;
    Exposition::parse(&text)?.value(name, labels)
}

#[tokio::test(flavor = "multi_thread")]
async fn only_requests_blocked_by_a_transaction_count_as_lock_waits() -> Result<()> {
    let cluster = one_node().await?;
    let client = cluster.client().await?;
    let waits =
        async |waiter: &str| metric(&cluster, "kv_transaction_lock_wait_seconds_count", &[("waiter", waiter)]).await;
    client.put("a", "v").await?;
    client.get("a").await?;
    ensure!((waits("read").await?, waits("write").await?) == (0.0, 0.0));

    // The two keys are in different shards.
    let contend = async |_| {
        client.batch().put("a", "v").put("b", "v").await?;
        client.batch_get(["a", "b"]).await
    };
    wait::until("reads and writes to wait", HANG_TIMEOUT, || async {
        try_join_all((0..4).map(&contend)).await?;
        ensure!(waits("read").await? > 0.0 && waits("write").await? > 0.0);
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wait_for_a_named_lock_is_measured_once() -> Result<()> {
    const HELD: Duration = Duration::from_millis(100);
    let cluster = one_node().await?;
    let client = cluster.client().await?;
    let started = Instant::now();
    // The two locks are in different shards.
    for name in ["a", "b"] {
        let lock = client.lock(name).ttl(HANG_TIMEOUT);
        let first = lock.clone().await?;
        let release = async {
            wait::until("the second claim", HANG_TIMEOUT, || async {
                ensure!(lock.claims().await?.len() == 2);
                Ok(())
            })
            .await?;
            tokio::time::sleep(HELD).await;
            anyhow::Ok(first.release().await?)
        };
        let (_, second) = tokio::try_join!(release, async { anyhow::Ok(lock.clone().await?) })?;
        lock.claims().await?;
        second.release().await?;
    }
    ensure!(metric(&cluster, "kv_named_lock_wait_seconds_count", &[]).await? == 2.0);
    let waited = Duration::from_secs_f64(metric(&cluster, "kv_named_lock_wait_seconds_sum", &[]).await?);
    ensure!((HELD..started.elapsed() + HELD).contains(&waited), "{waited:?}");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn first_reads_miss_the_caches_and_repeated_reads_hit_them() -> Result<()> {
    const KEYS: u32 = 100;
    let mut cluster = one_node().await?;
    let batch = cluster.client().await?.batch();
    (0..KEYS).fold(batch, |batch, number| batch.put(format!("{{a}}{number}"), "v".repeat(1000))).await?;
    cluster.node_mut(1).stop().await?;
    cluster.restart(1).await?;
    let client = cluster.client().await?;
    let lookups = async |cache: &str| {
        let labels = [("cache", cache)];
        let hits = metric(&cluster, "kv_cache_hits_total", &labels).await?;
        anyhow::Ok((hits, metric(&cluster, "kv_cache_misses_total", &labels).await?))
    };
    let read_all = async || {
        for number in 0..KEYS {
            client.get(format!("{{a}}{number}")).await?;
        }
        anyhow::Ok(())
    };
    // The node reads a few keys of its own, but no read counts twice.
    let once_each = f64::from(KEYS)..f64::from(2 * KEYS);

    read_all().await?;
    let (hits, misses) = lookups("row").await?;
    ensure!(hits < once_each.start && once_each.contains(&misses), "row cache: {hits} hits, {misses} misses");
    let (hits, misses) = lookups("block").await?;
    ensure!(hits > misses && misses > 0.0, "block cache: {hits} hits, {misses} misses");

    // A row is not cached if its read overlaps a write of the replica, such as the new leader's first entry. A later
    // read caches it.
    wait::until("all reads to hit the row cache", HANG_TIMEOUT, || async {
        let before = lookups("row").await?;
        read_all().await?;
        let after = lookups("row").await?;
        let (hits, misses) = (after.0 - before.0, after.1 - before.1);
        ensure!(once_each.contains(&hits) && misses < once_each.start, "{hits} hits, {misses} misses");
        Ok(())
    })
    .await?;
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_gets_from_disk_find_their_values_and_count_once_each() -> Result<()> {
    const KEYS: u32 = 1000;
    let mut cluster = one_node().await?;
    let client = cluster.client().await?;
    // The keys are spread over both shards, and every tenth is absent.
    let value = |number: u32| (!number.is_multiple_of(10)).then(|| format!("{number:04}").repeat(500));
    let client = &client;
    let put = |number| value(number).map(|value| async move { client.put(format!("key{number}"), value).await });
    try_join_all((0..KEYS).filter_map(put)).await?;
    cluster.node_mut(1).stop().await?;
    cluster.restart(1).await?;
    let client = &cluster.client().await?;
    let get = |number| async move {
        let found = client.get(format!("key{number}")).await?.map(|entry| entry.value);
        ensure!(found == value(number).map(Into::into), "key {number} has a wrong value");
        Ok(())
    };
    try_join_all((0..KEYS).map(get)).await?;
    let misses = metric(&cluster, "kv_cache_misses_total", &[("cache", "row")]).await?;
    ensure!((f64::from(KEYS)..1.5 * f64::from(KEYS)).contains(&misses), "{misses} misses");
    cluster.finish().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_expiry_backlog_lasts_until_the_expired_keys_are_deleted() -> Result<()> {
    let cluster = one_node().await?;
    let client = cluster.client().await?;
    let backlog = async || metric(&cluster, "kv_expiry_backlog_seconds", &[]).await;
    client.put("later", "v").ttl(Duration::from_secs(3600)).await?;
    ensure!(backlog().await? == 0.0);
    wait::until("a backlog", HANG_TIMEOUT, || async {
        client.put("soon", "v").ttl(Duration::from_millis(1)).await?;
        ensure!(backlog().await? > 0.0);
        Ok(())
    })
    .await?;
    wait::until("the end of the backlog", HANG_TIMEOUT, || async {
        ensure!(backlog().await? == 0.0);
        Ok(())
    })
    .await?;
    cluster.finish().await
}
