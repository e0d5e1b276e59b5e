//! Detects crash loops, so that the balancer does not return leaders to a node whose next crash would cost another
//! election in each of their shards. No I/O.
//!
//! After one restart a node gets its leaders back at once. After each further restart it must first stay up for a
//! hold-off that doubles: an exponential backoff.
//!
//! A node counts the restarts that it sees while it is the controller, and keeps the counts while it is not. The
//! crashing node may be the catalog's preferred leader, so that the controller moves with every crash.
//!
//! Not here: unreachable nodes (`downtime`); elections, which a held-off node may still win (kv-raft).

use std::collections::BTreeMap;
use std::time::Duration;

use super::observed::Machine;

/// The hold-off after the second restart.
const HOLD_OFF_MIN: Duration = Duration::from_secs(15);

const HOLD_OFF_MAX: Duration = Duration::from_secs(600);

/// A restart this long after the previous one counts as the first again.
const RESET_INTERVAL: Duration = Duration::from_secs(1200);

/// Counts the recent restarts of each node.
#[derive(Clone, Debug, Default)]
pub struct RestartTracker {
    nodes: BTreeMap<u64, NodeRestarts>,
}

#[derive(Clone, Copy, Debug, Default)]
struct NodeRestarts {
    /// The uptime in the node's last report. A lower one reveals a restart.
    uptime: Duration,
    count: u32,
    /// When the last counted restart happened.
    last_restart: Duration,
}

impl RestartTracker {
    /// Records a poll at `now`, by a monotonic clock. Returns the remaining hold-off of each node that has one.
    pub fn note(&mut self, machines: &BTreeMap<u64, Machine>, now: Duration) -> BTreeMap<u64, Duration> {
        let mut held_off = BTreeMap::new();
        for (node, machine) in machines {
            let uptime = Duration::from_secs(machine.uptime_seconds);
            let restarts = self.nodes.entry(*node).or_default();
            if now.saturating_sub(restarts.last_restart) >= RESET_INTERVAL {
                restarts.count = 0;
            }
            if uptime < restarts.uptime {
                restarts.count = restarts.count.saturating_add(1);
                restarts.last_restart = now.saturating_sub(uptime);
            }
            restarts.uptime = uptime;
            let remaining = hold_off(restarts.count).saturating_sub(uptime);
            if !remaining.is_zero() {
                held_off.insert(*node, remaining);
            }
        }
        held_off
    }
}

fn hold_off(restarts: u32) -> Duration {
    let Some(doublings) = restarts.checked_sub(2) else { return Duration::ZERO };
    HOLD_OFF_MIN.saturating_mul(2_u32.saturating_pow(doublings)).min(HOLD_OFF_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs processes with these lifetimes in turn, and returns the hold-off at the start of each, all in seconds.
    fn hold_offs(lifetimes: &[u64]) -> Vec<u64> {
        let mut tracker = RestartTracker::default();
        let mut poll = |now, uptime_seconds| {
            let machines = BTreeMap::from([(1, Machine { uptime_seconds, ..Machine::default() })]);
            tracker.note(&machines, Duration::from_secs(now)).get(&1).map_or(0, Duration::as_secs)
        };
        let mut now = 0;
        let run = |lifetime: &u64| {
            let at_start = poll(now, 0);
            now += lifetime;
            assert_eq!(poll(now, *lifetime), at_start.saturating_sub(*lifetime));
            at_start
        };
        lifetimes.iter().map(run).collect()
    }

    #[test]
    fn the_hold_off_begins_at_the_second_restart_and_doubles_up_to_its_limit() {
        assert_eq!(hold_offs(&[20; 10]), [0, 0, 15, 30, 60, 120, 240, 480, 600, 600]);
        assert_eq!(hold_off(u32::MAX), HOLD_OFF_MAX);
    }

    #[test]
    fn a_long_uptime_resets_the_count() {
        assert_eq!(hold_offs(&[20, 20, 20, 1200, 20, 20]), [0, 0, 15, 30, 0, 15]);
    }
}
