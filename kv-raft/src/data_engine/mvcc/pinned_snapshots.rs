//! Pinned snapshots: timestamps that a shard keeps readable for a limited time, regardless of its retention setting.
//!
//! Invariants: the pins depend only on the log; there are at most [`PINS_MAX`], because each enlarges the applied-state
//! row.
//!
//! Not here: pinning the same timestamp in all shards, which is a cross-shard transaction (`crate::transaction`).

use kv_proto::timestamp::Timestamp;

use crate::data_engine::rows::PinnedSnapshotRow;

/// The maximum number of pins. Further pins are merged into the last, which then retains slightly more than requested.
const PINS_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PinnedSnapshot {
    at: Timestamp,
    until: Timestamp,
}

/// A shard's pinned snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PinnedSnapshots(Vec<PinnedSnapshot>);

impl PinnedSnapshots {
    /// Returns the oldest timestamp that is still pinned at `commit`.
    pub(crate) fn first(&self, commit: Timestamp) -> Option<Timestamp> {
        self.0.iter().filter(|pin| pin.until > commit).map(|pin| pin.at).min()
    }

    /// Pins the commit timestamp `at` for `keep_ms`, and drops expired pins.
    pub(crate) fn keep(&mut self, at: Timestamp, keep_ms: u64) {
        self.keep_since(None, at, keep_ms);
    }

    /// Like [`PinnedSnapshots::keep`], but extends the pin back to `since` if that is still pinned.
    pub(crate) fn keep_since(&mut self, since: Option<Timestamp>, commit: Timestamp, keep_ms: u64) {
        let until = Timestamp::from_millis(commit.millis().saturating_add(keep_ms));
        self.0.retain(|pin| pin.until > commit);
        let since = since.filter(|since| self.0.iter().any(|pin| pin.at <= *since));
        let at = since.map_or(commit, |since| since.min(commit));
        // A renewal replaces the pin that it extends.
        self.0.retain(|pin| since != Some(pin.at) || pin.until > until);
        let shared = if self.0.len() < PINS_MAX { None } else { self.0.pop() };
        let (at, until) = shared.map_or((at, until), |last| (last.at.min(at), last.until.max(until)));
        self.0.push(PinnedSnapshot { at, until });
    }

    /// Returns these pins combined with those of another shard that are unexpired at `commit`.
    pub(crate) fn with(&self, others: &Self, commit: Timestamp) -> Self {
        let mut all = self.clone();
        for other in others.0.iter().filter(|other| other.until > commit && !self.0.contains(other)) {
            all.keep(other.at, other.until.millis().saturating_sub(other.at.millis()));
        }
        all
    }

    pub(crate) fn rows(&self) -> Vec<PinnedSnapshotRow> {
        self.0.iter().map(|pin| PinnedSnapshotRow { at: pin.at.0, until: pin.until.0 }).collect()
    }

    pub(crate) fn load(rows: &[PinnedSnapshotRow]) -> Self {
        Self(rows.iter().map(|row| PinnedSnapshot { at: Timestamp(row.at), until: Timestamp(row.until) }).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pin_lasts_for_its_duration_and_the_number_of_pins_is_bounded() {
        let at = |second: u64| Timestamp::from_millis(second * 1000);
        let mut pins = PinnedSnapshots::default();
        pins.keep(at(10), 5_000);
        pins.keep(at(12), 60_000);
        assert_eq!([at(12), at(15), at(72)].map(|commit| pins.first(commit)), [Some(at(10)), Some(at(12)), None]);
        assert_eq!(PinnedSnapshots::load(&pins.rows()), pins);
        for second in 20..200 {
            pins.keep(at(second), 1_000_000);
        }
        assert_eq!((pins.0.len(), pins.first(at(1_100))), (PINS_MAX, Some(at(83))));
    }

    #[test]
    fn a_pin_can_be_extended_but_not_revived_after_it_expires() {
        let at = |second: u64| Timestamp::from_millis(second * 1000);
        let mut pins = PinnedSnapshots::default();
        pins.keep(at(12), 60_000);
        pins.keep_since(Some(at(12)), at(70), 10_000);
        assert_eq!((pins.0.len(), pins.first(at(79)), pins.first(at(80))), (1, Some(at(12)), None));
        pins.keep_since(Some(at(12)), at(90), 10_000);
        assert_eq!(pins.first(at(90)), Some(at(90)));
    }
}
