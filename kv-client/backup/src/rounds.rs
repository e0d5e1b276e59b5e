//! Makes all keyspaces of one archiver end their segments at the same timestamp. Pure.
//!
//! A restore of the latest state takes each keyspace as far as its own archive reaches. Rounds make that one point in
//! time for all keyspaces that are healthy:
//!
//! 1. A round opens after the interval, or after [`IDLE_INTERVAL`] if no keyspace has changed.
//! 2. Each keyspace takes a timestamp, and is ready once its watch has passed that timestamp.
//! 3. The round closes at the smallest of these timestamps when all keyspaces are ready.
//!
//! Invariant: a keyspace delays the others by at most [`STRAGGLER_TIMEOUT`], and not at all once it is stalled, has
//! failed or was deleted.

use std::collections::BTreeSet;
use std::time::Duration;

use kv_client::Timestamp;
use tokio::time::Instant;

/// How often the archive records that nothing has changed.
pub(crate) const IDLE_INTERVAL: Duration = Duration::from_secs(10);

/// Longer than the two seconds after which a node reports the position of an idle watch.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(3);

/// The current round. Keyspaces poll it.
#[derive(Debug)]
pub(crate) struct Rounds {
    interval: Duration,
    number: u64,
    previous_closed: Instant,
    previous_end: Timestamp,
    has_changes: bool,
    /// Keyspaces that have polled during this round and are not ready.
    awaited: BTreeSet<u32>,
    /// When the first keyspace was ready, and the smallest timestamp so far.
    first_ready: Option<(Instant, Timestamp)>,
}

impl Rounds {
    pub(crate) fn new(interval: Duration, now: Instant) -> Self {
        Self {
            interval,
            number: 0,
            previous_closed: now,
            previous_end: Timestamp(0),
            has_changes: false,
            awaited: BTreeSet::new(),
            first_ready: None,
        }
    }

    /// Returns the number of the round once it is open; the keyspace then takes its timestamp.
    pub(crate) fn poll_open(&mut self, keyspace_id: u32, has_changes: bool, now: Instant) -> Option<u64> {
        self.awaited.insert(keyspace_id);
        self.has_changes |= has_changes;
        let interval = if self.has_changes { self.interval } else { self.interval.max(IDLE_INTERVAL) };
        (now.duration_since(self.previous_closed) >= interval).then_some(self.number)
    }

    /// Stops waiting for a keyspace until it polls again.
    pub(crate) fn leave(&mut self, keyspace_id: u32) {
        self.awaited.remove(&keyspace_id);
    }

    /// Reports that a keyspace is complete up to `at`. Returns where its segment ends once the round has closed, never
    /// after `at`.
    pub(crate) fn poll_end(&mut self, keyspace_id: u32, round: u64, at: Timestamp, now: Instant) -> Option<Timestamp> {
        if round < self.number {
            return Some(at.min(self.previous_end));
        }
        self.awaited.remove(&keyspace_id);
        let (since, end) = self.first_ready.map_or((now, at), |(since, end)| (since, end.min(at)));
        self.first_ready = Some((since, end));
        if !self.awaited.is_empty() && now.duration_since(since) < STRAGGLER_TIMEOUT {
            return None;
        }
        *self = Self { number: self.number + 1, previous_end: end, ..Self::new(self.interval, now) };
        Some(end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_keyspace_that_left_delays_no_round() {
        let now = Instant::now();
        let mut rounds = Rounds::new(Duration::ZERO, now);
        assert_eq!([1, 2].map(|id| rounds.poll_open(id, true, now)), [Some(0); 2]);
        assert_eq!(rounds.poll_end(1, 0, Timestamp(60), now), None);
        rounds.leave(2);
        assert_eq!(rounds.poll_end(1, 0, Timestamp(60), now), Some(Timestamp(60)));
    }

    #[test]
    fn healthy_keyspaces_end_together_and_a_stalled_one_delays_one_round() {
        let start = Instant::now();
        let second = |seconds| start + Duration::from_secs(seconds);
        let mut rounds = Rounds::new(Duration::from_secs(5), start);
        assert_eq!(rounds.poll_open(1, false, second(6)), None, "nothing has changed");
        assert_eq!(rounds.poll_open(2, true, second(6)), Some(0));
        assert_eq!(rounds.poll_open(1, false, second(6)), Some(0), "an idle keyspace follows a busy one");
        assert_eq!(rounds.poll_end(2, 0, Timestamp(60), second(6)), None);
        assert_eq!(rounds.poll_end(1, 0, Timestamp(61), second(7)), Some(Timestamp(60)));
        assert_eq!(rounds.poll_end(2, 0, Timestamp(60), second(7)), Some(Timestamp(60)));

        assert_eq!(rounds.poll_open(2, true, second(11)), None);
        assert_eq!([1, 2].map(|id| rounds.poll_open(id, true, second(12))), [Some(1); 2]);
        assert_eq!(rounds.poll_end(2, 1, Timestamp(120), second(12)), None);
        assert_eq!(rounds.poll_end(2, 1, Timestamp(120), second(15)), Some(Timestamp(120)), "keyspace 1 is stalled");

        assert_eq!(rounds.poll_open(2, false, second(25)), Some(2));
        assert_eq!(rounds.poll_end(2, 2, Timestamp(250), second(25)), Some(Timestamp(250)));
        assert_eq!(
            rounds.poll_end(1, 1, Timestamp(121), second(26)),
            Some(Timestamp(121)),
            "it is complete no further"
        );
    }
}
