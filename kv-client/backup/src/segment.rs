//! The *segments* of a keyspace's archive, and the names of their files. Pure.
//!
//! ```text
//! TARGET/archive/CLUSTER/KEYSPACE ID/00117824909432193024-7d01ac35-12-65536-1f0c93ab-0001
//!                                    after                writer   link              file number
//! ```
//!
//! A segment continues the watch of its *predecessor*, which ended at `after`. Shards advance independently, so a
//! segment may hold changes from after its end, which its successor then lacks. The *link* says how far those go. It
//! thereby describes the predecessor, and a listing shows the whole archive except each writer's last segment.
//!
//! Files are numbered from 1. While nothing changes, the writer overwrites the *idle file* 0 with a later end.
//!
//! Not here: writing segments (`segment_writer`); reading footers (`segment_ends`); what they restore (`timeline`).

use std::collections::{BTreeMap, BTreeSet};

use kv_client::Timestamp;

use crate::record::{ARCHIVE, ArchiveId};

/// Stands for the key of a segment that is not encrypted.
const PLAINTEXT: &str = "plain";

/// Begins the name of a note, which makes releases up to 0.1.1 ignore the file.
const NOTE: &str = "note-";
const ASSUMED: &str = "-assumed";

/// Returns the directory of a keyspace's archive.
pub(crate) fn directory(ArchiveId { cluster_id, keyspace_id }: ArchiveId<'_>) -> String {
    format!("{ARCHIVE}/{cluster_id}/{keyspace_id}")
}

/// The part of a file name that all files of a segment share.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    /// The end of the predecessor, or the timestamp at which the watch began.
    pub(crate) after: Timestamp,
    /// A random ID that keeps the files of concurrent archivers apart.
    pub(crate) writer: u32,
    /// `None` for a segment of a release up to 0.1.1.
    pub(crate) link: Option<Link>,
}

/// What a writer knows of a segment before its first change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Link {
    /// Counts the writer's segments from 0. The predecessor of the first belongs to another writer, if there is one.
    pub(crate) sequence: u64,
    /// The segment has every change after this timestamp and up to its end. Earlier ones may be in its predecessor.
    pub(crate) complete_after: Timestamp,
    /// The backup key or tenant key that decrypts the segment.
    pub(crate) key_id: Option<u32>,
}

impl SegmentName {
    /// Returns the path of the segment's file with this number.
    pub(crate) fn path(&self, directory: &str, number: usize) -> String {
        let Self { after: Timestamp(after), writer, link } = *self;
        let link = link.map_or_else(String::new, |Link { sequence, complete_after, key_id }| {
            let key = key_id.map_or_else(|| PLAINTEXT.to_owned(), |id| format!("{id:08x}"));
            format!("-{sequence}-{}-{key}", complete_after.0.saturating_sub(after))
        });
        format!("{directory}/{after:020}-{writer:08x}{link}-{number:04}")
    }

    /// Parses the result of [`Self::path`]. Returns `None` for any other file.
    pub(crate) fn parse(path: &str) -> Option<(Self, usize)> {
        let (directory, file_name) = path.rsplit_once('/')?;
        let hex = |text: &str| u32::from_str_radix(text, 16).ok();
        let fields: Vec<&str> = file_name.split('-').collect();
        let [after, writer, ref link @ .., number] = *fields.as_slice() else { return None };
        let after: u64 = after.parse().ok()?;
        let link = match *link {
            [sequence, offset, key] => Some(Link {
                sequence: sequence.parse().ok()?,
                complete_after: Timestamp(after.checked_add(offset.parse().ok()?)?),
                key_id: hex(key),
            }),
            _ => None,
        };
        let name = Self { after: Timestamp(after), writer: hex(writer)?, link };
        let number = number.parse().ok()?;
        (name.path(directory, number) == path).then_some((name, number))
    }
}

