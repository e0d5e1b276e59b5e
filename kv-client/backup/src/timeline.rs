//! What a target can restore of one keyspace: which times, from which files, with which keys, and where the gaps are.
//! Pure.
//!
//! Restore, `verify`, `list`, `delete`, `prune`, the archiver and a schedule's status all ask a [`Timeline`].
//!
//! Each segment covers a *span* of time. Spans of any writers that touch form a *stretch*, and a backup within a
//! stretch restores every time up to its end:
//!
//! ```text
//! writer A   |--1--|--2--|                       |--5--|
//! writer B            |--3--|  .  .  |--4--|
//! backups       ^                       ^                    restorable: the first backup to the end of 3,
//!                           |---gap-----|                    the second to the end of 4; 5 has no backup
//! ```
//!
//! Invariants:
//! - a span holds every change of its time. Without its predecessor, a segment's span begins at its `complete_after`;
//! - a restore reads no segment that ended before its backup, unless that segment holds later changes.
//!
//! Not here: reading the target (`inventory`); choosing among keyspaces (`selection`).

use std::collections::BTreeSet;

use kv_client::Timestamp;

use crate::segment::{Listing, Note, Predecessors, Segment, SegmentName, next_of_writer};
pub(crate) use crate::unlinked::Start;
use crate::unlinked::link;

/// The longest pause for which `prune` keeps an archiver's unfinished segment, and the notes that an archiver of a
/// release up to 0.1.1 needs to continue without a gap.
pub(crate) const PAUSE_MS_MAX: u64 = 24 * 3600 * 1000;

/// The times after one timestamp, up to and including another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Interval {
    after: Timestamp,
    until: Timestamp,
}

/// The backups and the archive of one keyspace.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    directory: String,
    starts: Vec<Start>,
    segments: Vec<Segment>,
    notes: BTreeSet<Note>,
    predecessors: Predecessors,
    /// Sorted, each with the index of its segment.
    spans: Vec<(Interval, usize)>,
    /// Sorted and disjoint.
    stretches: Vec<Interval>,
    /// The damaged files, each with the last timestamp that it may cover.
    damages: Vec<(Timestamp, String)>,
}

/// How far the archive continues from a backup.
#[derive(Clone, Debug)]
pub(crate) struct Reach {
    /// The archive is complete up to here. At least the backup's timestamp.
    pub(crate) reached: Timestamp,
    /// Where the archive continues after a gap.
    pub(crate) resumes: Option<Timestamp>,
    /// Files that might have let it continue further.
    pub(crate) damages: Vec<String>,
}

/// The archive files of one restore.
#[derive(Debug, Default)]
pub(crate) struct Files {
    /// The paths of each segment's files.
    pub(crate) segments: Vec<Vec<String>>,
    /// Changes up to here are missing if a release up to 0.1.1 has pruned the predecessor of one of the segments.
    pub(crate) doubtful_until: Option<Timestamp>,
}

/// A period in which every time can be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Period {
    /// The timestamps of the first and the last backup.
    pub(crate) first_backup: Timestamp,
    pub(crate) last_backup: Timestamp,
    pub(crate) reached: Timestamp,
    /// Whether the archive continues after a gap.
    pub(crate) ends_in_gap: bool,
    /// The keys of its backups and segments. Those of an encrypted tenant's segments are the tenant's.
    pub(crate) key_ids: BTreeSet<u32>,
}

/// The result of [`Timeline::prune`].
#[derive(Debug, Default)]
pub(crate) struct Obsolete {
    pub(crate) segments: BTreeSet<SegmentName>,
    /// All notes that must exist before those segments are deleted. Other notes are obsolete.
    pub(crate) kept_notes: BTreeSet<Note>,
}

impl Timeline {
    /// `starts` are sorted. `continuous_since` is from the archive's record.
    pub(crate) fn of(directory: String, mut listing: Listing, starts: Vec<Start>, continuous_since: Timestamp) -> Self {
        let predecessors = Predecessors::of(&listing.segments);
        link(&mut listing, &predecessors, &starts, continuous_since);
        let Listing { segments, notes } = listing;
        let span = |(index, segment): (usize, &Segment)| {
            let has_predecessor = !predecessors.find(&segments, segment).is_empty();
            let after = if has_predecessor { segment.name.after } else { segment.complete_after? };
            Some((Interval { after, until: segment.reached().filter(|until| *until >= after)? }, index))
        };
        let mut spans: Vec<_> = segments.iter().enumerate().filter_map(span).collect();
        spans.sort_unstable();
        let mut stretches = Vec::<Interval>::new();
        for (span, _) in &spans {
            match stretches.last_mut() {
                Some(last) if span.after <= last.until => last.until = last.until.max(span.until),
                Some(_) | None => stretches.push(*span),
            }
        }
        let damages = damages(&segments);
        Self { directory, starts, segments, notes, predecessors, spans, stretches, damages }
    }

