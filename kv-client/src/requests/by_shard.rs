//! Groups many keys into requests: by shard, then by the size limits of a request.
//!
//! Invariants: the items of one shard keep their order; each part fits into one request, unless a single item is too
//! large.
//!
//! Not here: sending the requests (`batch`, `batch_get`).

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::ids::ShardId;
use kv_proto::limits::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX};

use crate::routes::Routes;

/// Returns the parts of each shard. Items without a known route form one group, whose request refreshes the routes.
pub(super) fn by_shard<T>(
    routes: &Routes,
    items: Vec<T>,
    key_and_bytes: impl Fn(&T) -> (&Bytes, usize),
) -> Vec<Vec<Vec<T>>> {
    let mut shards: BTreeMap<ShardId, Vec<(Vec<T>, usize)>> = BTreeMap::new();
    let room = (items.len() / routes.shards().len().max(1) + 1).min(BATCH_OPERATIONS_MAX);
    for item in items {
        let (key, bytes) = key_and_bytes(&item);
        let shard = routes.shard_of(key).map(|route| route.shard()).unwrap_or_default();
        let parts = shards.entry(shard).or_default();
        match parts.last_mut() {
            Some((part, held)) if part.len() < BATCH_OPERATIONS_MAX && *held + bytes <= BATCH_BYTES_MAX => {
                part.push(item);
                *held += bytes;
            }
            Some(_) | None => {
                let mut part = Vec::with_capacity(room);
                part.push(item);
                parts.push((part, bytes));
            }
        }
    }
    shards.into_values().map(|parts| parts.into_iter().map(|(part, _)| part).collect()).collect()
}
