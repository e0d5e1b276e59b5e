//! Records the long periods in which no key of a shard changed, so that the watch positions issued in them stay valid.
//!
//! A watcher's position is the shard's last commit, however old. With a retention of one hour and commits at 9:00 and
//! 12:00, the second commit moves the safepoint to 11:00. A watcher that left at 11:59 has position 9:00, but has lost
//! nothing. The idle period proves that, until the commit of 12:00 leaves the retention too.
//!
//! Invariants: no change of the shard's keys lies strictly inside a period. Forgetting a period is always safe, so the
//! periods need no feature level, and replica checksums omit them.
//!
//! Not here: the safepoint, which also limits snapshot reads (`mvcc::safepoint`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kv_proto::timestamp::Timestamp;

/// The most periods that a shard stores, because each enlarges the applied-state row. Only periods longer than the
/// retention divided by this number are recorded, so all those within the retention fit.
const PERIODS_MAX: u8 = 16;

/// Maps the commit timestamp that began each period to the one that ended it.
#[derive(Clone, Debug, Default)]
pub(crate) struct IdlePeriods(Arc<BTreeMap<u64, u64>>);

impl IdlePeriods {
    /// Records the period from the last change to a commit if it is long. Later commits extend it, up to the next change.
    pub(crate) fn record(&mut self, previous: Timestamp, commit: Timestamp, retention: Duration) {
        let idle = Duration::from_millis(commit.millis().saturating_sub(previous.millis()));
        if retention.is_zero() || idle <= retention / u32::from(PERIODS_MAX) {
            return;
        }
        let periods = Arc::make_mut(&mut self.0);
        periods.insert(previous.0, commit.0);
        if periods.len() > usize::from(PERIODS_MAX) {
            periods.pop_first();
        }
    }

    /// Returns the latest position that is known to be followed by the same changes as `position`.
    pub(crate) fn advance(&self, position: Timestamp) -> Timestamp {
        let period = self.0.range(..=position.0).next_back();
        period.map_or(position, |(_, end)| position.max(Timestamp(end.saturating_sub(1))))
    }

    /// Returns the periods to store: those whose closing commit is still in the journal.
    pub(crate) fn rows(&self, safepoint: Timestamp) -> BTreeMap<u64, u64> {
        self.0.iter().map(|(start, end)| (*start, *end)).filter(|(_, end)| *end > safepoint.0).collect()
    }

    pub(crate) fn load(rows: &BTreeMap<u64, u64>) -> Self {
        Self(Arc::new(rows.clone()))
    }
}