    /// Frees the memory of the segments that no restore from `since` on reads.
    pub(crate) fn starting_at(self, since: Timestamp) -> Self {
        let Self { directory, starts, mut segments, notes, damages, .. } = self;
        // The last segment shows that there is an archive.
        let last = segments.last().map(|segment| segment.name);
        segments
            .retain(|segment| holds_until(segment).is_some_and(|until| until > since) || Some(segment.name) == last);
        segments.shrink_to_fit();
        Self { damages, ..Self::of(directory, Listing { segments, notes }, starts, Timestamp(0)) }
    }

    /// Whether the keyspace has no archive.
    pub(crate) fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// Returns the end of the last segment, whether or not a backup leads up to it.
    pub(crate) fn end(&self) -> Timestamp {
        self.stretches.last().map(|stretch| stretch.until).unwrap_or_default()
    }

    /// Returns the end of the last segment that has changes.
    pub(crate) fn last_change(&self) -> Timestamp {
        self.segments.iter().filter_map(|segment| Some(segment.end?.reached)).max().unwrap_or_default()
    }

    /// Returns the finished segments, the one that reaches furthest first.
    pub(crate) fn furthest_first(&self) -> Vec<&Segment> {
        let mut finished: Vec<_> = self.segments.iter().filter(|segment| segment.reached().is_some()).collect();
        finished.sort_by_key(|segment| std::cmp::Reverse(segment.reached()));
        finished
    }

    /// Follows the archive from a backup at `since`.
    pub(crate) fn reach(&self, since: Timestamp) -> Reach {
        let next = self.stretches.partition_point(|stretch| stretch.after <= since);
        let own = next.checked_sub(1).and_then(|index| self.stretches.get(index));
        let reached = own.map_or(since, |stretch| stretch.until.max(since));
        let resumes = self.stretches.get(next).map(|stretch| stretch.after);
        Reach { reached, resumes, damages: self.damages_after(reached) }
    }

    /// Returns the damaged files that may hold changes after `since`, even if other files hold them too.
    pub(crate) fn damages_after(&self, since: Timestamp) -> Vec<String> {
        self.damages.iter().filter(|(until, _)| *until > since).map(|(_, damage)| damage.clone()).collect()
    }

    /// Returns the files of each segment that a restore of `until` reads after a backup at `since`. The archive must
    /// reach that far.
    pub(crate) fn files(&self, since: Timestamp, until: Timestamp) -> Files {
        let mut chosen = BTreeSet::new();
        let mut doubtful_until = None;
        let mut spans = self.spans.iter().peekable();
        let mut reached = since;
        while reached < until {
            let begun = std::iter::from_fn(|| spans.next_if(|(span, _)| span.after <= reached));
            let furthest = begun.max_by_key(|(span, _)| span.until).filter(|(span, _)| span.until > reached);
            let Some((span, index)) = furthest else { break };
            let Some(segment) = self.segments.get(*index) else { break };
            if segment.complete_after.is_none_or(|complete_after| complete_after > reached) {
                chosen.extend(self.predecessors.find(&self.segments, segment));
            }
            doubtful_until = doubtful_until.max(segment.first_end().filter(|end| segment.is_assumed && *end > reached));
            chosen.insert(*index);
            reached = span.until;
        }
        let segments = chosen.into_iter().filter_map(|index| Some(self.segments.get(index)?.paths(&self.directory)));
        Files { segments: segments.collect(), doubtful_until }
    }

