//! Maps the shards of a Redis database to hash slots. A slot that spans a split belongs to the first of its shards.

use std::ops::Range;

use kv_node_catalog::ShardInfo;
use kv_proto::keys::{self, SLOT_PREFIX_BYTES};
use kv_proto::slot::SLOTS;

/// Returns the slots that start in a shard.
pub(super) fn slots_of(shard: &ShardInfo) -> Range<u16> {
    first_slot(shard)..first_slot_from(shard.range.end()).unwrap_or(SLOTS)
}

/// Returns the first slot that starts in a shard.
pub(super) fn first_slot(shard: &ShardInfo) -> u16 {
    first_slot_from(shard.range.start()).unwrap_or(0)
}

/// Returns the first slot that starts at or after an encoded key, or `None` if the key is a bound of its keyspace.
fn first_slot_from(bound: &[u8]) -> Option<u16> {
    keys::slot_of(bound).map(|slot| slot.get() + u16::from(bound.len() > SLOT_PREFIX_BYTES))
}
