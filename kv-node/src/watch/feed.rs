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
use kv_raft::blocking::spawn_blocking;
use kv_raft::data_engine::{Change, Changes, DataEngine, DataError, Follower, Gap, ReadView};
use kv_raft::types::LeaderInfo;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::index::{Index, Which};

/// Bytes of changes per read.
const PAGE_BYTES: usize = 256 << 10;

/// Capacity of a subscriber's queue, in batches and in bytes. A single batch may be larger. On overflow the subscriber
/// is detached.
const UNTAKEN: usize = 8;
const UNTAKEN_BYTES: usize = 128 << 10;

/// Minimum interval between progress notifications while the position advances. They go out in small steps, so that
/// they do not delay changes.
const MARK: Duration = Duration::from_secs(2);
const MARK_STEP: Duration = Duration::from_millis(20);
const MARK_STEPS: usize = 100;

/// The interval grows by this much per subscriber. Notifying thousands would otherwise cost more than delivering the
/// changes.
const MARK_EACH: Duration = Duration::from_millis(10);
const MARK_MAX: Duration = Duration::from_secs(15);

/// Time after which a feed without subscribers stops.
const IDLE: Duration = Duration::from_secs(10);

/// Time without a leader after which a replica may be missing changes, so its watches move to another node.
const LEADERLESS: Duration = Duration::from_secs(3);

/// A batch of changes for one watch.
pub(super) struct Portion {
    pub(super) changes: Vec<Change>,
    /// The position up to which the watch is complete after this batch.
    pub(super) reached: Timestamp,
}

impl Portion {
    fn bytes(&self) -> usize {
        self.changes.iter().map(Change::bytes).sum()
    }
}

/// A watch's subscription to a feed.
pub(super) struct Seat {
    portions: mpsc::Receiver<Portion>,
    /// The position up to which all matching changes were queued when the subscriber was detached.
    left_at: Arc<AtomicU64>,
    /// Total bytes of the queued batches.
    untaken: Arc<AtomicUsize>,
    id: u64,
    feed: Arc<Feed>,
}

impl Seat {
    /// Returns the next batch or, once detached, the position from which the watch must catch up.
    pub(super) async fn next(&mut self) -> Result<Portion, Timestamp> {
        let portion = self.portions.recv().await;
        let portion = portion.ok_or_else(|| Timestamp(self.left_at.load(Ordering::Acquire)))?;
        self.untaken.fetch_sub(portion.bytes(), Ordering::Relaxed);
        Ok(portion)
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        self.feed.state.lock().leave(self.id);
    }
}

struct Member {
    which: Which,
    /// Restricts the watch to these hash slots.
    slots: Option<Slots>,
    range: KeyRange,
    /// The position up to which the watch had all changes when it subscribed.
    joined_at: Timestamp,
    portions: mpsc::Sender<Portion>,
    left_at: Arc<AtomicU64>,
    untaken: Arc<AtomicUsize>,
}

impl Member {
    /// Queues a batch. Returns false if the queue is full.
    fn give(&self, portion: Portion) -> bool {
        let bytes = portion.bytes();
        let before = self.untaken.fetch_add(bytes, Ordering::Relaxed);
        (before == 0 || before + bytes <= UNTAKEN_BYTES) && self.portions.try_send(portion).is_ok()
    }
}

struct State {
    place: Timestamp,
    range: KeyRange,
    index: Index,
    members: BTreeMap<u64, Member>,
    next: u64,
    /// Since when the feed has had no subscribers.
    empty: Option<Instant>,
    ended: bool,
}

impl State {
    fn leave(&mut self, id: u64) {
        let Some(member) = self.members.remove(&id) else { return };
        self.index.remove(id, &member.which);
        member.left_at.store(self.place.max(member.joined_at).0, Ordering::Release);
        if self.members.is_empty() {
            self.empty = Some(Instant::now());
        }
    }

    fn all_leave(&mut self) {
        let all: Vec<u64> = self.members.keys().copied().collect();
        all.into_iter().for_each(|id| self.leave(id));
    }

    /// Distributes changes to the matching subscribers, and advances the feed's position.
    fn give(&mut self, layout: Layout, found: Changes) {
        if found.range != self.range {
            let gone = self.members.iter().filter(|(_, member)| !found.range.covers(&member.range));
            let gone: Vec<u64> = gone.map(|(id, _)| *id).collect();
            gone.into_iter().for_each(|id| self.leave(id));
            self.range = found.range;
        }
        let mut concerned: BTreeMap<u64, Vec<Change>> = BTreeMap::new();
        for change in found.changes {
            let Some(key) = keys::decode(layout, &change.key) else { continue };
            self.index.find(&key, |id| {
                let is_new = |member: &Member| change.place > member.joined_at && member.range.contains(&change.key);
                let is_own = |member: &Member| member.slots.is_none_or(|slots| slots.hold(&key));
                if self.members.get(&id).is_some_and(|member| is_new(member) && is_own(member)) {
                    concerned.entry(id).or_default().push(change.clone());
                }
            });
        }
        let reached = found.reached;
        for (id, changes) in concerned {
            if !self.members.get(&id).is_some_and(|member| member.give(Portion { changes, reached })) {
                self.leave(id);
            }
        }
        self.place = reached;
    }

