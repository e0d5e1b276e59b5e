//! A shard's change feed: reads committed changes once and fans them out to the subscribed watches.
//!
//! Invariants: the feed never waits for a subscriber. A subscriber with a full queue is detached and catches up by
//! itself. A watch can subscribe only once it has all changes up to the feed's position.
//!
//! Not here: catching up and delivering to the client (`part`).

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use kv_memory::Charge;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use kv_proto::pb::v1::KeyChange;
use kv_proto::slot::Slots;
use kv_proto::timestamp::Timestamp;
use kv_proto::watch_index::{Index, KeySelector};
use kv_raft::data_engine::{Change, ChangeSubscription, Changes, DataEngine, DataError, Gap, ReadView};
use kv_raft::types::LeaderInfo;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::outbox::{Outbox, Turn};

/// Bytes of changes per read.
pub(super) const PAGE_BYTES: usize = 256 << 10;

/// After this many copies of a page's changes, the feed reserves memory before it makes more, which takes a second search
/// of the index. Otherwise it would copy the page for each of thousands of watches that have no room for it.
const UNRESERVED_COPIES_MAX: usize = 4096;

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
    /// Returns the memory that the changes take until they are sent.
    pub(super) fn memory_bytes(&self) -> usize {
        self.changes.iter().map(memory_bytes).sum()
    }
}

fn memory_bytes(change: &Change) -> usize {
    change.bytes() + size_of::<Change>() + size_of::<KeyChange>()
}

/// The changes that a feed has handed to a watch, and that wait for the watch's turn.
struct Queue {
    batch: ChangeBatch,
    /// Whether the watch has yet to take `batch`, which may be a progress notification without changes.
    has_news: bool,
    /// The position up to which all matching changes were queued when the subscriber was detached.
    left_at: Option<Timestamp>,
    /// Covers `batch`, and the changes that the feed is about to add.
    charge: Charge,
    outbox: Arc<Outbox>,
    waker: Option<Waker>,
}

impl Queue {
    fn try_reserve(&mut self, bytes: usize) -> bool {
        self.outbox.try_queue(&mut self.charge, bytes)
    }

    fn push(&mut self, mut changes: Vec<Change>, reached: Timestamp) {
        if self.batch.changes.is_empty() {
            self.batch.changes = changes;
        } else {
            self.batch.changes.append(&mut changes);
        }
        self.batch.reached = self.batch.reached.max(reached);
        self.has_news = true;
        self.wake();
    }

    fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        let bytes = self.charge.bytes();
        self.outbox.dequeue(&mut self.charge, bytes);
    }
}

/// A watch's subscription to a feed.
pub(super) struct Subscription {
    queue: Arc<Mutex<Queue>>,
    id: u64,
    feed: Arc<Feed>,
}

impl Subscription {
    /// Waits for a batch. Once the watch is detached and has taken all, returns the position from which to catch up.
    pub(super) fn news(&self) -> impl Future<Output = Result<(), Timestamp>> {
        poll_fn(|context| {
            let mut queue = self.queue.lock();
            match queue.left_at {
                _ if queue.has_news => Poll::Ready(Ok(())),
                Some(left_at) => Poll::Ready(Err(left_at)),
                None => {
                    queue.waker = Some(context.waker().clone());
                    Poll::Pending
                }
            }
        })
    }

    /// Takes all queued changes, and moves their memory to a new turn.
    pub(super) fn take(&self, turn: &mut Turn) -> ChangeBatch {
        let queue = &mut *self.queue.lock();
        let batch = ChangeBatch { changes: std::mem::take(&mut queue.batch.changes), reached: queue.batch.reached };
        queue.has_news = false;
        let bytes = batch.memory_bytes();
        turn.charge.set(bytes);
        queue.outbox.dequeue(&mut queue.charge, bytes);
        batch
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
    /// The memory for the matching changes of the page that the feed is distributing.
    matched_bytes: usize,
    /// The copies of those changes.
    matched: Vec<Change>,
    queue: Arc<Mutex<Queue>>,
}

impl Subscriber {
    /// Returns whether the watch needs a change of a user key that its selector matches.
    fn needs(&self, change: &Change, key: &[u8]) -> bool {
        change.position > self.joined_at
            && self.range.contains(&change.key)
            && self.slots.is_none_or(|slots| slots.hold(key))
    }

