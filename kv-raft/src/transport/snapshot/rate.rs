//! The bandwidth limit that a node's outgoing snapshots share.
//!
//! Not here: the limit on concurrent transfers (`snapshot`).

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// A shared rate limiter, in bytes per second.
pub(super) struct Rate {
    bytes_per_second: AtomicU64,
    free_at: Mutex<Instant>,
}

impl Rate {
    pub(super) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second.into(), free_at: Mutex::new(Instant::now()) }
    }

    pub(super) fn set(&self, bytes_per_second: u64) {
        self.bytes_per_second.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Waits until `bytes` may be sent.
    pub(super) async fn pass(&self, bytes: usize) {
        let wait = self.reserve(bytes, Instant::now());
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
    }

    fn reserve(&self, bytes: usize, now: Instant) -> Duration {
        let bytes_per_second = self.bytes_per_second.load(Ordering::Relaxed);
        if bytes_per_second == 0 {
            return Duration::ZERO;
        }
        let taken = Duration::from_secs_f64(bytes as f64 / bytes_per_second as f64);
        let mut free_at = self.free_at.lock();
        let starts = (*free_at).max(now);
        *free_at = starts + taken;
        starts.saturating_duration_since(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_shared_and_unused_capacity_does_not_accumulate() {
        let rate = Rate::new(1000);
        let now = Instant::now() + Duration::from_secs(100);
        assert_eq!(rate.reserve(500, now), Duration::ZERO);
        assert_eq!(rate.reserve(500, now), Duration::from_millis(500));
        assert_eq!(rate.reserve(1, now), Duration::from_secs(1));
        assert_eq!(Rate::new(0).reserve(usize::MAX, now), Duration::ZERO);
    }
}
