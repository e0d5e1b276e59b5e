//! The backlog: the watches of all streams that are behind the feed, and the reads of the journal that they share.
//! No I/O.
//!
//! Most reads start at the oldest revision that any watch needs, so watches that start at different revisions merge
//! into one pass. A read has one key range, which spans its watches. If that brings many events that none of them
//! wants, a *split key* separates the watches from then on: the shard skips a key far faster than it reads its value.
//!
//! Invariants:
//! - no read is made for a watch whose queue is full, and no watch waits for such a watch;
//! - a watch advances only together with queuing its events;
//! - a read that fails or does not fit is left to the streams, which can wait for memory and report errors.
//!
//! Not here: the task that reads, and the lock (`feed`).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_memory::Charge;
use kv_proto::etcd::Selection;
use kv_proto::pb::etcd::shard::EventsRequest;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::events::{Batch, EncodedEvent, WatchSpec, memory};
use super::queue::{Attachment, AttachmentId, Content, Queue, share_charge};

/// New watches start a pass at most this often. A client creates its watches one by one, and each would start its own.
const ADMISSION_INTERVAL: Duration = Duration::from_millis(50);

/// Every Nth read is for the watch that has waited longest, so that a long pass does not hold up later revisions.
const FAIR_READ_PERIOD: u64 = 4;

/// A page of the journal rarely has more revisions, so a watch that starts later does not widen a read.
const PAGE_REVISIONS: i64 = 8192;

/// The cost of looking an event up, in bytes of values.
const EVENT_COST_BYTES: usize = 1 << 10;

/// Unwanted events of this cost take about as long as a second scan of their page.
const SPLIT_COST_BYTES: usize = 256 << 10;

const SPLIT_KEYS_MAX: usize = 64;

/// After this time without a read, the split keys are from watches that have left or stalled.
const SPLIT_KEYS_TTL: Duration = Duration::from_secs(1);

/// The end of a key range, in key order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum RangeEnd<'a> {
    Key { key: &'a [u8], is_inclusive: bool },
    Unbounded,
}

impl<'a> RangeEnd<'a> {
    fn of(keys: Selection<'a>) -> Self {
        match keys.range_end {
            [] => Self::Key { key: keys.key, is_inclusive: true },
            [0] => Self::Unbounded,
            key => Self::Key { key, is_inclusive: false },
        }
    }

    /// Returns the `range_end` of a request.
    fn encode(&self) -> Bytes {
        match *self {
            Self::Key { key, is_inclusive: true } => [key, &[0]].concat().into(),
            Self::Key { key, is_inclusive: false } => Bytes::copy_from_slice(key),
            Self::Unbounded => Bytes::from_static(&[0]),
        }
    }
}

/// One read for several watches.
pub(super) struct SharedRead {
    pub(super) request: EventsRequest,
    pub(super) start: i64,
    /// The watches that the request spans. The read also serves others that it happens to cover.
    members: Vec<Arc<WatchSpec>>,
}

impl SharedRead {
    fn new(start: i64, watches: &[&Attachment]) -> Option<Self> {
        let members: Vec<_> = watches.iter().map(|watch| Arc::clone(&watch.spec)).collect();
        let request = EventsRequest {
            key: Bytes::copy_from_slice(members.iter().map(|spec| spec.keys().key).min()?),
            range_end: members.iter().map(|spec| RangeEnd::of(spec.keys())).max()?.encode(),
            prev_kv: members.iter().any(|spec| spec.prev_kv),
            is_continuation: watches.iter().any(|watch| watch.is_live),
            ..EventsRequest::default()
        };
        Some(Self { request, start, members })
    }

