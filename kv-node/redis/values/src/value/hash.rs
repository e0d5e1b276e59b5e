//! The storage layout of a Redis hash whose fields may expire. The `main` tree is a table of fields and values, and the
//! `index` tree has two entries for each field with a deadline (Unix time in milliseconds):
//!
//! | key                       | value    |
//! |---------------------------|----------|
//! | `d` deadline CRC32C field | empty    |
//! | `f` CRC32C field          | deadline |
//!
//! An expired field is hidden until it is purged, so no command has to delete all expired fields first.
//!
//! Invariants: a hash without deadlines has an empty index and an empty summary, as before feature level 13.
//!
//! Not here: when fields are purged, and the expiry of the head row (`db::field_expiry`).

use bytes::{Buf as _, Bytes};
use kv_proto::redis_rows::TYPED;

use super::codec::{take_bytes, take_number};
use super::table::{HASH_BYTES, hashed};
use super::tree::Entry;
use super::{Collection, Kind};
use crate::errors::{Result, damaged};

/// The length of a `d` key without its field.
const DEADLINE_PREFIX_BYTES: usize = 1 + size_of::<u64>() + HASH_BYTES;

/// The summary of a hash with deadlines, which is read without loading a page.
#[derive(Clone, Copy, Default)]
pub(crate) struct ExpirySummary {
    /// The earliest deadline of a stored field.
    pub(crate) earliest: u64,
    /// The latest deadline of a stored field that is known to have expired, or 0. A slower clock cannot revive it.
    pub(crate) expired_through: u64,
    /// The latest deadline, if every field has one.
    pub(crate) empty_at: Option<u64>,
    /// The key's own expiry, which the head row cannot show if `empty_at` is earlier.
    pub(crate) key_expiry: Option<u64>,
}

impl ExpirySummary {
    /// Returns `None` unless the collection is a hash with deadlines.
    pub(crate) fn of(collection: &Collection) -> Option<Self> {
        if collection.kind != Kind::Hash {
            return None;
        }
        Self::parse(collection.summary())
    }

    /// Reads the summary from a head row, without decoding its trees.
    pub(crate) fn of_head(head: &[u8]) -> Option<Self> {
        let rest = &mut head.strip_prefix(TYPED)?;
        if take_number(rest)? != Kind::Hash.collection_number() {
            return None;
        }
        // The slot and number of the ID, and the counts of pages and writes.
        for _ in 0..4 {
            take_number(rest)?;
        }
        Self::parse(take_bytes(rest)?)
    }

    fn parse(mut bytes: &[u8]) -> Option<Self> {
        let mut next = || bytes.try_get_u64().ok();
        let optional = |time: u64| (time != 0).then_some(time);
        Some(Self {
            earliest: next()?,
            expired_through: next()?,
            empty_at: optional(next()?),
            key_expiry: optional(next()?),
        })
    }

    pub(crate) fn store(self, collection: &mut Collection) {
        let times = [self.earliest, self.expired_through, self.empty_at.unwrap_or(0), self.key_expiry.unwrap_or(0)];
        collection.set_summary(times.map(u64::to_be_bytes).concat().into());
    }
}

/// A view of a hash at one point in time, without its expired fields. Changes must be followed by [`Self::save`].
pub(crate) struct Hash<'c> {
    trees: &'c mut Collection,
    now: u64,
    /// Expired fields were stored when the view was created.
    has_expired: bool,
}

fn field_key(field: &[u8]) -> Bytes {
    [&b"f"[..], &hashed(field)].concat().into()
}

fn deadline_prefix(deadline: u64) -> Vec<u8> {
    [&b"d"[..], &deadline.to_be_bytes()].concat()
}

fn deadline_key(deadline: u64, field: &[u8]) -> Bytes {
    [&deadline_prefix(deadline)[..], &hashed(field)].concat().into()
}

fn decode_deadline(mut bytes: Bytes) -> Result<u64> {
    bytes.try_get_u64().map_err(|_| damaged())
}

impl<'c> Hash<'c> {
    pub(crate) fn at(trees: &'c mut Collection, now: u64) -> Self {
        let summary = ExpirySummary::of(trees);
        let now = summary.map_or(now, |summary| now.max(summary.expired_through));
        Self { trees, now, has_expired: summary.is_some_and(|summary| summary.earliest <= now) }
    }

    pub(crate) fn has_expired(&self) -> bool {
        self.has_expired
    }

    /// Counts the fields that have expired and are still stored.
    pub(crate) fn count_expired(&mut self) -> Result<u64> {
        if self.has_expired { self.trees.index.rank(&deadline_prefix(self.now.saturating_add(1))) } else { Ok(0) }
    }

    pub(crate) fn count(&mut self) -> Result<u64> {
        Ok(self.trees.main.len().saturating_sub(self.count_expired()?))
    }

    pub(crate) fn get(&mut self, field: &[u8]) -> Result<Option<Bytes>> {
        if self.is_expired(field)? { Ok(None) } else { self.trees.table().get(field) }
    }

