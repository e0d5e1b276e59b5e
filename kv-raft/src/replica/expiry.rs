//! Deletes expired keys. The leader proposes the deletions in batches through the Raft log, so replicas stay identical.
//!
//! A key is invisible once the shard's commit timestamp reaches its expiry, even before it is deleted. If only the
//! leader's clock has reached it, a read that finds the key first commits a no-op. Otherwise the key could reappear
//! under a new leader with a slower clock.
//!
//! Other writes wait while a deletion command is applied. Commands are therefore small, and grow only as deletion falls
//! behind, until their size matches the rate at which keys expire.
//!
//! Every replica reads each key that it deletes, and keys that expire together lie in different blocks. A backlog is
//! therefore deleted in key order, in large sweeps of alternating direction (the elevator algorithm). Neighbouring keys
//! then share a block, and a sweep starts with the blocks that the previous one left in the cache.
//!
//! Invariants: each shard has one deletion command in flight at most; no scan runs before a key is due.
//!
//! Not here: how commands treat expired keys (`state_machine::decide`); the expiry index (`data_engine::expired`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::keys::SLOT_PREFIX_BYTES;
use kv_proto::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use kv_proto::timestamp::Timestamp;
use tokio::time::{Instant, sleep};

use super::{ExpiredKey, ProposeError, ReadError, Replica};
use crate::blocking::{off_async_threads, spawn_blocking};
use crate::command::{Command, EncodedCommand, Operation};
use crate::data_engine::{ReadView, RowPart};
use crate::tasks::SpawnBoxed as _;

/// The keys per deletion command while deletion keeps up.
const COMMAND_KEYS_MIN: usize = 16;

/// The keys per deletion command once deletion lags by [`LAG_MS_MAX`].
const COMMAND_KEYS_MAX: usize = 512;

/// The size of the values that one command deletes. Applying it reads them, and copies them if old versions are kept.
const COMMAND_VALUE_BYTES_MAX: usize = COMMAND_KEYS_MIN * VALUE_BYTES_MAX;

/// The time since a key's expiry at which deletion commands reach their full size.
const LAG_MS_MAX: usize = 8000;

/// Shorter pauses are skipped, because tokio's timers would round them up.
const TIMER_RESOLUTION: Duration = Duration::from_millis(1);

/// The maximum keys of an ordinary scan. More are a backlog. Each scan first drains the write buffer.
const SCAN_KEYS_MAX: usize = 4096;

/// The maximum keys of a large scan, which only a few shards of a node may hold at once.
const LARGE_SCAN_KEYS_MAX: usize = 65_536;

/// The size of the keys of any scan. Only a large scan can reach it early.
const SCAN_BYTES_MAX: usize = SCAN_KEYS_MAX * (SLOT_PREFIX_BYTES + KEY_BYTES_MAX);

impl Replica {
    /// Begins to remove keys that have expired, if this replica leads and there may be any.
    pub(super) fn consider_expired(&self, now: Timestamp) {
        if !self.expiries.is_due(now) {
            return;
        }
        if !self.is_leader() {
            *self.expiries.overdue_since.lock() = None;
        } else if !self.removes_expired.swap(true, Ordering::AcqRel)
            && let Some(replica) = self.arc()
        {
            self.tasks.spawn_boxed(replica.remove_expired());
        }
    }

    /// Returns whether this replica leads, and may have keys to remove by the time `until`.
    pub(super) fn may_expire_keys(&self, until: Timestamp) -> bool {
        // The next expiry is unknown during a scan.
        self.is_leader() && (self.removes_expired.load(Ordering::Acquire) || self.expiries.is_due(until))
    }

    /// Returns the time since the oldest key expired that this leader has yet to delete, according to its last scan.
    #[must_use]
    pub fn expiry_backlog(&self) -> Option<Duration> {
        let since = (*self.expiries.overdue_since.lock())?;
        Some(Duration::from_millis(self.context.clock.millis()?.saturating_sub(since.millis())))
    }

    async fn remove_expired(self: Arc<Self>) {
        let mut is_descending = false;
        while let Some(Ok(true)) = self.stopping.run_until_cancelled(self.remove_some(is_descending)).await {
            is_descending = !is_descending;
        }
        self.removes_expired.store(false, Ordering::Release);
    }

