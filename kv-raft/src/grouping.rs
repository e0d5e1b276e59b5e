//! Group commit across shards: a busy node proposes the entries of all its shards together, so that they share one
//! log sync and one message per peer. A second [`Grouping`] does the same for the rounds that confirm reads, and
//! others for the Redis commands that a node forwards to each peer.
//!
//! Entries and rounds are the members of a group, and join the current one without waiting. The group closes once
//! several shards have many requests in flight. Later members then wait until it has finished and, for writes, until
//! its clients have had time to write again. They start the next group together.
//!
//! Invariants: nothing waits while one shard or few clients are active; a group stays closed for at most its hold
//! limit, and for at most twice as long as its fastest member plus the return timeout, so a slow shard cannot set the
//! pace.
//!
//! Not here: batching the requests of one shard (`replica::proposals`, `replica::batching_delay`, `replica::reads`).

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// A group closes when it has at least this many members and requests in flight.
const MEMBERS_MIN: usize = 2;
const REQUESTS_MIN: usize = 16;

/// The longest time for which a group of entries stays closed. tokio's timers add up to a millisecond.
const COMMIT_HOLD_MAX: Duration = Duration::from_millis(20);

/// The same for read rounds, which wait for no disk.
const READ_HOLD_MAX: Duration = Duration::from_millis(3);

/// How long the next group of entries waits for the clients of a finished one.
const RETURN_TIMEOUT: Duration = Duration::from_millis(3);

/// How long a node counts as busy after a group has closed.
const BUSY_FOR: Duration = Duration::from_millis(20);

/// The successive groups of one node's entries, or of its read rounds.
pub struct Grouping {
    hold_max: Duration,
    /// Zero if the next group does not wait for clients.
    return_timeout: Duration,
    group: Mutex<Group>,
    /// The requests that the next group waits for: three quarters of those that have finished since this one closed.
    awaited: AtomicUsize,
    /// The requests that were queued since the first of those finished.
    returned: AtomicUsize,
    /// Signals that the group may be due earlier.
    changed: Notify,
    /// Signals the start of the next group.
    started: Notify,
}

#[derive(Default)]
struct Group {
    number: u64,
    /// The members and requests in flight.
    members: usize,
    requests: usize,
    /// When the next group starts at the latest. `None` while this one is open.
    closed_until: Option<Instant>,
    /// When this group or an earlier one last closed.
    last_closed: Option<Instant>,
    /// The requests that have finished since the group closed.
    answered: usize,
    /// Whether a task is waiting to start the next group.
    has_starter: bool,
}

/// An entry or round in flight. Dropping it reports that it has finished.
pub struct GroupMember<'a> {
    grouping: &'a Grouping,
    number: u64,
    requests: usize,
    began: Instant,
}

/// Starts the next group when it is dropped, so that a cancelled task cannot strand the others.
struct Starter<'a>(&'a Grouping);

impl Grouping {
    /// Groups log entries.
    pub(crate) fn of_commits() -> Self {
        Self::new(COMMIT_HOLD_MAX, RETURN_TIMEOUT)
    }

    /// Groups read rounds. They are shorter than a client's round trip, so they do not wait for clients.
    pub(crate) fn of_reads() -> Self {
        Self::new(READ_HOLD_MAX, Duration::ZERO)
    }

    /// Creates a group that stays closed for at most `hold_max`, and waits `return_timeout` for its clients.
    #[must_use]
    pub fn new(hold_max: Duration, return_timeout: Duration) -> Self {
        let (group, awaited, returned, changed, started) = Default::default();
        Self { hold_max, return_timeout, group, awaited, returned, changed, started }
    }

    /// Waits until a shard may start its next entry or round.
    pub async fn turn(&self) {
        let started = self.started.notified();
        let has_starter = {
            let mut group = self.group.lock();
            if group.closed_until.is_none() {
                return;
            }
            std::mem::replace(&mut group.has_starter, true)
        };
        if has_starter {
            return started.await;
        }
        let _starter = Starter(self);
        while let Some(until) = self.held_until() {
            let _ = timeout_at(until, self.changed.notified()).await;
        }
    }

    fn held_until(&self) -> Option<Instant> {
        let group = self.group.lock();
        group.closed_until.filter(|until| !self.is_complete(&group) && Instant::now() < *until)
    }

    /// Returns whether nearly all requests have finished, and enough of their clients have returned.
    fn is_complete(&self, group: &Group) -> bool {
        group.requests <= group.answered / 8
            && self.returned.load(Ordering::SeqCst) >= self.awaited.load(Ordering::SeqCst)
    }

