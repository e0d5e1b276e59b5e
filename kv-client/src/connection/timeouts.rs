//! How the timeouts of attempts grow. Pure functions, which the other clients match through `spec/vectors`.
//!
//! These timeouts can be generous, because keepalive pings find a dead node sooner.
//!
//! Not here: extending a call while bulk data moves on its connection (`pending`); when to retry (`retry`).

use std::time::Duration;

/// The limit to which the timeout of an attempt grows.
const GROWN_TIMEOUT_MAX: Duration = Duration::from_secs(30);

/// The limit to which the timeouts for connecting and for listing routes grow. A long attempt to reach a dead host
/// delays the discovery that the host is back.
const GROWN_SETUP_TIMEOUT_MAX: Duration = Duration::from_secs(8);

/// An attempt gets one more second for each time that its request holds this many bytes.
const BYTES_PER_EXTRA_SECOND: usize = 256 << 10;

/// After this long without a response on a stream, its calls check whether their shards have other leaders.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_millis(700);

/// The shortest interval between two such checks.
const SILENCE_CHECK_INTERVAL: Duration = Duration::from_millis(25);

/// Shards replace a silent leader within this time. A node that still leads afterwards is probably just slow.
const ELECTION_TIME: Duration = Duration::from_secs(1);

/// Returns the timeout of the next attempt after one for which `timeout` was too short.
pub(crate) fn doubled(timeout: Duration) -> Duration {
    timeout.saturating_mul(2).min(GROWN_TIMEOUT_MAX).max(timeout)
}

/// Returns the timeout of the next attempt after one that failed after `elapsed`. The error does not matter: a node
/// that is running out of time gives up early, with errors such as `YIELDED` or `OVERLOADED`.
pub(crate) fn next_timeout(timeout: Duration, elapsed: Duration) -> Duration {
    if elapsed >= timeout / 2 { doubled(timeout) } else { timeout }
}

/// Like [`next_timeout`], for an attempt to connect or to list routes.
pub(crate) fn next_setup_timeout(timeout: Duration, elapsed: Duration) -> Duration {
    next_timeout(timeout, elapsed).min(GROWN_SETUP_TIMEOUT_MAX).max(timeout)
}

/// Returns the additional time for an attempt whose request has this size.
pub(crate) fn size_allowance(bytes: usize) -> Duration {
    Duration::from_secs((bytes / BYTES_PER_EXTRA_SECOND) as u64)
}

/// Returns the time until the next check of a stream that has owed a response for `silence`.
pub(crate) fn silence_check_delay(silence: Duration) -> Duration {
    let backoff = silence.saturating_sub(ELECTION_TIME) / 2;
    SILENCE_TIMEOUT.saturating_sub(silence).max(backoff).clamp(SILENCE_CHECK_INTERVAL, SILENCE_TIMEOUT)
}
