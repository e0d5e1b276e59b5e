//! Scans, counts and samples the keys of a Redis database in the order of hash slot and key.
//!
//! Scanned keys add no conditions to the commit, so a key that is concurrently added on another shard may be missed.
//! Only [`Db::delete_all`] rules that out.
//!
//! Invariant: a cursor never depends on the name of a key that the caller may not read.
//!
//! Not here: the format of cursors (`cursors`).

mod cursors;

use bytes::Bytes;
use kv_proto::bookmark;
use kv_proto::slot::{SLOTS, Slot};
use rand::seq::IndexedRandom as _;

use super::{Db, KeyState};
use crate::errors::{CommandError, Result};
use crate::rows::{self, Among, Position, head_key, user_key};

/// The most keys fetched by one read.
const PAGE_KEYS: usize = 4096;
/// A page grows by up to this many keys to end with its slot, since such a cursor needs no lookup.
const EXTRA_KEYS_MAX: usize = 16;
/// A page with too few keys ends once its reads have examined twice its count of stored keys, and at least this many.
/// Redis too examines about as many keys as the count, however few match.
const EXAMINED_KEYS_MIN: usize = 256;
/// A count is exact up to this many keys.
const COUNTED_KEYS_MIN: u64 = 1_000_000;
/// A count is extrapolated only once it is this many times that of its largest slot, which may hold a hash tag.
const SAMPLE_FACTOR_MIN: u64 = 16;
/// A random key is one of this many consecutive keys, to reduce the bias towards a key that follows many empty slots.
const CANDIDATES: usize = 16;
/// The number of further candidates from a slot that has more keys.
const LARGE_SLOT_CANDIDATES: usize = 256;

/// FLUSHDB lists this many keys at a time, so that it stops early in a database that is too large.
const FLUSH_PAGE_KEYS: usize = 4000;

const FLUSH_STARVED: &str =
    "ERR FLUSHDB keeps conflicting with other writes, and nothing was changed: run it outside a transaction or script";

/// The round has read every key of the database.
pub(super) struct CompleteListing {
    /// The condition on a replication's bookmark, which is stored like a key but never listed.
    pub(super) bookmark: Option<(Bytes, Option<u64>)>,
}

impl KeyState {
    /// Returns whether the key has a value in this round, but possibly no stored row.
    fn is_unstored(&self) -> bool {
        self.value.is_some() && self.read.is_none_or(|version| version == 0)
    }
}

impl Db {
    /// Returns the next cursor (0 at the end), and up to about `count` keys with `prefix` that the caller may read. A page
    /// may be short or empty before the end.
    pub fn scan(&mut self, cursor: u64, prefix: &[u8], count: usize) -> Result<(u64, Vec<Bytes>)> {
        self.scan_matching(cursor, prefix, count, |_| Ok(true))
    }

    /// Like [`Self::scan`], but keeps only the keys that match. The others count as a part of the page, and take no memory.
    pub(crate) fn scan_matching(
        &self,
        cursor: u64,
        prefix: &[u8],
        count: usize,
        mut matches: impl FnMut(&[u8]) -> Result<bool>,
    ) -> Result<(u64, Vec<Bytes>)> {
        let plain = Bytes::copy_from_slice(prefix);
        let among = if head_key(&plain) == plain { rows::below(plain) } else { rows::heads() };
        let start = self.resolve_cursor(cursor, &among)?;
        let count_max = count.saturating_add(EXTRA_KEYS_MAX);
        let mut found = Vec::new();
        let mut seen = 0;
        let mut last_slot = start.0;
        let examined_max = self.examined_keys().saturating_add(count.saturating_mul(2).max(EXAMINED_KEYS_MIN) as u64);
        let stop = self.walk(&among, start.clone(), count_max.saturating_add(1), |slot, key| {
            let is_full = if key.is_some() { seen >= count } else { self.examined_keys() >= examined_max };
            if is_full && slot != last_slot {
                return Ok(Some((u64::from(slot.get()), (slot, Bytes::new()))));
            }
            let Some(key) = key else { return Ok(None) };
            // A node of an older build would take a cursor inside a slot for the end of the scan.
            if seen >= count_max
                && self.has_new_formats()
                && self.may_read(&key)
                && let Some(next) = cursors::issue(self.database(), &key)
            {
                return Ok(Some((next, (slot, head_key(&key)))));
            }
            seen += 1;
            last_slot = slot;
            if self.is_listed(&key) && key.starts_with(prefix) && matches(&key)? {
                self.hold(key.len() + size_of::<Bytes>())?;
                // A copy, so that one match does not keep a whole read alive.
                found.push(Bytes::copy_from_slice(&key));
            }
            Ok(None)
        })?;
        let is_on_page = |key: &&Bytes| {
            let position = (Slot::of(key), head_key(key));
            position >= start && stop.as_ref().is_none_or(|(_, end)| position < *end)
        };
        for key in self.unstored_keys().filter(is_on_page) {
            if key.starts_with(prefix) && matches(key)? {
                found.push(key.clone());
            }
        }
        Ok((stop.map_or(0, |(next, _)| next), found))
    }

