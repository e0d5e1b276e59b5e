//! Delivers changes to a watch's client: filters and decrypts them, adds previous values on request, and packs them
//! into messages of bounded size.
//!
//! Invariants: the changes that one write made in a shard are sent consecutively, with no messages from other shards in
//! between, so that the client can reassemble them.
//!
//! Not here: reading the changes (`part`, `feed`).

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use kv_node_base::refusals::refused;
use kv_node_state::errors::internal;
use kv_node_state::security::tenants::cipher::TenantCipher;
use kv_proto::bookmark::RESTORE_MARKER_KEY;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::key_range::KeyRange;
use kv_proto::keys;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{KeyChange, KeyValue, WatchChanges};
use kv_proto::positions::position;
use kv_raft::command::{Lifetime, Versioned};
use kv_raft::data_engine::{Change, DataError, ReadView};
use tokio::sync::MutexGuard;

use super::feed::ChangeBatch;
use super::read_limit::ReadLimit;
use super::watcher::Watcher;

/// Maximum size of a message, unless a single change is larger.
const MESSAGE_BYTES: usize = 1 << 20;

/// Maximum number of previous values per lookup.
const LOOKUP_BATCH_MAX: usize = 256;

impl Watcher {
    /// Sends the changes that match this watch. Returns whether there were any.
    pub(super) async fn send_matching(
        &self,
        range: &KeyRange,
        mut batch: ChangeBatch,
        history: Option<ReadView>,
    ) -> Result<bool, ServiceError> {
        let layout = self.space.layout;
        let takes = |key: Bytes| self.selector.takes(&key) && self.slots.is_none_or(|slots| slots.hold(&key));
        batch
            .changes
            .retain(|change| self.options.takes(change) && keys::decode(layout, &change.key).is_some_and(takes));
        let has_changes = !batch.changes.is_empty();
        if has_changes {
            self.send_batch(range, batch, history).await?;
        }
        Ok(has_changes)
    }

    /// Sends changes and the new position. Previous values are read from `history`.
    pub(super) async fn send_batch(
        &self,
        range: &KeyRange,
        ChangeBatch { changes, reached }: ChangeBatch,
        history: Option<ReadView>,
    ) -> Result<(), ServiceError> {
        let cipher = self.cipher()?;
        let mut left: VecDeque<Change> = changes.into_iter().filter(|change| self.options.takes(change)).collect();
        let mut message = WatchChanges::default();
        let mut bytes = 0;
        let mut last = None;
        let _alone = self.begin_sending().await;
        while !left.is_empty() {
            let before = match &history {
                Some(history) => replaced(history, &left, &self.feeds.lookups).await?,
                None => vec![None; left.len()],
            };
            for (change, before) in left.drain(..before.len()).zip(before) {
                let own = change.bytes() + before.as_ref().map_or(0, |before| before.value.len());
                if bytes > 0 && bytes + own > MESSAGE_BYTES {
                    message.goes_on = last == Some(change.position);
                    message.position = last.filter(|_| !message.goes_on).map(|last| position(range, last));
                    self.send(Response::Changes(std::mem::take(&mut message))).await;
                    bytes = 0;
                }
                bytes += own;
                last = Some(change.position);
                message.changes.extend(self.to_pb(change, before, cipher.as_deref())?);
            }
        }
        message.position = Some(position(range, reached));
        message.timestamp = self.feeds.shared.response_timestamp(reached);
        self.send(Response::Changes(message)).await;
        Ok(())
    }

