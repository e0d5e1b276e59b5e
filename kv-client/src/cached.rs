//! Keys that are kept in memory and follow what becomes of them.
//!
//! Invariants: what one request changed in a shard is seen whole; no key goes back to an older version.
//!
//! Not here: how changes come (requests, watch).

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
use crate::requests::{Broken, Commit, Event, TakeSnapshot, Watch, WatchStream};
use crate::scope::Scope;

/// Before the keys are read again that cannot be followed.
const PAUSE: Duration = Duration::from_secs(1);

/// Keeps keys in memory: awaited it reads them once.
///
/// ```no_run
/// # async fn run(client: kv_client::Client) -> Result<(), kv_client::Error> {
/// let settings = client.cached().prefix("settings/").await?;
/// let limit = settings.get("settings/limit").map(|entry| entry.value);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is kept before this is awaited"]
pub struct CacheRequest {
    scope: Arc<Scope>,
    prefix: Bytes,
}

impl CacheRequest {
    pub(crate) fn new(scope: &Arc<Scope>) -> Self {
        Self { scope: scope.clone(), prefix: Bytes::new() }
    }

    /// Only keys that begin so. Without it all keys of the keyspace.
    pub fn prefix(mut self, prefix: impl Into<Data>) -> Self {
        self.prefix = prefix.into().0;
        self
    }

    async fn run(self) -> Result<Cached> {
        let (changes, kept) = self.read().await?;
        let (kept, news) = (Arc::new(RwLock::new(kept)), watch::Sender::new(0));
        let (stop, changed, own) = (CancellationToken::new(), news.subscribe(), Arc::clone(&kept));
        let stopped = stop.clone();
        let pool = self.scope.core.clone();
        pool.pool.spawn(async move {
            stopped.run_until_cancelled(self.follow(changes, &own, &news)).await;
        });
        Ok(Cached { kept, changed, _following: stop.drop_guard() })
    }

    /// The keys as of one moment, with what came of them since, and what follows.
    async fn read(&self) -> Result<(WatchStream, Kept)> {
        let mut changes = Watch::new(&self.scope).prefix(self.prefix.clone()).await?;
        let snapshot = TakeSnapshot::new(&self.scope).await?;
        let scan = snapshot.scan().prefix(self.prefix.clone()).stream();
        let mut scan = pin!(scan.map_ok(|entry| (entry.key.clone(), entry)).try_collect());
        let mut meanwhile = Vec::new();
        let entries = loop {
            tokio::select! {
                entries = &mut scan => break entries?,
                // Nobody knows them any more if they are not taken now.
                next = changes.try_next() => meanwhile.extend(next?),
            }
        };
        let mut kept =
            Kept { entries, read_at: snapshot.timestamp(), broken: changes.broken(), lost: None, error: None };
        meanwhile.into_iter().for_each(|commit| kept.take_in(commit));
        Ok((changes, kept))
    }

    async fn follow(self, mut changes: WatchStream, kept: &RwLock<Kept>, news: &watch::Sender<u64>) {
        loop {
            while let Ok(Some(commit)) = changes.try_next().await {
                kept.write().take_in(commit);
                news.send_modify(|news| *news += 1);
            }
            // Some of what changed is not known any more.
            kept.write().lost.get_or_insert_with(Instant::now);
            changes = loop {
                sleep(PAUSE).await;
                match self.read().await {
                    Ok((changes, read)) => {
                        *kept.write() = read;
                        news.send_modify(|news| *news += 1);
                        break changes;
                    }
                    Err(error) if error.passes() => {}
                    Err(error) => {
                        if kept.write().error.replace(error).is_none() {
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
struct Kept {
    entries: Entries,
    /// They have all that came up to then.
    read_at: Timestamp,
    broken: Broken,
    /// Since when it is not known what changes.
    lost: Option<Instant>,
    /// Why the keys cannot be read again, if the reason is not temporary.
    error: Option<Error>,
}

impl Kept {
    /// The watch began before the keys were read.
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

/// Keys in memory, each as it was a moment ago. It follows them until it is dropped, and reads them again if it has to.
#[derive(Debug)]
pub struct Cached {
    kept: Arc<RwLock<Kept>>,
    changed: watch::Receiver<u64>,
    _following: DropGuard,
}

impl Cached {
    /// A key, if it is there.
    #[must_use]
    pub fn get(&self, key: impl Into<Data>) -> Option<Entry> {
        self.kept.read().entries.get(&key.into().0).cloned()
    }

    /// All keys that begin so, in their order.
    #[must_use]
    pub fn with_prefix(&self, prefix: impl Into<Data>) -> Vec<Entry> {
        let prefix = prefix.into().0;
        let kept = self.kept.read();
        let from = kept.entries.range::<Bytes, _>((Bound::Included(&prefix), Bound::Unbounded));
        from.take_while(|(key, _)| key.starts_with(&prefix)).map(|(_, entry)| entry.clone()).collect()
    }

    /// How many keys there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.kept.read().entries.len()
    }

    /// Whether there is none.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.kept.read().entries.is_empty()
    }

    /// For how long it has not known what changes, if it does not.
    #[must_use]
    pub fn behind(&self) -> Option<Duration> {
        let kept = self.kept.read();
        kept.lost.map(|since| since.elapsed()).or_else(|| kept.broken.elapsed())
    }

    /// Why the cache cannot follow its keys, if an outage is not the reason: its keyspace or its permission is gone, or another cluster has
    /// replaced the client's (`CLUSTER_MISMATCH`, or an untrusted certificate), which takes a new client. The cache keeps its old entries and continues to retry.
    #[must_use]
    pub fn error(&self) -> Option<Error> {
        self.kept.read().error.clone()
    }

    /// Waits until something has changed since the last time, or an [error](Self::error) has appeared.
    pub async fn changed(&mut self) {
        // It is told of changes for as long as it lives.
        let _ = self.changed.changed().await;
    }
}