/// A file in whose name `prune` records what it has deleted, for the segments that have no [`Link`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Note {
    /// The [`SegmentName::after`] of the segments that it describes. They may not be written yet. With 0, the note
    /// bounds all deleted changes.
    pub(crate) after: Timestamp,
    /// Their [`Link::complete_after`].
    pub(crate) complete_after: Timestamp,
    /// See [`Segment::is_assumed`].
    pub(crate) is_assumed: bool,
}

impl Note {
    pub(crate) fn path(self, directory: &str) -> String {
        let suffix = if self.is_assumed { ASSUMED } else { "" };
        format!("{directory}/{NOTE}{:020}-{:020}{suffix}", self.after.0, self.complete_after.0)
    }

    /// Parses the result of [`Self::path`]. Returns `None` for any other file, which `prune` must not delete.
    pub(crate) fn parse(path: &str) -> Option<Self> {
        let (directory, file_name) = path.rsplit_once('/')?;
        let (after, rest) = file_name.strip_prefix(NOTE)?.split_once('-')?;
        let complete_after = Timestamp(rest.trim_end_matches(ASSUMED).parse().ok()?);
        let note = Self { after: Timestamp(after.parse().ok()?), complete_after, is_assumed: rest.ends_with(ASSUMED) };
        (note.path(directory) == path).then_some(note)
    }
}

/// The end of a segment that has changes and all its files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct End {
    /// The timestamp up to which the segment completes the archive.
    pub(crate) reached: Timestamp,
    /// No change in the segment is later, and neither is `reached`. `None` if that is unknown.
    pub(crate) holds_until: Option<Timestamp>,
    /// The number of the last file.
    pub(crate) files: usize,
}

/// What is known of a segment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Segment {
    pub(crate) name: SegmentName,
    pub(crate) has_idle_file: bool,
    /// The number of files with changes, and the highest of their numbers.
    pub(crate) files: usize,
    pub(crate) last_number: usize,
    /// As in a [`Link`], which a segment of an earlier release lacks.
    pub(crate) complete_after: Option<Timestamp>,
    pub(crate) key_id: Option<u32>,
    /// Whether `complete_after` rests on the assumption that the segment never had a predecessor with later changes.
    pub(crate) is_assumed: bool,
    /// The end in the idle file, if that was read.
    pub(crate) idle_until: Option<Timestamp>,
    /// `None` if the segment is idle, unfinished, damaged or unread.
    pub(crate) end: Option<End>,
    /// Names a file that is damaged or missing.
    pub(crate) damage: Option<String>,
}

impl Segment {
    /// Returns the timestamp up to which the segment completes the archive.
    pub(crate) fn reached(&self) -> Option<Timestamp> {
        self.end.map(|end| end.reached).or(self.idle_until)
    }

    /// Returns the segment's first end, which is later than all changes in its predecessor.
    pub(crate) fn first_end(&self) -> Option<Timestamp> {
        self.idle_until.or(self.reached())
    }

    /// Returns the paths of the files that a restore reads.
    pub(crate) fn paths(&self, directory: &str) -> Vec<String> {
        let numbers = self.end.map_or(0..=0, |end| 1..=end.files);
        numbers.map(|number| self.name.path(directory, number)).collect()
    }

    /// Returns whether `self` directly follows `earlier` in the watch of one writer.
    pub(crate) fn continues(&self, earlier: &Self) -> bool {
        let links = self.name.link.zip(earlier.name.link);
        self.name.writer == earlier.name.writer
            && links.is_some_and(|(own, earlier)| earlier.sequence.checked_add(1) == Some(own.sequence))
    }
}

/// The files of an archive.
#[derive(Clone, Debug, Default)]
pub(crate) struct Listing {
    /// Ordered by their names.
    pub(crate) segments: Vec<Segment>,
    pub(crate) notes: BTreeSet<Note>,
}