    /// Returns the periods that the backups from `since` on restore, the oldest first.
    pub(crate) fn periods(&self, since: Timestamp) -> Vec<Period> {
        let mut periods = Vec::<Period>::new();
        for Start { at, backup_key_id, .. } in self.starts.iter().filter(|start| start.is_intact && start.at >= since) {
            if let Some(period) = periods.last_mut().filter(|period| *at <= period.reached) {
                period.last_backup = *at;
                period.key_ids.extend(backup_key_id);
                continue;
            }
            let Reach { reached, resumes, .. } = self.reach(*at);
            let key_ids = backup_key_id.iter().copied().collect();
            periods.push(Period {
                first_backup: *at,
                last_backup: *at,
                reached,
                ends_in_gap: resumes.is_some(),
                key_ids,
            });
        }
        for segment in &self.segments {
            let (Some(key_id), Some(holds_until)) = (segment.key_id, holds_until(segment)) else { continue };
            let first = periods.partition_point(|period| period.reached < segment.name.after);
            let overlapping = periods.iter_mut().skip(first).take_while(|period| period.first_backup < holds_until);
            for period in overlapping.filter(|period| period.reached > period.first_backup) {
                period.key_ids.insert(key_id);
            }
        }
        periods
    }

    /// Decides which segments are needed neither after `from`, nor by the backups at the timestamps in `kept`. `oldest`
    /// is the oldest backup of the keyspace that stays for any reason. No archiver continues a keyspace that
    /// `is_deleted`.
    pub(crate) fn prune(&self, kept: &[Timestamp], from: Timestamp, oldest: Timestamp, is_deleted: bool) -> Obsolete {
        let restored = |at: &Timestamp| {
            let Reach { reached, damages, .. } = self.reach(*at);
            // A damaged file may be put back, and the later segments are then needed again.
            Interval { after: *at, until: if damages.is_empty() { reached } else { Timestamp::MAX } }
        };
        let mut needed: Vec<_> = kept.iter().map(restored).collect();
        needed.push(Interval { after: from, until: Timestamp::MAX });
        let end = self.end();
        let is_needed = |segment: &Segment| {
            let after = segment.name.after;
            let known = holds_until(segment).unwrap_or(after);
            // The files after the idle one are unfinished or damaged, and no writer has overtaken them by the cutoff.
            // If the archive only resumes after the cutoff, their writer may still close the gap.
            let is_open = segment.end.is_none() && segment.files > 0 && known >= end;
            let may_be_finished = !is_deleted && is_recent(known, from);
            let may_be_repaired = segment.damage.is_some() && !kept.is_empty();
            let holds_until = if is_open && (may_be_finished || may_be_repaired) { Timestamp::MAX } else { known };
            needed.iter().any(|time| holds_until > time.after && after <= time.until)
        };
        let segments = self.segments.iter().filter(|segment| !is_needed(segment)).map(|segment| segment.name).collect();
        let since = kept.iter().copied().fold(from, Timestamp::min);
        Obsolete { kept_notes: self.notes_without(&segments, Interval { after: since, until: from }, oldest), segments }
    }

    /// Returns the notes that keep what the `deleted` segments say about segments without a link, now or later.
    /// The predecessors of the segments are known within `read`, which ends at the cutoff.
    fn notes_without(&self, deleted: &BTreeSet<SegmentName>, read: Interval, oldest: Timestamp) -> BTreeSet<Note> {
        let from = read.until;
        let certain = |after, complete_after| Note { after, complete_after, is_assumed: false };
        let own = |segment: &Segment| match segment.reached()? {
            reached if reached <= read.after && segment.end.is_some() => Some(certain(segment.name.after, reached)),
            _ => Some(Note { is_assumed: segment.is_assumed, ..certain(segment.name.after, segment.complete_after?) }),
        };
        let of_successor = |segment: &Segment| Some(certain(segment.reached()?, holds_until(segment)?));
        let mut kept = BTreeSet::new();
        // For the segments that a running archiver has yet to write.
        let mut expected = self.notes.clone();
        for (segment, next) in self.segments.iter().zip(next_of_writer(&self.segments)) {
            if segment.name.link.is_some() || segment.name.after > from {
                continue;
            }
            if !deleted.contains(&segment.name) {
                let earlier = self.predecessors.find(&self.segments, segment);
                let mut earlier = earlier.iter().filter_map(|index| self.segments.get(*index));
                kept.extend(own(segment).filter(|_| earlier.all(|earlier| deleted.contains(&earlier.name))));
            } else if next.is_none_or(|next| next.reached().is_none()) {
                expected.extend(of_successor(segment));
                expected.extend(own(segment).filter(|_| segment.end.is_none()));
            }
        }
        // One note bounds all deleted changes. Only an older backup could be rolled forward without them.
        let gone = self.segments.iter().filter(|segment| segment.files > 0 && deleted.contains(&segment.name));
        let gone = gone.map(|segment| holds_until(segment).unwrap_or(read.after));
        let earlier = self.notes.iter().filter(|note| note.after.0 == 0).map(|note| note.complete_after);
        kept.extend(
            gone.chain(earlier).max().filter(|latest| oldest < *latest).map(|latest| certain(Timestamp(0), latest)),
        );
        expected.retain(|note| note.after.0 > 0);
        kept.extend(expected.into_iter().filter(|note| is_recent(note.complete_after, from)));
        kept
    }

