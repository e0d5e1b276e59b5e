//! A shard's change feed: reads committed changes once and fans them out to the subscribed watches.
//!
//! Invariants: the feed never waits for a subscriber. A subscriber with a full queue is detached and catches up by
//! itself. A watch can subscribe only once it has all changes up to the feed's position.
//!
//! Not here: catching up and delivering to the client (`part`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use kv_proto::slot::Slots;
use kv_proto::timestamp::Timestamp;
use kv_proto::watch_index::{Index, KeySelector};
use kv_raft::data_engine::{Change, ChangeSubscription, Changes, DataEngine, DataError, Gap, ReadView};
use kv_raft::types::LeaderInfo;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::read_limit::ReadLimit;

/// Bytes of changes per read.
const PAGE_BYTES: usize = 256 << 10;

/// Capacity of a subscriber's queue, in batches and in bytes. A single batch may be larger. On overflow the subscriber
/// is detached.
const QUEUE_BATCHES_MAX: usize = 8;
const QUEUE_BYTES_MAX: usize = 128 << 10;

/// Minimum interval between progress notifications while the position advances. They go out in small steps, so that
/// they do not delay changes.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_secs(2);
const PROGRESS_STEP: Duration = Duration::from_millis(20);
const PROGRESS_STEPS: usize = 100;

/// The interval grows by this much per subscriber. Notifying thousands would otherwise cost more than delivering the
/// changes.
const PROGRESS_INTERVAL_PER_WATCH: Duration = Duration::from_millis(10);
const PROGRESS_INTERVAL_MAX: Duration = Duration::from_secs(15);

/// Time after which a feed without subscribers stops.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time without a leader after which a replica may be missing changes, so its watches move to another node.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(3);

/// A batch of changes for one watch.
pub(super) struct ChangeBatch {
    pub(super) changes: Vec<Change>,
    /// The position up to which the watch is complete after this batch.
    pub(super) reached: Timestamp,
}

impl ChangeBatch {
    fn bytes(&self) -> usize {
        self.changes.iter().map(Change::bytes).sum()
    }
}

/// A watch's subscription to a feed.
pub(super) struct Subscription {
    batches: mpsc::Receiver<ChangeBatch>,
    /// The position up to which all matching changes were queued when the subscriber was detached.
    left_at: Arc<AtomicU64>,
    /// Total bytes of the queued batches.
    queued_bytes: Arc<AtomicUsize>,
    id: u64,
    feed: Arc<Feed>,
}

impl Subscription {
    /// Returns all queued batches as one or, once detached, the position from which the watch must catch up.
    pub(super) async fn next(&mut self) -> Result<ChangeBatch, Timestamp> {
        let batch = self.batches.recv().await;
        let mut batch = batch.ok_or_else(|| Timestamp(self.left_at.load(Ordering::Acquire)))?;
        while let Ok(mut next) = self.batches.try_recv() {
            batch.changes.append(&mut next.changes);
            batch.reached = batch.reached.max(next.reached);
        }
        self.queued_bytes.fetch_sub(batch.bytes(), Ordering::Relaxed);
        Ok(batch)
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.feed.state.lock().leave(self.id);
    }
}

struct Subscriber {
    selector: KeySelector,
    /// Restricts the watch to these hash slots.
    slots: Option<Slots>,
    range: KeyRange,
    /// The position up to which the watch had all changes when it subscribed.
    joined_at: Timestamp,
    /// The matching changes of the page that the feed is distributing.
    matched: Vec<Change>,
    batches: mpsc::Sender<ChangeBatch>,
    left_at: Arc<AtomicU64>,
    queued_bytes: Arc<AtomicUsize>,
}

impl Subscriber {
    /// Returns whether the watch needs a change of a user key that its selector matches.
    fn needs(&self, change: &Change, key: &[u8]) -> bool {
        change.position > self.joined_at
            && self.range.contains(&change.key)
            && self.slots.is_none_or(|slots| slots.hold(key))
    }

    /// Queues the matched changes as a batch. Returns false if the queue is full.
    fn queue_matched(&mut self, reached: Timestamp) -> bool {
        let batch = ChangeBatch { changes: std::mem::take(&mut self.matched), reached };
        let bytes = batch.bytes();
        let before = self.queued_bytes.fetch_add(bytes, Ordering::Relaxed);
        (before == 0 || before + bytes <= QUEUE_BYTES_MAX) && self.batches.try_send(batch).is_ok()
    }
}

struct State {
    position: Timestamp,
    range: KeyRange,
    index: Index,
    subscribers: BTreeMap<u64, Subscriber>,
    next: u64,
    /// Since when the feed has had no subscribers.
    empty: Option<Instant>,
    ended: bool,
}

