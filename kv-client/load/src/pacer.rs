//! Schedules operations at a fixed rate for an open-loop benchmark.
//!
//! Invariants: operation n is due n / rate seconds after the start, regardless of responses.
//!
//! Not here: sending and timing operations (driver).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

/// The pacing thread's minimum sleep. At high rates, one wake-up releases several operations.
const SLEEP_MIN: Duration = Duration::from_micros(100);

/// Releases operations when they are due. It uses its own thread, because the async runtime's 1 ms timer resolution
/// exceeds many response times.
#[derive(Debug)]
pub(crate) struct Pacer {
    start: Instant,
    each: Duration,
    end: Instant,
    due: Semaphore,
    taken: AtomicU64,
}

impl Pacer {
    /// Schedules `rate` operations per second from `start` to `end`.
    pub(crate) fn start(rate: f64, start: Instant, end: Instant) -> Arc<Self> {
        let each = Duration::from_secs_f64(1.0 / rate);
        let pacer = Arc::new(Self { start, each, end, due: Semaphore::new(0), taken: AtomicU64::new(0) });
        let shared = Arc::clone(&pacer);
        // The thread exits at `end`.
        thread::spawn(move || shared.release());
        pacer
    }

    fn release(&self) {
        let mut released = 0;
        while Instant::now() < self.end {
            let now_due = due_by(Instant::now().min(self.end).duration_since(self.start), self.each);
            self.due.add_permits(usize::try_from(now_due - released).unwrap_or(0));
            released = now_due;
            let next = self.due_at(released).min(self.end);
            thread::sleep(next.saturating_duration_since(Instant::now()).max(SLEEP_MIN));
        }
        self.due.close();
    }

    fn due_at(&self, number: u64) -> Instant {
        self.start + nanos(self.each, number)
    }

    /// Waits until the next operation is due and returns its scheduled time, or `None` when the run is over.
    pub(crate) async fn next(&self) -> Option<Instant> {
        self.due.acquire().await.ok()?.forget();
        Some(self.due_at(self.taken.fetch_add(1, Ordering::Relaxed)))
    }

    /// Stops releasing operations.
    pub(crate) fn stop(&self) {
        self.due.close();
    }

    /// Returns how many operations were due before the end but found no free client.
    pub(crate) fn unsent(&self) -> u64 {
        due_by(self.end.duration_since(self.start), self.each).saturating_sub(self.taken.load(Ordering::Relaxed))
    }
}

/// Returns how many operations are due before `elapsed` has passed. The first is due at the start.
fn due_by(elapsed: Duration, each: Duration) -> u64 {
    u64::try_from(elapsed.as_nanos().div_ceil(each.as_nanos().max(1))).unwrap_or(u64::MAX)
}

fn nanos(each: Duration, number: u64) -> Duration {
    Duration::from_nanos(u64::try_from(each.as_nanos()).unwrap_or(u64::MAX).saturating_mul(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operations_are_due_evenly() {
        let each = Duration::from_millis(4);
        assert_eq!(due_by(Duration::ZERO, each), 0);
        assert_eq!(due_by(Duration::from_millis(3), each), 1);
        assert_eq!(due_by(Duration::from_secs(1), each), 250);
        assert_eq!(due_by(Duration::from_millis(1002), each), 251);
        assert_eq!(nanos(each, 250), Duration::from_secs(1));
    }

    #[tokio::test]
    async fn operations_that_are_not_taken_in_time_count_as_unsent() {
        // The pacer is a thread, so this run takes real time. In the gate it outlasts a stall.
        let millis = kv_tier::choose(3000, 100);
        let start = Instant::now();
        let pacer = Pacer::start(1000.0, start, start + Duration::from_millis(millis));
        for number in 0..10 {
            assert_eq!(pacer.next().await, Some(start + Duration::from_millis(number)));
        }
        while !pacer.due.is_closed() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        assert_eq!(pacer.next().await, None, "a run that is over sends nothing more");
        assert_eq!(pacer.unsent(), millis - 10);
    }

    #[tokio::test]
    async fn an_operation_is_released_at_the_start_of_its_interval() {
        let start = Instant::now();
        let pacer = Pacer::start(0.01, start, start + Duration::from_secs(30));
        assert_eq!(pacer.next().await, Some(start));
        assert_eq!(pacer.unsent(), 0);
    }
}
