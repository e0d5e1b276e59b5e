//! What waits for a consumer's program to take it.
//!
//! Invariants: of each part one thing at most; the first is taken first.

use std::collections::VecDeque;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::delivery::Delivery;
use crate::error::Result;

/// A part; None for the member itself.
type Source = Option<u16>;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Ready {
    waiting: Mutex<VecDeque<(Source, Result<Delivery>)>>,
    news: Notify,
}

impl Ready {
    /// Instead of what the same source put there before.
    pub(super) fn put(&self, source: Source, next: Result<Delivery>) {
        let mut waiting = self.waiting.lock();
        waiting.retain(|(own, _)| *own != source);
        waiting.push_back((source, next));
        drop(waiting);
        self.news.notify_one();
    }

    /// Whether it was still there.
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
                    // Whoever else waits was told once for all.
                    self.news.notify_one();
                }
                return next;
            }
            self.news.notified().await;
        }
    }
}
