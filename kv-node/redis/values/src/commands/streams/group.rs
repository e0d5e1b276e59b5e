//! Stores a Redis stream's consumer groups, consumers and pending entries in its `index` tree.
//!
//! | key                       | value                                   |
//! |---------------------------|-----------------------------------------|
//! | `g` group                 | last delivered ID, entries read         |
//! | `c` (group) consumer      | seen time, active time                  |
//! | `p` (group) id            | delivery time, delivery count, consumer |
//! | `o` (group) (consumer) id | empty                                   |
//!
//! Names in parentheses are length-prefixed, so every set that a command counts or lists has its own key prefix.
//!
//! Invariants: each pending entry `p` has exactly one ownership entry `o`, under its consumer, and vice versa.

use std::ops::Range;

use bytes::Bytes;

use super::id::Id;
use super::stream::{Stream, first, take_number};
use crate::args::quoted;
use crate::db::Db;
use crate::errors::{CommandError, Result, damaged};
use crate::value::tree::Tree;

/// The stored value of an unknown count or time.
const NONE: i64 = -1;

/// A consumer that finds nothing is recorded as seen once in each interval of this length, because every write costs a
/// commit and wakes blocked readers. All consumers share the same intervals: the readers that such a write wakes
/// are recorded together, and cannot keep waking each other.
const SEEN_INTERVAL_MS: i64 = 5000;

/// What a command records about an existing consumer.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Activity {
    None,
    /// The consumer asked and found nothing.
    Polled,
    /// The consumer got entries, but no new pending ones.
    Read,
    /// The consumer got new pending entries.
    Acquired,
}

impl Activity {
    /// Returns the activity of an attempt that found nothing, which must succeed even if it cannot be recorded.
    pub(super) fn of_empty_poll(db: &Db, key: &[u8]) -> Self {
        if db.accepts_writes() && db.may_write(key) { Self::Polled } else { Self::None }
    }
}

pub(super) struct Group {
    pub(super) name: Bytes,
    /// The last delivered ID.
    pub(super) last: Id,
    /// How many of all entries ever added the group has read, if known.
    pub(super) read: Option<i64>,
}

pub(super) struct Consumer {
    pub(super) name: Bytes,
    pub(super) seen: i64,
    pub(super) active: Option<i64>,
}

/// An entry that was delivered and not acknowledged.
pub(super) struct PendingEntry {
    pub(super) id: Id,
    pub(super) consumer: Bytes,
    pub(super) delivered: i64,
    pub(super) deliveries: i64,
}

/// Returns the current Unix time in milliseconds, in the type that groups store.
pub(super) fn now(db: &Db) -> i64 {
    db.now().try_into().unwrap_or(i64::MAX)
}

/// Opens a stream and one of its groups. If either is missing, `error_suffix` is appended to the error.
pub(super) fn open<'a>(db: &'a mut Db, key: &Bytes, name: &Bytes, error_suffix: &str) -> Result<(Stream<'a>, Group)> {
    let missing =
        || format!("NOGROUP No such key '{}' or consumer group '{}'{error_suffix}", quoted(key), quoted(name));
    let mut stream = Stream::open(db, key)?.ok_or_else(missing)?;
    let group = stream.group(name)?.ok_or_else(missing)?;
    Ok((stream, group))
}

pub(super) fn no_group(key: &Bytes, name: &Bytes) -> CommandError {
    format!("NOGROUP No such consumer group '{}' for key name '{}'", quoted(name), quoted(key)).into()
}

fn key(sort: u8, names: &[&[u8]], rest: &[u8]) -> Bytes {
    let mut key = vec![sort];
    for name in names {
        prost::encoding::encode_varint(name.len() as u64, &mut key);
        key.extend_from_slice(name);
    }
    key.extend_from_slice(rest);
    key.into()
}

/// Returns the positions of the index keys that start with `prefix`.
fn below(index: &mut Tree, prefix: &[u8]) -> Result<Range<u64>> {
    let mut end = prefix.to_vec();
    while end.pop_if(|byte| *byte == u8::MAX).is_some() {}
    *end.last_mut().ok_or_else(damaged)? += 1;
    let start = index.rank(prefix)?;
    Ok(start..index.rank(&end)?.max(start))
}

fn known(number: i64) -> Option<i64> {
    (number != NONE).then_some(number)
}