    /// Queues the matched changes, if any, and the position after them.
    fn queue_matched(&mut self, reached: Timestamp) {
        self.queue.lock().push(std::mem::take(&mut self.matched), reached.max(self.joined_at));
    }
}

struct State {
    position: Timestamp,
    range: KeyRange,
    index: Index,
    subscribers: BTreeMap<u64, Box<Subscriber>>,
    next: u64,
    /// Since when the feed has had no subscribers.
    empty: Option<Instant>,
    ended: bool,
}

impl State {
    fn new(position: Timestamp) -> Self {
        Self {
            position,
            range: KeyRange::all(),
            index: Index::default(),
            subscribers: BTreeMap::new(),
            next: 0,
            empty: Some(Instant::now()),
            ended: false,
        }
    }

    /// Adds a subscriber, and returns its id and its queue.
    fn join(
        &mut self,
        selector: &KeySelector,
        slots: Option<Slots>,
        range: &KeyRange,
        position: Timestamp,
        outbox: &Arc<Outbox>,
        charge: Charge,
    ) -> (u64, Arc<Mutex<Queue>>) {
        let id = self.next;
        self.next += 1;
        let queue = Arc::new(Mutex::new(Queue {
            batch: ChangeBatch { changes: Vec::new(), reached: position },
            has_news: false,
            left_at: None,
            charge,
            outbox: Arc::clone(outbox),
            waker: None,
        }));
        let subscriber = Subscriber {
            selector: selector.clone(),
            slots,
            range: range.clone(),
            joined_at: position,
            matched_bytes: 0,
            matched: Vec::new(),
            queue: Arc::clone(&queue),
        };
        self.index.add(id, selector);
        self.subscribers.insert(id, Box::new(subscriber));
        self.empty = None;
        (id, queue)
    }

    fn leave(&mut self, id: u64) {
        let Some(subscriber) = self.subscribers.remove(&id) else { return };
        self.index.remove(id, &subscriber.selector);
        let mut queue = subscriber.queue.lock();
        queue.left_at = Some(self.position.max(subscriber.joined_at));
        queue.wake();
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
        let mut matches = 0;
        let mut concerned = Vec::new();
        let mut deferred = Vec::new();
        for change in &found.changes {
            let Some(key) = keys::decode(layout, &change.key) else { continue };
            let copies_now = matches < UNRESERVED_COPIES_MAX;
            let matches_before = matches;
            self.for_each_match(change, &key, |id, subscriber| {
                concerned.extend((subscriber.matched_bytes == 0).then_some(id));
                subscriber.matched_bytes += memory_bytes(change);
                subscriber.matched.extend(copies_now.then(|| change.clone()));
                matches += 1;
            });
            deferred.extend((!copies_now && matches > matches_before).then_some((change, key)));
        }
        for id in &concerned {
            let Some(subscriber) = self.subscribers.get_mut(id) else { continue };
            if !subscriber.queue.lock().try_reserve(std::mem::take(&mut subscriber.matched_bytes)) {
                self.leave(*id);
            }
        }
        for (change, key) in deferred {
            self.for_each_match(change, &key, |_, subscriber| subscriber.matched.push(change.clone()));
        }
        for id in &concerned {
            if let Some(subscriber) = self.subscribers.get_mut(id) {
                subscriber.queue_matched(found.reached);
            }
        }
        self.position = found.reached;
    }

