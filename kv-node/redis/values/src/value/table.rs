//! An unordered map from fields to values, used for hashes, sets and the members of sorted sets.
//!
//! A small table keeps insertion order, because Redis does and applications rely on it. A larger one is sorted by each
//! field's CRC32C, so a hash value works as a scan cursor that stays valid under concurrent changes.

use bytes::Bytes;

use super::tree::{Entry, Tree};
use crate::errors::Result;

/// A table keeps insertion order up to this many fields.
const SMALL_FIELDS_MAX: u64 = 128;
/// A longer field or value also switches the table to hash order.
const SMALL_ITEM_BYTES_MAX: usize = 64;
pub(super) const HASH_BYTES: usize = 4;

/// A view of a tree as a map from fields to values.
pub struct Table<'t>(&'t mut Tree);

impl<'t> Table<'t> {
    pub(super) fn of(tree: &'t mut Tree) -> Self {
        Self(tree)
    }

    /// Returns whether the fields are still in insertion order.
    #[must_use]
    pub fn is_small(&self) -> bool {
        !self.0.is_hashed
    }

    /// Returns the value of a field.
    pub fn get(&mut self, field: &[u8]) -> Result<Option<Bytes>> {
        if self.is_small() { Ok(self.0.search(field)?.map(|(_, value)| value)) } else { self.0.get(&hashed(field)) }
    }

    /// Sets a field, and returns its previous value.
    pub fn put(&mut self, field: &Bytes, value: Bytes) -> Result<Option<Bytes>> {
        if self.is_small() && field.len().max(value.len()) <= SMALL_ITEM_BYTES_MAX {
            match self.0.search(field)? {
                Some((_, before)) if before == value => return Ok(Some(before)),
                Some((index, before)) => {
                    return self.0.replace_at(index, (field.clone(), value)).map(|()| Some(before));
                }
                None if self.0.len() < SMALL_FIELDS_MAX => {
                    return self.0.insert_at(u64::MAX, (field.clone(), value)).map(|()| None);
                }
                None => {}
            }
        }
        if self.is_small() {
            let all = self.all()?;
            self.0.remove_range(0..u64::MAX)?;
            self.0.is_hashed = true;
            all.into_iter().try_for_each(|(field, value)| self.0.put(hashed(&field), value).map(drop))?;
        }
        self.0.put(hashed(field), value)
    }

    /// Removes a field, and returns its value.
    pub fn remove(&mut self, field: &[u8]) -> Result<Option<Bytes>> {
        if !self.is_small() {
            return self.0.remove(&hashed(field));
        }
        let Some((index, value)) = self.0.search(field)? else { return Ok(None) };
        self.0.remove_range(index..index + 1)?;
        Ok(Some(value))
    }

    /// Returns the entry at an index, for random sampling.
    pub fn at(&mut self, index: u64) -> Result<Option<Entry>> {
        Ok(self.0.at(index)?.map(|entry| self.plain(entry)))
    }

    /// Returns all entries.
    pub fn all(&mut self) -> Result<Vec<Entry>> {
        Ok(self.0.range(0..u64::MAX)?.into_iter().map(|entry| self.plain(entry)).collect())
    }

    /// Returns the next cursor and about `count` entries, or all entries of a small table. Cursor 0 starts and ends a
    /// scan.
    pub fn scan(&mut self, cursor: u64, count: u64) -> Result<(u64, Vec<Entry>)> {
        if self.is_small() {
            return Ok((0, self.all()?));
        }
        let first = self.first_from(cursor)?;
        let last = self.0.at(first.saturating_add(count.max(1) - 1))?;
        // Fields with the same hash must share a page, because no cursor can point between them.
        let next = last.and_then(|(key, _)| Some(u64::from(u32::from_be_bytes(*key.first_chunk()?)) + 1));
        let end = self.first_from(next.unwrap_or(u64::MAX))?;
        let found = self.0.range(first..end)?.into_iter().map(|entry| self.plain(entry)).collect();
        Ok((next.filter(|_| end < self.0.len()).unwrap_or(0), found))
    }

    fn first_from(&mut self, hash: u64) -> Result<u64> {
        u32::try_from(hash).map_or(Ok(self.0.len()), |hash| self.0.rank(&hash.to_be_bytes()))
    }

    fn plain(&self, (key, value): Entry) -> Entry {
        (if self.is_small() { key } else { key.slice(HASH_BYTES.min(key.len())..) }, value)
    }
}

pub(super) fn hashed(field: &[u8]) -> Bytes {
    [&crc32c::crc32c(field).to_be_bytes(), field].concat().into()
}