    /// Removes one batch, and returns whether there may be more. After a failure, the leader retries at its next poll.
    async fn remove_some(&self, is_descending: bool) -> Result<bool, ProposeError> {
        let view = self.view().map_err(|_| ProposeError::Stopped)?;
        let range = view.range().clone();
        let now = self.stamp()?;
        let is_reported = self.context.reports_expiry(self.shard);
        // Subscribers are notified after the last command, so a large scan would delay them.
        let large_scan = self.context.large_expiry_scans.try_acquire().ok().filter(|_| !is_reported);
        let keys_max = if large_scan.is_some() { LARGE_SCAN_KEYS_MAX } else { SCAN_KEYS_MAX };
        let found = spawn_blocking(move || {
            let scan = view.expired(now, keys_max, SCAN_BYTES_MAX).ok()?;
            let (is_cut_short, mut expired) = (scan.is_cut_short(), scan.keys);
            let reported = if is_reported { expired.clone() } else { Vec::new() };
            // The lag is measured in the order of expiry, so that it does not grow during a sweep.
            let expiries: Vec<_> = expired.iter().map(|(at, _)| *at).collect();
            sort_backlog(&mut expired, is_descending);
            Some((expired, expiries, reported, view, is_cut_short))
        });
        let Ok(Some((expired, expiries, reported, view, is_cut_short))) = found.await else {
            return Err(ProposeError::Stopped);
        };
        let ended = self.ended_keys(view, &reported).await;
        let _large_scan = large_scan.filter(|_| expired.len() > SCAN_KEYS_MAX);
        let mut remaining = expired.into_iter();
        while let Some(oldest) = expiries.get(expiries.len() - remaining.len()) {
            let lag_ms = self.stamp()?.millis().saturating_sub(oldest.millis());
            // Subscribers are notified after the last command, so small commands would delay them.
            let count = if is_reported && self.context.hurries_expiry.load(Ordering::Relaxed) {
                COMMAND_KEYS_MAX
            } else {
                command_keys(lag_ms)
            };
            let keys: Vec<_> = remaining.by_ref().take(count).collect();
            let operations: Vec<_> = keys.iter().map(|(at, key)| Operation::Collect { key, expired: *at }).collect();
            self.collect(&operations, count).await?;
            // After a split, the shard would refuse the commands with keys that have moved.
            if !is_reported && self.view().is_ok_and(|view| *view.range() != range) {
                return Ok(true);
            }
        }
        if !ended.is_empty() {
            let _ = self.context.expired_keys.send(ended.into());
        }
        // Keys that a transaction has locked stay until it is resolved.
        Ok((expiries.len() >= SCAN_KEYS_MAX || is_cut_short) && self.is_unlocked())
    }

    /// Reads the keys of these index entries, and returns those that have really expired.
    async fn ended_keys(&self, view: ReadView, expired: &[(Timestamp, Bytes)]) -> Vec<ExpiredKey> {
        let classifier = self.context.expiry_classifier.get();
        let mut ended = Vec::new();
        for part in expired.chunks(COMMAND_KEYS_MAX) {
            let cold = view.cold_keys(part.iter().map(|(_, key)| &key[..]), RowPart::Value);
            cold.load().await;
            let read = |(at, key): &(Timestamp, Bytes)| {
                let value = view.expiring_value(key, *at)?;
                let is_emptied = classifier.is_some_and(|is_emptied| is_emptied(key, &value, *at));
                Some(ExpiredKey { key: key.clone(), is_emptied })
            };
            off_async_threads(|| ended.extend(part.iter().filter_map(read)));
        }
        ended
    }

