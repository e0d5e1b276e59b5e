//! A client-side cache of a key prefix, filled from a snapshot and kept current by a watch, like a Kubernetes informer.
//!
//! Invariants: the changes of one request in one shard appear atomically; no key reverts to an older version.
//!
//! Not here: the watch itself (`requests::watch`).

use std::collections::BTreeMap;
use std::ops::Bound;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::future::BoxFuture;
use kv_proto::timestamp::Timestamp;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::data::{Data, Entry};
use crate::error::{Error, Result};
use crate::requests::{Commit, DisconnectedSince, Event, TakeSnapshot, Watch, WatchStream};
use crate::scope::Scope;

/// The pause before the cache reloads after its watch has failed.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// Builds a [`Cached`]. Awaiting the request loads the keys.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// let settings = client.cached().prefix("settings/").await?;
/// let limit = settings.get("settings/limit").map(|entry| entry.value);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "the cache is not loaded until this is awaited"]
pub struct CacheRequest {
    scope: Arc<Scope>,
    prefix: Bytes,
}

impl CacheRequest {
    pub(crate) fn new(scope: &Arc<Scope>) -> Self {
        Self { scope: scope.clone(), prefix: Bytes::new() }
    }

    /// Caches only keys with this prefix, instead of the whole keyspace.
    pub fn prefix(mut self, prefix: impl Into<Data>) -> Self {
        self.prefix = prefix.into().0;
        self
    }

    async fn run(self) -> Result<Cached> {
        let (changes, state) = self.read().await?;
        let state = Arc::new(RwLock::new(state));
        let news = watch::Sender::new(0);
        let stop = CancellationToken::new();
        let changed = news.subscribe();
        let own = Arc::clone(&state);
        let stopped = stop.clone();
        let pool = self.scope.core.clone();
        pool.pool.spawn(async move {
            stopped.run_until_cancelled(self.follow(changes, &own, &news)).await;
        });
        Ok(Cached { state, changed, _following: stop.drop_guard() })
    }

    /// Loads the keys from a snapshot, applies concurrent changes, and returns the watch that continues from there.
    async fn read(&self) -> Result<(WatchStream, CacheState)> {
        let mut changes = Watch::new(&self.scope).prefix(self.prefix.clone()).await?;
        let snapshot = TakeSnapshot::new(&self.scope).await?;
        let scan = snapshot.scan().prefix(self.prefix.clone()).stream();
        let mut scan = pin!(scan.map_ok(|entry| (entry.key.clone(), entry)).try_collect());
        let mut meanwhile = Vec::new();
        let entries = loop {
            tokio::select! {
                entries = &mut scan => break entries?,
                // Read changes during the scan, or they could be compacted before it ends.
                next = changes.try_next() => meanwhile.extend(next?),
            }
        };
        let mut state =
            CacheState { entries, read_at: snapshot.timestamp(), broken: changes.broken(), lost: None, error: None };
        meanwhile.into_iter().for_each(|commit| state.take_in(commit));
        Ok((changes, state))
    }

    async fn follow(self, mut changes: WatchStream, state: &RwLock<CacheState>, news: &watch::Sender<u64>) {
        loop {
            while let Ok(Some(commit)) = changes.try_next().await {
                state.write().take_in(commit);
                news.send_modify(|news| *news += 1);
            }
            // The watch has ended, so changes may be missed.
            state.write().lost.get_or_insert_with(Instant::now);
            changes = loop {
                sleep(RETRY_BACKOFF).await;
                match self.read().await {
                    Ok((changes, read)) => {
                        *state.write() = read;
                        news.send_modify(|news| *news += 1);
                        break changes;
                    }
                    Err(error) if error.is_transient() => {}
                    Err(error) => {
                        if state.write().error.replace(error).is_none() {
                            news.send_modify(|news| *news += 1);
                        }
                    }
                }
            };
        }
    }
}

impl IntoFuture for CacheRequest {
    type Output = Result<Cached>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

type Entries = BTreeMap<Bytes, Entry>;

#[derive(Debug)]
struct CacheState {
    entries: Entries,
    /// The timestamp of the snapshot from which the entries were loaded.
    read_at: Timestamp,
    broken: DisconnectedSince,
    /// When the watch ended, if the cache has not reloaded since.
    lost: Option<Instant>,
    /// Why the keys cannot be read again, if the reason is not temporary.
    error: Option<Error>,
}

impl CacheState {
    /// Applies a commit. Skips old changes, because the watch started before the snapshot.
    fn take_in(&mut self, commit: Commit) {
        let read_at = self.read_at;
        let is_newer = |entries: &Entries, key: &Bytes, version: Timestamp| {
            version > read_at && entries.get(key).is_none_or(|known| known.version < version)
        };
        for event in commit.events {
            match event {
                Event::Put(entry) if is_newer(&self.entries, &entry.key, entry.version) => {
                    self.entries.insert(entry.key.clone(), entry);
                }
                Event::Deleted { key, version } if is_newer(&self.entries, &key, version) => {
                    self.entries.remove(&key);
                }
                Event::Put(_) | Event::Deleted { .. } => {}
            }
        }
    }
}

/// An eventually consistent in-memory copy of keys. It updates itself until dropped, and reloads if its watch fails.
#[derive(Debug)]
pub struct Cached {
    state: Arc<RwLock<CacheState>>,
    changed: watch::Receiver<u64>,
    _following: DropGuard,
}

impl Cached {
    /// Returns the cached entry of a key.
    #[must_use]
    pub fn get(&self, key: impl Into<Data>) -> Option<Entry> {
        self.state.read().entries.get(&key.into().0).cloned()
    }

    /// Returns the entries with this prefix, in key order.
    #[must_use]
    pub fn with_prefix(&self, prefix: impl Into<Data>) -> Vec<Entry> {
        let prefix = prefix.into().0;
        let state = self.state.read();
        let from = state.entries.range::<Bytes, _>((Bound::Included(&prefix), Bound::Unbounded));
        from.take_while(|(key, _)| key.starts_with(&prefix)).map(|(_, entry)| entry.clone()).collect()
    }

    /// Returns the number of cached keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.state.read().entries.len()
    }

    /// Returns whether the cache is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.state.read().entries.is_empty()
    }

    /// Returns how long the cache has been disconnected from the change stream, or `None` while it is connected.
    #[must_use]
    pub fn behind(&self) -> Option<Duration> {
        let state = self.state.read();
        state.lost.map(|since| since.elapsed()).or_else(|| state.broken.elapsed())
    }

    /// Returns why the cache cannot update, unless the cause is an outage: its keyspace or permission is gone, or the
    /// cluster was replaced (`CLUSTER_MISMATCH` or an untrusted certificate), which requires a new client. The cache
    /// keeps its old entries and continues to retry.
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        self.state.read().error.clone()
    }

    /// Waits until something has changed since the last time, or an [error](Self::error) has appeared.
    pub async fn changed(&mut self) {
        // The sender lives as long as the cache.
        let _ = self.changed.changed().await;
    }
}
