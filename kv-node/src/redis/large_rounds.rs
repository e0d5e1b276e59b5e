//! Limits how many large execution rounds a node runs at once. Each may need hundreds of megabytes, and a node can lead
//! many shards.
//!
//! A round learns its size only while it is evaluated. If no permit is free at that time, the round is discarded, and
//! waits for a permit without holding memory, a thread or locks. If that takes too long, only its large jobs fail.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

/// The part of `memory_budget` that allows one large round.
const BUDGET_BYTES_PER_ROUND: u64 = 256 << 20;

/// A node's permits for large rounds.
pub(super) struct LargeRounds(Arc<Semaphore>);

/// One round's claim to a permit. Dropping it releases the permit.
pub(super) struct LargeRoundClaim {
    permits: Arc<Semaphore>,
    permit: OnceLock<OwnedSemaphorePermit>,
    was_refused: AtomicBool,
    has_waited: AtomicBool,
}

impl LargeRounds {
    pub(super) fn new(memory_budget: u64) -> Self {
        let permits = u16::try_from(memory_budget / BUDGET_BYTES_PER_ROUND).unwrap_or(u16::MAX);
        Self(Arc::new(Semaphore::new(permits.max(1).into())))
    }

    /// Returns a claim that holds no permit yet.
    pub(super) fn claim(&self) -> LargeRoundClaim {
        LargeRoundClaim {
            permits: Arc::clone(&self.0),
            permit: OnceLock::new(),
            was_refused: AtomicBool::new(false),
            has_waited: AtomicBool::new(false),
        }
    }
}

impl LargeRoundClaim {
    /// Takes a permit if necessary, and returns whether the claim now holds one.
    pub(super) fn try_acquire(&self) -> bool {
        let holds = self.permit.get().is_some()
            || Arc::clone(&self.permits).try_acquire_owned().is_ok_and(|permit| self.permit.set(permit).is_ok());
        if !holds {
            self.was_refused.store(true, Ordering::Relaxed);
        }
        holds
    }

    /// Returns whether [`Self::try_acquire`] has failed since the last call, and the round has yet to wait.
    pub(super) fn take_refusal(&self) -> bool {
        self.was_refused.swap(false, Ordering::Relaxed) && !self.has_waited.load(Ordering::Relaxed)
    }

    /// Waits for a permit. Claims are served in order.
    pub(super) async fn acquire(&self, wait_max: Duration) {
        self.has_waited.store(true, Ordering::Relaxed);
        if self.permit.get().is_none()
            && let Ok(Ok(permit)) = timeout(wait_max, Arc::clone(&self.permits).acquire_owned()).await
        {
            self.permit.get_or_init(|| permit);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn a_refused_round_gets_the_next_permit_before_a_new_round() {
        let rounds = LargeRounds::new(128 << 20);
        let [first, second, third] = [(); 3].map(|()| rounds.claim());
        assert!(first.try_acquire() && first.try_acquire() && !first.take_refusal());
        assert!(!second.try_acquire() && second.take_refusal());
        let mut waiting = pin!(second.acquire(Duration::MAX));
        assert!(poll!(&mut waiting).is_pending());
        drop(first);
        assert!(!third.try_acquire());
        waiting.await;
        assert!(second.try_acquire() && !second.take_refusal());
        third.acquire(Duration::ZERO).await;
        assert!(!third.try_acquire() && !third.take_refusal(), "a round waits only once");
    }
}
