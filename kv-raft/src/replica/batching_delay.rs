//! A short group-commit delay that waits for clients who are likely to write again.
//!
//! Clients that get their replies together send their next writes together. Proposing immediately would divide them
//! into two alternating groups, with twice as many log entries, and each entry has a fixed cost.
//!
//! Invariants: there is no delay with few clients, so a single client never waits; no delay exceeds [`DELAY_MAX`].
//!
//! Not here: building entries (`proposals`). Read rounds are not delayed, because they are shorter than a client's
//! round trip.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

/// The minimum number of callers, counting just-answered writers and current readers, for a delay.
const CALLERS_MIN: usize = 16;

/// The minimum number of just-answered writers for a delay.
const ANSWERED_MIN: usize = 3;

/// The maximum delay. tokio's timers add up to a millisecond.
const DELAY_MAX: Duration = Duration::from_millis(1);

/// Delays the next proposal until enough callers have queued.
#[derive(Debug, Default)]
pub(super) struct BatchingDelay {
    /// The queue length that ends the delay, or 0 if there is no delay.
    wanted: AtomicUsize,
    complete: Notify,
}

impl BatchingDelay {
    /// Waits until three quarters of the `answered` callers have joined the `waiting` ones, or for [`DELAY_MAX`].
    /// `reading` is the number of current readers. Calls must not overlap.
    pub(super) async fn gather(&self, waiting: usize, answered: usize, reading: usize) {
        if answered < ANSWERED_MIN || answered + reading < CALLERS_MIN {
            return;
        }
        self.wanted.store(waiting + answered - answered / 4, Ordering::Relaxed);
        let _ = tokio::time::timeout(DELAY_MAX, self.complete.notified()).await;
        self.wanted.store(0, Ordering::Relaxed);
    }

    /// Reports the queue length after a caller was added.
    pub(super) fn came(&self, waiting: usize) {
        let wanted = self.wanted.load(Ordering::Relaxed);
        if wanted > 0 && waiting >= wanted && self.wanted.swap(0, Ordering::Relaxed) > 0 {
            self.complete.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::time::Instant;

    use futures::{FutureExt as _, poll};

    use super::*;

    #[test]
    fn few_callers_cause_no_batching_delay() {
        let at_once =
            |answered, reading| BatchingDelay::default().gather(100, answered, reading).now_or_never().is_some();
        assert!(at_once(CALLERS_MIN - 1, 0) && at_once(ANSWERED_MIN, CALLERS_MIN - ANSWERED_MIN - 1));
        assert!(at_once(ANSWERED_MIN - 1, 1000), "hardly anybody writes");
    }

    #[tokio::test]
    async fn the_delay_waits_for_most_answered_callers_in_addition_to_the_queued_ones() {
        let batching_delay = BatchingDelay::default();
        let mut gathering = pin!(batching_delay.gather(10, 16, 0));
        assert!(poll!(&mut gathering).is_pending());
        batching_delay.came(10 + 11);
        assert_eq!(batching_delay.wanted.load(Ordering::Relaxed), 10 + 12, "one more is wanted");
        batching_delay.came(10 + 12);
        assert!(poll!(&mut gathering).is_ready(), "it goes on when they are there");
    }

    #[tokio::test]
    async fn with_many_readers_the_delay_waits_for_a_few_writers() {
        let batching_delay = BatchingDelay::default();
        let mut gathering = pin!(batching_delay.gather(1, 4, 12));
        assert!(poll!(&mut gathering).is_pending());
        batching_delay.came(1 + 3);
        assert!(poll!(&mut gathering).is_ready(), "as many as were answered, whoever they are, and not the readers");
    }

    #[tokio::test]
    async fn the_delay_ends_at_its_maximum_if_callers_do_not_return() {
        let (batching_delay, begun) = (BatchingDelay::default(), Instant::now());
        batching_delay.gather(0, 1000, 0).await;
        assert!(begun.elapsed() >= DELAY_MAX, "{:?}", begun.elapsed());
        batching_delay.came(2000);
        assert!(
            poll!(pin!(batching_delay.gather(0, 1000, 0))).is_pending(),
            "who came late does not count for the next"
        );
    }
}
