//! Detects links on which messages wait behind bulk data, so that a slow link is not mistaken for a dead peer.
//!
//! One large entry can occupy a slow link for seconds, and the heartbeats of all shards wait behind it. While its bytes
//! arrive, the receiver sends empty responses, counts the sender as alive, and keeps it as leader. The sender extends
//! the timeouts of its appends, because sending them again would only lengthen the queue.
//!
//! Not here: sending and receiving (`link`, `service`); refusing pre-votes (`replica::elections`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A counter that grows while bulk data arrives on a connection. The listener adds it to the extensions of an
/// `Exchange` request.
#[derive(Clone, Debug, Default)]
pub struct ArrivalProgress(Arc<AtomicU64>);

impl ArrivalProgress {
    /// Records that more data has arrived.
    pub fn advance(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

/// Watches one incoming stream.
pub(super) struct Arrivals {
    progress: ArrivalProgress,
    seen: u64,
    has_message: bool,
}

impl Arrivals {
    pub(super) fn new(progress: ArrivalProgress) -> Self {
        Self { progress, seen: 0, has_message: true }
    }

    pub(super) fn message_arrived(&mut self) {
        self.has_message = true;
    }

    /// Returns whether data has arrived since the last call, but no complete message.
    pub(super) fn is_message_arriving(&mut self) -> bool {
        let progress = self.progress.0.load(Ordering::Relaxed);
        let has_data = std::mem::replace(&mut self.seen, progress) != progress;
        !std::mem::take(&mut self.has_message) && has_data
    }
}

/// When one direction of a link was last congested.
#[derive(Debug, Default)]
pub(super) struct Congestion(Mutex<Option<Instant>>);

impl Congestion {
    pub(super) fn mark(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(super) fn was_within(&self, period: Duration) -> bool {
        self.0.lock().is_some_and(|marked| marked.elapsed() <= period)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_data_without_a_complete_message_counts_as_a_slow_arrival() {
        let progress = ArrivalProgress::default();
        let mut arrivals = Arrivals::new(progress.clone());
        assert!(!arrivals.is_message_arriving() && !arrivals.is_message_arriving());
        progress.advance();
        assert!(arrivals.is_message_arriving() && !arrivals.is_message_arriving());
        progress.advance();
        arrivals.message_arrived();
        assert!(!arrivals.is_message_arriving());
    }
}
