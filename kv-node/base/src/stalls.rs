//! Detects background jobs that keep failing or panicking.
//!
//! A job reports each attempt to [`record`], and its supervisor reports its panics. A job is stalled once several
//! attempts in a row have failed. The stall ends with a success, or when the failures stop.
//!
//! Not here: restarting jobs (`panics`); reporting stalls (kv-node-state, `node::status`).

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{Duration, Instant};

use kv_proto::pb::admin::v1::StalledJob;
use parking_lot::Mutex;

/// A shorter lack of progress is not reported.
pub const STALL_TIME_MIN: Duration = Duration::from_secs(10);

const FAILURES_MIN: u64 = 3;

/// A stall ends after this long without a failure, or after two of the job's intervals if that is longer.
const QUIET_TIME_MIN: Duration = Duration::from_secs(90);

/// Failures that are further apart are unrelated.
const FAILURE_INTERVAL_MAX: Duration = Duration::from_secs(2 * 3600);

/// By job name. Process-wide, like the count of panics.
static STREAKS: Mutex<BTreeMap<&str, FailureStreak>> = Mutex::new(BTreeMap::new());

/// The consecutive failures of one job.
struct FailureStreak {
    first: Instant,
    last: Instant,
    /// The time between the last two failures.
    interval: Duration,
    failures: u64,
    reason: String,
}

impl FailureStreak {
    /// Continues the previous streak with a failure, or starts a new streak if that one is over.
    fn after(previous: Option<Self>, reason: String, now: Instant) -> Self {
        match previous.filter(|streak| !streak.is_over(now)) {
            Some(Self { first, last, failures, .. }) => {
                Self { first, last: now, interval: now.duration_since(last), failures: failures + 1, reason }
            }
            None => Self { first: now, last: now, interval: Duration::ZERO, failures: 1, reason },
        }
    }

    fn is_over(&self, now: Instant) -> bool {
        let quiet_time = if self.failures == 1 { FAILURE_INTERVAL_MAX } else { QUIET_TIME_MIN.max(self.interval * 2) };
        now.duration_since(self.last) > quiet_time
    }

    fn is_stall(&self, now: Instant) -> bool {
        self.failures >= FAILURES_MIN && self.last.duration_since(self.first) >= STALL_TIME_MIN && !self.is_over(now)
    }
}

/// Records one attempt of a job, with its error if it failed. Every user who may observe the cluster sees the error.
pub fn record(job: &'static str, error: Option<impl Display>) {
    let mut streaks = STREAKS.lock();
    let previous = streaks.remove(job);
    if let Some(error) = error {
        streaks.insert(job, FailureStreak::after(previous, error.to_string(), Instant::now()));
    }
}

/// Returns the jobs that keep failing.
#[must_use]
pub fn current() -> Vec<StalledJob> {
    let now = Instant::now();
    let streaks = STREAKS.lock();
    let stalled = streaks.iter().filter(|(_, streak)| streak.is_stall(now)).map(|(name, streak)| StalledJob {
        name: (*name).to_owned(),
        stalled_seconds: now.duration_since(streak.first).as_secs(),
        reason: streak.reason.clone(),
    });
    stalled.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_stall(failure_seconds: &[u64], now_seconds: u64) -> bool {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut streak = None;
        for seconds in failure_seconds {
            streak = Some(FailureStreak::after(streak, String::new(), at(*seconds)));
        }
        streak.unwrap().is_stall(at(now_seconds))
    }

    #[test]
    fn a_job_is_stalled_while_its_failures_recur() {
        assert!(!is_stall(&[0, 1, 3, 7], 30), "a short burst");
        assert!(!is_stall(&[0, 60], 60), "too few failures");
        assert!(is_stall(&[0, 1, 3, 7, 15], 15));
        assert!(!is_stall(&[0, 1, 3, 7, 15], 120), "the failures have stopped");
        assert!(!is_stall(&[0, 1, 3, 7, 15, 600], 600), "one failure after a recovery");
        assert!(is_stall(&[0, 3600, 7200], 10_000), "an hourly job");
    }

    #[test]
    fn a_success_ends_the_streak() {
        record("flaky", Some("failed"));
        assert!(STREAKS.lock().contains_key("flaky"));
        record("flaky", None::<&str>);
        assert!(!STREAKS.lock().contains_key("flaky"));
    }
}
