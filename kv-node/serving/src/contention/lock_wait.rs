//! Decides how a write waits for locks at its shard's leader. A pure state machine: the caller observes the locks and
//! the lock queue, carries out the step, and reports why it woke up.
//!
//! Invariants: no wait outlasts the deadline; the wait for an older waiter that leaves a free key unused is bounded,
//! because that waiter may be blocked on other keys.
//!
//! Not here: the queue itself (`lock_queue`); observing and waiting (kv-node-serving, `serve::txn::wait`).

use std::time::Duration;

use tokio::time::Instant;

use super::lock_queue::TransactionAge;

/// How long a transaction waits for an older waiter that makes no progress. With a few round trips, also how
/// long it waits for a younger lock holder before it resolves the holder, because the two may be deadlocked.
pub const STALL_TIMEOUT: Duration = Duration::from_millis(20);

/// The round trips that a lock holder gets to finish, in addition to any timeout.
const ROUND_TRIPS: u32 = 4;

/// The kind of a waiting write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteKind {
    /// A part of a cross-shard transaction. These take turns, so only the first in the queue watches the locks.
    Prepare,
    /// A part of a snapshot.
    Snapshot,
    /// A write that takes no locks.
    Ordinary,
}

/// The facts about a write that do not change while it waits.
#[derive(Clone, Copy, Debug)]
pub struct WaitingWrite {
    /// Its kind.
    pub kind: WriteKind,
    /// Whether it has adds, which first read the value that the lock holder has yet to write.
    pub has_adds: bool,
    /// When it fails.
    pub deadline: Instant,
    /// The round trip to the farthest node.
    pub round_trip: Duration,
}

/// The transactions whose locks block a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holders {
    /// The keys are free.
    None,
    /// All holders can finish within a few round trips.
    Brief,
    /// A holder is staged, or one of its shards has no quorum.
    Lasting,
}

/// An older waiter that has priority over a write.
#[derive(Clone, Copy, Debug)]
pub struct OlderWaiter {
    /// Identifies the waiter.
    pub age: TransactionAge,
    /// How long it may leave the keys unused.
    pub grace: Duration,
    /// Whether any older waiter is on its way through the log.
    pub is_proposed: bool,
}

/// The state of the shard, as one write sees it.
#[derive(Clone, Copy, Debug)]
pub struct Observation {
    /// The time of the observation.
    pub now: Instant,
    /// The holders of the write's keys.
    pub holders: Holders,
    /// Whether an older waiter is queued for a key that the write changes.
    pub is_behind: bool,
    /// The oldest waiter that the write must yield to.
    pub older: Option<OlderWaiter>,
    /// Whether a multi-key read, a split or an expiry has priority over prepares.
    pub has_waiting_readers: bool,
}

/// Why a write is asking for its next step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wakeup {
    /// It has not waited yet.
    Arrived,
    /// [`Step::AwaitFront`] has ended.
    QueueAdvancedOrStalled,
    /// A waiter has left the queue.
    Departure,
    /// The step that releases the holder's locks was proposed.
    FinishQueued,
    /// The holders have released their locks.
    Released,
    /// The time of the last step has passed.
    TimedOut,
}

/// The next action of a waiting write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Propose the write.
    Propose,
    /// Propose the write right behind the step that releases its locks (lock handoff).
    ProposeBehindFinish,
    /// Fail the write, which was not applied.
    Refuse,
    /// Wait until the write is first in the queue, or the queue has stalled for [`STALL_TIMEOUT`].
    AwaitFront {
        /// The end of the wait.
        until: Instant,
    },
    /// Wait until any waiter leaves the queue.
    AwaitDeparture {
        /// The end of the wait.
        until: Instant,
    },
    /// Wait for the holders. After a timeout, resolve those for which [`LockWait::must_resolve`] holds.
    AwaitRelease {
        /// The end of the wait.
        until: Instant,
        /// Since when the write has seen no progress.
        blocked_since: Instant,
    },
}

/// The keys for which a write is queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Claim {
    /// The write is not in the queue.
    Nothing,
    /// The keys that it changes.
    Changes,
    /// Also the keys and ranges of its conditions, or later transactions could starve it.
    ChangesAndConditions,
}

