//! Short key reservations that let a transaction succeed when it retries after a conflict. The shard leader reserves
//! the keys that the transaction reads, and other writers wait briefly.
//!
//! Reservations are advisory and in one node's memory: correctness does not depend on them.
//!
//! Invariants: a key is reserved until its owner writes, and for at most [`RESERVATION_TTL`].
//!
//! Not here: which transaction retries next (`retry_queue`); locks, on which isolation depends (kv-raft).

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kv_proto::key_range::KeyRange;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

/// Lifetime of a reservation: enough for a retrying transaction to read all its keys in parallel and then write.
pub const RESERVATION_TTL: Duration = Duration::from_millis(50);

#[derive(Default)]
struct ReservationTable {
    /// The owner and expiry time of each reserved key.
    by_key: HashMap<Bytes, (u64, Instant)>,
    /// Each reserved range with its owner and expiry time.
    ranges: Vec<(KeyRange, u64, Instant)>,
}

impl ReservationTable {
    fn len(&self) -> usize {
        self.by_key.len() + self.ranges.len()
    }

    fn expire(&mut self, now: Instant) {
        self.by_key.retain(|_, (_, until)| *until > now);
        self.ranges.retain(|(_, _, until)| *until > now);
    }
}

/// The keys and ranges that retrying transactions have reserved on this node.
#[derive(Default)]
pub struct Reservations {
    count: AtomicUsize,
    held: Mutex<ReservationTable>,
    released: Notify,
}

impl Reservations {
    /// Returns whether nothing is reserved.
    #[must_use]
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Reserves a key for `owner`.
    pub fn hold(&self, key: &Bytes, owner: u64) {
        let mut held = self.held.lock();
        let now = Instant::now();
        if held.by_key.len() == held.by_key.capacity() {
            held.expire(now);
        }
        // The latest reservation wins, or two transactions could wait for each other.
        held.ranges.retain(|(range, holder, _)| *holder == owner || !range.contains(key));
        held.by_key.insert(key.clone(), (owner, now + RESERVATION_TTL));
        self.count.store(held.len(), Ordering::Release);
    }

    /// Reserves a range for `owner`, including keys that do not exist.
    pub fn hold_range(&self, range: &KeyRange, owner: u64) {
        let mut held = self.held.lock();
        let now = Instant::now();
        held.expire(now);
        held.by_key.retain(|key, (holder, _)| *holder == owner || !range.contains(key));
        held.ranges.retain(|(other, holder, _)| *holder == owner || other.intersection(range).is_none());
        held.ranges.push((range.clone(), owner, now + RESERVATION_TTL));
        self.count.store(held.len(), Ordering::Release);
    }

    /// Releases `owner`'s reservations on `keys` after its write.
    pub fn release<'k>(&self, keys: impl Iterator<Item = &'k [u8]>, owner: u64) {
        let mut held = self.held.lock();
        for key in keys {
            if held.by_key.get(key).is_some_and(|(holder, _)| *holder == owner) {
                held.by_key.remove(key);
            }
            held.ranges.retain(|(range, holder, _)| *holder != owner || !range.contains(key));
        }
        self.count.store(held.len(), Ordering::Release);
        drop(held);
        self.released.notify_waiters();
    }

    /// Returns whether a transaction other than `owner` has reserved any of `keys`.
    pub fn conflicts<'k>(&self, mut keys: impl Iterator<Item = &'k [u8]>, owner: u64) -> bool {
        if self.is_empty() {
            return false;
        }
        let mut held = self.held.lock();
        held.expire(Instant::now());
        self.count.store(held.len(), Ordering::Release);
        keys.any(|key| {
            held.by_key.get(key).is_some_and(|(holder, _)| *holder != owner)
                || held.ranges.iter().any(|(range, holder, _)| *holder != owner && range.contains(key))
        })
    }

    /// Returns a future that completes at the next release after this call.
    pub fn released(&self) -> Notified<'_> {
        self.released.notified()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_key_is_reserved_until_its_owner_writes_or_the_reservation_expires() {
        let (held, key) = (Reservations::default(), Bytes::from_static(b"k"));
        let keys = || [b"k".as_slice()].into_iter();
        held.hold(&key, 1);
        assert!(held.conflicts(keys(), 2) && !held.conflicts(keys(), 1));
        held.release(keys(), 2);
        assert!(held.conflicts(keys(), 2), "it is not that one's");
        held.release(keys(), 1);
        assert!(held.is_empty());
        held.hold_range(&KeyRange::new("a", "l").unwrap(), 1);
        assert!(held.conflicts(keys(), 2) && !held.conflicts(keys(), 1));
        assert!(!held.conflicts([b"l".as_slice()].into_iter(), 2), "it is not in the range");
        held.release(keys(), 1);
        assert!(held.is_empty());
        held.hold(&key, 1);
        tokio::time::sleep(RESERVATION_TTL * 2).await;
        assert!(!held.conflicts(keys(), 2) && held.is_empty());
    }
}
