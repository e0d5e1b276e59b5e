//! Timer coalescing for periodic tasks: their timers expire on a shared tick, so an idle node wakes once for all of them.
//!
//! A wake-up costs more than most polls do, because it finds the CPU's caches cold.
//!
//! Invariants: a coalesced timer is never late, and is early by less than one tick. Each process has its own phase, so
//! the nodes of a cluster do not send in step.
//!
//! Not here: timeouts and backoffs, which must not expire early.

use std::sync::LazyLock;
use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, Sleep, interval_at, sleep_until};

/// The default heartbeat interval, at which a node must wake anyway.
const TICK: Duration = Duration::from_millis(100);

static FIRST_TICK: LazyLock<Instant> = LazyLock::new(Instant::now);

/// Returns the last tick within `delay` from now. A delay that is shorter than a tick is kept as it is.
#[must_use]
pub fn deadline(delay: Duration) -> Instant {
    let first_tick = *FIRST_TICK;
    #[cfg(feature = "sim")]
    let first_tick = first_tick + crate::simulated::tick_phase();
    round_down(first_tick, Instant::now(), delay)
}

/// Sleeps until the [`deadline`] of `delay`.
pub fn sleep(delay: Duration) -> Sleep {
    sleep_until(deadline(delay))
}

/// Returns an interval that starts at the [`deadline`] of `period`, and keeps its phase when it is late.
#[must_use]
pub fn interval(period: Duration) -> Interval {
    let mut interval = interval_at(deadline(period), period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

fn round_down(first_tick: Instant, now: Instant, delay: Duration) -> Instant {
    let exact = now + delay;
    if delay < TICK {
        return exact;
    }
    let past_tick = exact.saturating_duration_since(first_tick).as_nanos() % TICK.as_nanos();
    exact - Duration::from_nanos(u64::try_from(past_tick).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const fn millis(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    #[test]
    fn a_deadline_is_the_last_tick_within_the_delay() {
        let first = Instant::now();
        let deadline = |now, delay| round_down(first, first + millis(now), millis(delay)) - first;
        assert_eq!([0, 1, 99].map(|now| deadline(now, 100)), [millis(100); 3]);
        assert_eq!([deadline(130, 1000), deadline(130, 250), deadline(160, 250)], [1100, 300, 400].map(millis));
        assert_eq!(deadline(130, 99), millis(229), "a short delay is exact");
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_that_start_at_different_times_wake_together() {
        // Another test in this process may have set the first tick, with a clock that is ahead of this one.
        sleep_until(*FIRST_TICK + Duration::from_secs(1)).await;
        let end = Instant::now() + Duration::from_secs(10);
        let task = |(start, period): (u64, u64)| async move {
            tokio::time::sleep(millis(start)).await;
            let mut wakes = Vec::new();
            while Instant::now() < end {
                sleep(millis(period)).await;
                wakes.push(Instant::now());
            }
            wakes
        };
        let tasks = [(0, 100), (13, 100), (47, 100), (29, 200), (71, 500), (88, 1000)].map(task);
        let wakes = futures::future::join_all(tasks).await;
        let instants: BTreeSet<&Instant> = wakes.iter().flatten().filter(|wake| **wake <= end).collect();
        assert!((99..=101).contains(&instants.len()), "{} wake-ups in 100 ticks", instants.len());
    }
}
