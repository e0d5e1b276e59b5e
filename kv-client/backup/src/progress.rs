//! Progress counters and the rate limit of a backup, verification or restore.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, sleep_until};

/// The progress of one operation. Other tasks may read it while the operation runs.
#[derive(Debug, Default)]
pub struct Progress {
    entries: AtomicU64,
    bytes: AtomicU64,
    whole: AtomicU64,
    has_written: AtomicBool,
    pace: Option<RateLimiter>,
    incomplete_keys: Mutex<Vec<(String, Bytes)>>,
}

#[derive(Debug)]
struct RateLimiter {
    bytes_per_second: u64,
    /// The earliest time at which the next transfer may start.
    free_at: Mutex<Instant>,
}

impl Progress {
    /// Creates the counters, with an optional rate limit.
    #[must_use]
    pub fn new(bytes_per_second: Option<u64>) -> Self {
        let pace = bytes_per_second.filter(|limit| *limit > 0);
        let pace = pace.map(|bytes_per_second| RateLimiter { bytes_per_second, free_at: Mutex::new(Instant::now()) });
        Self { pace, ..Self::default() }
    }

    /// Returns whether the operation has not started yet.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.whole() == 0 && self.entries() == 0
    }

    /// Entries read or written so far.
    #[must_use]
    pub fn entries(&self) -> u64 {
        self.entries.load(Ordering::Relaxed)
    }

    /// Bytes of their keys and values.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns the estimated total in bytes; 0 while it is unknown.
    #[must_use]
    pub fn whole(&self) -> u64 {
        self.whole.load(Ordering::Relaxed)
    }

    /// Whether the cluster was changed.
    #[must_use]
    pub fn has_written(&self) -> bool {
        self.has_written.load(Ordering::Relaxed)
    }

    /// The Redis keys that a restore left out because the backup lacks some of their pages, each with its keyspace.
    #[must_use]
    pub fn incomplete_keys(&self) -> Vec<(String, Bytes)> {
        self.incomplete_keys.lock().clone()
    }

    pub(crate) fn add_incomplete_key(&self, keyspace: &str, key: Bytes) {
        self.incomplete_keys.lock().push((keyspace.to_owned(), key));
    }

    pub(crate) fn write(&self) {
        self.has_written.store(true, Ordering::Relaxed);
    }

    /// Returns the rate limit, if any.
    pub(crate) fn bytes_per_second(&self) -> Option<u64> {
        self.pace.as_ref().map(|pace| pace.bytes_per_second)
    }

    pub(crate) fn begin(&self, whole: u64) {
        self.entries.store(0, Ordering::Relaxed);
        self.bytes.store(0, Ordering::Relaxed);
        self.whole.store(whole, Ordering::Relaxed);
    }

    pub(crate) fn add(&self, entries: u64, bytes: u64) {
        self.entries.fetch_add(entries, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Throttles after a read that started at `begun`. Without a rate limit it sleeps for as long as the read took, so
    /// the backup backs off more when the cluster is busy.
    pub(crate) async fn rest(&self, bytes: u64, begun: Instant) {
        if self.pace.is_some() { self.paced(bytes).await } else { sleep(begun.elapsed()).await }
    }

    /// Waits until the rate limit allows transferring `bytes`.
    pub(crate) async fn paced(&self, bytes: u64) {
        if let Some(pace) = &self.pace {
            let now = Instant::now();
            let begin = pace.take(bytes, now);
            // Even a timer that is already due waits for the next millisecond.
            if begin > now {
                sleep_until(begin).await;
            }
        }
    }
}

impl RateLimiter {
    /// Reserves `bytes` and returns when their transfer may start, after all earlier reservations.
    fn take(&self, bytes: u64, now: Instant) -> Instant {
        let mut free_at = self.free_at.lock();
        let begin = (*free_at).max(now);
        *free_at = begin + Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / self.bytes_per_second);
        begin
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_stay_within_the_rate_limit() {
        let now = Instant::now();
        let pace = RateLimiter { bytes_per_second: 1000, free_at: Mutex::new(now) };
        let second = |seconds| now + Duration::from_secs(seconds);
        assert_eq!([pace.take(2000, now), pace.take(1000, now), pace.take(1, now)], [now, second(2), second(3)]);
        assert_eq!(pace.take(1, second(9)), second(9), "what was not used is not saved");
    }

    #[test]
    fn transfers_that_take_less_than_a_millisecond_count() {
        let now = Instant::now();
        let pace = RateLimiter { bytes_per_second: 1_000_000, free_at: Mutex::new(now) };
        assert_eq!([pace.take(100, now), pace.take(100, now)], [now, now + Duration::from_micros(100)]);
    }

    #[tokio::test]
    async fn a_transfer_that_may_start_now_waits_for_no_timer() {
        assert!(futures::FutureExt::now_or_never(Progress::new(Some(1)).paced(1)).is_some());
    }
}
