//! Exactly-once retries for a frontend, such as REST or Redis, that calls the node it runs in. A pure state machine:
//! the caller sends the attempts and sleeps between them.
//!
//! Invariants:
//! - all attempts of a write use one sequence number, unless its transaction was aborted for good (`YIELDED`);
//! - once an attempt has an unknown outcome, so has the write, until such an abort proves that it was not applied.
//!
//! Not here: the retries of a remote client, which must also choose a node and refresh its routes (`retry`).

use std::time::Duration;

use kv_proto::errors::{Outcome, ServiceError};

/// The retry rules that differ between frontends.
#[derive(Clone, Copy, Debug)]
pub struct RetryPolicy {
    /// The shortest pause between two attempts.
    pub backoff: Duration,
    /// An attempt starts only if more than this time remains for it.
    pub attempt_time_min: Duration,
    /// Selects the transient errors that are returned without a retry, given the outcome of the earlier attempts.
    pub fails_fast: fn(&ServiceError, Outcome) -> bool,
}

/// The retry state of one request to the local node.
#[derive(Debug)]
pub struct LocalRetry {
    policy: RetryPolicy,
    is_write: bool,
    outcome: Outcome,
    began: u64,
}

impl LocalRetry {
    /// Returns the state before the first attempt.
    #[must_use]
    pub fn new(policy: RetryPolicy, is_write: bool) -> Self {
        Self { policy, is_write, outcome: Outcome::NotApplied, began: 0 }
    }

    /// Returns the `began` field for the next attempt's header, with which an aborted transaction keeps its priority.
    #[must_use]
    pub fn began(&self) -> u64 {
        self.began
    }

    /// Returns whether any failed attempt may have been applied.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// Records a failed attempt. Returns the pause before the next attempt, or `None` if the request fails.
    ///
    /// Calls `renew_sequence` if the write's sequence number cannot be used again. That function gives the write a new
    /// number, or returns false if it has no other.
    pub fn after_failure(
        &mut self,
        error: &ServiceError,
        time_left: Duration,
        renew_sequence: impl FnOnce() -> bool,
    ) -> Option<Duration> {
        let mut is_retryable = error.retry().helps() && !(self.policy.fails_fast)(error, self.outcome);
        if self.is_write {
            if let ServiceError::Yielded { began } = error {
                self.outcome = Outcome::NotApplied;
                self.began = *began;
                is_retryable = renew_sequence();
            } else if error.outcome() == Outcome::Unknown {
                self.outcome = Outcome::Unknown;
            }
        }
        let pause = error.retry_after().unwrap_or_default().max(self.policy.backoff);
        (is_retryable && pause.saturating_add(self.policy.attempt_time_min) < time_left).then_some(pause)
    }
}