    /// Deletes all keys, and makes the round conflict with any key that is created before it commits.
    pub(crate) fn delete_all(&mut self) -> Result<()> {
        self.permit_all()?;
        if self.context.refuses_flush {
            return Err(CommandError::Abort(FLUSH_STARVED.to_owned()));
        }
        self.source.rows.reserve_all_keys();
        // The commit must name every stored key, including those that the round has overwritten without a read.
        let blind = self.heads.iter().filter(|(_, state)| state.read.is_none());
        self.source.rows.prefetch(&mut blind.map(|(key, _)| head_key(key)));
        for (key, state) in self.heads.iter_mut().filter(|(_, state)| state.read.is_none()) {
            let row = self.source.rows.get(&head_key(key))?;
            state.read =
                Some(row.filter(|row| row.expires.is_none_or(|at| at > self.context.now)).map_or(0, |row| row.version));
        }
        // The permission to write a key is enough to delete it, and no name is revealed.
        let permissions = self.permissions.take();
        let deleted = self.delete_listed();
        self.permissions = permissions;
        deleted?;
        if !self.context.lacks_fences {
            let key = Bytes::from_static(bookmark::KEY);
            let row = self.source.rows.get(&key)?.filter(|row| row.value.starts_with(bookmark::MAGIC));
            self.complete_listing = Some(CompleteListing { bookmark: row.map(|row| (key, Some(row.version))) });
        }
        Ok(())
    }

    /// Returns whether the round conflicts with any new key, because a job has flushed the database.
    pub(crate) fn has_complete_listing(&self) -> bool {
        self.complete_listing.is_some()
    }

    fn delete_listed(&mut self) -> Result<()> {
        let mut cursor = 0;
        loop {
            let (next, keys) = self.scan(cursor, b"", FLUSH_PAGE_KEYS)?;
            self.prefetch(keys.iter().cloned());
            for key in keys {
                self.delete(&key)?;
            }
            if next == 0 {
                return Ok(());
            }
            cursor = next;
        }
    }

    /// Returns how many stored keys the scans of this round have visited.
    pub(crate) fn examined_keys(&self) -> u64 {
        self.source.rows.examined_keys()
    }

    /// Counts the keys that the caller may read, in constant memory. A large count is an estimate.
    pub(crate) fn count_keys(&self) -> Result<u64> {
        self.count_keys_exactly_to(COUNTED_KEYS_MIN)
    }

    fn count_keys_exactly_to(&self, exact_max: u64) -> Result<u64> {
        let mut listed = 0;
        let mut seen = 0;
        let mut in_slot = 0_u64;
        let mut in_largest_slot = 0_u64;
        let mut last_slot = cursors::slot(0);
        let end = self.walk_keys(&rows::heads(), (last_slot, Bytes::new()), PAGE_KEYS, |slot, key| {
            if slot != last_slot {
                in_largest_slot = in_largest_slot.max(std::mem::take(&mut in_slot));
                if seen >= exact_max.max(in_largest_slot * SAMPLE_FACTOR_MIN) {
                    return Ok(Some(slot.get()));
                }
                last_slot = slot;
            }
            seen += 1;
            in_slot += 1;
            listed += u64::from(self.is_listed(&key));
            Ok(None)
        })?;
        Ok(listed * u64::from(SLOTS) / u64::from(end.unwrap_or(SLOTS)) + self.unstored_keys().count() as u64)
    }