    /// Visits the subscribers that need a change of a user key.
    fn for_each_match(&mut self, change: &Change, key: &[u8], mut visit: impl FnMut(u64, &mut Subscriber)) {
        self.index.find(key, |id| {
            if let Some(subscriber) = self.subscribers.get_mut(&id).filter(|subscriber| subscriber.needs(change, key)) {
                visit(id, subscriber);
            }
        });
    }

    /// Returns the interval between rounds of progress notifications.
    fn progress_interval(&self) -> Duration {
        let subscribers = u32::try_from(self.subscribers.len()).unwrap_or(u32::MAX);
        PROGRESS_INTERVAL_PER_WATCH.saturating_mul(subscribers).clamp(PROGRESS_INTERVAL_MIN, PROGRESS_INTERVAL_MAX)
    }

    /// Notifies the next few subscribers of the position. Returns the id at which to continue, if any.
    fn mark(&mut self, from: u64) -> Option<u64> {
        let step = self.subscribers.len() / PROGRESS_STEPS + 1;
        let mut left = self.subscribers.range_mut(from..);
        left.by_ref().take(step).for_each(|(_, subscriber)| subscriber.queue_matched(self.position));
        left.next().map(|(id, _)| *id)
    }
}

/// Distributes the changes of one local replica to its watches.
pub(super) struct Feed {
    follower: ChangeSubscription,
    data: DataEngine,
    layout: Layout,
    state: Mutex<State>,
    is_announced: AtomicBool,
}

impl Feed {
    pub(super) fn new(data: DataEngine, follower: ChangeSubscription, layout: Layout) -> Self {
        let state = State::new(follower.reached());
        Self { follower, data, layout, state: Mutex::new(state), is_announced: AtomicBool::new(false) }
    }

    /// Returns true for the first caller only, which then announces the feed to the shard's leader.
    pub(super) fn take_announcement(&self) -> bool {
        !self.is_announced.swap(true, Ordering::Relaxed)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.state.lock().ended
    }

    /// Returns whether the change buffer reaches back to a position.
    pub(super) fn is_buffered(&self, position: Timestamp, range: &KeyRange) -> bool {
        self.follower.knows(position, range).is_ok()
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
    /// cover the range. `charge` is an empty charge for the queue.
    pub(super) fn join(
        self: &Arc<Self>,
        selector: &KeySelector,
        slots: Option<Slots>,
        range: &KeyRange,
        position: Timestamp,
        outbox: &Arc<Outbox>,
        charge: Charge,
    ) -> Option<Subscription> {
        let mut state = self.state.lock();
        if state.ended || position < state.position || !state.range.covers(range) {
            return None;
        }
        let (id, queue) = state.join(selector, slots, range, position, outbox, charge);
        Some(Subscription { queue, id, feed: Arc::clone(self) })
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kv_memory::{Account, Class, Owner};
    use kv_proto::ids::KeyspaceId;

    use super::*;

    #[test]
    fn a_page_with_many_matches_is_queued_whole_and_in_order_or_not_at_all() {
        let mut state = State::new(Timestamp(0));
        let [roomy, full] = [64 << 20, 0].map(|capacity| {
            let charge = Account::new(capacity).charge(Class::Responses, Owner::default());
            let (outbox, _) = Outbox::new(0, 1);
            state.join(&KeySelector::Prefix(Bytes::new()), None, &KeyRange::all(), Timestamp(0), &outbox, charge).1
        });
        let last = UNRESERVED_COPIES_MAX as u64;
        let key = keys::encode(KeyspaceId(2), Layout::Range, b"key");
        let change = |position| Change { position, key: key.clone(), version: None, commit: position };
        let changes = (1..=last).map(Timestamp).map(change).collect();
        state.give(Layout::Range, Changes { changes, reached: Timestamp(last), range: KeyRange::all() });
        assert!(roomy.lock().batch.changes.iter().map(|change| change.position.0).eq(1..=last));
        assert!(full.lock().batch.changes.is_empty());
        assert_eq!(full.lock().left_at, Some(Timestamp(0)));
    }
}
