//! Fields with values, in no promised order: what hashes, sets and the members of sorted sets are.
//!
//! A small table keeps the order in which its fields came, as Redis does and programs rely on. A larger one is sorted by the CRC32C of
//! each field, so a number says how far a scan has come, whatever is added or removed meanwhile.

use bytes::Bytes;

use super::tree::{Entry, Tree};
use crate::fault::Result;

/// Up to so many fields, and so many bytes in each field and value, a table is small.
const SMALL: (u64, usize) = (128, 64);
const HASH_BYTES: usize = 4;

/// See the module.
pub struct Table<'t>(&'t mut Tree);

impl<'t> Table<'t> {
    pub(super) fn of(tree: &'t mut Tree) -> Self {
        Self(tree)
    }

    /// Whether it still has its fields in the order in which they came.
    #[must_use]
    pub fn is_small(&self) -> bool {
        !self.0.is_hashed
    }

    /// The value of a field.
    pub fn get(&mut self, field: &[u8]) -> Result<Option<Bytes>> {
        if self.is_small() { Ok(self.0.search(field)?.map(|(_, value)| value)) } else { self.0.get(&hashed(field)) }
    }

    /// Gives a field a value; the one that it had.
    pub fn put(&mut self, field: &Bytes, value: Bytes) -> Result<Option<Bytes>> {
        if self.is_small() && field.len().max(value.len()) <= SMALL.1 {
            match self.0.search(field)? {
                Some((_, before)) if before == value => return Ok(Some(before)),
                Some((index, before)) => {
                    return self.0.replace_at(index, (field.clone(), value)).map(|()| Some(before));
                }
                None if self.0.len() < SMALL.0 => {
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

    /// Removes a field; the value that it had.
    pub fn remove(&mut self, field: &[u8]) -> Result<Option<Bytes>> {
        if !self.is_small() {
            return self.0.remove(&hashed(field));
        }
        let Some((index, value)) = self.0.search(field)? else { return Ok(None) };
        self.0.remove_range(index..index + 1)?;
        Ok(Some(value))
    }

    /// One of its entries, for a choice by chance.
    pub fn at(&mut self, index: u64) -> Result<Option<Entry>> {
        Ok(self.0.at(index)?.map(|entry| self.plain(entry)))
    }

    /// All entries.
    pub fn all(&mut self) -> Result<Vec<Entry>> {
        Ok(self.0.range(0..u64::MAX)?.into_iter().map(|entry| self.plain(entry)).collect())
    }

    /// About so many entries from a cursor on, or all of a small table, and the next cursor. 0 begins and ends a scan.
    pub fn scan(&mut self, cursor: u64, count: u64) -> Result<(u64, Vec<Entry>)> {
        if self.is_small() {
            return Ok((0, self.all()?));
        }
        let first = self.first_from(cursor)?;
        let last = self.0.at(first.saturating_add(count.max(1) - 1))?;
        // Fields with one hash come together, since no cursor lies between them.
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

fn hashed(field: &[u8]) -> Bytes {
    [&crc32c::crc32c(field).to_be_bytes(), field].concat().into()
}