    /// Picks a key near a random slot. Successive calls rotate through a large slot, so every key can be picked.
    pub(crate) fn random_key(&mut self) -> Result<Option<Bytes>> {
        let mut found = Vec::new();
        for first in [rand::random_range(0..SLOTS), 0] {
            let mut from = Some(u64::from(first));
            while let Some(cursor) = from.filter(|_| found.len() < CANDIDATES) {
                let (next, keys) = self.scan(cursor, b"", CANDIDATES)?;
                found.extend(keys);
                if cursors::is_inside_slot(next) {
                    let slot = cursors::slot(next);
                    let resumed = cursors::take_rotation(self.database(), slot).unwrap_or(next);
                    let (after, keys) = self.scan(resumed, b"", LARGE_SLOT_CANDIDATES)?;
                    cursors::set_rotation(self.database(), slot, after);
                    found.extend(keys);
                }
                from = Some(next).filter(|next| *next != 0);
            }
        }
        Ok(found.choose(&mut rand::rng()).cloned())
    }

    /// Returns the position at which a cursor continues. If its key is neither cached nor stored, the slot is repeated.
    fn resolve_cursor(&self, cursor: u64, among: &Among) -> Result<Position> {
        let slot = cursors::slot(cursor);
        if !cursors::is_inside_slot(cursor) {
            return Ok((slot, Bytes::new()));
        }
        let cached = |cursor| {
            let key = cursors::cached(self.database(), cursor).filter(|key| self.may_read(key))?;
            Some(head_key(&key)).filter(|row| *row >= among.0 && (among.1.is_empty() || *row < among.1))
        };
        if let Some(row) = cached(cursor) {
            return Ok((slot, row));
        }
        // A client that alternates between nodes is shortly after the last cursor that this node issued.
        for from in cached(slot.get().into()).into_iter().chain([Bytes::new()]) {
            let stop = self.walk_keys(among, (slot, from), 0, |at, key| {
                Ok((at != slot || (cursors::of_key(&key) == cursor && self.may_read(&key))).then_some((at, key)))
            })?;
            if let Some((_, key)) = stop.filter(|(at, _)| *at == slot) {
                return Ok((slot, head_key(&key)));
            }
        }
        Ok((slot, Bytes::new()))
    }

    /// Visits stored keys in order until `visit` returns a value. Reads start at `page_keys` keys and double.
    fn walk_keys<T>(
        &self,
        among: &Among,
        start: Position,
        page_keys: usize,
        mut visit: impl FnMut(Slot, Bytes) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        self.walk(among, start, page_keys, |slot, key| key.map_or(Ok(None), |key| visit(slot, key)))
    }

    /// Like [`Self::walk_keys`]. Between two reads, `visit` also gets the slot in which the next one starts, without a key.
    fn walk<T>(
        &self,
        among: &Among,
        start: Position,
        mut page_keys: usize,
        mut visit: impl FnMut(Slot, Option<Bytes>) -> Result<Option<T>>,
    ) -> Result<Option<T>> {
        let mut from = Some(start);
        while let Some(position) = &from {
            page_keys = page_keys.clamp(32, PAGE_KEYS);
            let (page, next) = self.source.rows.keys(among, Some(position), page_keys)?;
            page_keys = page_keys.max(2 * page.len());
            for key in page.iter().filter_map(user_key) {
                if !self.is_bookmark(&key)?
                    && let Some(result) = visit(Slot::of(&key), Some(key))?
                {
                    return Ok(Some(result));
                }
            }
            if let Some((slot, _)) = next
                && let Some(result) = visit(slot, None)?
            {
                return Ok(Some(result));
            }
            from = next;
        }
        Ok(None)
    }

    fn is_bookmark(&self, key: &Bytes) -> Result<bool> {
        Ok(key == bookmark::KEY && self.source.rows.get(key)?.is_some_and(|row| row.value.starts_with(bookmark::MAGIC)))
    }

    /// Returns whether a stored key is visible to the caller, and not among [`Self::unstored_keys`].
    fn is_listed(&self, key: &Bytes) -> bool {
        let state = self.head_indexes.get(key).and_then(|index| self.heads.get(*index));
        self.may_read(key) && state.is_none_or(|(_, state)| state.value.is_some() && !state.is_unstored())
    }

    fn unstored_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.heads.iter().filter(|(key, state)| state.is_unstored() && self.may_read(key)).map(|(key, _)| key)
    }
}

#[cfg(test)]
mod tests;
