//! Counts the attempts to deliver the same changes of a part, and spaces them by exponential backoff. No I/O.
//!
//! Not here: the wait itself (`part`).

use std::time::Duration;

use crate::requests::WatchPosition;

const REDELIVERY_BACKOFF_MIN: Duration = Duration::from_millis(100);
const REDELIVERY_BACKOFF_MAX: Duration = Duration::from_secs(10);

/// Returns the pause after the application has released this attempt, counted from 1, without acknowledging it.
pub(crate) fn redelivery_delay(attempt: u32) -> Duration {
    REDELIVERY_BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(attempt.saturating_sub(1))).min(REDELIVERY_BACKOFF_MAX)
}

/// The deliveries of one part that the application has released since its stored position last changed.
#[derive(Debug, Default)]
pub(super) struct Attempts {
    position: WatchPosition,
    released: u32,
}

impl Attempts {
    /// Returns the number of the next attempt from a stored position.
    pub(super) fn next(&mut self, position: &WatchPosition) -> u32 {
        if self.position != *position {
            *self = Self { position: position.clone(), released: 0 };
        }
        self.released.saturating_add(1)
    }

    /// Counts the attempt that [`Attempts::next`] returned last.
    pub(super) fn release(&mut self) {
        self.released = self.released.saturating_add(1);
    }
}
