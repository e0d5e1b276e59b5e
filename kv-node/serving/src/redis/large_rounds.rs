//! Charges large execution rounds, including their scripts, to the node's memory account. Each may need hundreds of
//! megabytes, and a node can lead many shards.
//!
//! A round learns its size only while it is evaluated, so its reservation grows with it. If the account has no room, the
//! round is discarded, and waits for a larger reservation without holding memory, a thread or locks.
//!
//! Invariants: the round that has the overdraft is never refused, so any round can run in its turn.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use kv_memory::Charge;
use kv_node_state::node::status::resident_bytes;
use kv_raft::blocking::off_async_threads;
use kv_values::limits::LARGE_ROUND_BYTES;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

/// Memory is reserved in steps of this size.
const STEP_BYTES: usize = 4 << 20;

/// A round is charged this multiple of its data, which is copied on its way to the log and to the client.
const COPIES: usize = 2;

/// A discarded round waits for this multiple of the memory that it has needed so far, so that it is rarely discarded
/// again.
const GROWTH_FACTOR: usize = 4;

/// One round's reservation. Dropping it releases the memory.
pub(super) struct LargeRoundClaim {
    charge: Mutex<Charge>,
    resident_bytes_max: u64,
    /// The size up to which the round's data is charged, or needs no charge.
    reserved_bytes: AtomicUsize,
    is_overdrawn: AtomicBool,
    /// The size at which the latest evaluation was refused; 0 if it was not.
    refused_bytes: AtomicUsize,
    /// The size to wait for.
    wanted_bytes: AtomicUsize,
}

impl LargeRoundClaim {
    /// Creates a claim with an empty charge. If the process has more than `resident_bytes_max`, a large round starts by
    /// returning the freed memory of earlier rounds to the system.
    pub(super) fn new(charge: Charge, resident_bytes_max: u64) -> Self {
        let (is_overdrawn, refused_bytes, wanted_bytes) = Default::default();
        let reserved_bytes = AtomicUsize::new(LARGE_ROUND_BYTES);
        Self {
            charge: Mutex::new(charge),
            resident_bytes_max,
            reserved_bytes,
            is_overdrawn,
            refused_bytes,
            wanted_bytes,
        }
    }

    /// Grows the reservation to `bytes` without waiting. Returns how much the round may now hold.
    pub(super) fn try_reserve(&self, bytes: usize) -> Option<usize> {
        if bytes > self.reserved_bytes.load(Ordering::Relaxed) {
            let bytes = bytes.next_multiple_of(STEP_BYTES);
            if !self.charge.lock().try_overdraw(bytes * COPIES) {
                self.refuse(bytes);
                return None;
            }
            self.note_reserved(bytes);
        }
        let is_overdrawn = self.is_overdrawn.load(Ordering::Relaxed);
        Some(if is_overdrawn { usize::MAX } else { self.reserved_bytes.load(Ordering::Relaxed) })
    }

    fn note_reserved(&self, bytes: usize) {
        self.is_overdrawn.store(self.charge.lock().is_overdrawn(), Ordering::Relaxed);
        let is_first = self.reserved_bytes.swap(bytes, Ordering::Relaxed) == LARGE_ROUND_BYTES;
        // The allocator keeps freed memory for some seconds, and only some threads can reuse it.
        if is_first && resident_bytes() > self.resident_bytes_max {
            off_async_threads(kv_raft::release_free_memory);
        }
    }

    /// Records that the evaluation needed `bytes`, and more than it has reserved.
    pub(super) fn refuse(&self, bytes: usize) {
        self.refused_bytes.fetch_max(bytes.max(self.reserved_bytes.load(Ordering::Relaxed)), Ordering::Relaxed);
    }

    /// Returns whether the evaluation was refused since the last call. Its results must then be discarded.
    pub(super) fn take_refusal(&self) -> bool {
        let bytes = self.refused_bytes.swap(0, Ordering::Relaxed);
        self.wanted_bytes.store(bytes.saturating_mul(GROWTH_FACTOR), Ordering::Relaxed);
        bytes > 0
    }

    /// Waits for a larger reservation after a refusal, and returns whether it came in time. Claims are served in order.
    pub(super) async fn acquire(&self, until: Instant) -> bool {
        let mut charge = self.charge.lock().take();
        charge.set(0);
        self.reserved_bytes.store(LARGE_ROUND_BYTES, Ordering::Relaxed);
        let bytes = self.wanted_bytes.load(Ordering::Relaxed);
        if timeout_at(until, charge.resize(bytes.saturating_mul(COPIES))).await.is_err() {
            return false;
        }
        *self.charge.lock() = charge;
        self.note_reserved(bytes);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;
    use kv_memory::{Account, Class, Owner};
    use kv_tier::HANG_TIMEOUT;

    use super::*;

    #[tokio::test]
    async fn refused_rounds_release_their_memory_and_are_served_before_new_rounds() {
        let account = Account::new(192 << 20);
        let claim = |()| LargeRoundClaim::new(account.charge(Class::RedisRounds, Owner::default()), u64::MAX);
        let [first, second, third] = [(); 3].map(claim);
        assert_eq!((first.try_reserve(1 << 30), second.try_reserve(10 << 20)), (Some(usize::MAX), Some(12 << 20)));
        assert!(!second.take_refusal() && second.try_reserve(64 << 20).is_none() && second.take_refusal());
        let mut waiting = pin!(second.acquire(Instant::now() + HANG_TIMEOUT));
        assert!(poll!(&mut waiting).is_pending());
        assert_eq!(account.used(Class::RedisRounds), COPIES << 30);
        drop(first);
        assert_eq!(third.try_reserve(LARGE_ROUND_BYTES), Some(LARGE_ROUND_BYTES));
        assert!(third.try_reserve(64 << 20).is_none() && third.take_refusal());
        assert!(waiting.await);
        assert_eq!(second.try_reserve(1 << 30), Some(usize::MAX), "the round with the overdraft has no limit");
        assert!(!third.acquire(Instant::now()).await);
    }
}
