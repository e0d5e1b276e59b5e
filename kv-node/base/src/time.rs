//! The node's current time, as confirmed against its peers' clocks, for token expiry, audit records and catalog
//! records. It is process-wide, so callers need no handle to the node.
//!
//! Not here: commit timestamps and TTLs, which use [`Clock`] directly and wait until the time is confirmed; choosing
//! the time (`cluster::host::clocks`).

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use kv_raft::clock::Clock;

static CLOCK: ArcSwapOption<Clock> = ArcSwapOption::const_empty();

/// Makes [`now_ms`] follow this clock. The simulation runs several nodes in one process, so there it has no effect.
pub fn install(clock: &Clock) {
    if !cfg!(feature = "sim") {
        CLOCK.store(Some(Arc::new(clock.clone())));
    }
}

/// The node's time in milliseconds since the Unix epoch, or the wall clock while the node has no time.
#[must_use]
#[inline]
pub fn now_ms() -> u64 {
    CLOCK.load().as_deref().map_or_else(kv_proto::timestamp::now_ms, Clock::millis_or_wall)
}
