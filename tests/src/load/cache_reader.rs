//! A client that caches keys of a storm's load, and keeps recording the cache's content.
//!
//! Not here: the checker (`kv_checkers::caches_follow`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use kv_checkers::history::{Cache, Entry};
use kv_client::{Cached, Client};
use kv_tier::limit;
use kv_workloads::calls::entry;
use kv_workloads::recorder::Recorder;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

/// The content is sampled after each change, but at most this often.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(50);
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// From the end of the load deadline the cache equals a scan.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// A running cache reader.
#[derive(Debug)]
pub(crate) struct CacheReader {
    stop: Arc<AtomicBool>,
    task: JoinSet<Result<Cache>>,
}

impl CacheReader {
    /// Starts to cache the keys with this prefix in the default keyspace.
    pub(crate) fn start(client: &Client, prefix: &str, recorder: &Recorder) -> Self {
        let (stop, mut task) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        let (client, stopped) = (client.clone(), Arc::clone(&stop));
        let cache =
            Cache { process: recorder.process(), prefix: prefix.to_owned(), looks: Vec::new(), scanned: Vec::new() };
        task.spawn(async move { sample(&client, cache, &stopped).await });
        Self { stop, task }
    }

    /// Returns the samples. All writers must have stopped.
    pub(crate) async fn finish(mut self) -> Result<Cache> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.join_next().await.context("the cache reader was not started")?.context("the cache reader panicked")?
    }
}

async fn sample(client: &Client, mut cache: Cache, stop: &AtomicBool) -> Result<Cache> {
    let mut cached = loop {
        match client.cached().prefix(&cache.prefix).await {
            Ok(cached) => break cached,
            Err(error) if stop.load(Ordering::Relaxed) => return Err(error.into()),
            Err(_) => sleep(SAMPLE_INTERVAL_MIN).await,
        }
    };
    while !stop.load(Ordering::Relaxed) {
        cache.looks.push(content(&cached));
        let _ = timeout(SAMPLE_INTERVAL_MAX, cached.changed()).await;
        sleep(SAMPLE_INTERVAL_MIN).await;
    }
    let deadline = Instant::now() + limit(CONVERGENCE_TIMEOUT);
    loop {
        cache.scanned = client.scan().prefix(&cache.prefix).stream().map_ok(entry).try_collect().await?;
        cache.scanned.sort_by(|one, other| one.key.cmp(&other.key));
        let last = content(&cached);
        let is_late = Instant::now() >= deadline;
        // After a large clock jump, no snapshot of all shards is possible for a while. The cache may then lag, if it
        // reports that it does.
        if is_late && cached.behind().is_some() && client.snapshot().await.is_err() {
            cache.scanned.clone_from(&last);
        }
        let is_over = last == cache.scanned || is_late;
        cache.looks.push(last);
        if is_over {
            return Ok(cache);
        }
        sleep(SAMPLE_INTERVAL_MIN).await;
    }
}

fn content(cached: &Cached) -> Vec<Entry> {
    cached.with_prefix("").into_iter().map(entry).collect()
}
