//! Delivers changes to a watch's client: filters and decrypts them, adds previous values on request, and packs them
//! into messages of bounded size.
//!
//! Invariants: the changes that one write made in a shard are sent consecutively, with no messages from other shards in
//! between, so that the client can reassemble them.
//!
//! Not here: reading the changes (`part`, `feed`).

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_memory::StallTimer;
use kv_node_base::refusals::{not_ready, refused};
use kv_node_state::disk_reads::ReadPlan;
use kv_node_state::errors::{internal, overloaded};
use kv_node_state::security::tenants::cipher::TenantCipher;
use kv_node_state::work::ReadKind;
use kv_proto::bookmark::is_marker;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::key_range::KeyRange;
use kv_proto::keys;
use kv_proto::limits::VALUE_BYTES_MAX;
use kv_proto::pb::v1::watch_response::Response;
use kv_proto::pb::v1::{KeyChange, KeyValue, WatchBlocked, WatchChanges};
use kv_proto::positions::position;
use kv_proto::timestamp::Timestamp;
use kv_raft::command::{Lifetime, Versioned};
use kv_raft::data_engine::{Change, DataError, ReadView};
use tokio::sync::MutexGuard;
use tokio::time::timeout;

use super::credit::{Payment, change_bytes, message_bytes};
use super::feed::ChangeBatch;
use super::outbox::{Turn, UNSENT};
use super::watcher::Watcher;

/// Maximum size of a message, unless a single change is larger.
const MESSAGE_BYTES: usize = 1 << 20;

/// Maximum number of previous values per lookup.
const LOOKUP_BATCH_MAX: usize = 256;

/// A lookup ends with the value that fills a message.
const LOOKUP_BYTES_MAX: usize = MESSAGE_BYTES + VALUE_BYTES_MAX;

/// The previous values that a batch holds at once: a lookup, and the messages that are built, queued and being sent.
const PREVIOUS_BYTES_MAX: usize = LOOKUP_BYTES_MAX + (UNSENT + 2) * MESSAGE_BYTES;

/// How long a batch waits in memory for credit. It covers a round trip, but not a client that has stopped reading.
const CREDIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The previous value of each of some changes, or `None` for a new key.
type PreviousValues = Vec<Option<Versioned>>;

/// How much of a batch was sent.
pub(super) enum Delivery {
    /// All changes, and the batch's position.
    Complete,
    /// The replica no longer serves the keys, so their new replica must supply the remaining previous values.
    Interrupted {
        /// The position of the last command that was sent, if any.
        sent: Option<Timestamp>,
    },
    /// The node that relays the watch has not granted credit in time, and the unsent changes were dropped.
    Blocked {
        /// The position of the first of them, which starts a command.
        first_unsent: Timestamp,
    },
}

