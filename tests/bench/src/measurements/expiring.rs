//! Benchmarks the expiry of a million keys within a minute: time to removal, disk space freed, and concurrent put
//! latency.
//!
//! Not here: whether reads hide expired keys on time (`tests/tests/data/expiry.rs`).

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kv_client::Client;
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::files::files_below;
use kv_tests::wait;

use crate::results::{KV, Results};
use crate::smoke::Size;
use crate::statistics::rounded;

const KEYS: Size<u64> = Size { full: 1_000_000, smoke: 2000 };
const BATCH: u64 = 500;
const BATCHES_AT_ONCE: usize = 8;
/// Long enough for loading to finish before the first key expires.
const LIFE: Size<Duration> = Size { full: Duration::from_secs(60), smoke: Duration::from_secs(4) };
/// The period over which the keys expire.
const WINDOW: Size<Duration> = Size { full: Duration::from_secs(60), smoke: Duration::from_secs(1) };
/// Time for background work after the last key is removed.
const SETTLE: Size<Duration> = Size { full: Duration::from_secs(30), smoke: Duration::from_millis(100) };
/// Concurrent writers.
const PUTS_AT_ONCE: usize = 16;
const MEBIBYTE: f64 = 1024.0 * 1024.0;

/// Runs the benchmark.
pub(crate) async fn measure(lines: &[String]) -> Result<Results> {
    let settings = Settings { lines: lines.to_vec(), ..Settings::default().shards(0) };
    let cluster = Cluster::start(settings).await?;
    let client = cluster.client().await?;
    let begun = Instant::now();
    let loads = (0..KEYS.get() / BATCH).map(|batch| {
        let client = client.clone();
        async move {
            let life = (LIFE.get() + WINDOW.get().mul_f64((batch * BATCH) as f64 / KEYS.get() as f64))
                .saturating_sub(begun.elapsed());
            let keys = batch * BATCH..(batch + 1) * BATCH;
            let value = [b'v'; 128];
            keys.fold(client.batch(), |batch, key| batch.put_for(format!("brief/{key:010}"), value, life)).await
        }
    });
    stream::iter(loads).buffer_unordered(BATCHES_AT_ONCE).try_for_each(|_| async { Ok(()) }).await?;
    ensure!(begun.elapsed() < LIFE.get(), "loading took {:?}, so keys expired before the measurement", begun.elapsed());
    let loaded_mib = mebibytes(&cluster)?;
    let before = puts(&client, begun + LIFE.get()).await?;
    let during = puts(&client, begun + LIFE.get() + WINDOW.get()).await?;
    let ended = Instant::now();
    wait::until("all of them to be removed", Duration::from_secs(600), || async {
        let removed = cluster.counter_total("kv_keys_expired_total").await?;
        ensure!(removed >= KEYS.get(), "{removed} are");
        Ok(())
    })
    .await?;
    let gone_after_seconds = rounded(ended.elapsed().as_secs_f64());
    tokio::time::sleep(SETTLE.get()).await;
    let left_mib = mebibytes(&cluster)?;
    client.close().await;
    cluster.discard().await?;
    let mut results = Results::default();
    results.set_parameter("keys", KEYS.get() as f64);
    results.of("put", "alone").add_percentiles("µs", before)?;
    results.of("put", "keys expire").add_percentiles("µs", during)?;
    results.of("removal", KV).add("time", "s", gone_after_seconds).add("stored before", "MiB", loaded_mib).add(
        "stored afterwards",
        "MiB",
        left_mib,
    );
    Ok(results)
}

/// Writes until the deadline, and returns each put's latency in microseconds.
async fn puts(client: &Client, until: Instant) -> Result<Vec<f64>> {
    let workers = (0..PUTS_AT_ONCE).map(|worker| async move {
        let mut took = Vec::new();
        while Instant::now() < until {
            let begun = Instant::now();
            client.put(format!("kept/{worker}/{}", took.len() % 1000), [b'v'; 128]).await?;
            took.push(begun.elapsed().as_secs_f64() * 1e6);
        }
        Ok::<_, kv_client::Error>(took)
    });
    Ok(futures::future::try_join_all(workers).await?.concat())
}

/// Returns the largest node's data size on disk.
fn mebibytes(cluster: &Cluster) -> Result<f64> {
    let mut most = 0;
    for node in cluster.nodes() {
        let files = files_below(&node.data_dir().join("data"))?;
        // RocksDB may delete files during the listing.
        let bytes = files.iter().filter_map(|file| fs::metadata(file).ok()).map(|file| file.len()).sum();
        most = most.max(bytes);
    }
    Ok(rounded(most as f64 / MEBIBYTE))
}
