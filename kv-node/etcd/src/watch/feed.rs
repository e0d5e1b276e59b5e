//! The feed: one task that reads all events of a keyspace, and queues them for the streams whose watches match. A
//! second task makes the reads of the backlog, and fills the same queues.
//!
//! Invariants:
//! - the feed never waits for a stream. It detaches a watch whose events do not fit, and says where it must resume;
//! - one lock covers the feed's revision and all queues, so a stream takes its events with the revision they reach.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use kv_memory::{Charge, Class};
use kv_proto::pb::etcd::shard::EventsRequest;
use kv_proto::watch_index::Index;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::backlog::{Backlog, SharedPage, SharedRead};
use super::events::{Batch, EncodedEvent, Read, WatchSpec, memory, read};
use super::queue::{Attachment, AttachmentId, Content, Delivery, Queue, share_charge};
use super::state::Watch;
use crate::error::Error;
use crate::shard::{BACKOFF_MAX, RetryLimits, Shard};

/// The memory for the latest events. Without them, a watch could never join a busy feed, which advances during each of
/// the watch's reads.
const RECENT_BYTES_MAX: usize = 4 << 20;

/// The feed leaves a larger revision to the backlog, which reads only the keys that are watched.
const REVISION_BYTES_MAX: usize = 4 << 20;

/// The latest events are dropped after one to two such periods, so that quiet stores hold little memory.
const RECENT_PERIOD: Duration = Duration::from_secs(5);

/// The contents of a stream's queue.
pub(super) struct Deliveries {
    pub(super) items: Vec<Delivery>,
    pub(super) charge: Charge,
    /// Watches that are still attached have now received all events up to this revision.
    pub(super) revision: i64,
    pub(super) term: u64,
    /// The error that ends the stream after these items.
    pub(super) failure: Option<Error>,
}

#[derive(Default)]
struct FeedState {
    /// The first revision that has not been distributed.
    next: i64,
    term: u64,
    /// Has all events from the revision `recent_start` on.
    recent: VecDeque<Arc<EncodedEvent>>,
    recent_start: i64,
    recent_bytes: usize,
    index: Index,
    attachments: BTreeMap<AttachmentId, Attachment>,
    backlog: Backlog,
    queues: BTreeMap<u64, Queue>,
    /// The streams to wake at the next batch, even if it has no events for them.
    waiting: BTreeSet<u64>,
    last_id: u64,
    /// Why a task has ended.
    failure: Option<Error>,
}

impl FeedState {
    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn distribute(&mut self, batch: Batch, charge: Charge) {
        let batch_charge = share_charge(&batch.events, charge);
        let mut matches: BTreeMap<AttachmentId, Vec<Arc<EncodedEvent>>> = BTreeMap::new();
        for event in &batch.events {
            self.index.find(&event.key, |id| {
                if self.attachments.get(&id).is_some_and(|watch| watch.wants(event)) {
                    matches.entry(id).or_default().push(Arc::clone(event));
                }
            });
        }
        for (id, events) in matches {
            let Some(watch) = self.attachments.get(&id) else { continue };
            let Some(queue) = self.queues.get_mut(&watch.stream) else { continue };
            if !queue.try_push_events(id, watch, events, batch_charge.as_ref()) {
                self.detach(id, |next| Content::Detached { next, is_slow: true });
            }
        }
        self.next = batch.next;
        self.term = batch.term;
        self.remember(batch.events);
        for queue in std::mem::take(&mut self.waiting).iter().filter_map(|stream| self.queues.get(stream)) {
            queue.wake.notify_one();
        }
    }

    fn remember(&mut self, events: Vec<Arc<EncodedEvent>>) {
        self.recent_bytes += memory(&events);
        self.recent.extend(events);
        self.forget_before(0);
    }

    fn charge_recent(&mut self, charge: &mut Charge) {
        if !charge.try_resize(self.recent_bytes) {
            self.forget_before(i64::MAX);
            charge.set(0);
        }
    }

    /// Drops the recent events before a revision, and those beyond the size limit.
    fn forget_before(&mut self, revision: i64) {
        while self
            .recent
            .front()
            .is_some_and(|oldest| oldest.revision < revision || self.recent_bytes > RECENT_BYTES_MAX)
            && let Some(oldest) = self.recent.pop_front()
        {
            self.recent_start = oldest.revision + 1;
            self.recent_bytes -= memory(&[oldest]);
        }
    }

    fn remove(&mut self, id: AttachmentId) -> Option<Attachment> {
        let watch = self.attachments.remove(&id)?;
        self.index.remove(id, &watch.spec.selector());
        Some(watch)
    }