    /// Adds a member to the current group. If the node `is_busy` with other work, even few requests close the group.
    pub fn join(&self, requests: usize, is_busy: bool) -> GroupMember<'_> {
        let began = Instant::now();
        let mut group = self.group.lock();
        group.members += 1;
        group.requests += requests;
        if group.closed_until.is_none() && group.members >= MEMBERS_MIN && (is_busy || group.requests >= REQUESTS_MIN) {
            group.closed_until = Some(began + self.hold_max);
            group.last_closed = Some(began);
        }
        GroupMember { grouping: self, number: group.number, requests, began }
    }

    /// Records that a request was queued on any shard. Every write calls it, so it takes no lock.
    pub fn request_queued(&self) {
        let awaited = self.awaited.load(Ordering::SeqCst);
        if awaited > 0 && self.returned.fetch_add(1, Ordering::SeqCst) + 1 == awaited {
            self.changed.notify_one();
        }
    }

    /// Returns whether the current group has closed, and not long ago. A shard's next entry then comes with a later group.
    pub(crate) fn is_closed(&self) -> bool {
        self.group.lock().closed_until.is_some_and(|until| Instant::now() < until + self.hold_max)
    }

    /// Returns the number of groups that have ended.
    #[cfg(test)]
    pub(crate) fn number(&self) -> u64 {
        self.group.lock().number
    }

    /// Returns whether any group closed recently, which means that many clients use several shards.
    pub(crate) fn is_busy(&self) -> bool {
        self.group.lock().last_closed.is_some_and(|closed| closed.elapsed() < BUSY_FOR)
    }
}

impl Drop for GroupMember<'_> {
    fn drop(&mut self) {
        let grouping = self.grouping;
        let mut group = grouping.group.lock();
        if group.number != self.number {
            return;
        }
        group.members -= 1;
        group.requests -= self.requests;
        let Some(until) = group.closed_until else { return };
        group.answered += self.requests;
        if !grouping.return_timeout.is_zero() {
            grouping.awaited.store(group.answered - group.answered / 4, Ordering::SeqCst);
        }
        let now = Instant::now();
        let for_others = if group.members == 0 { Duration::ZERO } else { now - self.began };
        let due = now + for_others + grouping.return_timeout;
        group.closed_until = Some(until.min(due));
        if due < until || grouping.is_complete(&group) {
            grouping.changed.notify_one();
        }
    }
}

impl Drop for Starter<'_> {
    fn drop(&mut self) {
        let mut group = self.0.group.lock();
        *group = Group { number: group.number + 1, last_closed: group.last_closed, ..Group::default() };
        self.0.awaited.store(0, Ordering::SeqCst);
        self.0.returned.store(0, Ordering::SeqCst);
        self.0.started.notify_waiters();
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::{FutureExt as _, poll};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn one_shard_and_few_clients_never_wait() {
        let groups = Grouping::of_commits();
        for sizes in [&[4096][..], &[1; REQUESTS_MIN - 1]] {
            let _entries: Vec<_> = sizes.iter().map(|commands| groups.join(*commands, false)).collect();
            assert!(groups.turn().now_or_never().is_some());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_shards_start_together_once_most_clients_have_returned() {
        let groups = Grouping::of_commits();
        let entries = [groups.join(100, false), groups.join(100, false)];
        let (mut first, mut second) = (pin!(groups.turn()), pin!(groups.turn()));
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        drop(entries);
        (0..149).for_each(|_| groups.request_queued());
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        groups.request_queued();
        assert!(poll!(first).is_ready() && poll!(second).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_shards_delay_only_one_group() {
        let (groups, began) = (Grouping::of_commits(), Instant::now());
        let stalled = [groups.join(100, false), groups.join(100, false)];
        groups.turn().await;
        assert_eq!(began.elapsed(), COMMIT_HOLD_MAX);
        drop([groups.join(100, false), groups.join(100, false)]);
        groups.turn().await;
        assert_eq!(began.elapsed(), COMMIT_HOLD_MAX + RETURN_TIMEOUT);
        drop(stalled);
        assert!(!groups.is_closed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_shard_does_not_set_the_pace() {
        let groups = Grouping::of_commits();
        let commit = Duration::from_millis(1);
        for (slow_commands, wait) in [(1, Duration::ZERO), (100, commit + RETURN_TIMEOUT)] {
            let (_slow, fast) = (groups.join(slow_commands, false), groups.join(100, false));
            tokio::time::sleep(commit).await;
            drop(fast);
            (0..100).for_each(|_| groups.request_queued());
            let began = Instant::now();
            groups.turn().await;
            assert_eq!(began.elapsed(), wait);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_starter_releases_the_others() {
        let groups = Grouping::of_commits();
        let _entries = [groups.join(100, false), groups.join(100, false)];
        let (mut first, mut second) = (groups.turn().boxed(), groups.turn().boxed());
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        drop(first);
        assert!(poll!(second).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn read_rounds_wait_only_for_the_rounds_in_flight() {
        let (reads, began) = (Grouping::of_reads(), Instant::now());
        let rounds = [reads.join(100, false), reads.join(100, false)];
        let mut next = pin!(reads.turn());
        assert!(poll!(&mut next).is_pending());
        drop(rounds);
        assert!(poll!(next).is_ready());
        let _stalled = [reads.join(100, false), reads.join(100, false)];
        reads.turn().await;
        assert_eq!(began.elapsed(), READ_HOLD_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn few_writes_to_several_shards_are_grouped_while_many_clients_read() {
        let (reads, commits) = (Grouping::of_reads(), Grouping::of_commits());
        drop([reads.join(100, false), reads.join(100, false)]);
        reads.turn().await;
        let _first = commits.join(1, reads.is_busy());
        assert!(!commits.is_closed(), "one shard has nothing to wait for");
        let _second = commits.join(1, reads.is_busy());
        assert!(commits.is_closed());
        tokio::time::sleep(BUSY_FOR).await;
        assert!(!reads.is_busy());
    }
}