impl Watcher {
    /// Reads single values from disk. Returns `None` if the read panicked or the node is stopping.
    pub(super) async fn look_up<T: Send + 'static>(&self, read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let plan = ReadPlan { tenant: self.space.tenant, kind: ReadKind::Lookup, bytes_max: LOOKUP_BYTES_MAX };
        self.feeds.shared.disk_reads.alone(plan, read).await
    }

    /// Returns whether a change of a part's range concerns this watch.
    pub(super) fn takes(&self, change: &Change) -> bool {
        let takes = |key: Bytes| self.selector.takes(&key) && self.slots.is_none_or(|slots| slots.hold(&key));
        self.options.takes(change) && keys::decode(self.space.layout, &change.key).is_some_and(takes)
    }

    /// Sends changes, which `turn` covers, and the new position. Previous values are read from `history`. Fails with a
    /// retryable error if the keys leave that replica in the middle of a command, which the client then discards.
    pub(super) async fn send_batch(
        &self,
        range: &KeyRange,
        ChangeBatch { changes, reached }: ChangeBatch,
        history: Option<ReadView>,
        mut turn: Turn,
    ) -> Result<Delivery, ServiceError> {
        let cipher = self.cipher()?;
        let mut left: VecDeque<Change> = changes.into_iter().filter(|change| self.options.takes(change)).collect();
        let mut message = WatchChanges { changes: Vec::with_capacity(left.len()), ..WatchChanges::default() };
        let mut bytes = 0;
        let mut credit_bytes = 0;
        let mut first_unsent = reached;
        let mut last = None;
        let mut sent = None;
        let mut is_within_command = false;
        let mut first = match &history {
            Some(history) if !left.is_empty() => Some(self.reserve_replaced(history, &left, &mut turn).await?),
            _ => None,
        };
        let _alone = self.begin_sending().await;
        // Changes that are read again must form the message for which the relay has reserved memory.
        let mut reserved_bytes = self.credit.as_ref().and_then(|credit| credit.reserved_bytes());
        while !left.is_empty() {
            let before = match (first.take(), &history) {
                (Some(first), _) => first,
                (None, Some(history)) => replaced(history, &left, self).await?,
                (None, None) => Some(vec![None; left.len()]),
            };
            let Some(before) = before else {
                if is_within_command {
                    return Err(not_ready("the watched keys moved in the middle of a large commit", Duration::ZERO));
                }
                return Ok(Delivery::Interrupted { sent });
            };
            for (change, before) in left.drain(..before.len()).zip(before) {
                let own = change.bytes() + before.as_ref().map_or(0, |before| before.value.len());
                let place = change.position;
                let change = self.to_pb(change, before, cipher.as_deref())?;
                let own_credit = change.as_ref().map_or(0, change_bytes);
                let fills_reservation = reserved_bytes.is_some_and(|reserved| credit_bytes + own_credit > reserved);
                if bytes > 0 && (bytes + own > MESSAGE_BYTES || fills_reservation) {
                    message.goes_on = last == Some(place);
                    if !self.pay(&message, is_within_command, &mut turn).await? {
                        return Ok(Delivery::Blocked { first_unsent });
                    }
                    is_within_command = message.goes_on;
                    sent = last.filter(|_| !is_within_command);
                    message.position = sent.map(|sent| position(range, sent));
                    self.send(Response::Changes(std::mem::take(&mut message)), None).await;
                    bytes = 0;
                    credit_bytes = 0;
                    reserved_bytes = None;
                }
                if bytes == 0 {
                    first_unsent = place;
                }
                bytes += own;
                credit_bytes += own_credit;
                last = Some(place);
                message.changes.extend(change);
            }
        }
        if !self.pay(&message, is_within_command, &mut turn).await? {
            return Ok(Delivery::Blocked { first_unsent });
        }
        message.position = Some(position(range, reached));
        message.timestamp = self.feeds.shared.response_timestamp(reached);
        self.send(Response::Changes(message), Some(turn)).await;
        Ok(Delivery::Complete)
    }

    /// Takes the credit for a message of a relayed watch. Returns false if the message must be dropped until the relay
    /// grants it. The rest of a command cannot be dropped, so it waits like the response to a slow client.
    async fn pay(
        &self,
        message: &WatchChanges,
        is_within_command: bool,
        turn: &mut Turn,
    ) -> Result<bool, ServiceError> {
        let Some(credit) = self.credit.as_ref().filter(|_| !message.changes.is_empty()) else { return Ok(true) };
        let bytes = message_bytes(message);
        // The turn covers the whole command, unless its previous values are too many to hold at once.
        let starts_long_command = message.goes_on && !is_within_command;
        let blocked =
            WatchBlocked { bytes: if starts_long_command { bytes.max(turn.charge.bytes()) } else { bytes } as u64 };
        loop {
            match credit.pay(bytes, message.goes_on) {
                Payment::Paid => return Ok(true),
                Payment::MustAsk => self.send(Response::Blocked(blocked), None).await,
                Payment::MustWait => {}
            }
            let may_stay = self.out.park(turn);
            if is_within_command {
                let answered = StallTimer::default().unless_stalled(&turn.charge, credit.answered()).await;
                answered.ok_or_else(|| overloaded("the memory for changes that a client has not read"))?;
            } else if !may_stay || timeout(CREDIT_TIMEOUT, credit.answered()).await.is_err() {
                return Ok(false);
            }
        }
    }

    /// Like [`replaced`], and adds the memory for all previous values to `turn`.
    async fn reserve_replaced(
        &self,
        history: &ReadView,
        changes: &VecDeque<Change>,
        turn: &mut Turn,
    ) -> Result<Option<PreviousValues>, ServiceError> {
        let changes_bytes = turn.charge.bytes();
        loop {
            let Some(first) = replaced(history, changes, self).await? else { return Ok(None) };
            let first_bytes: usize = first.iter().flatten().map(|before| before.value.len()).sum();
            let later_bytes = (changes.len() - first.len()).saturating_mul(VALUE_BYTES_MAX);
            let bytes = changes_bytes + first_bytes.saturating_add(later_bytes).min(PREVIOUS_BYTES_MAX);
            if turn.charge.try_overdraw(bytes) {
                return Ok(Some(first));
            }
            drop(first);
            turn.reserve(bytes).await;
        }
    }

    /// Excludes the watch's other parts from sending, because the client reassembles consecutive messages.
    pub(super) async fn begin_sending(&self) -> MutexGuard<'_, ()> {
        let guard = self.send_lock.lock().await;
        self.send_late_marker().await;
        guard
    }

    /// Decrypts and relays the messages that another node sent for one part, after [`Watcher::begin_sending`].
    pub(super) async fn relay(
        &self,
        mut messages: Vec<WatchChanges>,
        mut turn: Option<Turn>,
    ) -> Result<(), ServiceError> {
        if let Some(cipher) = self.cipher()? {
            let entries = messages.iter_mut().flat_map(|message| &mut message.changes).flat_map(|change| {
                let is_there = !change.deleted;
                change.entry.iter_mut().filter(move |_| is_there).chain(&mut change.previous)
            });
            for entry in entries {
                entry.value = decrypt(&cipher, &entry.key, &entry.value)?;
            }
        }
        for (later, message) in (0..messages.len()).rev().zip(messages) {
            self.send(Response::Changes(message), turn.take_if(|_| later == 0)).await;
        }
        Ok(())
    }

    /// Marks the position of a watch that began before the upgrade was finished. The caller holds `send_lock`.
    async fn send_late_marker(&self) {
        if let Some(marker) = self.take_marker() {
            let message = WatchChanges { position: Some(marker), ..WatchChanges::default() };
            self.send(Response::Changes(message), None).await;
        }
    }

    /// Returns the cipher if values must be decrypted. A forwarding node receives them encrypted.
    fn cipher(&self) -> Result<Option<Arc<TenantCipher>>, ServiceError> {
        if self.options.keys_only || self.is_relayed() { Ok(None) } else { self.feeds.shared.cipher_for(&self.space) }
    }

    fn to_pb(
        &self,
        change: Change,
        before: Option<Versioned>,
        cipher: Option<&TenantCipher>,
    ) -> Result<Option<KeyChange>, ServiceError> {
        let key = keys::decode(self.space.layout, &change.key).filter(|key| !is_marker(key));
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
        let etcd = version.revisions.to_pb();
        Ok(KeyValue { key, value, commit_timestamp: version.commit.0, ttl_ms, lease_id, expires_ms, lease_owner, etcd })
    }
}

