//! The times at which a Redis key needs background work, as its head row shows them, and a bounded schedule for that
//! work.
//!
//! A schedule holds only hints. The work reads the rows again, so an entry that is early or outdated changes nothing.
//!
//! Not here: the work itself (`db::field_expiry`, `sweep`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_proto::redis_rows::{PagedHead, TYPED};

use crate::rows::{ValueId, user_key};
use crate::value::hash::ExpirySummary;

/// Due times are rounded up to a multiple of this, so that nearby deadlines share a commit.
const RESOLUTION_MS: u64 = 100;

/// Returns whether a head row that expires at `expires` is a hash that loses its last field before its own TTL ends.
#[must_use]
pub fn ends_with_last_field(head: &[u8], expires: u64) -> bool {
    ExpirySummary::of_head(head)
        .is_some_and(|summary| summary.empty_at == Some(expires) && summary.key_expiry.is_none_or(|at| at > expires))
}

/// The deadlines in one head row, as Unix time in milliseconds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HeadDeadlines {
    /// The Redis key of a hash and the first deadline of its fields, unless the whole row expires by then.
    pub fields: Option<(Bytes, u64)>,
    /// The ID of a value that has pages, and the expiry of its head.
    pub pages: Option<(ValueId, u64)>,
}

impl HeadDeadlines {
    /// Returns `None` for a row that is no head or has no such deadline. Reads no page.
    #[must_use]
    pub fn of(row_key: &Bytes, value: &[u8], expires: Option<u64>) -> Option<Self> {
        if !value.starts_with(TYPED) {
            return None;
        }
        let key = user_key(row_key)?;
        let earliest = ExpirySummary::of_head(value).map(|summary| summary.earliest);
        let earliest = earliest.filter(|earliest| expires.is_none_or(|at| *earliest < at));
        // The copy keeps a schedule from holding the whole buffer of a request.
        let fields = earliest.map(|earliest| (Bytes::copy_from_slice(&key), earliest));
        let pages = expires.and_then(|at| Some((PagedHead::parse(value)?.id, at)));
        (fields.is_some() || pages.is_some()).then_some(Self { fields, pages })
    }
}

/// The subject of an entry of a [`Schedule`].
pub trait Subject: Clone + Ord {
    /// Returns the approximate memory of the entry.
    fn entry_bytes(&self) -> usize;
}

/// A database number and the key of a hash.
pub type HashKey = (u32, Bytes);

/// A database number and a value that has pages.
pub type PagedValue = (u32, ValueId);

impl Subject for HashKey {
    fn entry_bytes(&self) -> usize {
        256 + self.1.len()
    }
}

impl Subject for PagedValue {
    fn entry_bytes(&self) -> usize {
        128
    }
}

/// A priority queue with one entry for each subject. When it is full, it drops the entries that are due last.
#[derive(Debug)]
pub struct Schedule<S, V> {
    entries: BTreeMap<S, (u64, V)>,
    by_time: BTreeSet<(u64, S)>,
    bytes: usize,
    bytes_max: usize,
    /// The earliest due time of a dropped entry.
    dropped_from: Option<u64>,
}

