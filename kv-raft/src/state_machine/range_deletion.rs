//! Turns a command that deletes a range into one that deletes the first keys of that range.
//!
//! Sessions, locks, old versions, the expiry index and watchers then treat it like any other command. Only RocksDB gets
//! a range tombstone instead of one tombstone per key (docs/adr/0085).
//!
//! Invariants: all replicas choose the same keys, so the limits are a part of the log format. They must not depend on
//! the retention, which can differ between replicas while one replays its log.
//!
//! Not here: continuing with the remaining keys (kv-node, `requests::delete_range`).

use bytes::Bytes;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use typed_arena::Arena;

use super::decide::View as _;
use super::overlay::Overlay;
use crate::command::{Command, Form, Operation};
use crate::data_engine::{Access, Areas, DataError, keys};

/// One command deletes keys until it has reached any of these limits. They bound its time and its memory.
const KEYS_MAX: usize = if cfg!(feature = "sim") { 32 } else { 16_384 };
const KEY_BYTES_MAX: usize = 2 << 20;
const VALUE_BYTES_MAX: usize = 64 << 20;

/// The limit on the values while a snapshot is pinned, when each of them is copied.
const COPIED_BYTES_MAX: usize = 4 << 20;

/// A deletion gets a range tombstone from either of these sizes on. Each one soon causes compactions.
const TOMBSTONE_KEYS_MIN: usize = if cfg!(feature = "sim") { 8 } else { 256 };
const TOMBSTONE_VALUE_BYTES_MIN: usize = 16 << 20;

/// Approximates the memory of a deleted key, besides the key itself.
const KEY_OVERHEAD: usize = 256;

/// The keys that one [`Operation::DeleteRange`] deletes.
pub(super) struct RangeDeletion<'a> {
    command: Command<'a>,
    /// A range that holds exactly those keys, if there are any.
    range: Option<KeyRange>,
    key_bytes: usize,
    value_bytes: usize,
}

impl<'a> RangeDeletion<'a> {
    /// Finds the keys, if `command` deletes a range. `shard` is the shard's range, and `arena` stores the keys. Blocking.
    pub(super) fn of(
        command: &Command<'a>,
        overlay: &mut Overlay<'a, '_>,
        shard: &KeyRange,
        commit: Timestamp,
        arena: &'a Arena<Bytes>,
    ) -> Result<Option<Self>, DataError> {
        let Form::RangeDeletion { start, end } = command.form() else { return Ok(None) };
        let start = Bytes::copy_from_slice(start);
        let is_pinned = overlay.pins_mut().first(commit).is_some();
        let value_bytes_max = if is_pinned { COPIED_BYTES_MAX } else { VALUE_BYTES_MAX };
        let (mut found, mut key_bytes, mut value_bytes) = (Vec::new(), 0, 0);
        if let Some(range) = KeyRange::new(start.clone(), end.to_vec()).and_then(|range| range.intersection(shard)) {
            overlay.walk_headers(&range, false, &mut |key, header| {
                let is_locked = overlay.transactions().is_locked(key, Access::Write);
                // The leader waits only for locks on the start key, so no other lock may cause a refusal.
                if !is_locked || *key == start[..] {
                    found.push((&arena.alloc(Bytes::copy_from_slice(key))[..], header.stamp));
                    key_bytes += key.len();
                    value_bytes += header.value_bytes;
                }
                is_locked || found.len() >= KEYS_MAX || key_bytes >= KEY_BYTES_MAX || value_bytes >= value_bytes_max
            })?;
        }
        let range = found.last().and_then(|(last, _)| KeyRange::new(start, [last, &[0][..]].concat()));
        let operations = found.iter().map(|(key, _)| Operation::Delete { key }).collect();
        overlay.preload(found);
        Ok(Some(Self { command: Command { operations, ..command.clone() }, range, key_bytes, value_bytes }))
    }

    /// Returns the command that deletes the keys one by one.
    pub(super) fn command(&self) -> &Command<'a> {
        &self.command
    }

    /// Returns the bounds of the range tombstones for RocksDB, once the command is applied.
    pub(super) fn tombstones(&self, areas: &Areas) -> Vec<(Vec<u8>, Vec<u8>)> {
        let is_large =
            self.command.operations.len() >= TOMBSTONE_KEYS_MIN || self.value_bytes >= TOMBSTONE_VALUE_BYTES_MIN;
        let parts = self.range.iter().filter(|_| is_large).flat_map(|range| areas.within(range));
        parts.map(|(extent, range)| keys::latest_range(extent, &range)).collect()
    }

    /// Returns the size of a write that takes about as much memory and time to apply.
    pub(super) fn cost_bytes(&self) -> usize {
        self.command.operations.len() * KEY_OVERHEAD + self.key_bytes + self.value_bytes
    }
}