    /// Proposes the deletions in commands of at most `per_command` operations.
    pub(super) async fn collect(&self, operations: &[Operation<'_>], per_command: usize) -> Result<(), ProposeError> {
        let mut remaining = operations;
        while !remaining.is_empty() {
            let count = self.command_length(remaining, per_command).await?;
            let (operations, rest) = remaining.split_at(count);
            remaining = rest;
            let keys: Vec<_> = operations.iter().map(expired_key).collect();
            let priority = self.await_expired_keys(&keys).await;
            let begun = Instant::now();
            let command = Command { session: None, conditions: Vec::new(), operations: operations.to_vec() };
            self.propose(EncodedCommand::new(&command)).await?;
            drop(priority);
            self.context.metrics.expired.inc_by(operations.len() as u64);
            // Leave capacity for other writes.
            let pause = begun.elapsed() / 4;
            if pause >= TIMER_RESOLUTION {
                sleep(pause).await;
            }
        }
        Ok(())
    }

    /// Returns how many of the first deletions go into one command, by the size of their values.
    async fn command_length(&self, operations: &[Operation<'_>], per_command: usize) -> Result<usize, ProposeError> {
        let count = operations.len().min(per_command);
        if count <= COMMAND_KEYS_MIN {
            return Ok(count);
        }
        let view = self.view().map_err(|_| ProposeError::Stopped)?;
        let keys: Vec<_> = operations.iter().take(count).map(expired_key).collect();
        let cold = view.cold_keys(keys.iter().copied(), RowPart::Header);
        cold.load().await;
        let count = off_async_threads(|| view.keys_within(keys.into_iter(), COMMAND_VALUE_BYTES_MAX));
        count.map_err(|_| ProposeError::Stopped)
    }

    /// Advances the shard's commit timestamp to `at`, which this leader's clock must have reached.
    pub async fn reach(&self, at: Timestamp) -> Result<(), ReadError> {
        if self.view()?.last_commit() < at {
            self.propose_nothing().await?;
        }
        Ok(())
    }

    /// Commits a no-op, which advances the commit timestamp to this leader's clock.
    pub(super) async fn propose_nothing(&self) -> Result<(), ProposeError> {
        let nothing = Command { session: None, conditions: Vec::new(), operations: Vec::new() };
        self.propose(EncodedCommand::new(&nothing)).await.map(drop)
    }
}

fn expired_key<'k>(operation: &Operation<'k>) -> &'k [u8] {
    if let Operation::Collect { key, .. } | Operation::Release { key, .. } = *operation { key } else { &[] }
}

/// Sorts a backlog by key. Fewer keys rarely share blocks, and keep the order of their expiry.
fn sort_backlog(expired: &mut [(Timestamp, Bytes)], is_descending: bool) {
    if expired.len() > SCAN_KEYS_MAX {
        expired.sort_unstable_by(|(_, key), (_, other)| if is_descending { other.cmp(key) } else { key.cmp(other) });
    }
}

/// Returns the size of a deletion command whose first key expired `lag_ms` ago. The growth is quadratic, so that the lag
/// of one poll interval has little effect.
fn command_keys(lag_ms: u64) -> usize {
    let lag_ms = usize::try_from(lag_ms).unwrap_or(usize::MAX).min(LAG_MS_MAX);
    COMMAND_KEYS_MIN + (COMMAND_KEYS_MAX - COMMAND_KEYS_MIN) * lag_ms / LAG_MS_MAX * lag_ms / LAG_MS_MAX
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_backlog_is_sorted_by_key_in_either_direction() {
        // Returns the expiry times in deletion order. The key that expires first sorts last.
        let order = |count: u64, is_descending| {
            let key = |at: u64| Bytes::copy_from_slice(&(count - at).to_be_bytes());
            let mut expired: Vec<_> = (0..count).map(|at| (Timestamp(at), key(at))).collect();
            sort_backlog(&mut expired, is_descending);
            expired.into_iter().map(|(at, _)| at.0)
        };
        let ordinary = SCAN_KEYS_MAX as u64;
        let backlog = ordinary + 1;
        assert!(order(ordinary, false).eq(0..ordinary));
        assert!(order(backlog, false).eq((0..backlog).rev()));
        assert!(order(backlog, true).eq(0..backlog));
    }

    #[test]
    fn deletion_commands_grow_with_the_lag_up_to_a_limit() {
        assert_eq!([0, 500, 4000, 8000, u64::MAX].map(command_keys), [16, 17, 140, 512, 512]);
    }
}
