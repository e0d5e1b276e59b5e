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
    let rotations = Rotations::of(starts);
    for segment in segments.iter_mut() {
        if let Some(end) = segment.end.as_mut().filter(|end| end.holds_until.is_none()) {
            end.holds_until = rotations.first_with_other_key(end.reached, segment.key_id);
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

/// The timestamps and keys of the encrypted backups.
struct Rotations(Vec<Vec<(Timestamp, u32)>>);

impl Rotations {
    /// Groups consecutive backups that have the same key.
    fn of(starts: &[Start]) -> Self {
        let encrypted: Vec<_> = starts.iter().filter_map(|start| Some((start.at, start.backup_key_id?))).collect();
        Self(encrypted.chunk_by(|one, next| one.1 == next.1).map(<[_]>::to_vec).collect())
    }

    /// An archiver checks that its key is still the current one before it stores a file. All changes in a segment are
    /// therefore older than a later backup with another key.
    fn first_with_other_key(&self, reached: Timestamp, key_id: Option<u32>) -> Option<Timestamp> {
        let mut later = self.0.iter().filter_map(|group| group.get(group.partition_point(|(at, _)| *at < reached)));
        later.find(|(_, own)| Some(*own) != key_id).map(|(at, _)| *at)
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

    fn spans(&self, at: Timestamp) -> bool {
        let earlier = self.starts.partition_point(|(start, _)| *start < at).checked_sub(1);
        earlier.and_then(|index| self.starts.get(index)).is_some_and(|(_, end)| *end > at)
    }
}
