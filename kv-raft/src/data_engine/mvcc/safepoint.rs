//! Computes the safepoint, the oldest readable timestamp, and decides when an idle shard must advance it. No I/O.
//!
//! Only a commit advances the safepoint, so the leader of an idle shard commits no-ops. With a retention of ten hours and
//! writes from 9:00 to 11:30, it commits them at 20:00, 21:00 and 21:30.
//!
//! Invariants: a shard whose safepoint has reached its last change needs no further commit, under any leader.
//!
//! Not here: proposing the no-ops (`replica::retention`); dropping old versions (`gc`).

use std::time::Duration;

use kv_proto::timestamp::Timestamp;

use super::pinned_snapshots::PinnedSnapshots;
use crate::clock::millis;
use crate::data_engine::Progress;

/// A shard that has committed within this time needs no no-op to follow its retention.
const IDLE_MS: u64 = 30_000;

/// The same after a pin has expired or the retention was shortened, and on a nearly full disk.
const URGENT_IDLE_MS: u64 = 1000;

/// An idle shard releases its old versions in at most this many steps per retention, because each step wakes it.
const STEPS_PER_RETENTION: u64 = 10;

impl Progress {
    /// Returns the safepoint after the last commit: the start of the retention, the oldest pinned snapshot, or the
    /// released revision, whichever is first. It never decreases.
    pub(crate) fn next_safepoint(&self, retention: Duration, pins: &PinnedSnapshots) -> Timestamp {
        let retained = self.retention_start(self.last_commit, retention);
        self.safepoint.max(retained.min(self.oldest_held(pins, self.last_commit)))
    }

    /// Returns the oldest timestamp that the retention holds at `now`.
    fn retention_start(&self, now: Timestamp, retention: Duration) -> Timestamp {
        if retention.is_zero() {
            return now;
        }
        let sizes = self.revisions.as_ref().and_then(|revisions| revisions.sizes.as_ref());
        let trimmed_at = Timestamp(sizes.map_or(0, |sizes| sizes.trimmed_at));
        trimmed_at.max(Timestamp::from_millis(now.millis().saturating_sub(millis(retention))))
    }

    /// Returns the oldest timestamp that a pin or an etcd revision holds at `now`.
    fn oldest_held(&self, pins: &PinnedSnapshots, now: Timestamp) -> Timestamp {
        let pinned = pins.first(now).unwrap_or(Timestamp::MAX);
        let released = self.revisions.as_ref().map_or(Timestamp::MAX, |revisions| Timestamp(revisions.released_at));
        pinned.min(released)
    }

    /// Returns whether the leader should commit a no-op at `now` to release old versions.
    pub(crate) fn is_release_due(&self, now: Timestamp, retention: Duration, is_disk_low: bool) -> bool {
        let goal = self.last_change.min(self.oldest_held(&self.pins, now));
        let reachable = goal.min(self.retention_start(now, retention));
        let released = self.idle_periods.advance(self.safepoint);
        if reachable <= released || self.frozen {
            return false;
        }
        let idle_ms = now.millis().saturating_sub(self.last_commit.millis());
        let has_pin_expired = self.oldest_held(&self.pins, self.last_commit) < reachable;
        let is_retention_shorter = self.next_safepoint(retention, &self.pins) > self.safepoint;
        if has_pin_expired || is_retention_shorter {
            return idle_ms >= URGENT_IDLE_MS;
        }
        let step_ms = if is_disk_low { IDLE_MS } else { millis(retention) / STEPS_PER_RETENTION };
        let is_worthwhile = reachable == goal || reachable.millis() - released.millis() >= step_ms;
        is_worthwhile && idle_ms >= if is_disk_low { URGENT_IDLE_MS } else { IDLE_MS }
    }

    /// Gives up the inherited journals that hold no change after the safepoint. The stored record may still list them.
    pub(crate) fn drop_obsolete_journals(&mut self) {
        let obsolete_until = if self.last_change <= self.safepoint { Timestamp::MAX } else { self.safepoint };
        self.inherited.drop_until(obsolete_until);
    }
}