impl<S: Subject, V: Copy + Ord> Schedule<S, V> {
    /// Creates an empty schedule.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self { entries: BTreeMap::new(), by_time: BTreeSet::new(), bytes: 0, bytes_max, dropped_from: None }
    }

    /// Adds an entry. Reports arrive in any order, so an existing entry keeps the earlier time and the greater value.
    pub fn insert(&mut self, subject: S, due: u64, value: V) {
        let due = due.checked_next_multiple_of(RESOLUTION_MS).unwrap_or(due);
        if let Some((known_due, known_value)) = self.entries.get_mut(&subject) {
            *known_value = value.max(*known_value);
            if due < *known_due {
                self.by_time.remove(&(std::mem::replace(known_due, due), subject.clone()));
                self.by_time.insert((due, subject));
            }
            return;
        }
        self.bytes += subject.entry_bytes();
        self.entries.insert(subject.clone(), (due, value));
        self.by_time.insert((due, subject));
        while self.bytes > self.bytes_max
            && let Some((due, last)) = self.by_time.pop_last()
        {
            self.bytes -= last.entry_bytes();
            self.entries.remove(&last);
            self.dropped_from = Some(self.dropped_from.map_or(due, |from| from.min(due)));
        }
    }

    /// Returns the due time of the first entry.
    #[must_use]
    pub fn next_due(&self) -> Option<u64> {
        self.by_time.first().map(|(due, _)| *due)
    }

    /// Removes and returns up to `most` entries that are due, the earliest first.
    pub fn take_due(&mut self, now: u64, most: usize) -> Vec<(S, V)> {
        let mut taken = Vec::new();
        while taken.len() < most
            && self.next_due().is_some_and(|due| due <= now)
            && let Some((_, subject)) = self.by_time.pop_first()
        {
            self.bytes -= subject.entry_bytes();
            taken.extend(self.entries.remove(&subject).map(|(_, value)| (subject, value)));
        }
        taken
    }

    /// Returns whether an entry was dropped that is due by `until`. The caller must then find all dropped ones.
    pub fn take_overflow(&mut self, until: u64) -> bool {
        self.dropped_from.take_if(|from| *from <= until).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::Memory;
    use crate::rows::Rows as _;

    fn hash(name: &'static str) -> HashKey {
        (0, name.into())
    }

    #[test]
    fn a_head_shows_its_first_field_deadline_and_the_expiry_of_its_pages() {
        let memory = Memory::default();
        let large = format!("HSET h large {:05000}", 0);
        for (line, fields, pages) in [
            ("HSET h a 1 b 2", None, None),
            ("HPEXPIREAT h 4000 FIELDS 1 a", Some(4000), None),
            ("HPEXPIREAT h 4000 FIELDS 1 b", None, None),
            ("HPEXPIREAT h 3000 FIELDS 1 b", Some(3000), None),
            (&large, Some(3000), None),
            ("HPEXPIREAT h 5000 FIELDS 1 large", Some(3000), Some(5000)),
            ("PEXPIREAT h 2000", None, Some(2000)),
            ("SET h text PXAT 2000", None, None),
        ] {
            memory.run(line);
            let row = memory.get(&"h".into()).unwrap().unwrap();
            let found = HeadDeadlines::of(&"h".into(), &row.value, row.expires);
            assert_eq!(found.clone().and_then(|found| found.fields), fields.map(|at| ("h".into(), at)), "{line:.40}");
            assert_eq!(found.and_then(|found| found.pages).map(|(_, at)| at), pages, "{line:.40}");
        }
    }

    #[test]
    fn an_entry_keeps_its_earliest_time_and_its_greatest_value() {
        let mut schedule = Schedule::new(usize::MAX);
        for (name, due, value) in [("a", 900, 1), ("b", 250, 1), ("a", 101, 3), ("a", 800, 2), ("c", u64::MAX, 1)] {
            schedule.insert(hash(name), due, value);
        }
        assert_eq!(schedule.take_due(199, 9), []);
        assert_eq!(schedule.take_due(1000, 1), [(hash("a"), 3)]);
        assert_eq!(schedule.take_due(1000, 9), [(hash("b"), 1)]);
        assert_eq!((schedule.next_due(), schedule.bytes), (Some(u64::MAX), hash("c").entry_bytes()));
    }

    #[test]
    fn a_full_schedule_drops_its_last_entries_and_reports_them_when_they_near() {
        let mut schedule = Schedule::new(2 * hash("a").entry_bytes());
        for (name, due) in [("d", 400), ("b", 200), ("a", 100), ("c", 300)] {
            schedule.insert(hash(name), due, ());
        }
        assert_eq!(schedule.take_due(1000, 9), [(hash("a"), ()), (hash("b"), ())]);
        assert_eq!([299, 300, 400].map(|until| schedule.take_overflow(until)), [false, true, false]);
    }
}
