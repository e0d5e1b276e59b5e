//! Works out what the segments of releases up to 0.1.1 leave to their predecessors, which their names do not say. Pure.
//!
//! Those releases guarantee only that a segment's first end is later than all changes in its predecessor. A segment
//! whose predecessor may have been deleted therefore counts from that end on, which leaves a gap. If it looks like the start
//! of a watch, it is assumed to be one, and a restore that relies on that warns.
//!
//! Not here: reading footers (`segment_ends`); the times that can be restored (`timeline`).

use std::collections::BTreeMap;

use kv_client::Timestamp;

use crate::segment::{Listing, Predecessors, Segment, beginning_between};

/// Those releases prune a segment once five others have begun after it. A writer that many others have overtaken may
/// thus have lost its predecessor. One or two overtake a writer that is merely idle.
const OVERTAKING_SEGMENTS_MAX: usize = 2;

/// A backup or baseline of a keyspace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Start {
    pub(crate) at: Timestamp,
    /// The cluster's backup key, if that encrypts the files.
    pub(crate) backup_key_id: Option<u32>,
    /// False if a base backup is missing.
    pub(crate) is_intact: bool,
}

/// Fills in the missing [`Segment::complete_after`] of each finished segment, and the missing bound of its predecessor.
/// `starts` are sorted, and the watch is known to have started without a predecessor at `continuous_since`.
pub(crate) fn link(listing: &mut Listing, predecessors: &Predecessors, starts: &[Start], continuous_since: Timestamp) {
    let Listing { segments, notes } = listing;
    let noted: BTreeMap<_, _> = notes.iter().map(|note| (note.after, (note.complete_after, note.is_assumed))).collect();
    let pruned_until = noted.get(&Timestamp(0)).map(|(until, _)| *until).unwrap_or_default();
    let rotations = Rotations::of(starts, segments);
    for segment in segments.iter_mut() {
        if let Some(end) = segment.end.as_mut().filter(|end| end.holds_until.is_none()) {
            end.holds_until = rotations.replacement_of(segment.key_id);
        }
    }
    let idle = IdlePeriods::of(segments);
    let mut bounds = Vec::new();
    for (index, segment) in segments.iter().enumerate() {
        let Some(first_end) = segment.first_end() else { continue };
        let after = segment.name.after;
        let earlier = predecessors.find(segments, segment);
        let held = earlier.iter().filter_map(|index| segments.get(*index)?.end);
        let held = held.map(|end| end.holds_until.unwrap_or(Timestamp::MAX).min(first_end)).max();
        let known = segment.complete_after.map(|own| (own, segment.is_assumed)).or(held.map(|held| (held, false)));
        let (complete_after, is_assumed) = known.or(noted.get(&after).copied()).unwrap_or_else(|| {
            let is_known_start = after == continuous_since || starts.binary_search_by_key(&after, |one| one.at).is_ok();
            let overtaking = beginning_between(segments, after, first_end).iter().filter(|other| other.files > 0);
            // A new watch begins with an idle file. A writer may also have resumed from an idle file of another writer,
            // which has been overwritten since.
            let may_be_start = (segment.has_idle_file || idle.spans(after))
                && overtaking.take(OVERTAKING_SEGMENTS_MAX + 1).count() <= OVERTAKING_SEGMENTS_MAX;
            if is_known_start || idle.ends_at(after) {
                (after, false)
            } else if may_be_start {
                // Its writer may also have been paused while this release pruned the predecessor.
                (pruned_until.min(first_end), true)
            } else {
                (first_end, false)
            }
        });
        bounds.push((index, complete_after.max(after), is_assumed, earlier));
    }
    for (index, complete_after, is_assumed, earlier) in bounds {
        if let Some(segment) = segments.get_mut(index) {
            segment.complete_after = Some(complete_after);
            segment.is_assumed = is_assumed;
        }
        for index in earlier {
            if let Some(end) = segments.get_mut(index).and_then(|segment| segment.end.as_mut()) {
                end.holds_until = end.holds_until.max(Some(complete_after));
            }
        }
    }
}

/// When the backup keys were in use. Their IDs do not show which one is newer.
struct Rotations {
    /// The timestamp of each key's first backup.
    first_backups: BTreeMap<u32, Timestamp>,
    /// The last backup or segment end with each key.
    last_uses: BTreeMap<Option<u32>, Timestamp>,
}