    pub(crate) fn all(&mut self) -> Result<Vec<Entry>> {
        let stored = self.trees.table().all()?;
        self.without_expired(stored)
    }

    /// Returns the next cursor, and the live ones of about `count` fields.
    pub(crate) fn scan(&mut self, cursor: u64, count: u64) -> Result<(u64, Vec<Entry>)> {
        let (next, stored) = self.trees.table().scan(cursor, count)?;
        Ok((next, self.without_expired(stored)?))
    }

    /// Sets a field, and returns whether it is new. An existing field keeps its deadline.
    pub(crate) fn put(&mut self, field: &Bytes, value: Bytes) -> Result<bool> {
        if self.is_expired(field)? {
            self.remove(field)?;
        }
        // As in Redis, WATCH notices a field that is set to the value that it has.
        self.trees.touch();
        Ok(self.trees.table().put(field, value)?.is_none())
    }

    /// Removes a field, and returns its value unless it had expired.
    pub(crate) fn remove(&mut self, field: &[u8]) -> Result<Option<Bytes>> {
        let is_live = self.take_deadline(field)?.is_none_or(|deadline| deadline > self.now);
        Ok(self.trees.table().remove(field)?.filter(|_| is_live))
    }

    pub(crate) fn deadline(&mut self, field: &[u8]) -> Result<Option<u64>> {
        self.trees.index.get(&field_key(field))?.map(decode_deadline).transpose()
    }

    /// Sets the deadline of a live field, and returns whether the field remains. A time in the past removes it.
    pub(crate) fn expire_at(&mut self, field: &[u8], deadline: u64) -> Result<bool> {
        if deadline <= self.now {
            return self.remove(field).map(|_| false);
        }
        let before = self.trees.index.put(field_key(field), deadline.to_be_bytes().to_vec().into())?;
        if let Some(before) = before {
            self.trees.index.remove(&deadline_key(decode_deadline(before)?, field))?;
        }
        self.trees.index.put(deadline_key(deadline, field), Bytes::new())?;
        // Expired fields cannot accumulate if each new deadline purges one.
        self.purge_one()?;
        Ok(true)
    }

    /// Removes a field's deadline, and returns it. This would revive an expired field.
    pub(crate) fn take_deadline(&mut self, field: &[u8]) -> Result<Option<u64>> {
        if self.trees.index.is_empty() {
            return Ok(None);
        }
        let Some(stored) = self.trees.index.remove(&field_key(field))? else { return Ok(None) };
        let deadline = decode_deadline(stored)?;
        self.trees.index.remove(&deadline_key(deadline, field))?;
        Ok(Some(deadline))
    }

    /// Deletes the field that expired first, and returns whether there was one.
    pub(crate) fn purge_one(&mut self) -> Result<bool> {
        if !self.has_expired || self.trees.index.is_empty() {
            return Ok(false);
        }
        let (deadline, field) = self.by_deadline(0)?;
        if deadline > self.now {
            return Ok(false);
        }
        if self.take_deadline(&field)? != Some(deadline) {
            return Err(damaged());
        }
        self.trees.table().remove(&field)?;
        Ok(true)
    }

    /// Updates the summary. A hash with only expired fields is emptied, which deletes its key.
    pub(crate) fn save(mut self) -> Result<()> {
        let deadlines = self.trees.index.len() / 2;
        if deadlines == 0 {
            self.trees.set_summary(Bytes::new());
            return Ok(());
        }
        let expired = self.count_expired()?;
        let stored = self.trees.main.len();
        if expired == stored {
            return self.trees.main.remove_range(0..stored);
        }
        let summary = ExpirySummary {
            earliest: self.by_deadline(0)?.0,
            expired_through: if expired > 0 { self.by_deadline(expired - 1)?.0 } else { 0 },
            empty_at: if deadlines == stored { Some(self.by_deadline(deadlines - 1)?.0) } else { None },
            ..ExpirySummary::of(self.trees).unwrap_or_default()
        };
        summary.store(self.trees);
        Ok(())
    }

    /// Returns the deadline and the field at a position in the order of deadlines.
    fn by_deadline(&mut self, position: u64) -> Result<(u64, Bytes)> {
        let entry = self.trees.index.at(position)?;
        let (key, _) = entry.filter(|(key, _)| key.len() >= DEADLINE_PREFIX_BYTES).ok_or_else(damaged)?;
        Ok((decode_deadline(key.slice(1..))?, key.slice(DEADLINE_PREFIX_BYTES..)))
    }

    fn is_expired(&mut self, field: &[u8]) -> Result<bool> {
        Ok(self.has_expired && self.deadline(field)?.is_some_and(|deadline| deadline <= self.now))
    }

    fn without_expired(&mut self, stored: Vec<Entry>) -> Result<Vec<Entry>> {
        if !self.has_expired {
            return Ok(stored);
        }
        let mut live = Vec::new();
        for (field, value) in stored {
            if !self.is_expired(&field)? {
                live.push((field, value));
            }
        }
        Ok(live)
    }
}
