//! Tracks the clients on this node that are blocked on keys, as by BLPOP, and wakes them in FIFO order.
//!
//! Clients that compete for the same elements of a key share a wait queue. A change wakes only the first client of each
//! queue. If that client succeeds or leaves, it wakes the next; if it finds nothing, the chain stops. This avoids a
//! thundering herd: one push costs two attempts, however many clients wait.
//!
//! Invariants: after a key changes, one client in each of its queues starts an attempt. That includes a change between
//! a client's first attempt and its joining the queue.
//!
//! Not here: running the attempts (`blocking`); the keys that clients of other nodes block on (`awaited`).

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use futures::{FutureExt as _, StreamExt as _};
use kv_proto::pb::redis::v1::{DatabaseKey, RelayRequest};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::awaited::{ANNOUNCEMENT_TTL, AwaitedKeys, Location, key_hash};
use crate::failure::{Result, error};
use crate::node::Node;

/// A key stays watched this long after its last waiter leaves, because a worker usually returns for the next item.
const WATCH_LINGER: Duration = Duration::from_secs(10);
/// The delay before restarting a watch that has ended.
const WATCH_BACKOFF: Duration = Duration::from_millis(250);
/// The least time between two announcements of all keys with waiters. The most is `WATCH_LINGER` longer.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_secs(5);
const _: () = assert!(ANNOUNCEMENT_INTERVAL.as_secs() + WATCH_LINGER.as_secs() < ANNOUNCEMENT_TTL.as_secs());
/// How long a command waits for blocked clients to take their elements. It is below the timeout of a relay request.
const SERVE_TIMEOUT: Duration = Duration::from_millis(1500);
/// The most keys that one command may block on.
const COMMAND_KEYS_MAX: usize = 1024;
/// The most watched keys on a node. Each needs a task and a stream.
const NODE_KEYS_MAX: usize = 65_536;

/// A database number and a key.
type Key = (u32, Bytes);

/// Its holder is the one reader that checks for idle entries. Tokio's mutex is granted in FIFO order.
type ClaimLock = tokio::sync::Mutex<()>;

pub(crate) struct BlockedClients {
    node: Arc<dyn Node>,
    node_id: OnceLock<u64>,
    awaited: Arc<AwaitedKeys>,
    /// When all watched keys were last announced.
    announced: Mutex<Instant>,
    tasks: TaskTracker,
    stop: CancellationToken,
    /// A logical clock that orders key changes and the starts of waits.
    clock: AtomicU64,
    keys: Mutex<HashMap<Key, WatchedKey>>,
}

struct WatchedKey {
    /// The logical time of the last change.
    changed: u64,
    queues: BTreeMap<Bytes, WaitQueue>,
    /// When a waiter last left.
    left: Instant,
    /// Whether the nodes know that clients block on the key. If not, the next client announces it.
    is_announced: bool,
    /// Signals that a waiter has left or found nothing.
    progress: watch::Sender<()>,
}

impl WatchedKey {
    /// Returns whether the key has waiters, and otherwise lets its announcement lapse.
    fn stays_announced(&mut self) -> bool {
        self.is_announced = !self.queues.is_empty();
        self.is_announced
    }
}

#[derive(Default)]
struct WaitQueue {
    /// The waiters, ordered by ticket.
    waiters: BTreeMap<u64, watch::Sender<()>>,
    turn: Option<u64>,
    /// The logical time at which the last attempt started that ended a chain of wake-ups.
    drained: u64,
    /// The lock of each set of streams and minimum idle time. Only the queue of a client's first key has its lock.
    claim_locks: BTreeMap<(Vec<Key>, i64), Weak<ClaimLock>>,
}

impl WaitQueue {
    fn wake_from(&mut self, first: Bound<u64>) {
        let next = self.waiters.range((first, Bound::Unbounded)).next();
        self.turn = next.map(|(ticket, wakeup)| {
            wakeup.send_replace(());
            *ticket
        });
    }

    fn wake(&mut self) {
        self.wake_from(Bound::Unbounded);
    }

    /// Returns whether the clients that were waiting at a logical time have taken what the key held then.
    fn has_served(&self, time: u64) -> bool {
        self.drained > time || self.waiters.first_key_value().is_none_or(|(ticket, _)| *ticket > time)
    }
}

/// A client's membership in the wait queues of its keys. Dropping it leaves the queues.
pub(crate) struct Waiter {
    waits: Arc<BlockedClients>,
    ticket: u64,
    keys: Vec<Key>,
    queue: Bytes,
    wakeup: watch::Receiver<()>,
    /// The logical time at which the current attempt started.
    attempt: u64,
    /// The hashes of the keys that this client must announce.
    new_keys: Vec<u64>,
}

