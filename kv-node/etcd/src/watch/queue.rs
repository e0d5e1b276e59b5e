//! A stream's queue, which the feed and the backlog fill. No I/O.
//!
//! Invariants: adding to a queue never waits, and its events are charged to the stream's client.

use std::sync::Arc;

use bytes::Bytes;
use kv_memory::Charge;
use tokio::sync::Notify;

use super::events::{EncodedEvent, WatchSpec, memory};

/// A queue of this size takes no further events.
const QUEUE_BYTES_MAX: usize = 2 << 20;

/// The memory that a watch needs for each event that it shares with others.
const REFERENCE_BYTES: usize = 2 * size_of::<Bytes>();

/// Identifies a watch from when it enters the feed or the backlog until it leaves.
pub(super) type AttachmentId = u64;

/// A watch in the feed or the backlog.
pub(super) struct Attachment {
    pub(super) spec: Arc<WatchSpec>,
    pub(super) stream: u64,
    /// The watch needs no earlier revision.
    pub(super) start: i64,
    /// See [`Watch::is_live`](super::state::Watch::is_live).
    pub(super) is_live: bool,
}

impl Attachment {
    /// Returns whether the watch needs an event of one of its keys.
    pub(super) fn wants(&self, event: &EncodedEvent) -> bool {
        event.revision >= self.start && self.spec.passes_filters(event)
    }
}

/// An item of a stream's queue.
pub(super) struct Delivery {
    pub(super) watch_id: i64,
    pub(super) attachment: AttachmentId,
    pub(super) content: Content,
}

pub(super) enum Content {
    /// Very many events come with the charge for their batch, which their watches share.
    Events(Vec<Arc<EncodedEvent>>, Option<Arc<Charge>>),
    /// The watch has left the feed or the backlog, and must continue at the revision `next`. It `is_slow` if it left
    /// because its queue was full.
    Detached { next: i64, is_slow: bool },
    /// The backlog cannot serve the watch at this revision, so its stream must make the next read.
    Rejected(i64),
}

pub(super) struct Queue {
    pub(super) items: Vec<Delivery>,
    pub(super) charge: Charge,
    pub(super) wake: Arc<Notify>,
    pub(super) requires_leader: bool,
    pub(super) has_lost_leader: bool,
}

/// Charges a batch that exceeds a queue's size once for all its watches, if the memory is free.
pub(super) fn share_charge(events: &[Arc<EncodedEvent>], mut charge: Charge) -> Option<Arc<Charge>> {
    let bytes = memory(events);
    (bytes > QUEUE_BYTES_MAX && charge.try_resize(bytes)).then(move || Arc::new(charge))
}

impl Queue {
    pub(super) fn is_full(&self) -> bool {
        self.charge.bytes() >= QUEUE_BYTES_MAX
    }

    pub(super) fn push(&mut self, id: AttachmentId, watch: &Attachment, content: Content) {
        self.items.push(Delivery { watch_id: watch.spec.id, attachment: id, content });
        self.wake.notify_one();
    }

    /// Returns whether the last queued events are these, for another watch of the same keys.
    fn ends_with(&self, events: &[Arc<EncodedEvent>]) -> bool {
        let last = self.items.iter().rev().find_map(|item| match &item.content {
            Content::Events(queued, _) => Some(queued),
            Content::Detached { .. } | Content::Rejected(_) => None,
        });
        last.is_some_and(|last| last.iter().map(Arc::as_ptr).eq(events.iter().map(Arc::as_ptr)))
    }

    /// Adds a watch's events of one batch. Returns false if the queue is full, or if they cannot be charged.
    pub(super) fn try_push_events(
        &mut self,
        id: AttachmentId,
        watch: &Attachment,
        events: Vec<Arc<EncodedEvent>>,
        batch_charge: Option<&Arc<Charge>>,
    ) -> bool {
        let bytes = memory(&events);
        let shared = batch_charge.filter(|_| bytes > QUEUE_BYTES_MAX).cloned();
        let own_bytes = if self.ends_with(&events) {
            events.len() * REFERENCE_BYTES
        } else if shared.is_some() {
            QUEUE_BYTES_MAX + events.len() * REFERENCE_BYTES
        } else {
            bytes
        };
        let fits = !self.is_full() && self.charge.try_resize(self.charge.bytes() + own_bytes);
        if fits {
            self.push(id, watch, Content::Events(events, shared));
        }
        fits
    }
}