impl Rotations {
    fn of(starts: &[Start], segments: &[Segment]) -> Self {
        let mut first_backups = BTreeMap::new();
        for (key_id, at) in starts.iter().filter_map(|start| Some((start.backup_key_id?, start.at))) {
            first_backups.entry(key_id).or_insert(at);
        }
        let backups = starts.iter().filter_map(|start| Some((Some(start.backup_key_id?), start.at)));
        let ends = segments.iter().filter_map(|segment| Some((segment.key_id, segment.reached()?)));
        let mut last_uses = BTreeMap::<Option<u32>, Timestamp>::new();
        for (key_id, at) in backups.chain(ends) {
            let last = last_uses.entry(key_id).or_default();
            *last = at.max(*last);
        }
        Self { first_backups, last_uses }
    }

    /// Returns the first backup with a key that appears only after the last use of `key_id`. An archiver checks that
    /// its key is still the current one before it stores a file, so all its changes are older than that backup.
    fn replacement_of(&self, key_id: Option<u32>) -> Option<Timestamp> {
        let last_use = *self.last_uses.get(&key_id)?;
        let others = self.first_backups.iter().filter(|(other, _)| Some(**other) != key_id);
        others.map(|(_, at)| *at).filter(|at| *at >= last_use).min()
    }
}

/// The periods that idle files cover.
struct IdlePeriods {
    /// Each period's start, with the latest end of all periods so far.
    starts: Vec<(Timestamp, Timestamp)>,
    /// Sorted.
    ends: Vec<Timestamp>,
}

impl IdlePeriods {
    fn of(segments: &[Segment]) -> Self {
        let mut latest = Timestamp(0);
        let mut starts = Vec::new();
        let mut ends = Vec::new();
        for segment in segments {
            let Some(end) = segment.idle_until else { continue };
            latest = latest.max(end);
            starts.push((segment.name.after, latest));
            ends.push(end);
        }
        ends.sort_unstable();
        Self { starts, ends }
    }

    fn ends_at(&self, at: Timestamp) -> bool {
        self.ends.binary_search(&at).is_ok()
    }

    /// Returns whether an idle file may have ended at `at` before it was overwritten. The first one of an archive ends
    /// where it starts.
    fn spans(&self, at: Timestamp) -> bool {
        let earlier = self.starts.partition_point(|(start, _)| *start <= at).checked_sub(1);
        earlier.and_then(|index| self.starts.get(index)).is_some_and(|(_, end)| *end > at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::{End, SegmentName};

    /// Returns the timestamp after which the segment from 20 to 60 needs no predecessor. The predecessor has key 2.
    fn complete_after(own_key_id: u32, backups: &[(u64, u32)]) -> u64 {
        let segment = |after, reached, key_id| Segment {
            name: SegmentName { after: Timestamp(after), ..SegmentName::default() },
            key_id: Some(key_id),
            end: Some(End { reached: Timestamp(reached), holds_until: None, files: 1 }),
            ..Segment::default()
        };
        let start = |&(at, id): &(u64, u32)| Start { at: Timestamp(at), backup_key_id: Some(id), is_intact: true };
        let starts: Vec<Start> = backups.iter().map(start).collect();
        let mut listing =
            Listing { segments: vec![segment(10, 20, 2), segment(20, 60, own_key_id)], ..Listing::default() };
        let predecessors = Predecessors::of(&listing.segments);
        link(&mut listing, &predecessors, &starts, Timestamp(10));
        listing.segments[1].complete_after.unwrap().0
    }

    #[test]
    fn only_a_backup_with_a_newer_key_bounds_an_encrypted_segment() {
        assert_eq!(complete_after(3, &[(5, 2), (30, 3), (40, 3)]), 30);
        assert_eq!(complete_after(3, &[(5, 1), (30, 1)]), 60, "the other key was in use earlier");
        assert_eq!(complete_after(3, &[(30, 1), (70, 2)]), 60, "a later backup has the segment's key");
        assert_eq!(complete_after(2, &[(30, 1)]), 60, "a later segment has the segment's key");
    }
}
