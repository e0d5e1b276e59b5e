//! The client's retry policy: whether, where and when to repeat a failed attempt. A pure function, tested by golden
//! scripts.
//!
//! Invariants:
//! - a request with an unknown outcome is retried only if it is idempotent: a read, or a write with a session;
//! - the exponential backoff uses full jitter, so that clients that failed together do not retry together.
//!
//! Not here: carrying out the decision (`execute`).

use std::time::Duration;

use kv_proto::errors::{Outcome, Retry, ServiceError};
use kv_proto::pb::v1::RouteHint;

use crate::connection::{CallFailure, ConnectionError};

/// First window of the backoff.
const WINDOW_MIN: Duration = Duration::from_millis(10);

/// Widest window: a new leader is found this long after its election at worst.
const WINDOW_MAX: Duration = Duration::from_millis(200);

/// The backoff window once the retry budget is spent.
const WINDOW_SPENT: Duration = Duration::from_secs(1);

/// The number of redirects that are followed without a backoff. More suggest a redirect loop.
const REDIRECTS_FREE: u32 = 2;

/// The last attempt after which an internal error is retried.
const INTERNAL_TRIES: u32 = 4;

/// After this many consecutive failures, the client refreshes its routes instead of trying the next replica.
const REFRESH_EVERY: u32 = 4;

/// The state of a request after a failed attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Attempt {
    /// How often the request has been sent, this attempt included.
    pub(crate) number: u32,
    /// Whether the request is idempotent.
    pub(crate) repeatable: bool,
    /// Time left.
    pub(crate) remaining: Duration,
    /// Whether the retry budget covers this retry.
    pub(crate) budget: bool,
}

/// Where the next attempt goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryStep {
    /// Where the node's hint says.
    Follow,
    /// To the same node.
    Same,
    /// To another replica.
    Elsewhere,
    /// Where newly fetched routes say.
    Refresh,
}

/// The decision about a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    /// Send it again after `least` and a random part of `window`.
    Retry {
        /// Where the retry goes.
        step: RetryStep,
        /// The minimum delay that the node requested.
        least: Duration,
        /// Jitter is drawn from this.
        window: Duration,
    },
    /// Return the error to the caller.
    Fail,
    /// Return the error now, because the requested delay exceeds the remaining time.
    TooLate,
}

/// Decides whether and how to retry a failed attempt.
pub(crate) fn decide(error: &CallFailure, attempt: Attempt) -> Decision {
    if error.outcome() == Outcome::Unknown && !attempt.repeatable {
        return Decision::Fail;
    }
    let decision = match error {
        CallFailure::Connection(error) => on_silence(error, attempt),
        CallFailure::Service(received) => on_answer(&received.error, attempt),
    };
    match decision {
        Decision::Retry { least, .. } if least >= attempt.remaining => Decision::TooLate,
        Decision::Retry { .. } | Decision::Fail | Decision::TooLate => decision,
    }
}

fn on_silence(error: &ConnectionError, attempt: Attempt) -> Decision {
    match error {
        ConnectionError::Closed => Decision::Fail,
        // After the first failure, another replica may already know the new leader.
        ConnectionError::CircuitOpen { .. } | ConnectionError::Unreachable { .. } | ConnectionError::Lost { .. }
            if attempt.number == 1 =>
        {
            at_once(RetryStep::Elsewhere)
        }
        ConnectionError::CircuitOpen { .. }
        | ConnectionError::Unreachable { .. }
        | ConnectionError::Lost { .. }
        | ConnectionError::TimedOut { .. } => backoff(elsewhere(attempt), Duration::ZERO, attempt),
    }
}

fn on_answer(error: &ServiceError, attempt: Attempt) -> Decision {
    let least = error.retry_after().unwrap_or_default();
    let is_stale = matches!(error, ServiceError::StaleRoute { .. });
    let knows_leader = |hint: &RouteHint| hint.shard.as_ref().is_some_and(|shard| shard.leader_node_id != 0);
    let leads_on = matches!(error, ServiceError::NotLeader { hint } if knows_leader(hint))
        || matches!(error, ServiceError::StaleRoute { hint } if !hint.current.is_empty());
    // A node with a failed disk returns an internal error and exits, so a retry helps. A persistent one is a bug.
    let is_broken = matches!(error, ServiceError::Internal { .. }) && attempt.number > INTERNAL_TRIES;
    match error.retry() {
        _ if leads_on => follow(attempt),
        _ if is_broken => Decision::Fail,
        Retry::Never => Decision::Fail,
        Retry::Here | Retry::NEW_SEQUENCE => backoff(RetryStep::Same, least, attempt),
        Retry::Elsewhere => backoff(elsewhere(attempt), least, attempt),
        Retry::Refresh if is_stale && attempt.number <= REDIRECTS_FREE => at_once(RetryStep::Refresh),
        Retry::Refresh => backoff(RetryStep::Refresh, least, attempt),
    }
}

fn elsewhere(attempt: Attempt) -> RetryStep {
    if attempt.number.is_multiple_of(REFRESH_EVERY) { RetryStep::Refresh } else { RetryStep::Elsewhere }
}

fn follow(attempt: Attempt) -> Decision {
    if attempt.number <= REDIRECTS_FREE {
        at_once(RetryStep::Follow)
    } else {
        backoff(RetryStep::Follow, Duration::ZERO, attempt)
    }
}

fn at_once(step: RetryStep) -> Decision {
    Decision::Retry { step, least: Duration::ZERO, window: Duration::ZERO }
}

fn backoff(step: RetryStep, least: Duration, attempt: Attempt) -> Decision {
    let doublings = attempt.number.saturating_sub(1).min(8);
    let window = if attempt.budget { (WINDOW_MIN * (1 << doublings)).min(WINDOW_MAX) } else { WINDOW_SPENT };
    Decision::Retry { step, least, window }
}

#[cfg(test)]
#[path = "retry_tests.rs"]
mod tests;
