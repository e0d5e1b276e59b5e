//! Orders transactions that wait for locks, oldest first.
//!
//! All shard leaders use the same order, so two transactions that need the same keys rarely lock one each and deadlock.
//! The queue is advisory and in one node's memory: correctness does not depend on it.
//!
//! Invariants: dropping a ticket leaves the queue; keys that a transaction only reads delay no other transaction.
//!
//! Not here: the locks (kv-raft); resolving a transaction that holds locks too long (`serve::txn`).

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use kv_raft::transaction::TransactionId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// A transaction's priority: the timestamp of its first attempt, then its id. Lower is older.
pub type TransactionAge = (u64, Option<TransactionId>);

/// The transactions that wait for locks on this node, by key and age.
#[derive(Default)]
pub struct LockQueue {
    /// Number of tickets.
    count: AtomicUsize,
    /// The transactions that wait to change each key, with their ticket counts. A resent request adds a ticket.
    by_key: Mutex<HashMap<Bytes, BTreeMap<TransactionAge, usize>>>,
    left: Notify,
}

/// A transaction's entry in the [`LockQueue`].
pub struct LockTicket<'q> {
    queue: &'q LockQueue,
    age: TransactionAge,
    keys: Vec<Bytes>,
}

impl LockQueue {
    /// Queues a transaction for the keys that it will change.
    pub fn enter<'k>(&self, age: TransactionAge, keys: impl Iterator<Item = &'k [u8]>) -> LockTicket<'_> {
        let keys: Vec<_> = keys.map(Bytes::copy_from_slice).collect();
        let mut by_key = self.by_key.lock();
        for key in &keys {
            *by_key.entry(key.clone()).or_default().entry(age).or_default() += 1;
        }
        self.count.fetch_add(1, Ordering::AcqRel);
        LockTicket { queue: self, age, keys }
    }

    /// Returns the oldest transaction queued for any of `keys`, if it is older than `age`.
    pub fn older<'k>(&self, age: TransactionAge, keys: impl Iterator<Item = &'k [u8]>) -> Option<TransactionAge> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        let by_key = self.by_key.lock();
        let first = keys.filter_map(|key| by_key.get(key)?.keys().next().copied()).min();
        first.filter(|first| *first < age)
    }
}

impl LockTicket<'_> {
    /// Returns a future that completes when any ticket is dropped after this call.
    pub fn left(&self) -> Notified<'_> {
        self.queue.left.notified()
    }
}

impl Drop for LockTicket<'_> {
    fn drop(&mut self) {
        let mut by_key = self.queue.by_key.lock();
        for key in &self.keys {
            if let Some(waiting) = by_key.get_mut(key) {
                if let Some(times) = waiting.get_mut(&self.age) {
                    *times -= 1;
                    if *times == 0 {
                        waiting.remove(&self.age);
                    }
                }
                if waiting.is_empty() {
                    by_key.remove(key);
                }
            }
        }
        self.queue.count.fetch_sub(1, Ordering::AcqRel);
        drop(by_key);
        self.queue.left.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_waiter_for_a_key_is_first() {
        let queue = LockQueue::default();
        let keys = |names: &'static [&'static str]| names.iter().map(|name| name.as_bytes());
        let older = |age, names| queue.older((age, None), keys(names)).map(|(began, _)| began);
        assert_eq!(older(9, &["a"]), None);
        let (young, old) = (queue.enter((7, None), keys(&["a", "b"])), queue.enter((3, None), keys(&["b", "c"])));
        assert_eq!(
            [older(3, &["b", "c"]), older(7, &["a", "b"]), older(4, &["c"]), older(4, &["a", "d"])],
            [None, Some(3), Some(3), None]
        );
        let again = queue.enter((3, None), keys(&["b"]));
        drop(old);
        assert_eq!(older(7, &["a", "b"]), Some(3), "it came twice");
        drop(again);
        assert_eq!(older(7, &["a", "b"]), None);
        drop(young);
        assert!(queue.by_key.lock().is_empty() && older(9, &["a"]).is_none());
    }
}