    fn detach(&mut self, id: AttachmentId, content: fn(i64) -> Content) {
        let Some(watch) = self.remove(id) else { return };
        let Some(queue) = self.queues.get_mut(&watch.stream) else { return };
        queue.push(id, &watch, content(watch.start.max(self.next)));
    }

    /// Continues after a gap. The watches read the gap in the backlog, or find that it is released.
    fn skip_to(&mut self, next: i64) {
        while let Some(id) = self.attachments.keys().next().copied() {
            self.detach(id, |next| Content::Detached { next, is_slow: false });
        }
        self.next = next;
        self.recent.clear();
        self.recent_start = next;
        self.recent_bytes = 0;
    }

    fn report_no_leader(&mut self) {
        for queue in self.queues.values_mut().filter(|queue| queue.requires_leader) {
            queue.has_lost_leader = true;
            queue.wake.notify_one();
        }
    }
}

/// A task of the feed. However it ends, its streams end too.
struct FeedTask {
    state: Arc<Mutex<FeedState>>,
    shard: Shard,
}

impl FeedTask {
    async fn follow(self) {
        let all_keys = Bytes::from_static(&[0]);
        let request = EventsRequest {
            key: all_keys.clone(),
            range_end: all_keys,
            prev_kv: true,
            is_continuation: true,
            ..EventsRequest::default()
        };
        let mut period_began = Instant::now();
        let mut period_start = 0;
        let mut recent = self.shard.charge(Class::Watches);
        let failure = loop {
            let start = self.state.lock().next;
            if period_began.elapsed() >= RECENT_PERIOD {
                self.state.lock().forget_before(std::mem::replace(&mut period_start, start));
                period_began = Instant::now();
            }
            self.state.lock().charge_recent(&mut recent);
            let mut charge = self.shard.charge(Class::Responses);
            match read(&self.shard, request.clone(), start, REVISION_BYTES_MAX, &mut charge).await {
                Ok(Read::Events(batch)) => self.state.lock().distribute(batch, charge),
                Ok(Read::Compacted { current, .. }) => self.state.lock().skip_to(current + 1),
                Ok(Read::Large) => self.state.lock().skip_to(start + 1),
                Err(Error::NoLeader) => self.state.lock().report_no_leader(),
                Err(error) if error.is_transient() && error != Error::CutOff => tokio::time::sleep(BACKOFF_MAX).await,
                Err(error) => break error,
            }
        };
        self.state.lock().failure = Some(failure);
    }

    async fn serve_backlog(self) {
        let wake = Arc::clone(&self.state.lock().backlog.wake);
        loop {
            let now = Instant::now();
            let (planned, admission) = {
                let FeedState { backlog, queues, .. } = &mut *self.state.lock();
                (backlog.plan(queues, now), backlog.next_admission(now))
            };
            match (planned, admission) {
                // Boxed, because the backlog is usually empty.
                (Some(planned), _) => Box::pin(self.read_for_backlog(planned)).await,
                (None, Some(admission)) => timeout_at(admission, wake.notified()).await.unwrap_or(()),
                (None, None) => wake.notified().await,
            }
        }
    }

    async fn read_for_backlog(&self, planned: SharedRead) {
        let mut charge = self.shard.charge(Class::Responses);
        let next_readable =
            match read(&self.shard, planned.request.clone(), planned.start, usize::MAX, &mut charge).await {
                Ok(Read::Events(batch)) => {
                    let page = SharedPage::new(planned, batch, charge);
                    let split_key = page.split_key();
                    let FeedState { backlog, queues, recent_start, .. } = &mut *self.state.lock();
                    backlog.distribute(&page, queues, *recent_start);
                    if let Some(key) = split_key {
                        backlog.split_at(key);
                    }
                    return;
                }
                Ok(Read::Compacted { oldest, .. }) => oldest.max(planned.start + 1),
                Ok(Read::Large) => planned.start + 1,
                Err(_) => i64::MAX,
            };
        let FeedState { backlog, queues, .. } = &mut *self.state.lock();
        backlog.reject(&planned, next_readable, queues);
    }
}

impl Drop for FeedTask {
    fn drop(&mut self) {
        let mut state = self.state.lock();
        state.failure.get_or_insert(Error::FeedFailed);
        state.queues.values().for_each(|queue| queue.wake.notify_one());
    }
}

/// A feed, whose tasks stop when the last subscription drops it.
struct Feed {
    state: Arc<Mutex<FeedState>>,
    keyspace_id: u32,
    _stop: DropGuard,
}

