//! Finds the live keys among a snapshot's revisions, newest first, in bounded memory.
//!
//! The scan remembers the keys that it has seen, to skip their older revisions. When those keys fill their memory, it
//! reads ahead to the end, marks their older revisions in a bitmap, and forgets the keys.
//!
//! Invariants: neither the result nor its order depends on the memory limit.
//!
//! Not here: leases and the other buckets (reader).

use std::collections::HashSet;
use std::io::{Read, Seek};

use bytes::Bytes;
use prost::Message as _;

use super::messages::{Change, KeyValue, change};
use super::pages::{Item, Pages};
use super::tree::Tree;
use crate::error::DumpError;

/// The default memory for keys, which holds about two million of Kubernetes' keys.
const KEY_MEMORY_BYTES: usize = 256 << 20;

/// The memory of a remembered key beyond its length.
const KEY_OVERHEAD_BYTES: usize = 60;

/// A cursor over the newest revision of each key that exists.
#[derive(Debug)]
pub(super) struct LiveKeys {
    pub(super) key_memory_bytes: usize,
    start: Tree,
    cursor: Tree,
    /// The number of revisions before the cursor.
    position: usize,
    /// The revision that was read last.
    last: Option<Bytes>,
    seen: HashSet<Box<[u8]>>,
    seen_bytes: usize,
    /// One bit for each position, set if its key is known to have a newer revision.
    superseded: Vec<u64>,
    /// Whether a scan has reached the end, so that the bitmap alone decides.
    is_bitmap_complete: bool,
}

impl LiveKeys {
    pub(super) fn new(revisions: Tree) -> Self {
        Self {
            key_memory_bytes: KEY_MEMORY_BYTES,
            start: revisions.clone(),
            cursor: revisions,
            position: 0,
            last: None,
            seen: HashSet::new(),
            seen_bytes: 0,
            superseded: Vec::new(),
            is_bitmap_complete: false,
        }
    }

    pub(super) fn next<R: Read + Seek>(&mut self, pages: &mut Pages<R>) -> Result<Option<KeyValue>, DumpError> {
        while let Some(item) = self.cursor.next(pages)? {
            if self.last.replace(item.key.clone()).is_some_and(|newer| newer <= item.key) {
                return Err(pages.damaged("revisions are out of order"));
            }
            let (change, stored) = decode(pages, item)?;
            let is_newest = self.is_newest(&stored.key);
            self.position += 1;
            if self.seen_bytes > self.key_memory_bytes {
                pages.read_ahead(|pages| self.mark_older_revisions(pages))?;
                self.forget_keys();
            }
            // `etcdutl snapshot restore --bump-revision` adds a revision without a key.
            if is_newest && change == Change::Put && !stored.key.is_empty() {
                return Ok(Some(stored));
            }
        }
        self.is_bitmap_complete = true;
        self.forget_keys();
        Ok(None)
    }

    pub(super) fn rewind(&mut self) {
        self.cursor = self.start.clone();
        self.position = 0;
        self.last = None;
        self.forget_keys();
    }

    /// Returns whether the current position has the newest revision of its key.
    fn is_newest(&mut self, key: &[u8]) -> bool {
        if self.superseded.get(self.position / 64).is_some_and(|word| word & (1 << (self.position % 64)) != 0) {
            return false;
        }
        if self.is_bitmap_complete {
            return true;
        }
        let is_new = self.seen.insert(key.into());
        if is_new {
            self.seen_bytes += key.len() + KEY_OVERHEAD_BYTES;
        } else {
            self.mark(self.position);
        }
        is_new
    }

    fn mark_older_revisions<R: Read + Seek>(&mut self, pages: &mut Pages<R>) -> Result<(), DumpError> {
        let mut cursor = self.cursor.clone();
        let mut position = self.position;
        while let Some(item) = cursor.next(pages)? {
            let (_, stored) = decode(pages, item)?;
            if self.seen.contains(&stored.key[..]) {
                self.mark(position);
            }
            position += 1;
        }
        Ok(())
    }

    fn mark(&mut self, position: usize) {
        let index = position / 64;
        self.superseded.resize(self.superseded.len().max(index + 1), 0);
        if let Some(word) = self.superseded.get_mut(index) {
            *word |= 1 << (position % 64);
        }
    }

    fn forget_keys(&mut self) {
        self.seen = HashSet::new();
        self.seen_bytes = 0;
    }
}

fn decode<R>(pages: &Pages<R>, item: Item) -> Result<(Change, KeyValue), DumpError> {
    let change = change(&item.key).ok_or_else(|| pages.damaged("invalid revision key"))?;
    let stored = KeyValue::decode(item.value).map_err(|_| pages.damaged("invalid key-value record"))?;
    Ok((change, stored))
}