/// Reads the previous values of the first changes, as many as fit in a message. Returns `None` if the replica no longer
/// serves their keys.
async fn replaced(
    history: &ReadView,
    changes: &VecDeque<Change>,
    watcher: &Watcher,
) -> Result<Option<PreviousValues>, ServiceError> {
    let (history, _cancel_on_drop) = history.clone().cancellable();
    let changes = changes.iter().take(LOOKUP_BATCH_MAX).cloned().collect::<Vec<_>>();
    match watcher.look_up(move || history.replaced(&changes, MESSAGE_BYTES)).await {
        Some(Ok(before)) => Ok(Some(before)),
        Some(Err(DataError::RangeChanged)) => Ok(None),
        Some(Err(DataError::TooOld { oldest, .. })) => Err(ServiceError::PositionCollected { since: oldest.0 }),
        Some(Err(error)) => Err(internal(&error.to_string(), Outcome::NotApplied)),
        None => Err(internal("reading previous values panicked, or the node is stopping", Outcome::NotApplied)),
    }
}

fn decrypt(cipher: &TenantCipher, key: &[u8], value: &[u8]) -> Result<Bytes, ServiceError> {
    cipher.decrypt(key, value).ok_or_else(|| {
        let why =
            format!("key {:?} was encrypted with a tenant key that no longer exists", key.escape_ascii().to_string());
        refused(why)
    })
}
