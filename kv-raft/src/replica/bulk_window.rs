//! Keeps bulk writes from outrunning a slow follower, which would then need a snapshot.
//!
//! After each window of bulk bytes, the leader waits until every follower has the window before it.
//!
//! Invariants: lag only delays a write, and never rejects it; a follower that is down, has a full disk, needs a snapshot
//! or makes no progress delays nothing.
//!
//! Not here: waiting for a node's compactions (`pacing`); retaining the log for a follower (`purge`).

use std::time::{Duration, Instant};

use openraft::async_runtime::WatchReceiver as _;
use tokio::time::{Instant as Deadline, sleep};

use super::Replica;
use super::purge::STUCK_AFTER;
use super::quorum::node_of;

/// The size of a window. A follower lags by at most two.
const WINDOW_BYTES: u64 = if cfg!(feature = "sim") { 2 << 10 } else { 4 << 20 };

/// The longest delay of one write. Bulk tools respond to it with smaller batches.
const DELAY_MAX: Duration = Duration::from_secs(1);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The bulk writes of one shard at its leader.
#[derive(Debug, Default)]
pub(super) struct BulkWindow {
    /// The bytes admitted in the current window.
    bytes: u64,
    /// The last log index at the start of the current window.
    start: u64,
    /// The last index of the slowest follower, and when it last changed.
    slowest: Option<(u64, Instant)>,
}

/// The replication state of a shard.
#[derive(Clone, Copy)]
struct Replication {
    last_index: u64,
    slowest_index: u64,
}

impl BulkWindow {
    /// Returns whether a write may proceed, and counts it if so.
    fn admit(&mut self, bytes: u64, replication: impl FnOnce() -> Replication, now: Instant) -> bool {
        if self.bytes >= WINDOW_BYTES {
            let Replication { last_index, slowest_index } = replication();
            let unchanged = self.slowest.filter(|(index, _)| *index == slowest_index);
            let (_, since) = *self.slowest.insert(unchanged.unwrap_or((slowest_index, now)));
            if slowest_index < self.start && now - since < STUCK_AFTER {
                return false;
            }
            (self.bytes, self.start) = (0, last_index);
        }
        self.bytes += bytes;
        true
    }
}

impl Replica {
    /// Delays a bulk write while a follower lags, at most until `wait_until`.
    pub(super) async fn await_lagging_followers(&self, bytes: u64, wait_until: Deadline) {
        let until = wait_until.min(Deadline::now() + DELAY_MAX);
        while !self.bulk_window.lock().admit(bytes, || self.replication(), Instant::now()) && Deadline::now() < until {
            #[cfg(feature = "sim")]
            crate::simulated::count("follower_waits");
            sleep(POLL_INTERVAL).await;
        }
    }

    fn replication(&self) -> Replication {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let last_index = metrics.last_log_index.unwrap_or(0);
        let membership = metrics.membership_config.membership();
        let has_room = |member| node_of(membership, member).is_some_and(|node| self.context.transport.has_room(node));
        let followers = metrics.replication.iter().flatten().filter(|(member, _)| has_room(**member));
        let in_log = followers.filter_map(|(_, matched)| matched.filter(|_| *matched >= metrics.purged));
        Replication { last_index, slowest_index: in_log.map(|matched| matched.index).min().unwrap_or(last_index) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_third_window_waits_for_the_first_unless_the_follower_is_stuck() {
        let (mut window, start) = (BulkWindow::default(), Instant::now());
        let mut admit = |last_index, slowest_index, elapsed| {
            window.admit(WINDOW_BYTES, || Replication { last_index, slowest_index }, start + elapsed)
        };
        assert!(admit(0, 0, Duration::ZERO) && admit(10, 0, Duration::ZERO));
        assert!(!admit(20, 0, Duration::ZERO) && !admit(20, 9, STUCK_AFTER), "the follower is slow, but progresses");
        assert!(admit(20, 10, STUCK_AFTER));
        assert!(!admit(30, 10, STUCK_AFTER));
        assert!(admit(30, 10, STUCK_AFTER * 2) && admit(40, 10, STUCK_AFTER * 2));
    }
}
