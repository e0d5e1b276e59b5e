//! The time limit of a job's Lua scripts. All other Redis commands of the shard wait while a script runs, so an endless
//! loop must end soon, but a script that works through many keys needs longer.
//!
//! Each key that is accessed for the first time refunds some of the time already used. Refunds cannot be saved up, so a
//! script ends at most [`BASE_TIMEOUT`] after its last new key.

use std::time::{Duration, Instant};

const BASE_TIMEOUT: Duration = Duration::from_secs(5);
const TOTAL_TIMEOUT: Duration = Duration::from_secs(30);
/// Enough to read a key from another node.
const KEY_REFUND: Duration = Duration::from_millis(1);

#[cfg(test)]
thread_local! {
    /// The real time in which the clock advances by [`BASE_TIMEOUT`]. It is long by default, so that a busy machine
    /// aborts no script of a test.
    pub(crate) static REAL_BASE_TIMEOUT: std::cell::Cell<Duration> =
        const { std::cell::Cell::new(kv_tier::HANG_TIMEOUT) };
}

/// The start and the current time limit of a job's scripts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScriptClock {
    began: Instant,
    limit: Duration,
}

impl ScriptClock {
    pub(crate) fn start() -> Self {
        Self { began: Instant::now(), limit: BASE_TIMEOUT }
    }

    #[cfg(not(test))]
    pub(crate) fn elapsed(self) -> Duration {
        self.began.elapsed()
    }

    #[cfg(test)]
    pub(crate) fn elapsed(self) -> Duration {
        BASE_TIMEOUT.mul_f64(self.began.elapsed().div_duration_f64(REAL_BASE_TIMEOUT.get()))
    }

    pub(crate) fn is_over(self) -> bool {
        self.elapsed() > self.limit
    }

    /// Extends the limit for keys that a command has accessed for the first time.
    pub(crate) fn refund(&mut self, keys: usize) {
        self.limit = extended(self.limit, self.elapsed(), keys);
    }

    /// Names the limit, for the error of a script that exceeded it.
    pub(crate) fn describe(self) -> String {
        if self.limit == TOTAL_TIMEOUT {
            format!("{} seconds", TOTAL_TIMEOUT.as_secs())
        } else {
            format!("{} seconds, plus up to {KEY_REFUND:?} for each key", BASE_TIMEOUT.as_secs())
        }
    }
}

fn extended(limit: Duration, elapsed: Duration, keys: usize) -> Duration {
    let refund = KEY_REFUND * u32::try_from(keys).unwrap_or(u32::MAX);
    (limit + refund).min(elapsed + BASE_TIMEOUT).min(TOTAL_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_refund_only_time_that_was_used_and_only_up_to_the_total() {
        let seconds = Duration::from_secs;
        assert_eq!(extended(seconds(5), seconds(4), 0), seconds(5));
        assert_eq!(extended(seconds(5), seconds(4), 2000), seconds(7));
        assert_eq!(extended(seconds(5), seconds(1), 1_000_000), seconds(6));
        assert_eq!(extended(seconds(29), seconds(28), usize::MAX), TOTAL_TIMEOUT);
    }
}
