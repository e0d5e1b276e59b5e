//! Detects links on which messages wait behind bulk data, so that a slow link is not mistaken for a dead peer.
//!
//! One large entry can occupy a slow link for seconds, and the heartbeats of all shards wait behind it. While its bytes
//! arrive, the receiver sends empty responses, counts the sender as alive, and keeps it as leader. The sender extends
//! the timeouts of its appends, because sending them again would only lengthen the queue.
//!
//! The receiver also times its large messages, and reports those times with its heartbeats.
//!
//! Not here: sending and receiving (`link`, `service`); refusing pre-votes (`replica::elections`); interpreting the
//! times (`bottleneck`).

use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_proto::pb::raft::v1::TimedRequests;
use parking_lot::Mutex;

/// The bytes of a message that may arrive before the listener reports progress, and so before its timing starts.
const UNTIMED_BYTES: usize = 16 << 10;

/// Some bytes, and the time that they took to cross a link.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Transfer {
    pub(super) bytes: u64,
    pub(super) time: Duration,
}

impl Transfer {
    pub(super) fn plus(self, other: Self) -> Self {
        Self { bytes: self.bytes.saturating_add(other.bytes), time: self.time.saturating_add(other.time) }
    }

    pub(super) fn from_wire(timed: TimedRequests) -> Self {
        Self { bytes: timed.bytes, time: Duration::from_micros(timed.duration_us) }
    }

    fn to_wire(self) -> TimedRequests {
        TimedRequests { bytes: self.bytes, duration_us: u64::try_from(self.time.as_micros()).unwrap_or(u64::MAX) }
    }
}

/// Follows the bulk data that arrives on a connection. The listener adds it to the extensions of an `Exchange` request.
#[derive(Clone, Debug, Default)]
pub struct ArrivalProgress(Arc<Mutex<Progress>>);

#[derive(Debug, Default)]
struct Progress {
    has_data: bool,
    /// When data first arrived after the last complete message.
    since: Option<Instant>,
}

impl ArrivalProgress {
    /// Records that more data has arrived.
    pub fn advance(&self) {
        let mut progress = self.0.lock();
        progress.has_data = true;
        progress.since.get_or_insert_with(Instant::now);
    }
}

/// Watches one incoming stream.
pub(super) struct Arrivals {
    /// `None` if the listener reports no progress.
    progress: Option<ArrivalProgress>,
    has_message: bool,
    /// Whether the stream has stopped reading since the last message.
    was_paused: bool,
    unreported: Transfer,
}

impl Arrivals {
    pub(super) fn new(progress: Option<ArrivalProgress>) -> Self {
        Self { progress, has_message: true, was_paused: false, unreported: Transfer::default() }
    }

    /// Leaves the next message untimed, because it waits for this node and not for the link.
    pub(super) fn pause(&mut self) {
        self.was_paused = true;
    }

    pub(super) fn message_arrived(&mut self, bytes: usize) {
        self.has_message = true;
        let since = self.progress.as_ref().and_then(|progress| progress.0.lock().since.take());
        if !std::mem::take(&mut self.was_paused) && bytes >= 2 * UNTIMED_BYTES {
            let time = since.map_or(Duration::ZERO, |since| since.elapsed());
            self.unreported = self.unreported.plus(Transfer { bytes: (bytes - UNTIMED_BYTES) as u64, time });
        }
    }

    /// Returns the messages that were timed since the last call, or `None` if none can be timed.
    pub(super) fn report(&mut self) -> Option<TimedRequests> {
        self.progress.as_ref().map(|_| std::mem::take(&mut self.unreported).to_wire())
    }

    /// Returns whether data has arrived since the last call, but no complete message.
    pub(super) fn is_message_arriving(&mut self) -> bool {
        let has_data = self.progress.as_ref().is_some_and(|progress| std::mem::take(&mut progress.0.lock().has_data));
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
        let mut arrivals = Arrivals::new(Some(progress.clone()));
        assert!(!arrivals.is_message_arriving() && !arrivals.is_message_arriving());
        progress.advance();
        assert!(arrivals.is_message_arriving() && !arrivals.is_message_arriving());
        progress.advance();
        arrivals.message_arrived(1);
        assert!(!arrivals.is_message_arriving());
    }

    #[test]
    fn only_large_messages_that_this_node_did_not_delay_are_timed() {
        let progress = ArrivalProgress::default();
        let mut arrivals = Arrivals::new(Some(progress.clone()));
        let timed = |arrivals: &mut Arrivals, bytes| {
            progress.0.lock().since = Instant::now().checked_sub(Duration::from_secs(1));
            progress.advance();
            arrivals.message_arrived(bytes);
            Transfer::from_wire(arrivals.report().unwrap())
        };
        assert_eq!(timed(&mut arrivals, UNTIMED_BYTES), Transfer::default());
        arrivals.pause();
        assert_eq!(timed(&mut arrivals, 3 * UNTIMED_BYTES), Transfer::default());
        let large = timed(&mut arrivals, 3 * UNTIMED_BYTES);
        assert!(large.bytes == 2 * UNTIMED_BYTES as u64 && large.time >= Duration::from_secs(1));
        assert_eq!(arrivals.report(), Some(TimedRequests::default()));
        assert_eq!(Arrivals::new(None).report(), None);
    }
}
