//! Estimates how long the log currently takes to write and sync a batch. Raft's timeouts grow with it, so that a slow
//! disk slows a shard down without costing it its leader.
//!
//! Invariants: the estimate is the duration of the last sync, or of the one in progress if that is longer. It thus
//! rises during a stall, stays while the log is idle, and falls with the next fast sync. An idle log syncs at the probe
//! interval, but at most once a second.
//!
//! Not here: the histogram of sync times (`metrics`); the timeouts (`crate::timing`).

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The number of syncs of which [`SyncTime::typical`] takes the median.
const RECENT_SYNCS: usize = 9;

/// A sync that has been in progress for this long counts although it is only one.
const HANGING_SYNC: Duration = Duration::from_secs(5);

/// The recent sync time of a node's log.
#[derive(Debug, Default)]
pub(crate) struct SyncTime(Mutex<Measured>);

#[derive(Debug, Default)]
struct Measured {
    last: Duration,
    /// When the sync in progress began.
    began: Option<Instant>,
    /// The durations of the last syncs, oldest first.
    recent: [Duration; RECENT_SYNCS],
    /// When the last recorded sync ended.
    ended: Option<Instant>,
    probe_interval: Option<Duration>,
    /// Whether a probe is due early. Any sync clears it.
    is_probe_requested: bool,
}

/// The measurements at one instant.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SyncSample {
    /// The age of the sync in progress, or zero.
    pub(crate) in_progress: Duration,
    /// As [`SyncTime::get`].
    pub(crate) estimate: Duration,
    /// The median of the last completed syncs.
    pub(crate) median: Duration,
}

/// A sync in progress, which ends when it is dropped.
pub(super) struct TimedSync<'a> {
    sync_time: &'a SyncTime,
    is_recorded: bool,
}

impl SyncTime {
    /// Returns the estimate.
    pub(crate) fn get(&self) -> Duration {
        self.0.lock().at(Instant::now())
    }

    /// Returns the median of the last syncs, which one outlier does not change, or the duration of a sync that hangs.
    pub(super) fn typical(&self) -> Duration {
        self.0.lock().typical(Instant::now())
    }

    pub(crate) fn sample(&self) -> SyncSample {
        let (measured, now) = (self.0.lock(), Instant::now());
        SyncSample { in_progress: measured.in_progress(now), estimate: measured.at(now), median: measured.median() }
    }

    /// Sets how long after its last sync an idle log syncs again, to keep the measurements current. `None` means never.
    pub(crate) fn set_probe_interval(&self, interval: Option<Duration>) {
        self.0.lock().probe_interval = interval;
    }

    pub(crate) fn request_probe(&self) {
        self.0.lock().is_probe_requested = true;
    }

    pub(super) fn is_probe_due(&self) -> bool {
        self.0.lock().is_probe_due(Instant::now())
    }

    /// Starts timing a sync. Only the log writer calls it.
    pub(super) fn begin(&self) -> TimedSync<'_> {
        self.0.lock().began = Some(Instant::now());
        TimedSync { sync_time: self, is_recorded: true }
    }

    /// Starts a call that may have nothing to sync. It counts only while it is in progress.
    pub(super) fn begin_unrecorded(&self) -> TimedSync<'_> {
        self.0.lock().began = Some(Instant::now());
        TimedSync { sync_time: self, is_recorded: false }
    }
}

impl Drop for TimedSync<'_> {
    fn drop(&mut self) {
        let mut measured = self.sync_time.0.lock();
        if self.is_recorded {
            measured.finish(Instant::now());
        } else {
            measured.began = None;
        }
    }
}

impl Measured {
    fn in_progress(&self, now: Instant) -> Duration {
        self.began.map_or(Duration::ZERO, |began| now.saturating_duration_since(began))
    }

    fn at(&self, now: Instant) -> Duration {
        self.last.max(self.in_progress(now))
    }

    fn median(&self) -> Duration {
        let mut sorted = self.recent;
        *sorted.select_nth_unstable(RECENT_SYNCS / 2).1
    }

    fn typical(&self, now: Instant) -> Duration {
        let in_progress = self.in_progress(now);
        if in_progress >= HANGING_SYNC { in_progress.max(self.median()) } else { self.median() }
    }

    fn is_probe_due(&self, now: Instant) -> bool {
        let Some(interval) = self.probe_interval else { return false };
        self.is_probe_requested || self.ended.is_none_or(|ended| now.saturating_duration_since(ended) >= interval)
    }

    fn finish(&mut self, now: Instant) {
        (self.ended, self.is_probe_requested) = (Some(now), false);
        self.last = self.in_progress(now);
        self.began = None;
        self.recent.rotate_left(1);
        let [.., newest] = &mut self.recent;
        *newest = self.last;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_typical_time_ignores_outliers_but_not_a_hanging_sync() {
        let start = Instant::now();
        let mut measured = Measured::default();
        let mut typical_after = |syncs_ms: &[u64]| {
            for ms in syncs_ms {
                measured.began = Some(start);
                measured.finish(start + Duration::from_millis(*ms));
            }
            measured.typical(start).as_millis()
        };
        assert_eq!(typical_after(&[2, 2, 2, 2, 2, 900, 900, 900, 900]), 2);
        assert_eq!(typical_after(&[900]), 900);
        assert_eq!(typical_after(&[2; 5]), 2);
        measured.began = Some(start);
        assert_eq!(measured.typical(start + HANGING_SYNC / 2), Duration::from_millis(2));
        assert_eq!(measured.typical(start + HANGING_SYNC), HANGING_SYNC);
    }

    #[test]
    fn a_probe_is_due_one_interval_after_the_last_sync() {
        let (start, interval) = (Instant::now(), Duration::from_secs(8));
        let mut measured = Measured::default();
        measured.finish(start);
        assert!(!measured.is_probe_due(start + interval));
        measured.probe_interval = Some(interval);
        assert!(!measured.is_probe_due(start + interval / 2) && measured.is_probe_due(start + interval));
        measured.finish(start + interval);
        assert!(!measured.is_probe_due(start + interval));
        measured.is_probe_requested = true;
        assert!(measured.is_probe_due(start + interval));
        measured.finish(start + interval);
        assert!(!measured.is_probe_due(start + interval));
    }

    #[test]
    fn the_estimate_rises_during_a_slow_sync_and_falls_with_a_fast_one() {
        let start = Instant::now();
        let seconds = Duration::from_secs;
        let mut measured = Measured { last: seconds(1), began: Some(start), ..Measured::default() };
        assert_eq!(measured.at(start), seconds(1));
        assert_eq!(measured.at(start + seconds(3)), seconds(3));
        measured.finish(start + seconds(16));
        assert_eq!(measured.at(start + seconds(3600)), seconds(16), "an idle disk is as slow as it last was");
        measured.began = Some(start);
        measured.finish(start + seconds(1));
        assert_eq!(measured.at(start), seconds(1));
    }
}