impl Listing {
    /// Groups the paths of an archive into segments, whose ends are not known yet.
    pub(crate) fn of<'p>(paths: impl Iterator<Item = &'p str> + Clone) -> Self {
        let mut files: Vec<_> = paths.clone().filter_map(SegmentName::parse).collect();
        files.sort_unstable();
        let segment = |files: &[(SegmentName, usize)]| {
            let &(name, last_number) = files.last()?;
            let has_idle_file = files.first()?.1 == 0;
            Some(Segment {
                name,
                has_idle_file,
                files: files.len() - usize::from(has_idle_file),
                last_number,
                complete_after: name.link.map(|link| link.complete_after),
                key_id: name.link.and_then(|link| link.key_id),
                ..Segment::default()
            })
        };
        let segments = files.chunk_by(|one, next| one.0 == next.0).filter_map(segment).collect();
        Self { segments, notes: paths.filter_map(Note::parse).collect() }
    }
}

/// Returns, for each segment, the next one of the same writer.
pub(crate) fn next_of_writer(segments: &[Segment]) -> Vec<Option<&Segment>> {
    let mut later = BTreeMap::new();
    let mut next: Vec<_> = segments.iter().rev().map(|segment| later.insert(segment.name.writer, segment)).collect();
    next.reverse();
    next
}

/// Returns the segments that begin strictly between two timestamps.
pub(crate) fn beginning_between(segments: &[Segment], after: Timestamp, before: Timestamp) -> &[Segment] {
    let first = segments.partition_point(|segment| segment.name.after <= after);
    segments.get(first..segments.partition_point(|segment| segment.name.after < before)).unwrap_or_default()
}

/// Finds the predecessors of segments by their ends.
#[derive(Debug, Default)]
pub(crate) struct Predecessors {
    /// The end and the index of each segment with changes, sorted.
    ends: Vec<(Timestamp, usize)>,
}

impl Predecessors {
    pub(crate) fn of(segments: &[Segment]) -> Self {
        let mut ends: Vec<_> = (0..).zip(segments).filter_map(|(index, one)| Some((one.end?.reached, index))).collect();
        ends.sort_unstable();
        Self { ends }
    }

    /// Returns the indexes of the segments with changes that `segment` may continue. Two writers can happen to end at
    /// the same timestamp.
    pub(crate) fn find(&self, segments: &[Segment], segment: &Segment) -> Vec<usize> {
        let SegmentName { after, writer, link } = segment.name;
        let ends = self.ends.iter().skip(self.ends.partition_point(|(end, _)| *end < after));
        let mut found: Vec<usize> = ends.take_while(|(end, _)| *end == after).map(|(_, index)| *index).collect();
        if link.is_some_and(|link| link.sequence > 0) {
            found.retain(|index| segments.get(*index).is_some_and(|earlier| earlier.name.writer == writer));
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_round_trips_and_keeps_the_fields_that_earlier_releases_read() {
        let link = |key_id| Some(Link { sequence: 3, complete_after: Timestamp(17), key_id });
        for link in [None, link(None), link(Some(0xab))] {
            let name = SegmentName { after: Timestamp(10), writer: 0xcd, link };
            let path = name.path("archive/c/2", 2);
            assert!(
                path.starts_with("archive/c/2/00000000000000000010-000000cd-") && path.ends_with("-0002"),
                "{path}"
            );
            assert_eq!(SegmentName::parse(&path), Some((name, 2)));
            for other in [format!("{path}.bak"), format!("{path}-1"), path.replace("/0", "/")] {
                assert_eq!(SegmentName::parse(&other), None, "{other}");
            }
        }
        let note = Note { after: Timestamp(5), complete_after: Timestamp(7), is_assumed: true };
        assert_eq!((Note::parse(&note.path("a")), SegmentName::parse(&note.path("a"))), (Some(note), None));
        for other in ["a/note-2027-01".to_owned(), format!("{}{ASSUMED}", note.path("a"))] {
            assert_eq!(Note::parse(&other), None, "{other}");
        }
    }
}
