//! The client's retry budget: a token bucket that successful requests refill.
//!
//! The bucket covers the few retries of each request during a leader election. When most requests fail for a long time,
//! the bucket empties and retries slow down, so that clients do not amplify an overload.
//!
//! Invariants: the bucket never holds more than [`CAPACITY`].
//!
//! Not here: the backoff between retries (`retry`).

use std::sync::atomic::{AtomicU32, Ordering};

/// Thousandths of a retry that one success earns.
const EARNED: u32 = 200;

/// The bucket's size in thousandths of a retry: enough for several hundred requests during an election of 1 to 2 s.
const CAPACITY: u32 = 4_000_000;

/// The remaining budget, in thousandths of a retry.
#[derive(Debug)]
pub(crate) struct Budget(AtomicU32);

impl Budget {
    pub(crate) fn new() -> Self {
        Self(AtomicU32::new(CAPACITY))
    }

    /// Refills the budget after a successful request.
    pub(crate) fn earn(&self) {
        if self.0.load(Ordering::Relaxed) < CAPACITY {
            self.change(|tokens| Some(tokens.saturating_add(EARNED).min(CAPACITY)));
        }
    }

    /// Takes one retry; false if there is none left.
    pub(crate) fn spend(&self) -> bool {
        self.change(|tokens| tokens.checked_sub(1000))
    }

    fn change(&self, to: impl Fn(u32) -> Option<u32>) -> bool {
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, to).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn five_successes_earn_one_retry() {
        let budget = Budget::new();
        while budget.spend() {}
        (0..4).for_each(|_| budget.earn());
        assert!(!budget.spend());
        budget.earn();
        assert!(budget.spend());
        assert!(!budget.spend());
    }
}
