//! Computes the times to which a schedule's keyspaces can be restored. Does no I/O.
//!
//! Invariant: every commit of every selected keyspace up to `archived_ms` can be restored. A keyspace that has no
//! retention, is new to the archiver or waits for its baseline therefore holds that time back.

use std::collections::BTreeMap;

use kv_backup::coverage::KeyspaceCoverage;
use kv_proto::levels::RESTORABLE_RANGES;
use kv_proto::pb::admin::v1::{BackupSchedule, BackupState, Catalog, RestorableRange};

/// Interval between updates of the archive's progress in the catalog.
const PROGRESS_INTERVAL_MS: u64 = 60_000;

/// The part of a schedule's state that says what can be restored.
#[derive(Debug, PartialEq)]
pub(super) struct Restorable {
    pub(super) archived_ms: u64,
    pub(super) ranges: Vec<RestorableRange>,
    /// Whether the archive has passed a backup of every selected keyspace.
    pub(super) is_complete: bool,
}

impl Restorable {
    /// `stored` is the last read of the target, and `reached_ms` the archiver's progress since, both by keyspace ID. The
    /// catalog must be no older than that progress.
    pub(super) fn of(
        schedule: &BackupSchedule,
        catalog: &Catalog,
        stored: &BTreeMap<u32, KeyspaceCoverage>,
        reached_ms: &BTreeMap<u32, u64>,
    ) -> Self {
        let mut ranges = Vec::new();
        let mut is_complete = true;
        for keyspace in catalog.keyspaces.iter().filter(|keyspace| schedule.selects(keyspace, &catalog.tenants)) {
            let keyspace_id = keyspace.keyspace_id;
            let Some(KeyspaceCoverage { range: Some(range), is_archived, .. }) = stored.get(&keyspace_id) else {
                is_complete = false;
                continue;
            };
            let reached_ms = reached_ms.get(&keyspace_id).filter(|_| *is_archived).copied().unwrap_or_default();
            ranges.push(RestorableRange {
                keyspace_id,
                from_ms: range.from_ms,
                until_ms: range.until_ms.max(reached_ms),
            });
        }
        let common_ms = ranges.iter().map(|range| range.until_ms).min().unwrap_or_default();
        is_complete &= ranges.iter().all(|range| range.from_ms <= common_ms);
        // A keyspace without a range is newer than the last backup, and than the time that was last shown. An earlier
        // release, which stores no ranges, may have shown a time that was not true for all keyspaces.
        let known_ms = schedule
            .state
            .as_ref()
            .map_or(0, |state| state.done_ms.max(if state.restorable.is_empty() { 0 } else { state.archived_ms }));
        let archived_ms = if is_complete { common_ms } else { common_ms.min(known_ms) };
        if catalog.feature_level < RESTORABLE_RANGES {
            ranges.clear();
        }
        Self { archived_ms: if schedule.archive { archived_ms } else { 0 }, ranges, is_complete }
    }

    /// Returns whether the stored state claims too much, lists other ranges, or is a minute behind.
    pub(super) fn outdates(&self, state: &BackupState) -> bool {
        let differs = |old_ms: u64, new_ms: u64| new_ms.checked_sub(old_ms).is_none_or(|ms| ms >= PROGRESS_INTERVAL_MS);
        differs(state.archived_ms, self.archived_ms)
            || state.restorable.len() != self.ranges.len()
            || state.restorable.iter().zip(&self.ranges).any(|(old, new)| {
                (old.keyspace_id, old.from_ms) != (new.keyspace_id, new.from_ms) || differs(old.until_ms, new.until_ms)
            })
    }
}

#[cfg(test)]
mod tests {
    use kv_backup::coverage::TimeRange;
    use kv_proto::pb::admin::v1::Keyspace;

    use super::*;

    #[test]
    fn the_archived_time_holds_for_every_selected_keyspace() {
        let keyspaces = [5, 6].map(|keyspace_id| Keyspace { keyspace_id, ..Keyspace::default() }).to_vec();
        let catalog = Catalog { keyspaces, feature_level: RESTORABLE_RANGES, ..Catalog::default() };
        // An earlier release has stored this state.
        let state = BackupState { done_ms: 9, archived_ms: 80, ..BackupState::default() };
        let schedule = BackupSchedule { archive: true, state: Some(state.clone()), ..BackupSchedule::default() };
        let backup = |at_ms, is_archived| KeyspaceCoverage {
            range: Some(TimeRange { from_ms: at_ms, until_ms: at_ms }),
            is_archived,
            ..KeyspaceCoverage::default()
        };
        let with = |second| {
            let stored = BTreeMap::from([(5, backup(10, true)), (6, second)]);
            Restorable::of(&schedule, &catalog, &stored, &BTreeMap::from([(5, 90), (6, 85)]))
        };
        assert_eq!(with(backup(50, true)).archived_ms, 85);
        assert_eq!(with(backup(10, false)).archived_ms, 10, "the keyspace is left out, or has a gap");
        assert_eq!(with(KeyspaceCoverage::default()).archived_ms, 9, "the keyspace has no baseline yet");
        assert_eq!(with(backup(95, true)).archived_ms, 9, "the other archives have not passed the baseline");

        let now = with(backup(50, true));
        let state = BackupState { restorable: now.ranges.clone(), ..state };
        assert!(!now.outdates(&state) && now.outdates(&BackupState { archived_ms: 86, ..state }));
    }
}
