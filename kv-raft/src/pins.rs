//! A reference-counted set of pins. A task pins a value, such as a log index or a timestamp, to keep the data at that
//! value from being deleted.
//!
//! Invariants: a value is pinned exactly as long as one of its guards exists.
//!
//! Not here: the deletions that respect pins (`data_engine::mvcc::gc`, `replica::purge`).

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::sync::Arc;

use parking_lot::Mutex;

/// The pinned keys, each with its number of guards.
#[derive(Debug)]
pub(crate) struct PinSet<K>(Arc<Mutex<BTreeMap<K, usize>>>);

/// Keeps a key pinned until it is dropped.
#[derive(Debug)]
pub(crate) struct PinGuard<K: Copy + Ord> {
    holds: PinSet<K>,
    key: K,
}

impl<K> Default for PinSet<K> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K> Clone for PinSet<K> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl<K: Copy + Ord> PinSet<K> {
    pub(crate) fn hold(&self, key: K) -> PinGuard<K> {
        *self.0.lock().entry(key).or_default() += 1;
        PinGuard { holds: self.clone(), key }
    }

    /// Returns the pinned keys in ascending order.
    pub(crate) fn keys(&self) -> Vec<K> {
        self.0.lock().keys().copied().collect()
    }
}

impl<K: Copy + Ord> Drop for PinGuard<K> {
    fn drop(&mut self) {
        let mut holds = self.holds.0.lock();
        if let Some(count) = holds.get_mut(&self.key) {
            *count -= 1;
            if *count == 0 {
                holds.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_held_until_its_last_guard_is_dropped() {
        let holds = PinSet::default();
        let (one, other, same) = (holds.hold(7), holds.hold(9), holds.hold(7));
        drop(one);
        assert_eq!(holds.keys(), [7, 9]);
        drop(same);
        assert_eq!(holds.keys(), [9]);
        drop(other);
        assert!(holds.keys().is_empty());
    }
}