    /// Returns whether the revisions of this read before `next` include the watch's next one, with all that it needs.
    fn covers(&self, watch: &Attachment, next: i64) -> bool {
        let own = Selection::new(&self.request.key, &self.request.range_end);
        let keys = watch.spec.keys();
        (self.start..next).contains(&watch.start)
            && own.key <= keys.key
            && RangeEnd::of(keys) <= RangeEnd::of(own)
            && (self.request.prev_kv || !watch.spec.prev_kv)
            && (self.request.is_continuation || !watch.is_live)
    }
}

/// The result of a shared read, indexed by key.
pub(super) struct SharedPage {
    read: SharedRead,
    /// Each event with its position in the batch, sorted by key.
    events: Vec<(usize, Arc<EncodedEvent>)>,
    next: i64,
    charge: Option<Arc<Charge>>,
}

impl SharedPage {
    pub(super) fn new(read: SharedRead, batch: Batch, charge: Charge) -> Self {
        let charge = share_charge(&batch.events, charge);
        let mut events: Vec<_> = batch.events.into_iter().enumerate().collect();
        events.sort_by(|(_, left), (_, right)| left.key.cmp(&right.key));
        Self { read, events, next: batch.next, charge }
    }

    /// Returns the indexes of the events of these keys.
    fn find(&self, keys: Selection<'_>) -> Range<usize> {
        let start = self.events.partition_point(|(_, event)| *event.key < *keys.key);
        start..self.events.partition_point(|(_, event)| *event.key < *keys.key || keys.contains(&event.key))
    }

    /// Returns those of the found events that a watch needs, in their original order.
    fn events_for(&self, watch: &Attachment, found: Range<usize>) -> Vec<Arc<EncodedEvent>> {
        let found = self.events.get(found).unwrap_or_default().iter();
        let mut events: Vec<_> = found.filter(|(_, event)| watch.wants(event)).collect();
        events.sort_unstable_by_key(|(position, _)| position);
        events.into_iter().map(|(_, event)| Arc::clone(event)).collect()
    }

    /// Returns the median key of the events between the members' ranges, if those cost more than another scan.
    pub(super) fn split_key(&self) -> Option<Box<[u8]>> {
        let mut wanted: Vec<_> = self.read.members.iter().map(|spec| self.find(spec.keys())).collect();
        wanted.sort_unstable_by_key(|range| range.start);
        let mut unwanted = Vec::new();
        let mut end = 0;
        for range in wanted {
            let gap = self.events.get(end..range.start).unwrap_or_default();
            unwanted.extend(gap.iter().map(|(_, event)| Arc::clone(event)));
            end = end.max(range.end);
        }
        let cost = memory(&unwanted) + unwanted.len() * EVENT_COST_BYTES;
        unwanted.get(unwanted.len() / 2).filter(|_| cost >= SPLIT_COST_BYTES).map(|event| event.key.clone())
    }
}

struct Entry {
    watch: Attachment,
    /// No read is made for the watch before this time.
    admission: Instant,
    /// The number of reads when the watch entered or last advanced.
    turn: u64,
}

#[derive(Default)]
pub(super) struct Backlog {
    entries: BTreeMap<AttachmentId, Entry>,
    /// Sorted. Watches share a read only if no split key is between their first keys.
    split_keys: Vec<Box<[u8]>>,
    reads: u64,
    last_read: Option<Instant>,
    /// When the latest new watches are admitted.
    admission: Option<Instant>,
    /// Notified when there may be a new read to make.
    pub(super) wake: Arc<Notify>,
}

impl Backlog {
    /// Adds a watch. If its client has just created it, it may wait for more such watches.
    pub(super) fn add(&mut self, id: AttachmentId, watch: Attachment, is_new: bool, now: Instant) {
        let pending = self.next_admission(now).filter(|_| is_new);
        let admission = pending.unwrap_or_else(|| {
            self.wake.notify_one();
            let next = self.admission.map_or(now, |last| now.max(last + ADMISSION_INTERVAL));
            if is_new { *self.admission.insert(next) } else { now }
        });
        if self.entries.is_empty() || self.last_read.is_some_and(|read| now >= read + SPLIT_KEYS_TTL) {
            self.split_keys.clear();
        }
        self.entries.insert(id, Entry { watch, admission, turn: self.reads });
    }

