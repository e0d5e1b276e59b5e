//! The keys of a database, slot by slot.
//!
//! A cursor is a slot, so that any node goes on from it; all keys of one slot come together. What is found is no condition: a key that
//! another shard gets meanwhile may be missed.

use bytes::Bytes;
use kv_proto::slot::{SLOTS, Slot};

use super::Db;
use crate::fault::Result;
use crate::rows::{self, user_key};

/// Keys that one reading of rows takes at most.
const PAGE_KEYS: usize = 4096;

impl Db {
    /// The keys with a prefix in whole slots from this one on, until there are about so many, and the slot to go on with; 0 at the end.
    /// Keys that the caller may not read are left out.
    pub fn scan(&mut self, slot: u64, prefix: &[u8], count: usize) -> Result<(u16, Vec<Bytes>)> {
        let Some(first) = u16::try_from(slot).ok().and_then(Slot::new) else { return Ok((0, Vec::new())) };
        let plain = Bytes::copy_from_slice(prefix);
        let among = if rows::head_key(&plain) == plain { rows::below(plain) } else { rows::heads() };
        let (mut found, mut from, mut end) = (Vec::<Bytes>::new(), Some((first, Bytes::new())), SLOTS);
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
        found.retain(|key| !self.places.contains_key(key));
        let own = self
            .heads
            .iter()
            .filter(|(key, head)| head.value.is_some() && (first.get()..end).contains(&Slot::of(key).get()));
        found.extend(own.map(|(key, _)| key.clone()));
        found.retain(|key| key.starts_with(prefix) && self.may_read(key));
        Ok((end % SLOTS, found))
    }
}
