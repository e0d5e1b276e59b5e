//! Decides how many calls a client should have in flight on one stream while the node is overloaded. Pure.
//!
//! Refusing a write costs the node a good part of what serving it does, so under heavy overload refusals alone leave no
//! time for useful work. The node therefore sends a window with its replies, and the client holds further writes back.
//! As in TCP, the window shrinks by a factor on a refusal and grows with successes.
//!
//! Only a refusal on arrival shrinks it. A later one comes from flow control or from another node, and concerns one
//! shard or class of writes, while the window would also hold back the stream's small writes to other shards.
//!
//! Not here: the decision to refuse (`admission`; kv-raft, `proposal_queue`); the fixed limits of a stream (`pipeline`).

use std::time::Duration;

use tokio::time::Instant;

/// The smallest window. One slow call then does not block all writes.
const CALLS_MIN: usize = 2;

/// The window grows by one call for this many successes, which is an eighth per round trip.
const SUCCESSES_PER_CALL: usize = 8;

/// Refusals within this time of a reduction concern calls that the client sent before it knew of the reduction.
const REDUCTION_INTERVAL: Duration = Duration::from_millis(250);

/// This long after the last reduction, the window starts to double with each round trip. Lifting it at once would let a
/// client flood the connection before the first refusal returns.
const RECOVERY_AFTER: Duration = Duration::from_secs(3);

/// The window ends this long after the last reduction.
const LIFETIME: Duration = Duration::from_secs(15);

/// The window of one stream. It costs nothing until the first refusal.
#[derive(Debug, Default)]
pub(super) struct WriteWindow(Option<Limit>);

#[derive(Debug)]
struct Limit {
    /// The window in units of 1/[`SUCCESSES_PER_CALL`] calls.
    credit: usize,
    reduced: Instant,
    is_recovering: bool,
}

impl WriteWindow {
    /// Records that the node refused a call while `running` others of this stream were in flight.
    pub(super) fn refused(&mut self, running: usize, now: Instant) {
        if self.0.as_ref().is_none_or(|limit| now - limit.reduced >= REDUCTION_INTERVAL) {
            let credit = (running * 3 / 4).max(CALLS_MIN) * SUCCESSES_PER_CALL;
            self.0 = Some(Limit { credit, reduced: now, is_recovering: false });
        }
    }

    pub(super) fn succeeded(&mut self) {
        if let Some(limit) = &mut self.0 {
            limit.credit += if limit.is_recovering { SUCCESSES_PER_CALL } else { 1 };
        }
    }

    /// Returns the window for the next response, in which 0 is unlimited.
    pub(super) fn calls_max(&mut self, now: impl FnOnce() -> Instant) -> u32 {
        let Some(limit) = &mut self.0 else { return 0 };
        let age = now() - limit.reduced;
        if age >= LIFETIME {
            self.0 = None;
            return 0;
        }
        limit.is_recovering = age >= RECOVERY_AFTER;
        u32::try_from(limit.credit / SUCCESSES_PER_CALL).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_shrinks_once_for_a_burst_of_refusals_grows_with_successes_and_ends() {
        let (mut window, start) = (WriteWindow::default(), Instant::now());
        window.succeeded();
        assert_eq!(window.calls_max(|| start), 0);
        window.refused(100, start);
        window.refused(10, start + REDUCTION_INTERVAL / 2);
        assert_eq!(window.calls_max(|| start), 75);
        (0..80).for_each(|_| window.succeeded());
        assert_eq!(window.calls_max(|| start), 85);
        let later = start + REDUCTION_INTERVAL;
        window.refused(0, later);
        assert_eq!(window.calls_max(|| later + RECOVERY_AFTER), 2);
        (0..10).for_each(|_| window.succeeded());
        assert_eq!(window.calls_max(|| later + RECOVERY_AFTER), 12);
        assert_eq!(window.calls_max(|| later + LIFETIME), 0);
    }
}