impl BlockedClients {
    pub(crate) fn new(
        node: Arc<dyn Node>,
        awaited: Arc<AwaitedKeys>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        let (node_id, keys) = Default::default();
        let announced = Mutex::new(Instant::now());
        Self { node, node_id, awaited, announced, tasks, stop, clock: AtomicU64::new(1), keys }
    }

    /// Returns the next logical time. A client must take its ticket before its first attempt.
    pub(crate) fn ticket(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Joins the named wait queue of each key. A client that consumes nothing passes `None` and gets a queue of its
    /// own.
    pub(crate) fn join(
        self: &Arc<Self>,
        ticket: u64,
        database: u32,
        keys: &[Bytes],
        queue: Option<Bytes>,
    ) -> Result<Waiter> {
        let mut all = self.keys.lock();
        if keys.len() > COMMAND_KEYS_MAX {
            return Err(error("ERR a command can block on at most 1024 keys"));
        }
        let keys: Vec<Key> = keys.iter().map(|key| (database, Bytes::copy_from_slice(key))).collect();
        if all.len() >= NODE_KEYS_MAX && !keys.iter().all(|key| all.contains_key(key)) {
            return Err(error("ERR clients are blocked on too many keys on this node"));
        }
        let queue = queue.unwrap_or_else(|| ticket.to_string().into());
        let (waker, wakeup) = watch::channel(());
        let mut new_keys = Vec::new();
        for key in &keys {
            let waited = all.entry(key.clone()).or_insert_with(|| {
                self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(Arc::clone(self).follow(key.clone())));
                WatchedKey {
                    changed: 0,
                    queues: BTreeMap::new(),
                    left: Instant::now(),
                    is_announced: false,
                    progress: watch::Sender::new(()),
                }
            });
            if !std::mem::replace(&mut waited.is_announced, true) {
                new_keys.push(key_hash(database, &key.1));
            }
            let own = waited.queues.entry(queue.clone()).or_default();
            own.waiters.insert(ticket, waker.clone());
            if waited.changed > ticket {
                own.wake();
            }
        }
        Ok(Waiter { waits: Arc::clone(self), ticket, keys, queue, wakeup, attempt: ticket, new_keys })
    }

    /// Wakes the clients that are blocked on these keys, and waits until they have taken what they can. Returns the
    /// hashes of the keys on which no client blocks any longer.
    pub(crate) async fn serve(&self, keys: &[DatabaseKey]) -> Vec<u64> {
        let keys: Vec<Key> = keys.iter().map(|DatabaseKey { database, key }| (*database, key.clone())).collect();
        let began = self.ticket();
        keys.iter().for_each(|key| self.changed(key));
        let served = async {
            for key in &keys {
                while let Some(mut progress) = self.unserved(key, began) {
                    let _ = progress.changed().await;
                }
            }
        };
        let _ = timeout(SERVE_TIMEOUT, served).await;
        let mut all = self.keys.lock();
        let unawaited = keys.iter().filter(|key| !all.get_mut(*key).is_some_and(WatchedKey::stays_announced));
        unawaited.map(|(database, key)| key_hash(*database, key)).collect()
    }

    /// Subscribes to a key's progress, unless its clients have been served since a logical time.
    fn unserved(&self, key: &Key, time: u64) -> Option<watch::Receiver<()>> {
        let all = self.keys.lock();
        let waited = all.get(key).filter(|waited| !waited.queues.values().all(|queue| queue.has_served(time)))?;
        Some(waited.progress.subscribe())
    }

