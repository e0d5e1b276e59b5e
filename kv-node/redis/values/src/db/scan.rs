//! Scans the keys of a Redis database in hash slot order.
//!
//! The cursor is a slot number, so any node can continue a scan, and all keys of a slot are returned together. Scanned
//! keys add no conditions to the commit, so a key that is concurrently added on another shard may be missed.

use bytes::Bytes;
use kv_proto::slot::{SLOTS, Slot};

use super::Db;
use crate::errors::Result;
use crate::rows::{self, user_key};

/// The most keys fetched by one read.
const PAGE_KEYS: usize = 4096;

impl Db {
    /// Scans whole slots from `slot` until about `count` keys are found. Returns the next slot (0 at the end), and the
    /// keys with `prefix` that the caller may read.
    pub fn scan(&mut self, slot: u64, prefix: &[u8], count: usize) -> Result<(u16, Vec<Bytes>)> {
        let Some(first) = u16::try_from(slot).ok().and_then(Slot::new) else { return Ok((0, Vec::new())) };
        let plain = Bytes::copy_from_slice(prefix);
        let among = if rows::head_key(&plain) == plain { rows::below(plain) } else { rows::heads() };
        let mut found = Vec::<Bytes>::new();
        let mut from = Some((first, Bytes::new()));
        let mut end = SLOTS;
        'pages: while let Some(position) = &from {
            let (page, next) =
                self.source.rows.keys(&among, Some(position), count.saturating_add(1).clamp(32, PAGE_KEYS))?;
            for key in page.iter().filter_map(user_key) {
                if found.len() >= count && found.last().is_some_and(|last| Slot::of(last) != Slot::of(&key)) {
                    end = Slot::of(&key).get();
                    break 'pages;
                }
                self.hold(key.len() + size_of::<Bytes>())?;
                found.push(key);
            }
            from = next;
        }
        found.retain(|key| !self.head_indexes.contains_key(key));
        let own = self
            .heads
            .iter()
            .filter(|(key, head)| head.value.is_some() && (first.get()..end).contains(&Slot::of(key).get()));
        found.extend(own.map(|(key, _)| key.clone()));
        found.retain(|key| key.starts_with(prefix) && self.may_read(key));
        Ok((end % SLOTS, found))
    }
}