impl State {
    fn leave(&mut self, id: u64) {
        let Some(subscriber) = self.subscribers.remove(&id) else { return };
        self.index.remove(id, &subscriber.selector);
        subscriber.left_at.store(self.position.max(subscriber.joined_at).0, Ordering::Release);
        if self.subscribers.is_empty() {
            self.empty = Some(Instant::now());
        }
    }

    fn all_leave(&mut self) {
        let all: Vec<u64> = self.subscribers.keys().copied().collect();
        all.into_iter().for_each(|id| self.leave(id));
    }

    /// Distributes changes to the matching subscribers, and advances the feed's position.
    fn give(&mut self, layout: Layout, found: Changes) {
        if found.range != self.range {
            let gone = self.subscribers.iter().filter(|(_, subscriber)| !found.range.covers(&subscriber.range));
            let gone: Vec<u64> = gone.map(|(id, _)| *id).collect();
            gone.into_iter().for_each(|id| self.leave(id));
            self.range = found.range;
        }
        let mut concerned = Vec::new();
        for change in found.changes {
            let Some(key) = keys::decode(layout, &change.key) else { continue };
            self.index.find(&key, |id| {
                if let Some(subscriber) = self.subscribers.get_mut(&id)
                    && subscriber.needs(&change, &key)
                {
                    concerned.extend(subscriber.matched.is_empty().then_some(id));
                    subscriber.matched.push(change.clone());
                }
            });
        }
        let reached = found.reached;
        for id in concerned {
            if !self.subscribers.get_mut(&id).is_some_and(|subscriber| subscriber.queue_matched(reached)) {
                self.leave(id);
            }
        }
        self.position = reached;
    }

    /// Returns the interval between rounds of progress notifications.
    fn progress_interval(&self) -> Duration {
        let subscribers = u32::try_from(self.subscribers.len()).unwrap_or(u32::MAX);
        PROGRESS_INTERVAL_PER_WATCH.saturating_mul(subscribers).clamp(PROGRESS_INTERVAL_MIN, PROGRESS_INTERVAL_MAX)
    }

    /// Notifies the next few subscribers of the position. Returns the id at which to continue, if any.
    fn mark(&self, from: u64) -> Option<u64> {
        let mut left = self.subscribers.range(from..);
        for (_, subscriber) in left.by_ref().take(self.subscribers.len() / PROGRESS_STEPS + 1) {
            // A subscriber with a full queue has batches pending, and needs no notification.
            let reached = self.position.max(subscriber.joined_at);
            let _ = subscriber.batches.try_send(ChangeBatch { changes: Vec::new(), reached });
        }
        left.next().map(|(id, _)| *id)
    }
}

/// Distributes the changes of one local replica to its watches.
pub(super) struct Feed {
    follower: ChangeSubscription,
    data: DataEngine,
    layout: Layout,
    state: Mutex<State>,
}

impl Feed {
    pub(super) fn new(data: DataEngine, follower: ChangeSubscription, layout: Layout) -> Self {
        let state = State {
            position: follower.reached(),
            range: KeyRange::all(),
            index: Index::default(),
            subscribers: BTreeMap::new(),
            next: 0,
            empty: Some(Instant::now()),
            ended: false,
        };
        Self { follower, data, layout, state: Mutex::new(state) }
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state.lock().ended
    }

    /// Reads the changes after a position from the change buffer, for a watch that is catching up.
    pub(super) fn after(&self, position: Timestamp, range: &KeyRange) -> Result<Changes, Gap> {
        self.follower.after(position, Some(range), PAGE_BYTES)
    }

    /// Returns a view of the replica's current state, or `None` if the replica is gone. The data stays readable while
    /// the view lives.
    pub(super) fn view(&self) -> Option<ReadView> {
        self.data.view(self.follower.shard()).ok()
    }

    /// Reads changes that are older than the change buffer from disk. Needs retention or a pinned snapshot.
    pub(super) async fn history_after(
        &self,
        position: Timestamp,
        range: &KeyRange,
        limit: &ReadLimit,
    ) -> Result<Changes, Gap> {
        let (view, _cancel_on_drop) = self.view().ok_or(Gap::Ended)?.cancellable();
        let range = range.clone();
        let read = limit.run(move || view.changes_after(position, &range, PAGE_BYTES)).await;
        match read {
            Ok(Ok(changes)) => Ok(changes),
            Ok(Err(DataError::TooOld { oldest, .. })) => Err(Gap::Since(oldest)),
            Ok(Err(_)) | Err(_) => Err(Gap::Ended),
        }
    }

