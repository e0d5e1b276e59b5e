//! The FIFO queue of deliveries and errors that a member of a consumer group has not yet passed to the application.
//!
//! Invariants: the queue holds at most one item per part.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::delivery::Delivery;
use crate::error::Result;

/// A part; None for the member itself.
type Source = Option<u16>;

/// Deliveries and errors that wait for `Consumer::next`.
#[derive(Debug, Default)]
pub(super) struct DeliveryQueue {
    waiting: Mutex<VecDeque<(Source, Result<Delivery>)>>,
    news: Notify,
}

impl DeliveryQueue {
    /// Queues an item, replacing any earlier item of the same source.
    pub(super) fn put(&self, source: Source, next: Result<Delivery>) {
        let mut waiting = self.waiting.lock();
        waiting.retain(|(own, _)| *own != source);
        waiting.push_back((source, next));
        drop(waiting);
        self.news.notify_one();
    }

    /// Removes the item of a source, and returns whether there was one.
    pub(super) fn take_back(&self, source: Source) -> bool {
        let mut waiting = self.waiting.lock();
        let before = waiting.len();
        waiting.retain(|(own, _)| *own != source);
        waiting.len() < before
    }

    pub(super) async fn take(&self) -> Result<Delivery> {
        loop {
            let (next, is_more) = {
                let mut waiting = self.waiting.lock();
                (waiting.pop_front(), !waiting.is_empty())
            };
            if let Some((_, next)) = next {
                if is_more {
                    // Notifications coalesce, so wake the next waiter.
                    self.news.notify_one();
                }
                return next;
            }
            self.news.notified().await;
        }
    }
}
