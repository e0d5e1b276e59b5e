//! Tracks the keys on which this client's transactions conflict repeatedly. Does no I/O.
//!
//! Invariants: the table is advisory, and holds at most [`KEYS_MAX`] keys.
//!
//! Not here: queueing for a hot key (`requests::transaction`).

use std::collections::HashMap;

use parking_lot::Mutex;

/// The number of consecutive conflicts that makes a key hot. Occasional conflicts cost less than queueing.
const CONFLICTS_MIN: u8 = 3;

/// The capacity of the table. A full table is cleared, and hot keys soon return.
const KEYS_MAX: usize = 256;

/// The number of consecutive conflicts on each key of one keyspace.
#[derive(Default)]
pub(crate) struct HotKeys(Mutex<HashMap<Vec<u8>, u8>>);

impl HotKeys {
    /// Records that a key changed after a transaction had read it.
    pub(crate) fn record_conflict(&self, key: &[u8]) {
        let mut conflicts = self.0.lock();
        if conflicts.len() >= KEYS_MAX && !conflicts.contains_key(key) {
            conflicts.clear();
        }
        let count = conflicts.entry(key.to_vec()).or_default();
        *count = count.saturating_add(1);
    }

    /// Records that a transaction's read of a key stayed valid.
    pub(crate) fn reset(&self, key: &[u8]) {
        self.0.lock().remove(key);
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.0.lock().get(key).is_some_and(|count| *count >= CONFLICTS_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_bounded() {
        let hot_keys = HotKeys::default();
        for number in 0..KEYS_MAX * 3 {
            hot_keys.record_conflict(&number.to_be_bytes());
            assert!((1..=KEYS_MAX).contains(&hot_keys.0.lock().len()));
        }
    }
}
