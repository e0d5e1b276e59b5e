//! When the machine stood still, so that a bound on the time of requests is one on the cluster and not on its host.
//!
//! Invariants: only time in which this process could not run is noted; a slow cluster alone causes none.
//!
//! Not here: the bound (load).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use crate::recorder::Recorder;

const TICK: Duration = Duration::from_millis(20);
/// Nanoseconds; a tick that takes longer has not just waited for its turn on a busy core.
const STALL_MIN: u64 = 200_000_000;

/// Stretches of a recorder's time.
#[derive(Clone, Debug, Default)]
pub struct Stalls(Arc<Mutex<Vec<Range<u64>>>>);

impl Stalls {
    /// Notes them until `is_over`.
    pub async fn watch(self, recorder: Arc<Recorder>, is_over: impl Fn() -> bool) {
        let mut before = recorder.now();
        while !is_over() {
            sleep(TICK).await;
            let now = recorder.now();
            if now - before > STALL_MIN {
                self.0.lock().push(before..now);
            }
            before = now;
        }
    }

    /// For how much of a stretch the machine ran.
    #[must_use]
    pub fn ran(&self, during: Range<u64>) -> Duration {
        let shared = |stall: &Range<u64>| stall.end.min(during.end).saturating_sub(stall.start.max(during.start));
        let stood: u64 = self.0.lock().iter().map(shared).sum();
        Duration::from_nanos(during.end - during.start - stood)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_lies_within_a_stretch_is_taken_from_it() {
        let stalls = Stalls(Arc::new(Mutex::new(vec![0..5, 8..12, 20..30, 38..50, 60..70])));
        assert_eq!(stalls.ran(10..40), Duration::from_nanos(16));
        assert_eq!(stalls.ran(22..28), Duration::ZERO);
    }
}