    /// Checks that the changes after a position are still available, and otherwise returns the oldest usable position.
    /// Later reads detect any further loss.
    pub(super) fn knows(&self, position: Timestamp, range: &KeyRange) -> Result<(), Timestamp> {
        let Err(Gap::Since(since)) = self.follower.knows(position, range) else { return Ok(()) };
        match self.view().map(|view| view.journal_complete_since(position)) {
            Some(Err(DataError::TooOld { oldest, .. })) => Err(since.min(oldest)),
            Some(Ok(()) | Err(_)) | None => Ok(()),
        }
    }

    /// Subscribes a watch at a position. Returns `None` if the feed has ended, is ahead of that position, or does not
    /// cover the range.
    pub(super) fn join(
        self: &Arc<Self>,
        selector: &KeySelector,
        slots: Option<Slots>,
        range: &KeyRange,
        position: Timestamp,
    ) -> Option<Subscription> {
        let mut state = self.state.lock();
        if state.ended || position < state.position || !state.range.covers(range) {
            return None;
        }
        let id = state.next;
        state.next += 1;
        let (sender, batches) = mpsc::channel(QUEUE_BATCHES_MAX);
        let left_at = Arc::new(AtomicU64::new(position.0));
        let queued_bytes = Arc::<AtomicUsize>::default();
        let selector = selector.clone();
        let range = range.clone();
        let left = Arc::clone(&left_at);
        state.index.add(id, &selector);
        let own = Arc::clone(&queued_bytes);
        let subscriber = Subscriber {
            selector,
            slots,
            range,
            joined_at: position,
            matched: Vec::new(),
            batches: sender,
            left_at: left,
            queued_bytes: own,
        };
        state.subscribers.insert(id, subscriber);
        state.empty = None;
        Some(Subscription { batches, left_at, queued_bytes, id, feed: Arc::clone(self) })
    }

    /// Runs the feed until the replica is gone or leaderless, the feed is idle, or `stop` is cancelled.
    pub(super) async fn run(&self, mut leader: watch::Receiver<Option<LeaderInfo>>, stop: &CancellationToken) {
        let mut follower = self.follower.clone();
        // The latest round of progress notifications: its position, its start time and the next subscriber.
        let mut marked = follower.reached();
        let mut marked_at = Instant::now();
        let mut next = None;
        let mut stepped_at = marked_at;
        let mut leaderless = None;
        loop {
            let position = self.state.lock().position;
            match follower.after(position, None, PAGE_BYTES) {
                Ok(found) => {
                    let is_more = found.reached > position;
                    self.state.lock().give(self.layout, found);
                    if is_more {
                        tokio::task::yield_now().await;
                        continue;
                    }
                }
                // A burst overflowed the change buffer. Each watch determines by itself whether it missed anything.
                Err(Gap::Since(since)) => {
                    let mut state = self.state.lock();
                    state.all_leave();
                    state.position = since;
                    continue;
                }
                Err(Gap::Ended) => break,
            }
            let now = Instant::now();
            let interval = self.state.lock().progress_interval();
            if next.is_none() && position > marked && now >= marked_at + interval {
                marked = position;
                marked_at = now;
                next = Some(0);
            }
            if let Some(from) = next.filter(|_| now >= stepped_at + PROGRESS_STEP) {
                next = self.state.lock().mark(from);
                stepped_at = now;
            }
            leaderless = leaderless.or(Some(now)).filter(|_| leader.borrow_and_update().is_none());
            if leaderless.is_some_and(|since: Instant| now >= since + LEADERLESS_TIMEOUT) {
                break;
            }
            let empty = self.state.lock().empty;
            if empty.is_some_and(|since| now >= since + IDLE_TIMEOUT) {
                break;
            }
            let mark = (position > marked).then_some(marked_at + interval);
            let mark = next.map(|_| stepped_at + PROGRESS_STEP).or(mark);
            let ends =
                [mark, leaderless.map(|since| since + LEADERLESS_TIMEOUT), empty.map(|since| since + IDLE_TIMEOUT)];
            let wakes = ends.into_iter().flatten().min();
            tokio::select! {
                () = follower.news() => {}
                changed = leader.changed() => if changed.is_err() { break },
                () = sleep_until(wakes.unwrap_or(now)), if wakes.is_some() => {}
                () = stop.cancelled() => break,
            }
        }
    }

    /// Releases all watches, after [`Feed::run`] has ended.
    pub(super) fn end(&self) {
        let mut state = self.state.lock();
        state.ended = true;
        state.all_leave();
    }
}
