//! Estimates how long the log currently takes to write and sync a batch. Raft's timeouts grow with it, so that a slow
//! disk slows a shard down without costing it its leader.
//!
//! Invariants: the estimate is the duration of the last sync, or of the one in progress if that is longer. It thus
//! rises during a stall, stays while the log is idle, and falls with the next fast sync.
//!
//! Not here: the histogram of sync times (`metrics`); the timeouts (`crate::timing`).

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The recent sync time of a node's log.
#[derive(Debug, Default)]
pub(crate) struct SyncTime(Mutex<Measured>);

#[derive(Debug, Default)]
struct Measured {
    last: Duration,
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
    fn in_progress(&self, now: Instant) -> Duration {
        self.began.map_or(Duration::ZERO, |began| now.saturating_duration_since(began))
    }

    fn at(&self, now: Instant) -> Duration {
        self.last.max(self.in_progress(now))
    }

    fn finish(&mut self, now: Instant) {
        *self = Self { last: self.in_progress(now), began: None };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_rises_during_a_slow_sync_and_falls_with_a_fast_one() {
        let start = Instant::now();
        let seconds = Duration::from_secs;
        let mut measured = Measured { last: seconds(1), began: Some(start) };
        assert_eq!(measured.at(start), seconds(1));
        assert_eq!(measured.at(start + seconds(3)), seconds(3));
        measured.finish(start + seconds(16));
        assert_eq!(measured.at(start + seconds(3600)), seconds(16), "an idle disk is as slow as it last was");
        measured.began = Some(start);
        measured.finish(start + seconds(1));
        assert_eq!(measured.at(start), seconds(1));
    }
}