impl Feed {
    fn start(shard: &Shard, next: i64) -> Arc<Self> {
        let state = Arc::new(Mutex::new(FeedState { next, recent_start: next, ..FeedState::default() }));
        let limits = RetryLimits { deadline: None, requires_leader: true };
        let task = || FeedTask { state: Arc::clone(&state), shard: Shard { limits, client: 0, ..shard.clone() } };
        let stop = CancellationToken::new();
        shard.node.spawn(stop.clone().run_until_cancelled_owned(task().follow()).map(drop).boxed());
        shard.node.spawn(stop.clone().run_until_cancelled_owned(task().serve_backlog()).map(drop).boxed());
        Arc::new(Self { state, keyspace_id: shard.identity.keyspace_id, _stop: stop.drop_guard() })
    }
}

/// The feed of a keyspace, if it has one.
#[derive(Default)]
pub(super) struct SharedFeed {
    feed: Mutex<Weak<Feed>>,
}

impl SharedFeed {
    /// Gives a stream a queue. If no feed runs, one starts after the revision `current`.
    pub(super) fn subscribe(&self, shard: &Shard, current: i64, wake: Arc<Notify>) -> Subscription {
        let mut shared = self.feed.lock();
        let is_usable =
            |feed: &Arc<Feed>| feed.keyspace_id == shard.identity.keyspace_id && feed.state.lock().failure.is_none();
        let feed = shared.upgrade().filter(is_usable).unwrap_or_else(|| Feed::start(shard, current + 1));
        *shared = Arc::downgrade(&feed);
        let requires_leader = shard.limits.requires_leader;
        let queue = Queue {
            items: Vec::new(),
            charge: shard.charge(Class::Responses),
            wake,
            requires_leader,
            has_lost_leader: false,
        };
        let mut state = feed.state.lock();
        let stream = state.new_id();
        state.queues.insert(stream, queue);
        drop(state);
        Subscription { feed, stream }
    }
}

/// A stream's queue in the feed. The stream's watches must leave before this is dropped.
pub(super) struct Subscription {
    feed: Arc<Feed>,
    stream: u64,
}

impl Subscription {
    /// Attaches a watch that needs the revisions from `start` on, and returns those of its events that the feed has
    /// already passed. Returns `None` if the feed no longer has them, or if they cannot be charged.
    pub(super) fn join(
        &self,
        spec: &Arc<WatchSpec>,
        start: i64,
        charge: &mut Charge,
    ) -> Option<(AttachmentId, Vec<Arc<EncodedEvent>>)> {
        let mut state = self.feed.state.lock();
        if start < state.recent_start {
            return None;
        }
        let passed = state.recent.range(state.recent.partition_point(|event| event.revision < start)..);
        let events: Vec<_> = passed.filter(|event| spec.keys().contains(&event.key)).cloned().collect();
        charge.try_resize(memory(&events)).then_some(())?;
        let id = state.new_id();
        state.index.add(id, &spec.selector());
        state.attachments.insert(id, Attachment { spec: Arc::clone(spec), stream: self.stream, start, is_live: true });
        Some((id, events))
    }

    /// Adds a watch that needs the revisions from `start` on to the backlog. Returns `None` if the feed has those.
    pub(super) fn enter_backlog(&self, watch: &Watch, start: i64, is_new: bool) -> Option<AttachmentId> {
        let mut state = self.feed.state.lock();
        if start >= state.recent_start {
            return None;
        }
        let id = state.new_id();
        let watch = Attachment { spec: Arc::clone(&watch.spec), stream: self.stream, start, is_live: watch.is_live };
        state.backlog.add(id, watch, is_new, Instant::now());
        Some(id)
    }

    /// Removes a watch from the feed or the backlog. Its queued items remain.
    pub(super) fn leave(&self, id: AttachmentId) {
        let mut state = self.feed.state.lock();
        state.remove(id);
        state.backlog.remove(id);
    }

    /// Empties the queue. If the feed has not reached the revision `awaited`, it wakes the stream when it advances.
    pub(super) fn take(&self, awaited: i64) -> Option<Deliveries> {
        let state = &mut *self.feed.state.lock();
        if state.next <= awaited {
            state.waiting.insert(self.stream);
        }
        let queue = state.queues.get_mut(&self.stream)?;
        if queue.is_full() {
            state.backlog.wake.notify_one();
        }
        Some(Deliveries {
            items: std::mem::take(&mut queue.items),
            charge: queue.charge.take(),
            revision: state.next - 1,
            term: state.term,
            failure: state.failure.clone().or(queue.has_lost_leader.then_some(Error::NoLeader)),
        })
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.feed.state.lock().queues.remove(&self.stream);
    }
}
