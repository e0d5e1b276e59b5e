//! Raft timeouts, intervals, log size limits, and rate limits for snapshots and consistency checks. All replicas of a
//! node share them.
//!
//! Invariants: the minimum election timeout is at least three heartbeat intervals; see [`Timing::check`].
//!
//! Not here: the limits of individual queues, which are defined next to them.

use std::time::Duration;

/// openraft's time resolution.
const MILLISECOND: Duration = Duration::from_millis(1);

/// The syncs that a write to a log may wait for: the one in progress, its own, and two more as a margin.
const SYNCS_AWAITED: u32 = 4;

/// The longest sync time that timeouts follow. It bounds the wait for a disk that hangs.
pub(crate) const SYNC_TIME_MAX: Duration = Duration::from_secs(10);

/// A sync counts as hung after this time, or after this many election timeouts if that is longer.
const HUNG_SYNC_MIN: Duration = Duration::from_secs(3);
const HUNG_SYNC_TIMEOUTS: u32 = 6;

/// The longest pause between two attempts to open a link.
pub(crate) const RECONNECT_MAX: Duration = Duration::from_millis(500);

/// The round trips that reopening a link takes: TCP, TLS, the handshake, and one as a margin.
pub(crate) const RECONNECT_ROUND_TRIPS: u32 = 4;

/// Returns the time to allow for one durable write on a node whose log takes `sync_time` to sync.
pub(crate) fn sync_allowance(sync_time: Duration) -> Duration {
    sync_time.min(SYNC_TIME_MAX) * SYNCS_AWAITED
}

/// The growth of the log that triggers a flush on a node with little memory or disk space.
pub const FLUSH_BYTES_DEFAULT: u64 = 64 << 20;

/// The timeouts, intervals and size limits of a node's replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The interval between heartbeats, of both leaders and nodes.
    pub heartbeat: Duration,
    /// The minimum election timeout.
    pub election_min: Duration,
    /// The maximum election timeout. It is also the leader lease.
    pub election_max: Duration,
    /// How long a shard must be idle to hibernate; None never hibernates.
    pub hibernate_after: Option<Duration>,
    /// How often applied data is made durable, so that the log can be purged.
    pub flush_interval: Duration,
    /// Applied data is also flushed after this many bytes were appended to the log. A size above the default shrinks
    /// with the free disk space.
    pub flush_log_bytes: u64,
    /// Entries kept in the log although they are durably applied: a follower that is less than this behind is served
    /// from the log, not by a snapshot.
    pub log_entries_kept: u64,
    /// The approximate limit in bytes on the kept entries; the lower limit wins. Beyond it a snapshot costs no more
    /// than the log, and the logs of all shards share one disk.
    pub log_bytes_kept: u64,
    /// The extra bytes that all logs together may retain for replicas that are catching up, capped at an eighth of the
    /// disk. It must cover the writes during the largest snapshot transfer, or the receiver needs another snapshot.
    pub log_bytes_held: u64,
    /// Whether `log_bytes_held` grows to the size of the largest shard that is catching up.
    pub log_bytes_held_grows: bool,
    /// Bytes per second of all snapshots a node sends together; 0 sets no limit.
    pub snapshot_bytes_per_second: u64,
    /// The interval between consistency checks of a shard that has had writes. `None` checks only on demand.
    pub check_interval: Option<Duration>,
    /// The read rate limit of consistency checks on a node; 0 sets no limit.
    pub check_bytes_per_second: u64,
}

impl Default for Timing {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(350),
            election_max: Duration::from_millis(450),
            hibernate_after: Some(Duration::from_secs(1)),
            flush_interval: Duration::from_secs(30),
            flush_log_bytes: FLUSH_BYTES_DEFAULT,
            log_entries_kept: 10_000,
            log_bytes_kept: 64 << 20,
            log_bytes_held: 8 << 30,
            log_bytes_held_grows: false,
            snapshot_bytes_per_second: 64 << 20,
            check_interval: Some(Duration::from_secs(600)),
            check_bytes_per_second: 32 << 20,
        }
    }
}

impl Timing {
    /// Validates the values.
    pub fn check(&self) -> Result<(), String> {
        if self.heartbeat < MILLISECOND {
            return Err(format!("the heartbeat interval of {:?} is below a millisecond", self.heartbeat));
        }
        if self.flush_interval.is_zero() {
            return Err("the flush interval is zero".to_owned());
        }
        if self.check_interval.is_some_and(|interval| interval.is_zero()) {
            return Err("the check interval is zero".to_owned());
        }
        if self.heartbeat * 3 > self.election_min {
            return Err(format!(
                "three heartbeat intervals of {:?} exceed the shortest election timeout of {:?}",
                self.heartbeat, self.election_min
            ));
        }
        if self.election_min + MILLISECOND > self.election_max {
            return Err(format!(
                "the longest election timeout, {:?}, must exceed the shortest, {:?}, by at least a millisecond",
                self.election_max, self.election_min
            ));
        }
        if self.hibernate_after.is_some_and(|after| after < self.election_max) {
            return Err("the idle time before hibernation must be at least the longest election timeout".to_owned());
        }
        Ok(())
    }

    /// Returns the timeout of a Raft message to a node whose log takes `sync_time` to sync. It is generous, because a
    /// late response is still useful, and the link detects a dead peer sooner.
    #[must_use]
    pub fn call_timeout(&self, sync_time: Duration) -> Duration {
        self.election_max * 3 + sync_allowance(sync_time)
    }

    /// Returns how long an append replaces a shard's heartbeats. An idle follower thus gets every second heartbeat.
    pub(crate) fn heartbeat_gap(&self) -> Duration {
        self.heartbeat * 3 / 2
    }

    /// Returns the time after which a sync counts as hung.
    pub(crate) fn hung_sync(&self) -> Duration {
        HUNG_SYNC_MIN.max(self.election_max * HUNG_SYNC_TIMEOUTS)
    }

    /// Returns how long one link with a peer may be silent while the other works. A link that can reconnect has done so by
    /// then.
    pub(crate) fn one_way_timeout(&self, round_trip: Duration) -> Duration {
        self.election_max + RECONNECT_MAX + round_trip * RECONNECT_ROUND_TRIPS
    }

    /// Returns the time without messages after which a peer counts as unreachable.
    #[must_use]
    pub fn silence(&self) -> Duration {
        self.election_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_timing_is_valid_and_contradictions_are_named() {
        assert_eq!(Timing::default().check(), Ok(()));
        let slow = Timing { heartbeat: Duration::from_millis(200), ..Timing::default() };
        assert!(slow.check().unwrap_err().contains("heartbeat"));
        let swapped = Timing { election_max: Duration::from_millis(350), ..Timing::default() };
        assert!(swapped.check().unwrap_err().contains("longest"));
    }
}
