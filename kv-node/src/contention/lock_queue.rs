//! In which order transactions get locks that they wait for: the oldest first. Leaders of all shards choose alike by that, so that two
//! which want the same keys hardly ever each get one of them and wait for the other. This is advice of one node's memory: nothing that must
//! hold depends on it.
//!
//! Invariants: whoever has a place leaves it when it is dropped; keys that are only read keep nobody waiting.
//!
//! Not here: the locks, and who ends a transaction that holds them for long (kv-raft; serve, ending).

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use kv_raft::transaction::TransactionId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// When a transaction was tried first, and which it is.
pub type Age = (u64, Option<TransactionId>);

/// See the module.
#[derive(Default)]
pub struct LockQueue {
    /// Who waits.
    count: AtomicUsize,
    /// Who waits to change a key; the same one more than once if it came again.
    by_key: Mutex<HashMap<Bytes, BTreeMap<Age, usize>>>,
    left: Notify,
}

/// One who waits.
pub struct Place<'q> {
    queue: &'q LockQueue,
    age: Age,
    keys: Vec<Bytes>,
}

impl LockQueue {
    /// Waits to change these keys from now on.
    pub fn enter<'k>(&self, age: Age, keys: impl Iterator<Item = &'k [u8]>) -> Place<'_> {
        let keys: Vec<_> = keys.map(Bytes::copy_from_slice).collect();
        let mut by_key = self.by_key.lock();
        for key in &keys {
            *by_key.entry(key.clone()).or_default().entry(age).or_default() += 1;
        }
        self.count.fetch_add(1, Ordering::AcqRel);
        Place { queue: self, age, keys }
    }

    /// The oldest that waits to change one of these keys, if it is older.
    pub fn older<'k>(&self, age: Age, keys: impl Iterator<Item = &'k [u8]>) -> Option<Age> {
        if self.count.load(Ordering::Acquire) == 0 {
            return None;
        }
        let by_key = self.by_key.lock();
        let first = keys.filter_map(|key| by_key.get(key)?.keys().next().copied()).min();
        first.filter(|first| *first < age)
    }
}

impl Place<'_> {
    /// Ends when somebody leaves after this call.
    pub fn left(&self) -> Notified<'_> {
        self.queue.left.notified()
    }
}

impl Drop for Place<'_> {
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
    fn the_oldest_of_those_who_want_a_key_is_first() {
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
