//! Decodes all locks of a scan. No I/O.
//!
//! Not here: the queue of one lock (`claims`).

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::ids::LOCK_PREFIX;
use kv_proto::pb::v1::KeyValue;

use super::{LockClaim, read_claims};
use crate::data::Entry;

/// Returns the claims of each lock in queue order, by the lock's name.
#[must_use]
pub fn locks(entries: &[KeyValue]) -> BTreeMap<Bytes, Vec<LockClaim>> {
    let named = queues(entries).into_iter().filter_map(|(base, claims)| {
        Some((base.slice_ref(base.strip_prefix(LOCK_PREFIX.as_bytes())?.strip_suffix(b"}")?), claims))
    });
    named.collect()
}

/// Returns the claims by their lock's base key. A claim's key is the base key, a colon and a hexadecimal number.
pub(crate) fn queues(entries: &[KeyValue]) -> BTreeMap<Bytes, Vec<LockClaim>> {
    let mut queues: BTreeMap<Bytes, Vec<Entry>> = BTreeMap::new();
    for entry in entries {
        let last = entry.key.iter().enumerate().rfind(|(_, byte)| !byte.is_ascii_hexdigit());
        if let Some((colon, b':')) = last {
            queues.entry(entry.key.slice(..colon)).or_default().push(entry.clone().into());
        }
    }
    queues.into_iter().map(|(base, entries)| (base, read_claims(&entries))).collect()
}
