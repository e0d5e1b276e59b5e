//! Estimates how long the log currently takes to write and sync a batch. Raft's timeouts grow with it, so that a slow
//! disk slows a shard down without costing it its leader.
//!
//! Invariants: the estimate is never below the duration of the last sync, or of the one in progress; it rises at once
//! and falls gradually.
//!
//! Not here: the histogram of sync times (`metrics`); the timeouts (`crate::timing`).

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Each sync lowers the estimate by at most 1/N.
const DECAY: u32 = 4;

/// The recent sync time of a node's log.
#[derive(Debug, Default)]
pub(crate) struct SyncTime(Mutex<Measured>);

#[derive(Debug, Default)]
struct Measured {
    estimate: Duration,
    /// When the sync in progress began.
    began: Option<Instant>,
}

/// A sync in progress. Dropping it records its duration.
pub(super) struct TimedSync<'a>(&'a SyncTime);

impl SyncTime {
    /// Returns the estimate.
    pub(crate) fn get(&self) -> Duration {
        self.0.lock().at(Instant::now())
    }

    /// Starts timing a sync. Only the log writer calls it.
    pub(super) fn begin(&self) -> TimedSync<'_> {
        self.0.lock().began = Some(Instant::now());
        TimedSync(self)
    }
}

impl Drop for TimedSync<'_> {
    fn drop(&mut self) {
        self.0.0.lock().finish(Instant::now());
    }
}

impl Measured {
    fn at(&self, now: Instant) -> Duration {
        self.estimate.max(self.began.map_or(Duration::ZERO, |began| now.saturating_duration_since(began)))
    }

    fn finish(&mut self, now: Instant) {
        self.estimate -= self.estimate / DECAY;
        self.estimate = self.at(now);
        self.began = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_rises_during_a_slow_sync_and_falls_over_several_fast_ones() {
        let start = Instant::now();
        let seconds = Duration::from_secs;
        let mut measured = Measured { estimate: seconds(1), began: Some(start) };
        assert_eq!(measured.at(start), seconds(1));
        assert_eq!(measured.at(start + seconds(3)), seconds(3));
        measured.finish(start + seconds(16));
        assert_eq!(measured.at(start + seconds(3600)), seconds(16), "an idle disk is as slow as it last was");
        for expected in [12, 9] {
            measured.began = Some(start);
            measured.finish(start);
            assert_eq!(measured.at(start), seconds(expected));
        }
    }
}
