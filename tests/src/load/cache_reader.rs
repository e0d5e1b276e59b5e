//! Somebody who keeps keys of a load in memory while faults happen, and looks at them all the time.
//!
//! Not here: the judgement (kv-checkers, caches_follow).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use kv_checkers::history::{Cache, Entry};
use kv_client::{Cached, Client};
use kv_tier::limit;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::clients::caller::listed;
use crate::recorder::Recorder;

/// Between two looks: as soon as something has changed, but not all the time.
const LOOK: Duration = Duration::from_millis(50);
const STILL: Duration = Duration::from_millis(500);
/// From the end of the load until the cache has what a scan finds.
const SAME_WITHIN: Duration = Duration::from_secs(30);

/// See the module.
#[derive(Debug)]
pub struct Cacher {
    stop: Arc<AtomicBool>,
    task: JoinSet<Result<Cache>>,
}

impl Cacher {
    /// Begins, with keys of the default keyspace.
    #[must_use]
    pub fn start(client: &Client, prefix: &str, recorder: &Recorder) -> Self {
        let (stop, mut task) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        let (client, stopped) = (client.clone(), Arc::clone(&stop));
        let cache =
            Cache { process: recorder.process(), prefix: prefix.to_owned(), looks: Vec::new(), scanned: Vec::new() };
        task.spawn(async move { look(&client, cache, &stopped).await });
        Self { stop, task }
    }

    /// What it saw, once nobody writes any more.
    pub async fn finish(mut self) -> Result<Cache> {
        self.stop.store(true, Ordering::Relaxed);
        self.task.join_next().await.context("it was begun")?.context("whoever looks at a cache panicked")?
    }
}

async fn look(client: &Client, mut cache: Cache, stop: &AtomicBool) -> Result<Cache> {
    let mut cached = loop {
        match client.cached().prefix(&cache.prefix).await {
            Ok(cached) => break cached,
            Err(error) if stop.load(Ordering::Relaxed) => return Err(error.into()),
            Err(_) => sleep(LOOK).await,
        }
    };
    while !stop.load(Ordering::Relaxed) {
        cache.looks.push(shown(&cached));
        let _ = timeout(STILL, cached.changed()).await;
        sleep(LOOK).await;
    }
    let until = Instant::now() + limit(SAME_WITHIN);
    loop {
        cache.scanned = client.scan().prefix(&cache.prefix).stream().map_ok(listed).try_collect().await?;
        cache.scanned.sort_by(|one, other| one.key.cmp(&other.key));
        let last = shown(&cached);
        let is_late = Instant::now() >= until;
        // After a wild clock no moment of all shards can be read for a while: then it says that it is behind.
        if is_late && cached.behind().is_some() && client.snapshot().await.is_err() {
            cache.scanned.clone_from(&last);
        }
        let is_over = last == cache.scanned || is_late;
        cache.looks.push(last);
        if is_over {
            return Ok(cache);
        }
        sleep(LOOK).await;
    }
}

fn shown(cached: &Cached) -> Vec<Entry> {
    cached.with_prefix("").into_iter().map(listed).collect()
}