    /// Informs all nodes that clients of this node block on these keys. The calls proceed even if the result is dropped.
    fn announce(self: &Arc<Self>, awaited_keys: Vec<u64>) -> BoxFuture<'static, ()> {
        if awaited_keys.is_empty() {
            return std::future::ready(()).boxed();
        }
        self.awaited.record(Location::Local, &awaited_keys);
        let node_id = *self.node_id.get_or_init(|| self.node.node_info().node);
        let request = RelayRequest { node_id, awaited_keys, ..RelayRequest::default() };
        let node = Arc::clone(&self.node);
        let calls = async move {
            join_all(node.reachable_nodes().into_iter().map(|peer| node.relay(peer, request.clone()))).await;
        };
        self.tasks
            .spawn(self.stop.clone().run_until_cancelled_owned(self.node.contain(calls.boxed())))
            .map(drop)
            .boxed()
    }

    fn renew_announcements(self: &Arc<Self>) {
        let mut announced = self.announced.lock();
        if announced.elapsed() >= ANNOUNCEMENT_INTERVAL {
            *announced = Instant::now();
            let hashes = (self.keys.lock().iter_mut())
                .filter_map(|((database, key), waited)| waited.stays_announced().then(|| key_hash(*database, key)))
                .collect();
            drop(self.announce(hashes));
        }
    }

    /// Returns the number of keys that have waiters.
    pub(crate) fn keys(&self) -> usize {
        self.keys.lock().values().filter(|waited| !waited.queues.is_empty()).count()
    }

    async fn follow(self: Arc<Self>, key: Key) {
        let listen = async {
            loop {
                let waits = Arc::clone(&self);
                let watched = key.clone();
                let watch = async move {
                    let mut changes = waits.node.changes(watched.0, &watched.1);
                    while changes.next().await.is_some() {
                        waits.changed(&watched);
                    }
                };
                self.node.contain(Box::pin(watch)).await;
                sleep(WATCH_BACKOFF).await;
                self.changed(&key);
            }
        };
        let keep = async {
            while let Some(until) = self.kept_until(&key) {
                sleep_until(until).await;
                self.renew_announcements();
            }
        };
        tokio::select! { () = listen => {}, () = keep => {} }
    }

    fn changed(&self, key: &Key) {
        if let Some(waited) = self.keys.lock().get_mut(key) {
            waited.changed = self.ticket();
            waited.queues.values_mut().for_each(WaitQueue::wake);
        }
    }

    /// Returns how long to keep watching a key. If that time has passed, removes the key and returns `None`.
    fn kept_until(&self, key: &Key) -> Option<Instant> {
        let mut all = self.keys.lock();
        let now = Instant::now();
        let until = all.get(key).map(|waited| if waited.queues.is_empty() { waited.left } else { now })? + WATCH_LINGER;
        if until <= now {
            all.remove(key);
        }
        (until > now).then_some(until)
    }
}

impl Waiter {
    /// Announces the keys that this client is the first to block on. Call this once, after joining.
    pub(crate) fn announce(&mut self) -> BoxFuture<'static, ()> {
        self.waits.announce(std::mem::take(&mut self.new_keys))
    }

    /// Returns the lock that this client shares with the readers of its group that would claim the same entries. Each
    /// check for idle entries scans all pending ones, so only the holder of the lock makes it.
    pub(crate) fn claim_lock(&self, min_idle_ms: i64) -> Arc<ClaimLock> {
        let mut all = self.waits.keys.lock();
        let waited = self.keys.first().and_then(|key| all.get_mut(key));
        let Some(queue) = waited.and_then(|waited| waited.queues.get_mut(&self.queue)) else { return Arc::default() };
        queue.claim_locks.retain(|_, lock| lock.strong_count() > 0);
        let shared = queue.claim_locks.entry((self.keys.clone(), min_idle_ms)).or_default();
        let lock = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&lock);
        lock
    }

    /// Waits until this client should retry.
    pub(crate) async fn woken(&mut self) {
        // The queues own the senders, so this fails only if the waiter has no keys.
        if self.wakeup.changed().await.is_err() {
            std::future::pending().await
        }
        self.attempt = self.waits.ticket();
    }

    /// Records that an attempt found nothing. Later waiters would find nothing either, so the next one is woken only if
    /// `was_hindered` reports a failure specific to this client.
    pub(crate) fn rest(&self, was_hindered: bool) {
        let mut all = self.waits.keys.lock();
        // If the waiter was woken again in the meantime, it keeps its turn for the next attempt.
        let keeps_turn = self.wakeup.has_changed().unwrap_or(false);
        for key in &self.keys {
            let Some(waited) = all.get_mut(key) else { continue };
            let Some(queue) = waited.queues.get_mut(&self.queue) else { continue };
            if queue.turn == Some(self.ticket) && !keeps_turn {
                queue.turn = None;
                if was_hindered {
                    queue.wake_from(Bound::Excluded(self.ticket));
                }
            }
            if !was_hindered || queue.turn.is_none() {
                queue.drained = queue.drained.max(self.attempt);
                waited.progress.send_replace(());
            }
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let mut all = self.waits.keys.lock();
        for key in &self.keys {
            let Some(waited) = all.get_mut(key) else { continue };
            let Some(queue) = waited.queues.get_mut(&self.queue) else { continue };
            queue.waiters.remove(&self.ticket);
            if queue.waiters.is_empty() {
                waited.queues.remove(&self.queue);
            } else if queue.turn == Some(self.ticket) {
                queue.wake();
            }
            waited.left = Instant::now();
            waited.progress.send_replace(());
        }
    }
}
