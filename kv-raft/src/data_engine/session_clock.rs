//! The replicated clock by which a shard expires client sessions and leases.
//!
//! It advances with the leader timestamps (stamps) of applied entries, so all replicas agree on it. One entry advances
//! it by at most [`STEP_MAX_MS`], so a forward jump of a leader's wall clock does not expire all sessions. It uses
//! stamps rather than commit timestamps, which after such a jump stall until real time catches up.
//!
//! Invariants: the clock never goes backward, advances by at most one step per entry, and depends only on applied
//! entries.
//!
//! Not here: the session timeout (`state_machine::session`).

use bincode::{Decode, Encode};
use kv_proto::timestamp::Timestamp;

use crate::limits::Limit;

/// The maximum advance per entry. Sessions age more slowly on a shard that is written less often.
pub(crate) const STEP_MAX_MS: u64 = 10_000;

/// Milliseconds since the shard's creation, excluding clock jumps and long idle periods.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub(crate) struct SessionTime(pub(crate) u64);

/// A deterministic clock that log entries advance.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub(crate) struct SessionClock {
    now: SessionTime,
    /// The stamp of the last entry, in milliseconds.
    last_stamp: u64,
}

impl SessionClock {
    /// Restores a clock from [`SessionClock::now`] and [`SessionClock::last_stamp`].
    pub(crate) fn new(now: u64, last_stamp: u64) -> Self {
        Self { now: SessionTime(now), last_stamp }
    }

    /// The stamp of the last entry, in milliseconds.
    pub(crate) fn last_stamp(&self) -> u64 {
        self.last_stamp
    }

    pub(crate) fn now(&self) -> SessionTime {
        self.now
    }

    /// Returns the time that the clock would show after an entry with this stamp.
    pub(crate) fn at(mut self, stamp: Timestamp) -> SessionTime {
        self.advance(stamp);
        self.now
    }

    /// Advances the clock for an applied entry with this stamp.
    pub(crate) fn advance(&mut self, stamp: Timestamp) {
        let step = stamp.millis().saturating_sub(self.last_stamp).min(Limit::TimeoutMultipleMs.of(STEP_MAX_MS));
        self.now.0 = self.now.0.saturating_add(step);
        self.last_stamp = stamp.millis();
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_clock_jump_counts_as_one_step_and_time_advances_after_its_correction() {
        let mut clock = SessionClock::default();
        for stamp in [0, 4000, 3_600_000, 3_600_001, 8000, 9000] {
            clock.advance(Timestamp::from_millis(stamp));
        }
        assert_eq!(clock.now(), SessionTime(4000 + STEP_MAX_MS + 1 + 1000));
    }

    proptest! {
        #[test]
        fn no_timestamp_moves_the_clock_backward_or_by_more_than_a_step(
            stamps in proptest::collection::vec(any::<u64>(), 1..40),
        ) {
            let mut clock = SessionClock::default();
            for stamp in stamps {
                let before = clock.now();
                clock.advance(Timestamp(stamp));
                prop_assert!(clock.now() >= before);
                prop_assert!(clock.now().0 - before.0 <= STEP_MAX_MS);
            }
        }
    }
}