    /// Returns the interval between rounds of progress notifications.
    fn mark_interval(&self) -> Duration {
        let members = u32::try_from(self.members.len()).unwrap_or(u32::MAX);
        MARK_EACH.saturating_mul(members).clamp(MARK, MARK_MAX)
    }

    /// Notifies the next few subscribers of the position. Returns the id at which to continue, if any.
    fn mark(&self, from: u64) -> Option<u64> {
        let mut left = self.members.range(from..);
        for (_, member) in left.by_ref().take(self.members.len() / MARK_STEPS + 1) {
            // A subscriber with a full queue has batches pending, and needs no notification.
            let reached = self.place.max(member.joined_at);
            let _ = member.portions.try_send(Portion { changes: Vec::new(), reached });
        }
        left.next().map(|(id, _)| *id)
    }
}

/// Distributes the changes of one local replica to its watches.
pub(super) struct Feed {
    follower: Follower,
    data: DataEngine,
    layout: Layout,
    state: Mutex<State>,
}

impl Feed {
    pub(super) fn new((data, follower): (DataEngine, Follower), layout: Layout) -> Self {
        let state = State {
            place: follower.reached(),
            range: KeyRange::all(),
            index: Index::default(),
            members: BTreeMap::new(),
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
    pub(super) fn after(&self, place: Timestamp, range: &KeyRange) -> Result<Changes, Gap> {
        self.follower.after(place, Some(range), PAGE_BYTES)
    }

    /// Returns a view of the replica's current state, or `None` if the replica is gone. The data stays readable while
    /// the view lives.
    pub(super) fn view(&self) -> Option<ReadView> {
        self.data.view(self.follower.shard()).ok()
    }

    /// Reads changes that are older than the change buffer from disk. Works only in keyspaces that keep history.
    pub(super) async fn noted_after(&self, place: Timestamp, range: &KeyRange) -> Result<Changes, Gap> {
        let Some(view) = self.view() else { return Err(Gap::Ended) };
        let range = range.clone();
        let read = spawn_blocking(move || view.changes_after(place, &range, PAGE_BYTES)).await;
        match read {
            Ok(Ok(changes)) => Ok(changes),
            Ok(Err(DataError::TooOld { oldest, .. })) => Err(Gap::Since(oldest)),
            Ok(Err(_)) | Err(_) => Err(Gap::Ended),
        }
    }

    /// Checks that the changes after a position are still available, and otherwise returns the oldest usable position.
    /// Later reads detect any further loss.
    pub(super) fn knows(&self, place: Timestamp, range: &KeyRange) -> Result<(), Timestamp> {
        let Err(Gap::Since(since)) = self.follower.knows(place, range) else { return Ok(()) };
        match self.view().map(|view| view.noted_since(place)) {
            Some(Err(DataError::TooOld { oldest, .. })) => Err(since.min(oldest)),
            Some(Ok(()) | Err(_)) | None => Ok(()),
        }
    }

    /// Subscribes a watch at a position. Returns `None` if the feed has ended, is ahead of that position, or does not
    /// cover the range.
    pub(super) fn join(
        self: &Arc<Self>,
        which: &Which,
        slots: Option<Slots>,
        range: &KeyRange,
        place: Timestamp,
    ) -> Option<Seat> {
        let mut state = self.state.lock();
        if state.ended || place < state.place || !state.range.covers(range) {
            return None;
        }
        let id = state.next;
        state.next += 1;
        let (sender, portions) = mpsc::channel(UNTAKEN);
        let left_at = Arc::new(AtomicU64::new(place.0));
        let untaken = Arc::<AtomicUsize>::default();
        let which = which.clone();
        let range = range.clone();
        let left = Arc::clone(&left_at);
        state.index.add(id, &which);
        let own = Arc::clone(&untaken);
        let member = Member { which, slots, range, joined_at: place, portions: sender, left_at: left, untaken: own };
        state.members.insert(id, member);
        state.empty = None;
        Some(Seat { portions, left_at, untaken, id, feed: Arc::clone(self) })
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
            let place = self.state.lock().place;
            match follower.after(place, None, PAGE_BYTES) {
                Ok(found) => {
                    let is_more = found.reached > place;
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
                    state.place = since;
                    continue;
                }
                Err(Gap::Ended) => break,
            }
            let now = Instant::now();
            let interval = self.state.lock().mark_interval();
            if next.is_none() && place > marked && now >= marked_at + interval {
                marked = place;
                marked_at = now;
                next = Some(0);
            }
            if let Some(from) = next.filter(|_| now >= stepped_at + MARK_STEP) {
                next = self.state.lock().mark(from);
                stepped_at = now;
            }
            leaderless = leaderless.or(Some(now)).filter(|_| leader.borrow_and_update().is_none());
            if leaderless.is_some_and(|since: Instant| now >= since + LEADERLESS) {
                break;
            }
            let empty = self.state.lock().empty;
            if empty.is_some_and(|since| now >= since + IDLE) {
                break;
            }
            let mark = (place > marked).then_some(marked_at + interval);
            let mark = next.map(|_| stepped_at + MARK_STEP).or(mark);
            let ends = [mark, leaderless.map(|since| since + LEADERLESS), empty.map(|since| since + IDLE)];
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
