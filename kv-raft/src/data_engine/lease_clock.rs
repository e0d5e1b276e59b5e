//! The clock by which a leader times leases. It runs only while the shard can serve renewals. Pure.
//!
//! The leader checks its shard twice a second. The clock stands still between two checks unless the shard was serving at
//! both, and it counts at most a second even then, because the process may have stalled. A step of the wall clock does
//! not affect it.
//!
//! ```text
//! real time    0 --- 3   stall   15 --- 21        a lease of 10 s that was renewed at 0
//! lease clock  0 --- 3           4 ---- 10        ends at 21
//! ```
//!
//! Not here: the replicated clock that a new leader starts from (`session_clock`); the checks (`replica::leases`).

use std::time::{Duration, Instant};

/// The most that the clock advances between two checks.
const STEP_MAX: Duration = Duration::from_secs(1);

/// A process that makes no check for this long has stalled, and its clients may have to reconnect.
const STALL_MIN: Duration = Duration::from_secs(2);

/// The time for which a leader has been able to serve renewals.
#[derive(Debug)]
pub(super) struct LeaseClock {
    /// The reading at the last check.
    served: Duration,
    checked: Instant,
    was_serving: bool,
}

impl LeaseClock {
    pub(super) fn new(now: Instant) -> Self {
        Self { served: Duration::ZERO, checked: now, was_serving: true }
    }

    /// Returns the reading at the last check. Only this reading may end a lease.
    pub(super) fn checked(&self) -> Duration {
        self.served
    }

    /// Returns the reading at `now` if the shard is still serving.
    pub(super) fn at(&self, now: Instant) -> Duration {
        self.served + if self.was_serving { (now - self.checked).min(STEP_MAX) } else { Duration::ZERO }
    }

    /// Records a check. Returns whether there was an outage since the previous one.
    pub(super) fn check(&mut self, now: Instant, is_serving: bool) -> bool {
        let was_interrupted = !is_serving || !self.was_serving || now - self.checked >= STALL_MIN;
        if is_serving {
            self.served = self.at(now);
        }
        self.checked = now;
        self.was_serving = is_serving;
        was_interrupted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the reading in milliseconds after each check, and whether the check found an outage.
    fn readings<const N: usize>(checks: [(u64, bool); N]) -> [(u128, bool); N] {
        let start = Instant::now();
        let mut clock = LeaseClock::new(start);
        checks.map(|(ms, is_serving)| {
            let was_interrupted = clock.check(start + Duration::from_millis(ms), is_serving);
            (clock.checked().as_millis(), was_interrupted)
        })
    }

    #[test]
    fn a_stall_counts_as_one_second() {
        let checks = [(500, true), (12_500, true), (13_000, true), (14_500, true)];
        assert_eq!(readings(checks), [(500, false), (1500, true), (2000, false), (3000, false)]);
    }

    #[test]
    fn the_clock_stands_still_around_every_check_that_finds_the_shard_not_serving() {
        let checks = [(500, true), (1000, false), (1500, false), (2000, true), (2500, true)];
        assert_eq!(readings(checks), [(500, false), (500, true), (500, true), (500, true), (1000, false)]);
    }
}
