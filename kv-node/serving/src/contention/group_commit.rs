//! Decides how long a queue of Redis jobs waits for the clients of its last cross-shard transaction (group commit). Pure.
//!
//! Such a transaction costs two log entries in each shard, and the next round must wait for its locks. Clients that are
//! answered together return together, but just after those locks are released. Without a delay they would form several
//! groups that alternate, and each client would wait for the transactions of all groups.
//!
//! Invariants: a single client never waits. If the clients do not return in time, at most one round in
//! [`SKIPPED_ROUNDS`] reaches the timeout.
//!
//! Not here: the waiting (`redis::queues`); the delay of a shard's log entries (kv-raft, `batching_delay`).

use std::time::Duration;

/// The timeout as a multiple of the last round. A client needs two commits for the locks, and then a few reads.
const TIMEOUT_FACTOR: u32 = 4;
const TIMEOUT_MAX: Duration = Duration::from_millis(50);

/// The delay does not wait for the slowest 1/N of the clients.
const STRAGGLER_DIVISOR: usize = 8;

/// The number of rounds without a delay after two timeouts in a row.
const SKIPPED_ROUNDS: u32 = 32;

/// A wait until a queue has `length` items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Delay {
    /// The length of the queue that ends the delay.
    pub length: usize,
    /// The longest delay.
    pub timeout: Duration,
}

/// The recent success of a node's delays.
#[derive(Debug, Default)]
pub struct GroupCommit {
    has_timed_out: bool,
    rounds_to_skip: u32,
}

impl GroupCommit {
    /// Returns the delay after a round that took `duration` and `answered` some items, while others were `waiting`.
    pub fn delay(&mut self, answered: usize, waiting: usize, duration: Duration) -> Option<Delay> {
        if answered == 0 || answered + waiting < 2 {
            return None;
        }
        if self.rounds_to_skip > 0 {
            self.rounds_to_skip -= 1;
            return None;
        }
        let length = waiting + answered - answered / STRAGGLER_DIVISOR;
        Some(Delay { length, timeout: duration.saturating_mul(TIMEOUT_FACTOR).min(TIMEOUT_MAX) })
    }

    /// Records how a delay has ended.
    pub fn note_end(&mut self, has_timed_out: bool) {
        if has_timed_out && self.has_timed_out {
            self.rounds_to_skip = SKIPPED_ROUNDS;
        }
        self.has_timed_out = has_timed_out;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROUND: Duration = Duration::from_millis(2);

    #[test]
    fn the_delay_waits_for_most_answered_clients_but_never_for_a_single_one() {
        let mut policy = GroupCommit::default();
        assert_eq!(policy.delay(1, 0, ROUND), None);
        assert_eq!(policy.delay(0, 5, ROUND), None);
        assert_eq!(policy.delay(16, 3, ROUND), Some(Delay { length: 17, timeout: 4 * ROUND }));
        assert_eq!(policy.delay(1, 1, Duration::MAX), Some(Delay { length: 2, timeout: TIMEOUT_MAX }));
    }

    #[test]
    fn clients_that_do_not_return_delay_few_rounds() {
        let mut policy = GroupCommit::default();
        let mut is_delayed =
            |has_timed_out| policy.delay(4, 4, ROUND).map(|_| policy.note_end(has_timed_out)).is_some();
        assert!([true, false, true, false].into_iter().all(&mut is_delayed), "single timeouts are tolerated");
        assert_eq!((0..1 + 10 * (SKIPPED_ROUNDS + 1)).filter(|_| is_delayed(true)).count(), 11);
    }
}