    /// Excludes the watch's other parts from sending, because the client reassembles consecutive messages.
    pub(super) async fn begin_sending(&self) -> MutexGuard<'_, ()> {
        let guard = self.send_lock.lock().await;
        self.send_late_marker().await;
        guard
    }

    /// Decrypts and relays the messages that another node sent for one part, after [`Watcher::begin_sending`].
    pub(super) async fn relay(&self, mut messages: Vec<WatchChanges>) -> Result<(), ServiceError> {
        if let Some(cipher) = self.cipher()? {
            let entries = messages.iter_mut().flat_map(|message| &mut message.changes).flat_map(|change| {
                let is_there = !change.deleted;
                change.entry.iter_mut().filter(move |_| is_there).chain(&mut change.previous)
            });
            for entry in entries {
                entry.value = decrypt(&cipher, &entry.key, &entry.value)?;
            }
        }
        for message in messages {
            self.send(Response::Changes(message)).await;
        }
        Ok(())
    }

    /// Marks the position of a watch that began before the upgrade was finished. The caller holds `send_lock`.
    async fn send_late_marker(&self) {
        if let Some(marker) = self.take_marker() {
            self.send(Response::Changes(WatchChanges { position: Some(marker), ..WatchChanges::default() })).await;
        }
    }

    /// Returns the cipher if values must be decrypted. A forwarding node receives them encrypted.
    fn cipher(&self) -> Result<Option<Arc<TenantCipher>>, ServiceError> {
        if self.options.keys_only || self.header.hops > 0 {
            Ok(None)
        } else {
            self.feeds.shared.cipher(self.space.id.0)
        }
    }

    fn to_pb(
        &self,
        change: Change,
        before: Option<Versioned>,
        cipher: Option<&TenantCipher>,
    ) -> Result<Option<KeyChange>, ServiceError> {
        let key = keys::decode(self.space.layout, &change.key).filter(|key| key != RESTORE_MARKER_KEY);
        let Some(key) = key else { return Ok(None) };
        let place = change.position.0;
        let previous = before.map(|before| self.entry(key.clone(), before, cipher)).transpose()?;
        let (entry, deleted) = match change.version {
            Some(version) => (self.entry(key, version, cipher)?, false),
            None => (KeyValue { key, commit_timestamp: change.commit.0, ..KeyValue::default() }, true),
        };
        Ok(Some(KeyChange { entry: Some(entry), deleted, place, previous }))
    }

    fn entry(&self, key: Bytes, version: Versioned, cipher: Option<&TenantCipher>) -> Result<KeyValue, ServiceError> {
        let value = match cipher {
            _ if self.options.keys_only => Bytes::new(),
            Some(cipher) => decrypt(cipher, &key, &version.value)?,
            None => version.value,
        };
        let now_ms = || self.feeds.shared.clock.millis_or_wall();
        let ttl_ms = version.ends.at().map(|at| at.millis().saturating_sub(now_ms()));
        let lease_id = if let Lifetime::With(lease) = version.ends { lease.0 } else { 0 };
        let expires_ms = version.ends.at().map_or(0, |at| at.millis());
        let lease_owner = version.ends.lease_owner();
        Ok(KeyValue { key, value, commit_timestamp: version.commit.0, ttl_ms, lease_id, expires_ms, lease_owner })
    }
}

/// Reads the previous values of the first changes, as many as fit in a message.
async fn replaced(
    history: &ReadView,
    changes: &VecDeque<Change>,
    limit: &ReadLimit,
) -> Result<Vec<Option<Versioned>>, ServiceError> {
    let (history, _cancel_on_drop) = history.clone().cancellable();
    let changes = changes.iter().take(LOOKUP_BATCH_MAX).cloned().collect::<Vec<_>>();
    match limit.run(move || history.replaced(&changes, MESSAGE_BYTES)).await {
        Ok(Ok(before)) => Ok(before),
        Ok(Err(DataError::TooOld { oldest, .. })) => Err(ServiceError::PositionCollected { since: oldest.0 }),
        Ok(Err(error)) => Err(internal(&error.to_string(), Outcome::NotApplied)),
        Err(stopped) => Err(internal(&stopped.to_string(), Outcome::NotApplied)),
    }
}

fn decrypt(cipher: &TenantCipher, key: &[u8], value: &[u8]) -> Result<Bytes, ServiceError> {
    cipher.decrypt(key, value).ok_or_else(|| {
        let why =
            format!("key {:?} was encrypted with a tenant key that no longer exists", key.escape_ascii().to_string());
        refused(why)
    })
}
