//! Who waits for which keys on this node, and whose turn it is to look.
//!
//! Those who would take the same thing from a key stand in one line. A change gives the turn to the first of each line; one who gets
//! something or leaves hands it on, one who finds nothing ends it. So a push costs two tries, however many wait.
//!
//! Invariants: after a change of a key, somebody of each of its lines begins a try; a change between a try and joining counts too.
//!
//! Not here: trying (blocking).

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::failure::{Result, error};
use crate::node::Node;

/// A key is looked at for so long after its last waiter: a worker comes back for the next job.
const KEPT: Duration = Duration::from_secs(10);
/// Before a stream of changes that has ended is begun again.
const PAUSE: Duration = Duration::from_millis(250);
/// Keys of one command, and of all; each takes a task and a stream.
const KEYS_MAX: (usize, usize) = (1024, 65_536);

/// With its database.
type Key = (u32, Bytes);

pub(crate) struct Waits {
    node: Arc<dyn Node>,
    tasks: TaskTracker,
    stop: CancellationToken,
    /// Orders changes and the beginnings of waits.
    clock: AtomicU64,
    keys: Mutex<HashMap<Key, Waited>>,
}

struct Waited {
    /// By the clock.
    changed: u64,
    lines: BTreeMap<Bytes, Line>,
    /// When somebody left last.
    left: Instant,
}

#[derive(Default)]
struct Line {
    /// By their tickets.
    waiters: BTreeMap<u64, watch::Sender<()>>,
    turn: Option<u64>,
}

impl Line {
    fn wake_from(&mut self, first: Bound<u64>) {
        let next = self.waiters.range((first, Bound::Unbounded)).next();
        self.turn = next.map(|(ticket, bell)| {
            bell.send_replace(());
            *ticket
        });
    }

    fn wake(&mut self) {
        self.wake_from(Bound::Unbounded);
    }
}

/// A place in the lines of some keys, which is left when this is dropped.
pub(crate) struct Waiter {
    waits: Arc<Waits>,
    ticket: u64,
    keys: Vec<Key>,
    line: Bytes,
    bell: watch::Receiver<()>,
}

impl Waits {
    pub(crate) fn new(node: Arc<dyn Node>, tasks: TaskTracker, stop: CancellationToken) -> Self {
        Self { node, tasks, stop, clock: AtomicU64::new(1), keys: Mutex::default() }
    }

    /// To be drawn before the first try.
    pub(crate) fn ticket(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::SeqCst)
    }

    /// Without a `line` it takes nothing away, and stands in one of its own.
    pub(crate) fn join(
        self: &Arc<Self>,
        ticket: u64,
        (database, keys): (u32, &[Bytes]),
        line: Option<Bytes>,
    ) -> Result<Waiter> {
        let mut all = self.keys.lock();
        if keys.len() > KEYS_MAX.0 {
            return Err(error("ERR a command waits for at most 1024 keys"));
        }
        let keys: Vec<Key> = keys.iter().map(|key| (database, Bytes::copy_from_slice(key))).collect();
        if all.len() >= KEYS_MAX.1 && !keys.iter().all(|key| all.contains_key(key)) {
            return Err(error("ERR the clients of this node wait for too many keys"));
        }
        let (line, (ring, bell)) = (line.unwrap_or_else(|| ticket.to_string().into()), watch::channel(()));
        for key in &keys {
            let waited = all.entry(key.clone()).or_insert_with(|| {
                self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(Arc::clone(self).follow(key.clone())));
                Waited { changed: 0, lines: BTreeMap::new(), left: Instant::now() }
            });
            let own = waited.lines.entry(line.clone()).or_default();
            own.waiters.insert(ticket, ring.clone());
            if waited.changed > ticket {
                own.wake();
            }
        }
        Ok(Waiter { waits: Arc::clone(self), ticket, keys, line, bell })
    }

    /// How many keys have waiters.
    pub(crate) fn keys(&self) -> usize {
        self.keys.lock().values().filter(|waited| !waited.lines.is_empty()).count()
    }

    async fn follow(self: Arc<Self>, key: Key) {
        let listen = async {
            loop {
                let (waits, watched) = (Arc::clone(&self), key.clone());
                let watch = async move {
                    let mut changes = waits.node.changes(watched.0, &watched.1);
                    while changes.next().await.is_some() {
                        waits.changed(&watched);
                    }
                };
                self.node.contain(Box::pin(watch)).await;
                sleep(PAUSE).await;
                self.changed(&key);
            }
        };
        let keep = async {
            while let Some(until) = self.kept_until(&key) {
                sleep_until(until).await;
            }
        };
        tokio::select! { () = listen => {}, () = keep => {} }
    }

    fn changed(&self, key: &Key) {
        if let Some(waited) = self.keys.lock().get_mut(key) {
            waited.changed = self.ticket();
            waited.lines.values_mut().for_each(Line::wake);
        }
    }

    /// None once it is forgotten.
    fn kept_until(&self, key: &Key) -> Option<Instant> {
        let (mut all, now) = (self.keys.lock(), Instant::now());
        let until = all.get(key).map(|waited| if waited.lines.is_empty() { waited.left } else { now })? + KEPT;
        if until <= now {
            all.remove(key);
        }
        (until > now).then_some(until)
    }
}

impl Waiter {
    /// Waits for its turn.
    pub(crate) async fn woken(&mut self) {
        // The lines hold the senders, so this fails only without any key.
        if self.bell.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// Its try has found nothing. That holds for those behind it too, unless it `was_hindered` by something of its own.
    pub(crate) fn rest(&self, was_hindered: bool) {
        let mut all = self.waits.keys.lock();
        // Woken again meanwhile, it keeps its turns for the next try.
        if self.bell.has_changed().unwrap_or(false) {
            return;
        }
        for key in &self.keys {
            match all.get_mut(key).and_then(|waited| waited.lines.get_mut(&self.line)) {
                Some(line) if line.turn == Some(self.ticket) && was_hindered => {
                    line.wake_from(Bound::Excluded(self.ticket))
                }
                Some(line) if line.turn == Some(self.ticket) => line.turn = None,
                Some(_) | None => {}
            }
        }
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let mut all = self.waits.keys.lock();
        for key in &self.keys {
            let Some(waited) = all.get_mut(key) else { continue };
            let Some(line) = waited.lines.get_mut(&self.line) else { continue };
            line.waiters.remove(&self.ticket);
            if line.waiters.is_empty() {
                waited.lines.remove(&self.line);
            } else if line.turn == Some(self.ticket) {
                line.wake();
            }
            waited.left = Instant::now();
        }
    }
}
