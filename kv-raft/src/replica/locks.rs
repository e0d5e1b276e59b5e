//! Lets reads and writes wait for the cross-shard transactions that hold locks on this replica.
//!
//! A client can learn that its transaction committed before this shard applies it, so a read of a locked key must wait.
//! Only transactions that are prepared by the read's index matter: one that prepares later was not acknowledged before
//! the read began.
//!
//! Not here: taking locks (`state_machine::transactions`); resolving abandoned transactions (kv-node, `serve::txn`).

use std::iter;
use std::time::Duration;

use futures::future::OptionFuture;
use kv_proto::timestamp::Timestamp;
use tokio::sync::Notify;
use tokio::time::timeout;

use super::{ReadError, Replica};
use crate::command::Command;
use crate::data_engine::{Access, ReadKeys, ReadView, WaiterGuard, accesses, attempt_of_prepare, ranges};
use crate::metrics::{LockWaiter, WaitTimer};
use crate::transaction::{Attempt, TransactionId, UnresolvedTransaction};

/// How long the deletion of expired keys waits for the transactions that lock one of them.
const EXPIRY_LOCK_TIMEOUT: Duration = Duration::from_millis(250);

/// The deletion of expired keys does not wait for a transaction of this age, which is probably stuck.
const STUCK_TRANSACTION_AGE_MS: u64 = 5000;

/// How far the release of a transaction's locks has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockRelease {
    /// The step that releases them is ahead of any command that is proposed now.
    Queued,
    /// The locks are free.
    Applied,
}

impl Replica {
    /// Returns whether the shard has no unresolved cross-shard transactions.
    #[must_use]
    pub fn is_unlocked(&self) -> bool {
        self.locks.is_idle()
    }

    /// Returns whether a prepared transaction writes this encoded key.
    #[must_use]
    pub fn is_write_locked(&self, key: &[u8]) -> bool {
        !self.is_unlocked() && !self.locks.writers(ReadKeys::Keys(&[key]), None).is_empty()
    }

    /// Waits for the transactions that may affect a read at `at` (or of the latest state), and returns a new view.
    pub async fn settled(&self, among: ReadKeys<'_>, at: Option<Timestamp>) -> Result<ReadView, ReadError> {
        let writers = self.locks.writers(among, at);
        if !writers.is_empty() {
            let _timer = self.time_lock_wait(LockWaiter::Read);
            self.released(&writers).await;
        }
        // Take a new view even without waiting, because a snapshot may have replaced the data of the old one.
        self.view()
    }

    /// Returns the shard's unresolved transactions.
    #[must_use]
    pub fn unfinished(&self) -> Vec<UnresolvedTransaction> {
        self.locks.unfinished()
    }

    /// Returns the attempt of a transaction that this shard has prepared.
    #[must_use]
    pub fn prepared_attempt(&self, transaction: TransactionId) -> Option<Attempt> {
        self.locks.prepared(transaction).map(|prepared| prepared.attempt)
    }

    /// Returns the transactions that conflict with `command`. Another attempt of its own write always conflicts.
    #[must_use]
    pub fn holders(&self, command: &Command<'_>) -> Vec<UnresolvedTransaction> {
        if self.is_unlocked() {
            return Vec::new();
        }
        let own = command.session.map(|tag| tag.transaction());
        let mut holders = self.locks.holders(accesses(command), ranges(command));
        holders.retain(|holder| Some(holder.id) != own);
        let prepared = own.filter(|_| !command.class().ends_transaction()).and_then(|own| self.locks.prepared(own));
        holders.extend(prepared.filter(|prepared| Some(prepared.attempt) != attempt_of_prepare(command)));
        holders
    }

    /// Returns whether the lock table has capacity for another transaction.
    #[must_use]
    pub fn has_room_to_prepare(&self, is_staged: bool) -> bool {
        self.locks.has_room(is_staged)
    }

    /// Returns whether a staged transaction holds locks, which it may do for many seconds.
    #[must_use]
    pub fn has_staged_locks(&self) -> bool {
        self.locks.has_staged()
    }

    /// Returns whether a multi-key read, a split or an expiry is waiting. It has priority over new prepares.
    #[must_use]
    pub fn has_waiting_readers(&self) -> bool {
        self.locks.has_readers()
    }

    /// Gives a multi-key read priority: new prepares wait until the guard is dropped.
    #[must_use]
    pub fn read_first(&self) -> WaiterGuard<'_> {
        self.locks.read_first()
    }

    /// Marks the locks as contended until the guard is dropped, so that the entries which release them are not delayed.
    #[must_use]
    pub fn count_lock_waiter(&self) -> WaiterGuard<'_> {
        self.locks.count_waiter()
    }

    /// Starts to time a request's wait for locks.
    pub fn time_lock_wait(&self, waiter: LockWaiter) -> WaitTimer<'_> {
        self.context.metrics.time_lock_wait(waiter)
    }

    /// Waits until these transactions hold no locks on this replica.
    pub async fn released(&self, transactions: &[TransactionId]) {
        self.hurry();
        self.locks.released(transactions).await;
    }

    /// Like [`Replica::released`], but the wait for a single transaction also ends with its next
    /// [`Replica::hand_off_locks`].
    pub async fn released_or_handed_off(&self, transactions: &[TransactionId]) -> LockRelease {
        let signal = if let [only] = transactions { self.locks.finish_queued(*only) } else { None };
        tokio::select! {
            biased;
            () = self.released(transactions) => LockRelease::Applied,
            Some(()) = OptionFuture::from(signal.as_deref().map(Notify::notified)) => LockRelease::Queued,
        }
    }

    /// Waits briefly until a command that deletes these expired keys can follow the release of the first locked one.
    /// Until the guard is dropped, no transaction is handed that lock, which might otherwise never be free.
    pub(super) async fn await_expired_keys(&self, keys: &[&[u8]]) -> Option<WaiterGuard<'_>> {
        if self.is_unlocked() {
            return None;
        }
        let now = self.context.clock.millis()?;
        let ends_soon = |holder: &UnresolvedTransaction| {
            !holder.is_staged && now.saturating_sub(holder.began.millis()) < STUCK_TRANSACTION_AGE_MS
        };
        let holders_of = |key: &[u8]| {
            let holders = self.locks.holders(iter::once((key, Access::Write)), iter::empty());
            let ids: Vec<_> = holders.iter().map(|holder| holder.id).collect();
            (!ids.is_empty() && holders.iter().all(ends_soon)).then_some(ids)
        };
        let key = keys.iter().find(|key| holders_of(key).is_some())?;
        let priority = self.read_first();
        let released = async {
            // The lock may have been handed off just before.
            while let Some(holders) = holders_of(key)
                && self.released_or_handed_off(&holders).await == LockRelease::Applied
            {}
        };
        let _ = timeout(EXPIRY_LOCK_TIMEOUT, released).await;
        Some(priority)
    }

    /// Lets the writes that wait for a transaction queue behind its finish step, which the caller has just proposed.
    /// They usually share its log entry. If the step fails, the state machine refuses them, and they wait again.
    pub fn hand_off_locks(&self, transaction: TransactionId) {
        if let Some(signal) = self.locks.finish_queued(transaction) {
            signal.notify_waiters();
        }
    }
}
