//! The node's time for code that has no access to the node: token expiry, audit records, catalog records.
//!
//! Not here: timestamps and the expiry of data, which use [`Clock`] directly and wait while the node has no time; choosing the
//! time (`host/clocks`).

use std::sync::Arc;

use arc_swap::ArcSwapOption;
use kv_raft::clock::Clock;

static CLOCK: ArcSwapOption<Clock> = ArcSwapOption::const_empty();

/// Makes [`now_ms`] follow this clock. The simulation runs several nodes in one process, so there it has no effect.
pub fn install(clock: &Clock) {
    if !cfg!(kv_sim) {
        CLOCK.store(Some(Arc::new(clock.clone())));
    }
}

/// The node's time in milliseconds since the Unix epoch, or the wall clock while the node has no time.
#[must_use]
pub fn now_ms() -> u64 {
    CLOCK.load().as_deref().map_or_else(kv_proto::timestamp::now_ms, Clock::millis_or_wall)
}
