//! One node's part of a cluster-wide rate limit: a token bucket that is refilled with a share of the limit, in
//! proportion to this node's share of the demand. No I/O.
//!
//! Invariants: no request waits for another node; the cluster exceeds a limit by at most about one second's worth.
//!
//! Not here: whose limit it is (`quotas` for tenants, `caller_rates` for users and API keys).

use std::time::{Duration, Instant};

/// Minimum demand assumed for this node, as a fraction of the limit, so that an idle node can start serving.
const FLOOR: f64 = 0.05;

/// How long a peer's report of its demand stays valid.
pub(super) const REPORT_TTL: Duration = Duration::from_secs(5);

/// The rate limiter's decision on one operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RateDecision {
    /// The operation is within the limit.
    Allowed,
    /// The limit is exceeded, and the next token is available after this delay.
    RetryAfter(Duration),
}

#[derive(Debug)]
pub(super) struct TokenBucket {
    tokens: f64,
    filled: Instant,
    /// Operations requested in the current second, including rejected ones.
    asked: u64,
    /// Operations requested in the previous second.
    pub(super) rate: u64,
}

impl TokenBucket {
    pub(super) fn new(now: Instant) -> Self {
        Self { tokens: f64::INFINITY, filled: now, asked: 0, rate: 0 }
    }

    /// Takes one token. `limit` and the demand `elsewhere` are in operations per second, and a limit of 0 means none.
    pub(super) fn take(&mut self, limit: u64, elsewhere: u64, now: Instant) -> RateDecision {
        self.asked += 1;
        if limit == 0 {
            return RateDecision::Allowed;
        }
        let limit = as_float(limit);
        let own = as_float(self.demand()).max(limit * FLOOR);
        let share = (limit * own / (own + as_float(elsewhere))).max(1.0);
        let passed = now.duration_since(self.filled).as_secs_f64();
        // The burst size is one second's worth.
        self.tokens = (self.tokens + passed * share).min(share);
        self.filled = now;
        if self.tokens >= 1.0 {
            self.tokens -= 1.0;
            return RateDecision::Allowed;
        }
        RateDecision::RetryAfter(Duration::from_secs_f64((1.0 - self.tokens) / share))
    }

    /// Returns the operations per second that are requested from this node.
    pub(super) fn demand(&self) -> u64 {
        self.rate.max(self.asked)
    }

    /// Starts the next one-second measurement window.
    pub(super) fn tick(&mut self) {
        self.rate = std::mem::take(&mut self.asked);
    }
}

#[expect(clippy::cast_precision_loss, reason = "rates and limits far below 2^52")]
fn as_float(number: u64) -> f64 {
    number as f64
}
