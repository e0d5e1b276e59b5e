//! Records stalls of the whole machine, so that a latency bound applies to the cluster and not to its host.
//!
//! Invariants: only time during which this process could not run is recorded. A slow cluster alone causes no stall.
//!
//! Not here: the latency bound (load).

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use kv_workloads::recorder::Recorder;
use parking_lot::Mutex;
use tokio::time::sleep;

const TICK: Duration = Duration::from_millis(20);
/// A tick that takes longer than this is a stall, not just scheduling delay on a busy core.
const STALL_MIN_NANOS: u64 = 200_000_000;

/// The intervals of the stalls, on a recorder's clock.
#[derive(Clone, Debug, Default)]
pub struct Stalls(Arc<Mutex<Vec<Range<u64>>>>);

impl Stalls {
    /// Records stalls until `is_over` returns true.
    pub async fn watch(self, recorder: Arc<Recorder>, is_over: impl Fn() -> bool) {
        let mut before = recorder.now();
        while !is_over() {
            sleep(TICK).await;
            let now = recorder.now();
            if now - before > STALL_MIN_NANOS {
                self.0.lock().push(before..now);
            }
            before = now;
        }
    }

    /// The length of an interval, minus the stalls within it.
    #[must_use]
    pub fn ran(&self, during: Range<u64>) -> Duration {
        let overlap = |stall: &Range<u64>| stall.end.min(during.end).saturating_sub(stall.start.max(during.start));
        let stalled: u64 = self.0.lock().iter().map(overlap).sum();
        Duration::from_nanos(during.end - during.start - stalled)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_overlap_of_a_stall_is_subtracted_from_an_interval() {
        let stalls = Stalls(Arc::new(Mutex::new(vec![0..5, 8..12, 20..30, 38..50, 60..70])));
        assert_eq!(stalls.ran(10..40), Duration::from_nanos(16));
        assert_eq!(stalls.ran(22..28), Duration::ZERO);
    }
}