/// The state of one wait.
#[derive(Debug)]
pub struct LockWait {
    write: WaitingWrite,
    /// Whether the write has had to try again for its locks.
    has_retried: bool,
    /// The holders at the last observation that had any.
    holders: Holders,
    blocked_since: Option<Instant>,
    /// The older waiter that the write yields to, and until when.
    yielding: Option<(TransactionAge, Instant)>,
}

impl LockWait {
    /// Starts a wait. `has_retried` is true if the state machine has already refused the write because of a lock.
    #[must_use]
    pub fn new(write: WaitingWrite, has_retried: bool) -> Self {
        Self { write, has_retried, holders: Holders::None, blocked_since: None, yielding: None }
    }

    /// Returns the place that the write must have in the queue now.
    #[must_use]
    pub fn claim(&self) -> Claim {
        match self.write.kind {
            // Writes that wait for a long transaction must not hold up other transactions meanwhile.
            WriteKind::Snapshot | WriteKind::Ordinary if self.holders == Holders::Lasting => Claim::Nothing,
            WriteKind::Prepare | WriteKind::Ordinary if self.has_retried => Claim::ChangesAndConditions,
            WriteKind::Prepare | WriteKind::Snapshot => Claim::Changes,
            WriteKind::Ordinary => Claim::Nothing,
        }
    }

    /// Returns the next step.
    pub fn decide(&mut self, wakeup: Wakeup, seen: &Observation) -> Step {
        match wakeup {
            Wakeup::Arrived if self.write.kind == WriteKind::Prepare && seen.is_behind => {
                return Step::AwaitFront { until: self.write.deadline };
            }
            Wakeup::FinishQueued if self.accepts_handoff(seen) => return Step::ProposeBehindFinish,
            Wakeup::FinishQueued | Wakeup::Released => {
                self.has_retried = true;
                self.blocked_since = None;
            }
            Wakeup::TimedOut if seen.now >= self.write.deadline => return Step::Refuse,
            Wakeup::Arrived | Wakeup::QueueAdvancedOrStalled | Wakeup::Departure | Wakeup::TimedOut => {}
        }
        // The time behind a stalled queue counts towards the next wait.
        let has_stalled = wakeup == Wakeup::QueueAdvancedOrStalled && seen.is_behind;
        let waited = if has_stalled { STALL_TIMEOUT } else { Duration::ZERO };
        if seen.holders == Holders::None {
            self.blocked_since = None;
            return seen.older.map_or(Step::Propose, |older| self.yield_to(older, seen.now, waited));
        }
        self.holders = seen.holders;
        let until = seen.now + (STALL_TIMEOUT + self.write.round_trip * ROUND_TRIPS - waited);
        let blocked_since = *self.blocked_since.get_or_insert(seen.now);
        Step::AwaitRelease { until: until.min(self.write.deadline), blocked_since }
    }

    /// Returns whether to force the resolution of a holder after [`Step::AwaitRelease`] has timed out. A younger holder
    /// is resolved at once (wound-wait), and any other once it has blocked the write for its `grace`.
    #[must_use]
    pub fn must_resolve(&self, now: Instant, grace: Duration, is_younger: bool) -> bool {
        let limit = grace.saturating_add(self.write.round_trip * ROUND_TRIPS);
        now < self.write.deadline && (is_younger || self.blocked_since.is_some_and(|since| now - since >= limit))
    }

    fn accepts_handoff(&self, seen: &Observation) -> bool {
        let must_yield = seen.has_waiting_readers || seen.older.is_some();
        !self.write.has_adds && (self.write.kind == WriteKind::Ordinary || !must_yield)
    }

    /// Decides for a write whose keys are free, but wanted by an older waiter.
    fn yield_to(&mut self, older: OlderWaiter, now: Instant, waited: Duration) -> Step {
        let known = self.yielding.filter(|(age, _)| *age == older.age);
        let mut until = known.map_or_else(|| now + older.grace.saturating_sub(waited), |(_, until)| until);
        if now >= until {
            // A slow commit is no stall. All waiters would be proposed behind it, and lock the shards in different
            // orders.
            if !older.is_proposed {
                return Step::Propose;
            }
            until = now + older.grace;
        }
        self.yielding = Some((older.age, until));
        Step::AwaitDeparture { until: until.min(self.write.deadline) }
    }
}

#[cfg(test)]
mod tests;
