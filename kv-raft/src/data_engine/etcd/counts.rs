//! Remembers how many keys the parts of large ranges had at recently listed revisions.
//!
//! Every page of a list reports the number of all remaining keys. Without this cache, a list would take quadratic time.
//! With it, a page counts only up to the next known segment.
//!
//! Invariants: a revision never changes, so a segment is never stale; the cache is bounded.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use kv_proto::key_range::KeyRange;
use parking_lot::Mutex;

use crate::data_engine::scan::ScanEntry;

/// The keys per segment. Smaller counts are not remembered.
const SEGMENT_KEYS: usize = 512;

/// The number of revisions, and the memory for all of them, which covers about 30 million keys of usual length.
const REVISIONS_MAX: usize = 8;
const BYTES_MAX: usize = 16 << 20;

/// Approximates the memory of a segment, besides its two keys.
const SEGMENT_OVERHEAD: usize = 128;

struct Segment {
    end: Bytes,
    keys: usize,
}

struct RevisionCounts {
    revision: i64,
    by_start: BTreeMap<Bytes, Segment>,
    bytes: usize,
}

/// A part of a range whose number of visible keys is known.
pub(super) struct Counted {
    pub(super) start: Bytes,
    pub(super) end: Bytes,
    pub(super) keys: usize,
}

/// The segments of one replica, with the most recently used revision first.
#[derive(Default)]
pub(crate) struct CountCache(Mutex<VecDeque<RevisionCounts>>);

impl CountCache {
    /// Returns the first series of adjacent segments within a range.
    pub(super) fn find(&self, revision: i64, range: &KeyRange) -> Option<Counted> {
        let mut revisions = self.0.lock();
        let by_start = &promote(&mut revisions, revision)?.by_start;
        let fits = |segment: &&Segment| range.end().is_empty() || segment.end <= range.end();
        let (start, _) = by_start.range(range.start().clone()..).next().filter(|(_, segment)| fits(segment))?;
        let mut counted = Counted { start: start.clone(), end: start.clone(), keys: 0 };
        while let Some(segment) = by_start.get(&counted.end).filter(fits) {
            counted.end = segment.end.clone();
            counted.keys += segment.keys;
        }
        Some(counted)
    }

    /// Records that `entries` are all visible keys from `start` up to `end`, which is empty if there is no bound.
    pub(super) fn record(&self, revision: i64, start: &Bytes, end: &Bytes, entries: &[ScanEntry]) {
        if entries.len() <= SEGMENT_KEYS {
            return;
        }
        let mut revisions = self.0.lock();
        if promote(&mut revisions, revision).is_none() {
            revisions.truncate(REVISIONS_MAX - 1);
            revisions.push_front(RevisionCounts { revision, by_start: BTreeMap::new(), bytes: 0 });
        }
        let Some(counts) = revisions.front_mut() else { return };
        let ends = entries.iter().step_by(SEGMENT_KEYS).skip(1).map(|entry| &entry.key).chain([end]);
        let mut start = start;
        for (keys, end) in entries.chunks(SEGMENT_KEYS).zip(ends) {
            counts.bytes += SEGMENT_OVERHEAD + start.len() + end.len();
            if end.is_empty() || counts.bytes > BYTES_MAX {
                break;
            }
            counts.by_start.insert(start.clone(), Segment { end: end.clone(), keys: keys.len() });
            start = end;
        }
        while revisions.len() > 1 && revisions.iter().map(|counts| counts.bytes).sum::<usize>() > BYTES_MAX {
            revisions.pop_back();
        }
    }
}

/// Moves a revision to the front, and returns it.
fn promote(revisions: &mut VecDeque<RevisionCounts>, revision: i64) -> Option<&RevisionCounts> {
    let position = revisions.iter().position(|counts| counts.revision == revision)?;
    let counts = revisions.remove(position)?;
    revisions.push_front(counts);
    revisions.front()
}

#[cfg(test)]
mod tests {
    use kv_proto::timestamp::Timestamp;

    use super::*;
    use crate::command::Lifetime;
    use crate::data_engine::rows::VersionHeader;

    #[test]
    fn a_large_list_takes_the_memory_of_earlier_revisions() {
        let cache = CountCache::default();
        let key = |index: u32| Bytes::from(format!("{index:04000}"));
        let versioned = VersionHeader::new(Timestamp(1), Lifetime::Never).with_value(Bytes::new());
        let counted = |revision| cache.find(revision, &KeyRange::all()).map(|counted| counted.keys);
        for revision in [1, 2] {
            for first in (0..1500).step_by(2) {
                let entries = vec![ScanEntry { key: key(first + 1), versioned: versioned.clone() }; 2 * SEGMENT_KEYS];
                cache.record(revision, &key(first), &key(first + 2), &entries);
            }
            assert_eq!(counted(revision), Some(1500 * SEGMENT_KEYS));
        }
        assert_eq!(counted(1), None);
    }
}
