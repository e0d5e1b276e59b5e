//! Reads and writes Redis strings, hiding whether a string is one row or is stored in pages (`value::long_string`).
//!
//! Invariants: a string that fits a row is always stored as one, so that gRPC and REST clients can read it.

use std::ops::Range;

use bytes::Bytes;
use kv_proto::limits::VALUE_BYTES_MAX;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use super::{Db, Expiry};
use crate::errors::{CommandError, Result, TOO_LONG, damaged, needs_upgrade};
use crate::limits::STRING_BYTES_MAX;
use crate::value::long_string::{LongString, overwrite};
use crate::value::{Collection, Kind, Value, marking_bytes};

impl Db {
    /// Returns a key's string value. Fails with WRONGTYPE for a collection.
    pub fn string(&mut self, key: &Bytes) -> Result<Option<Bytes>> {
        match &self.head(key)?.value {
            None => Ok(None),
            Some(Value::String(string)) => Ok(Some(string.clone())),
            Some(Value::Collection(_)) => {
                let length = self.long_string(key)?.len();
                self.hold(length)?;
                self.long_string(key)?.read(0..length).map(Some)
            }
        }
    }

    /// Returns the length of a string without reading its pages.
    pub fn string_len(&mut self, key: &Bytes) -> Result<Option<usize>> {
        match &self.head(key)?.value {
            None => Ok(None),
            Some(Value::String(string)) => Ok(Some(string.len())),
            Some(Value::Collection(_)) => Ok(Some(self.long_string(key)?.len())),
        }
    }

    /// Returns a copy of the part of a string that lies in `range`. A missing key reads as an empty string.
    pub fn string_range(&mut self, key: &Bytes, range: Range<usize>) -> Result<Bytes> {
        let end = range.end.min(self.string_len(key)?.unwrap_or(0));
        let range = range.start.min(end)..end;
        self.count_scan(range.len() as u64)?;
        match &self.head(key)?.value {
            None => Ok(Bytes::new()),
            Some(Value::String(string)) => Ok(Bytes::copy_from_slice(&string.slice(range))),
            Some(Value::Collection(_)) => self.long_string(key)?.read(range),
        }
    }

    /// Returns the 64-bit XXH3 hash of a string. A string in pages is hashed one page at a time.
    pub fn string_hash(&mut self, key: &Bytes) -> Result<Option<u64>> {
        let Some(length) = self.string_len(key)? else { return Ok(None) };
        self.count_scan(length as u64)?;
        if let Some(Value::String(string)) = &self.head(key)?.value {
            return Ok(Some(xxh3_64(string)));
        }
        let mut hasher = Xxh3::new();
        self.long_string(key)?.visit(|piece| hasher.update(piece))?;
        Ok(Some(hasher.digest()))
    }

    /// Sets a key to a string, replacing a value of any type. The key is read only for `Expiry::Keep`, or if the string
    /// needs pages.
    pub fn set_string(&mut self, key: &Bytes, string: Bytes, expiry: Expiry) -> Result<()> {
        if string.len() > STRING_BYTES_MAX {
            return Err(TOO_LONG);
        }
        let expires = match expiry {
            Expiry::Keep => self.expiry(key)?,
            Expiry::Never => None,
            Expiry::At(at) => Some(at),
        };
        let replaced = self.head_indexes.get(key).and_then(|index| self.heads.get(*index)?.1.value.as_ref());
        let replaced_bytes = if let Some(Value::String(replaced)) = replaced { replaced.len() } else { 0 };
        self.store_string(key, string, replaced_bytes, expires)
    }

    /// Overwrites the bytes of a string at `offset`, and returns its new length. A missing or shorter string is extended
    /// with zeros. The TTL is kept.
    pub fn write_string(&mut self, key: &Bytes, offset: usize, bytes: Bytes) -> Result<usize> {
        let old_length = self.string_len(key)?.unwrap_or(0);
        let length = old_length.max(offset.saturating_add(bytes.len()));
        if length > STRING_BYTES_MAX {
            return Err(TOO_LONG);
        }
        self.permit_write(key)?;
        let head = self.head(key)?;
        let expires = head.expires;
        let short = match &mut head.value {
            None => Some(Bytes::new()),
            Some(Value::String(string)) => Some(std::mem::take(string)),
            Some(Value::Collection(_)) => None,
        };
        if let Some(string) = short {
            if length <= VALUE_BYTES_MAX {
                return self.store_string(key, overwrite(string, offset, &bytes), old_length, expires).map(|()| length);
            }
            self.store_in_pages(key, string, expires)?;
        }
        self.long_string(key)?.write(offset, bytes).map(|()| length)
    }

    /// Stores a string in the form that its length needs. `held_bytes` are already charged to the memory limit.
    fn store_string(&mut self, key: &Bytes, string: Bytes, held_bytes: usize, expires: Option<u64>) -> Result<()> {
        if string.len() + marking_bytes(&string) + self.context.encryption_bytes > VALUE_BYTES_MAX {
            return self.store_in_pages(key, string, expires);
        }
        self.hold(string.len().saturating_sub(held_bytes))?;
        self.replace(key, Some(Value::String(string)), expires)
    }

    fn store_in_pages(&mut self, key: &Bytes, string: Bytes, expires: Option<u64>) -> Result<()> {
        if !self.has_new_formats() {
            return Err(CommandError::Abort(needs_upgrade("a string of more than 1 MiB")));
        }
        self.permit_write(key)?;
        // The old value probably has pages too. After a blind write, the sweep would have to search for them.
        self.load_unchecked(key)?;
        let mut collection = Collection::new(Kind::String, key, &self.source);
        LongString(&mut collection).write(0, string)?;
        collection.take_changed();
        self.replace(key, Some(Value::Collection(Box::new(collection))), expires)
    }

    fn long_string(&mut self, key: &Bytes) -> Result<LongString<'_>> {
        self.collection(key, Kind::String)?.map(LongString).ok_or_else(damaged)
    }
}