    /// A timeline for tests, from the start and end of each segment in milliseconds.
    #[cfg(test)]
    pub(crate) fn of_spans(spans: &[(u64, u64)]) -> Self {
        let segment = |(after, reached): &(u64, u64)| Segment {
            name: SegmentName { after: Timestamp::from_millis(*after), ..SegmentName::default() },
            complete_after: Some(Timestamp::from_millis(*after)),
            idle_until: Some(Timestamp::from_millis(*reached)),
            ..Segment::default()
        };
        Self::of(
            String::new(),
            Listing { segments: spans.iter().map(segment).collect(), ..Listing::default() },
            Vec::new(),
            Timestamp(0),
        )
    }
}

/// Whether an archiver that paused at `paused` may still continue at the cutoff `from`.
fn is_recent(paused: Timestamp, from: Timestamp) -> bool {
    paused.millis().saturating_add(PAUSE_MS_MAX) > from.millis()
}

/// Returns the last timestamp for which a restore may read a finished segment.
fn holds_until(segment: &Segment) -> Option<Timestamp> {
    let Some(end) = segment.end else { return segment.idle_until };
    Some(end.holds_until.unwrap_or(Timestamp(end.reached.0.saturating_add(Timestamp::from_millis(PAUSE_MS_MAX).0))))
}

/// A damaged segment may cover any time up to where its writer's next segment stands alone. Without one, it counts
/// until two other segments have begun.
fn damages(segments: &[Segment]) -> Vec<(Timestamp, String)> {
    let damage = |(index, (segment, next)): (usize, (&Segment, Option<&Segment>))| {
        let damage = segment.damage.clone()?;
        let until = match next {
            Some(next) => next.complete_after.unwrap_or(next.name.after),
            None => segments.get(index + 2).map_or(Timestamp::MAX, |later| later.name.after),
        };
        Some((until, damage))
    };
    segments.iter().zip(next_of_writer(segments)).enumerate().filter_map(damage).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::{End, Link};

    /// Segment `sequence` of one writer covers ten timestamps. Changes of its first three may be in its predecessor.
    fn timeline(sequences: &[u64]) -> Timeline {
        let segment = |&sequence: &u64| {
            let at = |offset: u64| Timestamp(10 * sequence + offset);
            let link = Link { sequence, complete_after: at(3), key_id: None };
            Segment {
                name: SegmentName { after: at(0), writer: 1, link: Some(link) },
                files: 1,
                last_number: 1,
                complete_after: Some(link.complete_after),
                end: Some(End { reached: at(10), holds_until: Some(at(13)), files: 1 }),
                ..Segment::default()
            }
        };
        let listing = Listing { segments: sequences.iter().map(segment).collect(), ..Listing::default() };
        Timeline::of(String::new(), listing, Vec::new(), Timestamp(0))
    }

    #[test]
    fn a_restore_reads_the_previous_segment_only_if_it_may_hold_changes_after_the_backup() {
        let segments_read = |backup| timeline(&[1, 2]).files(Timestamp(backup), Timestamp(30)).segments.len();
        assert_eq!([segments_read(22), segments_read(23)], [2, 1]);
    }

    #[test]
    fn a_segment_without_its_predecessor_counts_only_from_where_it_is_complete() {
        let reached = |sequences: &[u64], backup| timeline(sequences).reach(Timestamp(backup)).reached.0;
        assert_eq!([reached(&[1, 2], 22), reached(&[2], 22), reached(&[2], 23)], [30, 22, 30]);
    }
}
