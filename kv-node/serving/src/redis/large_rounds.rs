//! The memory budget of a node's large execution rounds, including their scripts. Each may need hundreds of megabytes,
//! and a node can lead many shards.
//!
//! A round learns its size only while it is evaluated, so its reservation grows with it. If the budget is exhausted, the
//! round is discarded, and waits for a larger reservation without holding memory, a thread or locks.
//!
//! Invariants: a round that has reserved the whole budget may exceed it, so any round can run alone.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kv_node_state::node::status::resident_bytes;
use kv_raft::blocking::off_async_threads;
use kv_values::limits::LARGE_ROUND_BYTES;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

/// The memory of one permit.
const PERMIT_BYTES: usize = 4 << 20;

/// A round's data gets 1/N of the node's memory for large commands, because it is copied several times on its way to
/// the log and to the client.
const COPIES: u64 = 8;

/// A discarded round waits for this multiple of the memory that it has needed so far, so that it is rarely discarded
/// again.
const GROWTH_FACTOR: usize = 4;

/// A node's budget for large rounds.
#[derive(Clone)]
pub(super) struct LargeRounds {
    permits: Arc<Semaphore>,
    permits_max: usize,
    /// Above this resident size, a round starts by returning the freed memory of earlier rounds to the system.
    resident_bytes_max: u64,
}

/// One round's reservation. Dropping it releases the memory.
pub(super) struct LargeRoundClaim {
    budget: LargeRounds,
    permit: Mutex<Option<OwnedSemaphorePermit>>,
    /// How much the round may hold.
    allowed_bytes: AtomicUsize,
    /// The size at which the latest evaluation was refused; 0 if it was not.
    refused_bytes: AtomicUsize,
    /// The size to wait for.
    wanted_bytes: AtomicUsize,
}

impl LargeRounds {
    pub(super) fn new(large_command_budget: u64, memory_budget: u64) -> Self {
        let permits = u16::try_from(large_command_budget / COPIES / PERMIT_BYTES as u64).unwrap_or(u16::MAX);
        let permits_max = permits.max(1).into();
        Self { permits: Arc::new(Semaphore::new(permits_max)), permits_max, resident_bytes_max: memory_budget / 2 }
    }

    /// Returns a claim that has reserved nothing yet.
    pub(super) fn claim(&self) -> LargeRoundClaim {
        let (permit, refused_bytes, wanted_bytes) = Default::default();
        let allowed_bytes = AtomicUsize::new(LARGE_ROUND_BYTES);
        LargeRoundClaim { budget: self.clone(), permit, allowed_bytes, refused_bytes, wanted_bytes }
    }

    fn permits_for(&self, bytes: usize) -> usize {
        bytes.div_ceil(PERMIT_BYTES).min(self.permits_max)
    }
}

impl LargeRoundClaim {
    /// Grows the reservation to `bytes` without waiting. Returns how much the round may now hold.
    pub(super) fn try_reserve(&self, bytes: usize) -> Option<usize> {
        if bytes > self.allowed_bytes.load(Ordering::Relaxed) {
            let held = self.permit.lock().as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
            let missing = self.budget.permits_for(bytes).saturating_sub(held);
            let Ok(more) = Arc::clone(&self.budget.permits).try_acquire_many_owned(missing as u32) else {
                self.refuse(bytes);
                return None;
            };
            self.add(more);
        }
        Some(self.allowed_bytes.load(Ordering::Relaxed))
    }

    fn add(&self, mut permit: OwnedSemaphorePermit) {
        let held = self.permit.lock().take();
        match held {
            Some(held) => permit.merge(held),
            // The allocator keeps freed memory for some seconds, and only some threads can reuse it.
            None if resident_bytes() > self.budget.resident_bytes_max => {
                off_async_threads(kv_raft::release_free_memory)
            }
            None => {}
        }
        let permits = permit.num_permits();
        let allowed = if permits >= self.budget.permits_max { usize::MAX } else { permits * PERMIT_BYTES };
        self.allowed_bytes.store(allowed, Ordering::Relaxed);
        *self.permit.lock() = Some(permit);
    }

    /// Records that the evaluation needed `bytes`, and more than it has reserved.
    pub(super) fn refuse(&self, bytes: usize) {
        self.refused_bytes.fetch_max(bytes.max(self.allowed_bytes.load(Ordering::Relaxed)), Ordering::Relaxed);
    }

    /// Returns whether the evaluation was refused since the last call. Its results must then be discarded.
    pub(super) fn take_refusal(&self) -> bool {
        let bytes = self.refused_bytes.swap(0, Ordering::Relaxed);
        self.wanted_bytes.store(bytes.saturating_mul(GROWTH_FACTOR), Ordering::Relaxed);
        bytes > 0
    }

    /// Waits for a larger reservation after a refusal, and returns whether it came in time. Claims are served in order.
    pub(super) async fn acquire(&self, until: Instant) -> bool {
        // Rounds that kept their reservation while they wait would deadlock.
        *self.permit.lock() = None;
        self.allowed_bytes.store(LARGE_ROUND_BYTES, Ordering::Relaxed);
        let permits = self.budget.permits_for(self.wanted_bytes.load(Ordering::Relaxed));
        let acquired = timeout_at(until, Arc::clone(&self.budget.permits).acquire_many_owned(permits as u32)).await;
        let Ok(Ok(permit)) = acquired else { return false };
        self.add(permit);
        true
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;
    use kv_tier::HANG_TIMEOUT;

    use super::*;

    #[tokio::test]
    async fn refused_rounds_release_their_memory_and_are_served_before_new_rounds() {
        let rounds = LargeRounds::new(512 << 20, u64::MAX);
        let [first, second, third] = [(); 3].map(|()| rounds.claim());
        assert_eq!((first.try_reserve(30 << 20), second.try_reserve(30 << 20)), (Some(32 << 20), Some(32 << 20)));
        assert!(!second.take_refusal() && second.try_reserve(33 << 20).is_none() && second.take_refusal());
        let mut waiting = pin!(second.acquire(Instant::now() + HANG_TIMEOUT));
        assert!(poll!(&mut waiting).is_pending());
        drop(first);
        assert_eq!(third.try_reserve(LARGE_ROUND_BYTES), Some(LARGE_ROUND_BYTES));
        assert!(third.try_reserve(9 << 20).is_none() && third.take_refusal());
        assert!(waiting.await);
        assert_eq!(second.try_reserve(1 << 30), Some(usize::MAX), "a round that runs alone has no limit");
        assert!(!third.acquire(Instant::now()).await);
    }
}
