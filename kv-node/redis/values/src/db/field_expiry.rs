//! Expires hash fields: lazily while the hash has live fields, and through the expiry of its head row after the last.
//!
//! A command that opens a hash with expired fields purges a bounded number of them, and records that the others have
//! expired. Its reply waits for that commit, so a later leader with a slower clock cannot bring a field back. The purge
//! needs no permission. It is skipped where nothing can be written, as on a standby, which only hides the fields.
//!
//! Invariants: while commands run, `KeyState::expires` is the key's own expiry and not that of its row.
//!
//! Not here: the layout of deadlines (`value::hash`); the commands (`commands::hashes`); opening idle hashes
//! in the background (kv-node, `redis::field_expiry`).

use bytes::Bytes;

use super::{Db, KeyState};
use crate::errors::{Result, damaged};
use crate::value::hash::{ExpirySummary, Hash};
use crate::value::pages::RowSource;
use crate::value::{Kind, Value};

/// Purging stops once the round holds this much data, which bounds the delay of the command that triggers it.
const PURGING_BYTES_MAX: usize = 2 << 20;
/// A round that holds more data only hides expired fields, so that a large read cannot exceed the limits of a write.
const RECORDING_BYTES_MAX: usize = 8 << 20;

impl Db {
    /// Returns whether a write that the command can do without is worth attempting.
    pub(crate) fn accepts_writes(&self) -> bool {
        self.context.refusal.is_none()
    }

    /// Returns a key's hash for reading.
    pub(crate) fn hash(&mut self, key: &Bytes) -> Result<Option<Hash<'_>>> {
        self.purge_fields(key)?;
        let now = self.now();
        Ok(self.collection(key, Kind::Hash)?.map(|trees| Hash::at(trees, now)))
    }

    /// Changes a key's hash. A missing key is treated as an empty hash.
    pub(crate) fn edit_hash<T>(&mut self, key: &Bytes, edit: impl FnOnce(&mut Hash<'_>) -> Result<T>) -> Result<T> {
        self.purge_fields(key)?;
        let now = self.now();
        let mut hash = Hash::at(self.collection_or_new(key, Kind::Hash)?, now);
        let result = edit(&mut hash)?;
        hash.save()?;
        Ok(result)
    }

    fn purge_fields(&mut self, key: &Bytes) -> Result<()> {
        let index = self.load(key)?;
        if !self.accepts_writes() || self.source.held() > RECORDING_BYTES_MAX {
            return Ok(());
        }
        let now = self.now();
        let (_, head) = self.heads.get_mut(index).ok_or_else(damaged)?;
        let Some(Value::Collection(trees)) = &mut head.value else { return Ok(()) };
        // A lent hash may have changes of the running command, whose permission is yet to be checked.
        if head.is_lent || !Hash::at(trees, now).has_expired() {
            return Ok(());
        }
        trees.check_owner()?;
        let purged = purge(Hash::at(trees, now), &self.source);
        let is_changed = trees.take_changed();
        self.changed_keys += usize::from(is_changed && !head.is_changed);
        head.is_changed |= is_changed;
        // A failed purge may have left a tree half changed, which the round must discard like an aborted write.
        self.effects.wrote |= purged.is_err();
        purged?;
        if is_changed {
            self.notify('h', "hexpired", key);
        }
        Ok(())
    }

    /// Prepares the heads for the commit: the row of a hash expires with its last field.
    pub(super) fn store_field_expiry(&mut self) {
        let accepts_writes = self.accepts_writes();
        for (_, head) in &mut self.heads {
            head.is_changed |= head.outlived_fields && accepts_writes;
            if head.is_changed
                && let Some(Value::Collection(trees)) = &mut head.value
                && let Some(summary) = ExpirySummary::of(trees)
            {
                ExpirySummary { key_expiry: head.expires, ..summary }.store(trees);
                head.expires = head.expires.into_iter().chain(summary.empty_at).min();
            }
        }
    }
}

fn purge(mut hash: Hash<'_>, source: &RowSource) -> Result<()> {
    // Even a round that holds much data removes one field, so that no `hexpired` is published for nothing.
    while hash.purge_one()? && source.held() < PURGING_BYTES_MAX {}
    hash.save()
}

impl KeyState {
    /// Reverses [`Db::store_field_expiry`] for a head that was just read. An expiry that a client of another API gave
    /// to the row counts as the key's own.
    pub(super) fn load_field_expiry(&mut self, now: u64) {
        let Some(Value::Collection(trees)) = &self.value else { return };
        let Some(ExpirySummary { empty_at: Some(empty_at), key_expiry, .. }) = ExpirySummary::of(trees) else { return };
        if empty_at <= now {
            self.value = None;
            self.expires = None;
            self.outlived_fields = true;
        } else if self.expires == Some(empty_at) {
            self.expires = key_expiry.filter(|at| *at >= empty_at);
        }
    }

    /// Returns bits to flip in the version that WATCH compares, because a field expires without a write. They are the
    /// highest bits of a positive integer, in which the commit timestamps of one key hardly differ.
    pub(super) fn expired_fields_mark(&mut self, now: u64) -> Result<u64> {
        let Some(Value::Collection(trees)) = &mut self.value else { return Ok(0) };
        Ok(Hash::at(trees, now).count_expired()?.reverse_bits() >> 1)
    }
}