    pub(super) fn remove(&mut self, id: AttachmentId) {
        self.entries.remove(&id);
    }

    /// Returns the time at which further watches are admitted.
    pub(super) fn next_admission(&self, now: Instant) -> Option<Instant> {
        self.admission.filter(|admission| *admission > now)
    }

    /// Chooses the next read, if any watch is ready for one.
    pub(super) fn plan(&mut self, queues: &BTreeMap<u64, Queue>, now: Instant) -> Option<SharedRead> {
        let has_room = |entry: &Entry| queues.get(&entry.watch.stream).is_some_and(|queue| !queue.is_full());
        let ready = self.entries.values().filter(|entry| entry.admission <= now && has_room(entry));
        let first = if (self.reads + 1).is_multiple_of(FAIR_READ_PERIOD) {
            ready.clone().min_by_key(|entry| (entry.turn, entry.watch.start))?
        } else {
            ready.clone().min_by_key(|entry| (entry.watch.start, entry.turn))?
        };
        self.reads += 1;
        self.last_read = Some(now);
        let group = |watch: &Attachment| self.split_keys.partition_point(|key| **key <= *watch.spec.keys().key);
        let first_group = group(&first.watch);
        let revisions = first.watch.start..first.watch.start.saturating_add(PAGE_REVISIONS);
        let watches = ready.map(|entry| &entry.watch);
        let members = watches.filter(|watch| revisions.contains(&watch.start) && group(watch) == first_group);
        SharedRead::new(revisions.start, &members.collect::<Vec<_>>())
    }

    /// Keeps the watches on either side of a key in separate reads.
    pub(super) fn split_at(&mut self, key: Box<[u8]>) {
        if self.split_keys.len() < SPLIT_KEYS_MAX
            && let Err(index) = self.split_keys.binary_search(&key)
        {
            self.split_keys.insert(index, key);
        }
    }

    /// Queues the events of a page. Detaches the watches that reach `feed_start`, from which they can join the feed.
    pub(super) fn distribute(&mut self, page: &SharedPage, queues: &mut BTreeMap<u64, Queue>, feed_start: i64) {
        let covered = self.entries.iter().filter(|(_, entry)| page.read.covers(&entry.watch, page.next));
        // A queue may lack the room for all its watches, so they take turns.
        let mut turns: Vec<_> = covered.map(|(id, entry)| (entry.turn, *id)).collect();
        turns.sort_unstable();
        for (_, id) in turns {
            let Some(Entry { watch, turn, .. }) = self.entries.get_mut(&id) else { continue };
            let Some(queue) = queues.get_mut(&watch.stream) else { continue };
            let found = page.find(watch.spec.keys());
            if !found.is_empty() && queue.is_full() {
                continue;
            }
            let events = page.events_for(watch, found);
            let last_item = if !events.is_empty() && !queue.try_push_events(id, watch, events, page.charge.as_ref()) {
                Content::Rejected(watch.start)
            } else if page.next >= feed_start {
                Content::Detached { next: page.next, is_slow: false }
            } else {
                watch.start = page.next;
                *turn = self.reads;
                continue;
            };
            queue.push(id, watch, last_item);
            self.entries.remove(&id);
        }
    }

    /// Returns the watches that needed a failed read to their streams, if they start before `next`.
    pub(super) fn reject(&mut self, read: &SharedRead, next: i64, queues: &mut BTreeMap<u64, Queue>) {
        self.entries.retain(|id, Entry { watch, .. }| {
            let is_rejected = read.covers(watch, next);
            if is_rejected && let Some(queue) = queues.get_mut(&watch.stream) {
                queue.push(*id, watch, Content::Rejected(watch.start));
            }
            !is_rejected
        });
    }
}
