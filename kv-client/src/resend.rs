//! Limits how long a write that may have been applied is sent again under one sequence number.
//!
//! A shard may forget a session two minutes after its last use, and would then apply the write again. The window takes
//! one of these minutes. The other is for the last attempt, on which a node works for at most a minute.
//!
//! Not here: whether a failed attempt is retried (`retry`); dropping calls that expire in a queue (`connection`).

use std::time::{Duration, SystemTime};

use kv_proto::limits::TIMEOUT_MS_MAX;
use tokio::time::Instant;

/// The window of a write that a shard's session deduplicates.
pub(crate) const RESEND_TIMEOUT: Duration = Duration::from_millis(TIMEOUT_MS_MAX as u64);

/// The window of Redis commands, whose replies are stored for five minutes. A node may work on large commands for two.
pub(crate) const REDIS_RESEND_TIMEOUT: Duration = Duration::from_secs(180);

/// The time in which attempts may be sent, counted from the first attempt with an unknown outcome.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResendWindow {
    pub(crate) timeout: Duration,
    started: Instant,
    /// The wall clock counts too, because the monotonic clock stops while the machine is suspended.
    started_by_wall_clock: SystemTime,
}

impl ResendWindow {
    /// Starts a window, before an attempt is sent. It applies only if the outcome of that attempt is unknown.
    pub(crate) fn start(timeout: Duration) -> Self {
        Self { timeout, started: Instant::now(), started_by_wall_clock: SystemTime::now() }
    }

    /// Returns the end of the window, by the clock that has advanced more.
    pub(crate) fn end(self) -> Instant {
        let elapsed = self.started_by_wall_clock.elapsed().unwrap_or_default();
        (self.started + self.timeout).min(Instant::now() + self.timeout.saturating_sub(elapsed))
    }

    pub(crate) fn is_over(self) -> bool {
        self.end() <= Instant::now()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_time_of_a_suspended_machine_counts() {
        let mut window = ResendWindow::start(RESEND_TIMEOUT);
        assert!(!window.is_over());
        window.started_by_wall_clock -= RESEND_TIMEOUT;
        assert!(window.is_over());
    }

    #[tokio::test(start_paused = true)]
    async fn a_wall_clock_that_is_set_back_does_not_extend_the_window() {
        let mut window = ResendWindow::start(RESEND_TIMEOUT);
        window.started_by_wall_clock += 10 * RESEND_TIMEOUT;
        tokio::time::advance(RESEND_TIMEOUT).await;
        assert!(window.is_over());
    }
}
