//! Pinned snapshots: timestamps that a shard keeps readable for a limited time, regardless of its retention setting.
//!
//! Invariants: the pins depend only on the log; there are at most [`PINS_MAX`], because each enlarges the applied-state
//! row; a renewal or a release by one holder never ends the pin of another.
//!
//! Not here: pinning the same timestamp in all shards, which is a cross-shard transaction (`crate::transaction`).

use std::sync::Arc;

use kv_proto::ids::ShardId;
use kv_proto::timestamp::Timestamp;

use crate::admin_command::{PinHolder, PinId};
use crate::data_engine::DataEngine;
use crate::data_engine::rows::PinnedSnapshotRow;
use crate::limits::Limit;

/// The maximum number of pins. Further pins are merged into the last, which then retains slightly more than requested.
/// If their holders differ, neither holder can release the merged pin.
const PINS_MAX: usize = 64;

/// The public description of a pin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PinnedSnapshot {
    /// The oldest timestamp that the pin keeps readable.
    pub at: Timestamp,
    /// When the pin expires.
    pub until: Timestamp,
    /// The purpose and the user, such as `backup (user ann)`. Empty if unknown.
    pub holder: String,
}

impl DataEngine {
    /// Returns the pins of a replica as of its last commit. An idle shard may list pins whose `until` has passed since.
    #[must_use]
    pub fn pinned_snapshots(&self, shard: ShardId) -> Vec<PinnedSnapshot> {
        let Ok(replica_state) = self.replica_state(shard) else { return Vec::new() };
        let progress = replica_state.progress();
        let pins = progress.pins.0.iter().filter(|pin| pin.until > progress.last_commit);
        pins.map(|pin| PinnedSnapshot { at: pin.at, until: pin.until, holder: pin.holder.name.clone() }).collect()
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Pin {
    at: Timestamp,
    until: Timestamp,
    /// Shared, because every chunk of entries clones the pins.
    holder: Arc<PinHolder>,
}

/// A shard's pinned snapshots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PinnedSnapshots(Vec<Pin>);

impl PinnedSnapshots {
    /// Returns the oldest timestamp that is still pinned at `commit`.
    pub(crate) fn first(&self, commit: Timestamp) -> Option<Timestamp> {
        self.0.iter().filter(|pin| pin.until > commit).map(|pin| pin.at).min()
    }

    /// Returns whether `at` is still pinned at `commit`.
    pub(crate) fn holds(&self, at: Timestamp, commit: Timestamp) -> bool {
        self.first(commit).is_some_and(|first| first <= at)
    }

    /// Pins `commit` for `keep_ms`, and drops expired pins. The pin extends back to `since`, which must be readable.
    pub(crate) fn keep(&mut self, since: Option<Timestamp>, commit: Timestamp, keep_ms: u64, holder: Arc<PinHolder>) {
        let until = Timestamp::from_millis(commit.millis().saturating_add(keep_ms));
        self.0.retain(|pin| pin.until > commit);
        let at = since.map_or(commit, |since| since.min(commit));
        // A renewal replaces the pin that it extends.
        self.0.retain(|pin| since != Some(pin.at) || pin.until > until || pin.holder.id != holder.id);
        let Some(last) = self.0.get_mut(Limit::Pins.of_count(PINS_MAX) - 1) else {
            self.0.push(Pin { at, until, holder });
            return;
        };
        let holder = if last.holder.id == holder.id { holder } else { Arc::default() };
        *last = Pin { at: last.at.min(at), until: last.until.max(until), holder };
    }

    /// Drops the pins with this id, or all pins.
    pub(crate) fn release(&mut self, only: Option<PinId>) {
        self.0.retain(|pin| only.is_some_and(|id| id.number == 0 || pin.holder.id != id));
    }

    /// Returns these pins combined with those of another shard that are unexpired at `commit`.
    pub(crate) fn with(&self, others: &Self, commit: Timestamp) -> Self {
        let mut all = self.clone();
        for other in others.0.iter().filter(|other| other.until > commit && !self.0.contains(other)) {
            let keep_ms = other.until.millis().saturating_sub(other.at.millis());
            all.keep(None, other.at, keep_ms, Arc::clone(&other.holder));
        }
        all
    }

    /// Returns the holder of each pin, in the order of [`PinnedSnapshots::rows`].
    pub(crate) fn holders(&self) -> Vec<PinHolder> {
        self.0.iter().map(|pin| PinHolder::clone(&pin.holder)).collect()
    }

    /// Restores the pins that a merge carries. Below feature level 22 it carries no holders.
    pub(crate) fn of_piece(pins: &[(u64, u64)], holders: &[PinHolder]) -> Self {
        let mut holders = holders.iter().cloned();
        let pin = |&(at, until): &(u64, u64)| Pin {
            at: Timestamp(at),
            until: Timestamp(until),
            holder: Arc::new(holders.next().unwrap_or_default()),
        };
        Self(pins.iter().map(pin).collect())
    }

    pub(crate) fn rows(&self) -> Vec<PinnedSnapshotRow> {
        let row = |Pin { at, until, holder }: &Pin| PinnedSnapshotRow {
            at: at.0,
            until: until.0,
            user: holder.id.user,
            number: holder.id.number,
            holder: holder.name.clone(),
        };
        self.0.iter().map(row).collect()
    }

    pub(crate) fn load(rows: &[PinnedSnapshotRow]) -> Self {
        let pin = |row: &PinnedSnapshotRow| {
            let holder = PinHolder { id: PinId { user: row.user, number: row.number }, name: row.holder.clone() };
            Pin { at: Timestamp(row.at), until: Timestamp(row.until), holder: Arc::new(holder) }
        };
        Self(rows.iter().map(pin).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: u64) -> Timestamp {
        Timestamp::from_millis(second * 1000)
    }

    fn holder(user: u64, number: u64) -> Arc<PinHolder> {
        Arc::new(PinHolder { id: PinId { user, number }, name: "client".to_owned() })
    }

    #[test]
    fn a_pin_lasts_for_its_duration_and_the_number_of_pins_is_bounded() {
        let mut pins = PinnedSnapshots::default();
        pins.keep(None, at(10), 5_000, Arc::default());
        pins.keep(None, at(12), 60_000, Arc::default());
        assert_eq!([at(12), at(15), at(72)].map(|commit| pins.first(commit)), [Some(at(10)), Some(at(12)), None]);
        assert_eq!(PinnedSnapshots::load(&pins.rows()), pins);
        for second in 20..200 {
            pins.keep(None, at(second), 1_000_000, Arc::default());
        }
        assert_eq!((pins.0.len(), pins.first(at(1_100))), (PINS_MAX, Some(at(83))));
    }

    #[test]
    fn a_pin_can_be_extended_and_holds_nothing_after_it_expires() {
        let mut pins = PinnedSnapshots::default();
        pins.keep(None, at(12), 60_000, Arc::default());
        pins.keep(Some(at(12)), at(70), 10_000, Arc::default());
        assert_eq!((pins.0.len(), pins.first(at(79)), pins.first(at(80))), (1, Some(at(12)), None));
        assert!(pins.holds(at(12), at(79)) && pins.holds(at(13), at(79)));
        assert!(!pins.holds(at(11), at(79)) && !pins.holds(at(12), at(80)));
    }

    #[test]
    fn a_release_ends_the_renewals_of_its_holder_and_no_other_pin() {
        for other in [holder(1, 8), holder(2, 7)] {
            let mut pins = PinnedSnapshots::default();
            pins.keep(None, at(10), 60_000, holder(1, 7));
            pins.keep(Some(at(10)), at(11), 90_000, Arc::clone(&other));
            pins.release(Some(other.id));
            assert_eq!([at(69), at(70)].map(|commit| pins.first(commit)), [Some(at(10)), None]);
            pins.keep(Some(at(11)), at(12), 90_000, holder(1, 7));
            assert_eq!(PinnedSnapshots::load(&pins.rows()), pins);
            pins.release(Some(holder(1, 7).id));
            assert_eq!(pins.first(at(12)), None);
        }
    }

    #[test]
    fn a_pin_that_two_holders_share_ends_only_when_all_pins_are_released() {
        let mut pins = PinnedSnapshots::default();
        (1..=65).for_each(|number| pins.keep(None, at(number), 900_000, holder(0, number)));
        (0..=65).for_each(|number| pins.release(Some(PinId { user: 0, number })));
        assert_eq!(pins.first(at(70)), Some(at(64)));
        pins.release(None);
        assert_eq!(pins.first(at(70)), None);
    }
}