impl Group {
    fn decode(name: Bytes, mut value: Bytes) -> Result<Self> {
        Ok(Self { name, last: Id::take(&mut value)?, read: known(take_number(&mut value)?) })
    }

    /// Returns the `o` key of a pending entry if `consumer` is given, and otherwise its `p` key. An empty `id` yields
    /// the prefix.
    fn pending_key(&self, consumer: Option<&Bytes>, id: &[u8]) -> Bytes {
        consumer.map_or_else(|| key(b'p', &[&self.name], id), |consumer| key(b'o', &[&self.name, consumer], id))
    }
}

impl Consumer {
    fn decode(name: Bytes, mut value: Bytes) -> Result<Self> {
        Ok(Self { name, seen: take_number(&mut value)?, active: known(take_number(&mut value)?) })
    }
}

impl PendingEntry {
    pub(super) fn decode(id: Id, mut value: Bytes) -> Result<Self> {
        Ok(Self { id, delivered: take_number(&mut value)?, deliveries: take_number(&mut value)?, consumer: value })
    }

    /// Returns the idle time, clamped to 0 because an earlier leader's clock may have been ahead.
    pub(super) fn idle(&self, now: i64) -> i64 {
        now.saturating_sub(self.delivered).max(0)
    }
}

impl Stream<'_> {
    pub(super) fn group(&mut self, name: &Bytes) -> Result<Option<Group>> {
        self.trees.index.get(&key(b'g', &[], name))?.map(|value| Group::decode(name.clone(), value)).transpose()
    }

    pub(super) fn groups(&mut self) -> Result<Vec<Group>> {
        self.named(b"g", Group::decode)
    }

    pub(super) fn count_groups(&mut self) -> Result<u64> {
        below(&mut self.trees.index, b"g").map(|all| all.end - all.start)
    }

    pub(super) fn put_group(&mut self, group: &Group) -> Result<()> {
        let value = [&group.last.key()[..], &group.read.unwrap_or(NONE).to_be_bytes()].concat();
        self.trees.index.put(key(b'g', &[], &group.name), value.into()).map(drop)
    }

    /// Deletes a group, and returns whether it existed.
    pub(super) fn remove_group(&mut self, name: &Bytes) -> Result<bool> {
        for sort in *b"cpo" {
            let all = below(&mut self.trees.index, &key(sort, &[name], b""))?;
            self.trees.index.remove_range(all)?;
        }
        Ok(self.trees.index.remove(&key(b'g', &[], name))?.is_some())
    }

    /// Returns the number of entries that a group has yet to read, if known.
    pub(super) fn lag(&mut self, group: &Group) -> Result<Option<i64>> {
        // A group that is behind the oldest entry will never read the trimmed ones, whatever its counter says.
        if self.len() == 0 || group.last.max(self.deleted) < self.id_at(0)? {
            return Ok(Some(self.len().cast_signed()));
        }
        let is_counted = group.read.is_some() && !self.has_gap_from(group.last);
        let read = if is_counted { group.read } else { self.added_through(group.last)? };
        Ok(read.map(|read| self.added.saturating_sub(read)))
    }

    pub(super) fn consumers(&mut self, group: &Group) -> Result<Vec<Consumer>> {
        self.named(&key(b'c', &[&group.name], b""), Consumer::decode)
    }

    pub(super) fn count_consumers(&mut self, group: &Group) -> Result<u64> {
        below(&mut self.trees.index, &key(b'c', &[&group.name], b"")).map(|all| all.end - all.start)
    }

    /// Records a consumer's activity, creating the consumer if necessary. Returns whether it is new.
    pub(super) fn touch_consumer(&mut self, group: &Group, name: &Bytes, now: i64, activity: Activity) -> Result<bool> {
        let key = key(b'c', &[&group.name], name);
        let before = self.trees.index.get(&key)?.map(|value| Consumer::decode(name.clone(), value)).transpose()?;
        let is_new = before.is_none();
        let is_due = before.as_ref().is_none_or(|before| match activity {
            Activity::None => false,
            Activity::Polled => now / SEEN_INTERVAL_MS > before.seen / SEEN_INTERVAL_MS,
            Activity::Read | Activity::Acquired => true,
        });
        if is_due {
            let active =
                if activity == Activity::Acquired { Some(now) } else { before.and_then(|before| before.active) };
            self.trees.index.put(key, [now, active.unwrap_or(NONE)].map(i64::to_be_bytes).concat().into())?;
        }
        Ok(is_new)
    }

    /// Deletes a consumer, and returns its number of pending entries, or `None` if it did not exist.
    pub(super) fn remove_consumer(&mut self, group: &Group, name: &Bytes) -> Result<Option<usize>> {
        let own = self.pending_between(group, Some(name), Id::MIN, Id::MAX)?;
        let own = self.pending_at(group, own)?;
        own.iter().try_for_each(|pending| self.remove_pending(group, pending.id).map(drop))?;
        Ok(self.trees.index.remove(&key(b'c', &[&group.name], name))?.map(|_| own.len()))
    }

    pub(super) fn pending(&mut self, group: &Group, id: Id) -> Result<Option<PendingEntry>> {
        self.trees
            .index
            .get(&group.pending_key(None, &id.key()))?
            .map(|value| PendingEntry::decode(id, value))
            .transpose()
    }

    /// Returns the index positions of the pending entries in an inclusive ID range, optionally for one consumer.
    pub(super) fn pending_between(
        &mut self,
        group: &Group,
        of: Option<&Bytes>,
        start: Id,
        end: Id,
    ) -> Result<Range<u64>> {
        let from = self.trees.index.rank(&group.pending_key(of, &start.key()))?;
        let to = self.trees.index.rank(&group.pending_key(of, &[&end.key()[..], &[0]].concat()))?;
        Ok(from..to.max(from))
    }

    /// Returns the pending entries at positions from [`Self::pending_between`].
    pub(super) fn pending_at(&mut self, group: &Group, positions: Range<u64>) -> Result<Vec<PendingEntry>> {
        let found = self.trees.index.range(positions)?;
        let decode = |(key, value): (Bytes, Bytes)| match (Id::of_key(&key)?, value.is_empty()) {
            (id, true) => self.pending(group, id)?.ok_or_else(damaged),
            (id, false) => PendingEntry::decode(id, value),
        };
        found.into_iter().map(decode).collect()
    }

    /// Returns up to `count` pending entries, starting at the ID `start`.
    pub(super) fn pending_from(
        &mut self,
        group: &Group,
        of: Option<&Bytes>,
        start: Id,
        count: u64,
    ) -> Result<Vec<PendingEntry>> {
        let positions = self.pending_between(group, of, start, Id::MAX)?;
        self.pending_at(group, first(positions, count))
    }

    pub(super) fn count_pending(&mut self, group: &Group, of: Option<&Bytes>) -> Result<u64> {
        self.pending_between(group, of, Id::MIN, Id::MAX).map(|all| all.end - all.start)
    }

    /// Stores a pending entry, and removes it from its previous consumer.
    pub(super) fn put_pending(&mut self, group: &Group, pending: &PendingEntry) -> Result<()> {
        let index = &mut self.trees.index;
        let id = pending.id.key();
        let value =
            [&pending.delivered.to_be_bytes()[..], &pending.deliveries.to_be_bytes(), &pending.consumer].concat();
        if let Some(before) = index.put(group.pending_key(None, &id), value.into())? {
            let before = PendingEntry::decode(pending.id, before)?;
            if before.consumer == pending.consumer {
                return Ok(());
            }
            index.remove(&group.pending_key(Some(&before.consumer), &id))?;
        }
        index.put(group.pending_key(Some(&pending.consumer), &id), Bytes::new()).map(drop)
    }

    /// Removes a pending entry, and returns whether it existed.
    pub(super) fn remove_pending(&mut self, group: &Group, id: Id) -> Result<bool> {
        let Some(before) = self.trees.index.remove(&group.pending_key(None, &id.key()))? else { return Ok(false) };
        self.trees.index.remove(&group.pending_key(Some(&PendingEntry::decode(id, before)?.consumer), &id.key()))?;
        Ok(true)
    }

    /// Decodes all index entries whose key is `prefix` followed by a name.
    fn named<T>(&mut self, prefix: &[u8], decode: fn(Bytes, Bytes) -> Result<T>) -> Result<Vec<T>> {
        let all = below(&mut self.trees.index, prefix)?;
        let one =
            |(key, value): (Bytes, Bytes)| decode(key.slice_ref(key.strip_prefix(prefix).ok_or_else(damaged)?), value);
        self.trees.index.range(all)?.into_iter().map(one).collect()
    }
}
