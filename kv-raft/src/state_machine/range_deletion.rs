//! Turns a command that deletes a range into one that deletes the first keys of that range.
//!
//! Sessions, locks, old versions, the expiry index and watchers then treat it like any other command. Only RocksDB gets
//! a range tombstone instead of one tombstone per key (docs/adr/0085).
//!
//! A deletion of heads keeps the other rows of a Redis database: scripts, stored replies, pages and a replication's
//! bookmark. Its range tombstones lie between those rows (docs/adr/0138).
//!
//! Invariants: all replicas choose the same keys, so the limits are a part of the log format. They must not depend on
//! the retention, which can differ between replicas while one replays its log.
//!
//! Not here: continuing with the remaining keys (kv-node, `requests::delete_range`).

use bytes::Bytes;
use kv_proto::bookmark;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{SLOT_PREFIX_BYTES, prefix_end};
use kv_proto::redis_rows::HEADS_END;
use kv_proto::timestamp::Timestamp;
use typed_arena::Arena;

use super::decide::{View as _, is_head};
use super::overlay::Overlay;
use crate::command::{Command, Form, Operation};
use crate::data_engine::{Access, Areas, DataError, keys};

/// One command deletes keys until it has reached any of these limits. They bound its time and its memory.
const KEYS_MAX: usize = if cfg!(feature = "sim") { 32 } else { 16_384 };
const KEY_BYTES_MAX: usize = 2 << 20;
const VALUE_BYTES_MAX: usize = 64 << 20;

/// The limit on the values while a snapshot is pinned, when each of them is copied.
const COPIED_BYTES_MAX: usize = 4 << 20;

/// A deletion of heads also ends once it has passed this many other rows, or rows of [`VALUE_BYTES_MAX`].
const KEPT_ROWS_MAX: usize = KEYS_MAX;

/// After this many rows behind the heads of a slot, a deletion of heads seeks to the next slot.
const ROWS_BEFORE_SEEK: usize = if cfg!(feature = "sim") { 4 } else { 64 };

/// A run of deleted keys gets a range tombstone from either of these sizes on. Each one soon causes compactions.
const TOMBSTONE_KEYS_MIN: usize = if cfg!(feature = "sim") { 8 } else { 256 };
const TOMBSTONE_VALUE_BYTES_MIN: usize = 16 << 20;

/// Approximates the memory of a deleted key, besides the key itself.
const KEY_OVERHEAD: usize = 256;

/// Consecutive rows that are all deleted.
struct Run<'a> {
    start: &'a [u8],
    last: &'a [u8],
    keys: usize,
    value_bytes: usize,
}

impl<'a> Run<'a> {
    fn new(start: &'a [u8]) -> Self {
        Self { start, last: start, keys: 0, value_bytes: 0 }
    }

    /// Returns a range that holds exactly the run's keys, if the run is worth a range tombstone.
    fn tombstone(self) -> Option<KeyRange> {
        let is_large = self.keys >= TOMBSTONE_KEYS_MIN || self.value_bytes >= TOMBSTONE_VALUE_BYTES_MIN;
        is_large.then(|| KeyRange::new(self.start.to_vec(), [self.last, &[0][..]].concat()))?
    }
}

/// The keys that one [`Operation::DeleteRange`] or [`Operation::DeleteHeads`] deletes.
pub(super) struct RangeDeletion<'a> {
    command: Command<'a>,
    /// Ranges that hold none but those keys.
    tombstones: Vec<KeyRange>,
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
        let Form::RangeDeletion { start, end, only_heads } = command.form() else { return Ok(None) };
        let is_pinned = overlay.pins_mut().first(commit).is_some();
        let value_bytes_max = if is_pinned { COPIED_BYTES_MAX } else { VALUE_BYTES_MAX };
        let (mut found, mut key_bytes, mut value_bytes) = (Vec::new(), 0, 0);
        let (mut kept_rows, mut kept_bytes) = (0, 0);
        let (mut run, mut tombstones) = (Some(Run::new(start)), Vec::new());
        let mut from = Some(Bytes::copy_from_slice(start));
        while let Some(range) = from.take().and_then(|from| KeyRange::new(from, end.to_vec())?.intersection(shard)) {
            let mut rows_behind_heads = 0;
            overlay.walk_headers(&range, false, &mut |key, header| {
                let (slot, row) = key.split_at_checked(SLOT_PREFIX_BYTES).unwrap_or_default();
                if only_heads && (!is_head(key) || row == bookmark::KEY) {
                    tombstones.extend(run.take().and_then(Run::tombstone));
                    kept_rows += 1;
                    kept_bytes += header.value_bytes;
                    rows_behind_heads = if row >= HEADS_END { rows_behind_heads + 1 } else { 0 };
                    let is_spent = kept_rows >= KEPT_ROWS_MAX || kept_bytes >= VALUE_BYTES_MAX;
                    if !is_spent && rows_behind_heads >= ROWS_BEFORE_SEEK {
                        from = prefix_end(slot);
                    }
                    return is_spent || from.is_some();
                }
                rows_behind_heads = 0;
                let is_locked = overlay.transactions().is_locked(key, Access::Write);
                // The leader waits only for locks on the start key, so no other lock may cause a refusal.
                if !is_locked || key == start {
                    let key = &arena.alloc(Bytes::copy_from_slice(key))[..];
                    found.push((key, header.stamp));
                    key_bytes += key.len();
                    value_bytes += header.value_bytes;
                    let run = run.get_or_insert_with(|| Run::new(key));
                    run.last = key;
                    run.keys += 1;
                    run.value_bytes += header.value_bytes;
                }
                is_locked || found.len() >= KEYS_MAX || key_bytes >= KEY_BYTES_MAX || value_bytes >= value_bytes_max
            })?;
        }
        tombstones.extend(run.and_then(Run::tombstone));
        let operations = found.iter().map(|(key, _)| Operation::Delete { key }).collect();
        overlay.preload(found);
        Ok(Some(Self { command: Command { operations, ..command.clone() }, tombstones, key_bytes, value_bytes }))
    }

    /// Returns the command that deletes the keys one by one.
    pub(super) fn command(&self) -> &Command<'a> {
        &self.command
    }

    /// Returns the bounds of the range tombstones for RocksDB, once the command is applied.
    pub(super) fn tombstones(&self, areas: &Areas) -> Vec<(Vec<u8>, Vec<u8>)> {
        let parts = self.tombstones.iter().flat_map(|range| areas.within(range));
        parts.map(|(extent, range)| keys::latest_range(extent, &range)).collect()
    }

    /// Returns the size of a write that takes about as much memory and time to apply.
    pub(super) fn cost_bytes(&self) -> usize {
        self.command.operations.len() * KEY_OVERHEAD + self.key_bytes + self.value_bytes
    }
}
