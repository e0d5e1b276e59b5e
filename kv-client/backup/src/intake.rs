//! Estimates the changes that wait in an archiver's connection while the archiver is busy with its target. Pure.
//!
//! HTTP/2 does not reveal how much a stream has buffered, so the estimate assumes that changes keep arriving at their
//! recent rate. Assuming a full window instead would count 2 MiB for every quiet keyspace.
//!
//! Not here: the changes that the archiver has read, but not yet written (`segment_writer`).

use std::time::Duration;

use tokio::time::Instant;

/// The flow-control window of a watch's stream.
const UNREAD_BYTES_MAX: usize = 2 << 20;

/// The time constant of the moving average.
const RATE_PERIOD: Duration = Duration::from_secs(5);

/// The rate at which the change feed of one keyspace delivers changes.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Intake {
    /// An exponential moving average of the bytes per [`RATE_PERIOD`].
    recent_bytes: f64,
    last_read: Option<Instant>,
}

impl Intake {
    /// Records a read of the feed, which may have returned no changes.
    pub(crate) fn note_read(&mut self, bytes: usize, now: Instant) {
        self.recent_bytes = self.recent_bytes * (-self.periods_since_read(now)).exp() + bytes as f64;
        self.last_read = Some(now);
    }

    /// Estimates the size of the changes that have arrived since the last read.
    pub(crate) fn unread_bytes(&self, now: Instant) -> usize {
        UNREAD_BYTES_MAX.min((self.recent_bytes * self.periods_since_read(now)) as usize)
    }

    fn periods_since_read(&self, now: Instant) -> f64 {
        self.last_read.map_or(0.0, |read| now.saturating_duration_since(read).div_duration_f64(RATE_PERIOD))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unread_changes_grow_at_the_recent_rate_up_to_the_window_of_a_stream() {
        let (mut busy, mut quiet, mut now) = (Intake::default(), Intake::default(), Instant::now());
        for _ in 0..300 {
            now += Duration::from_millis(100);
            busy.note_read(10_000, now);
            quiet.note_read(0, now);
        }
        let after = |intake: Intake, seconds| intake.unread_bytes(now + Duration::from_secs(seconds));
        assert_eq!([after(busy, 0), after(busy, 60), after(quiet, 60)], [0, UNREAD_BYTES_MAX, 0]);
        assert!((950_000..1_050_000).contains(&after(busy, 10)), "{busy:?}");
    }
}
