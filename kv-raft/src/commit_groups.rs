//! Group commit across shards: a busy node proposes the entries of all its shards together, so that they share one
//! log sync and one message per peer.
//!
//! Entries join the current group without waiting. The group closes once several shards have many commands in flight.
//! Later entries then wait until it has finished and its clients have had time to write again, and start the next
//! group together.
//!
//! Invariants: nothing waits while one shard or few clients write; a group stays closed for at most [`HOLD_MAX`], and
//! for at most twice as long as its fastest entry plus [`RETURN_TIMEOUT`], so a slow shard cannot set the pace.
//!
//! Not here: batching the commands of one shard (`replica::proposals`, `replica::batching_delay`).

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

/// A group closes when it has at least this many entries and commands in flight.
const ENTRIES_MIN: usize = 2;
const COMMANDS_MIN: usize = 16;

/// The longest time for which a group stays closed. tokio's timers add up to a millisecond.
const HOLD_MAX: Duration = Duration::from_millis(20);

/// How long the next group waits for the clients of a finished one.
const RETURN_TIMEOUT: Duration = Duration::from_millis(3);

/// The commit groups of one node.
#[derive(Default)]
pub(crate) struct CommitGroups {
    group: Mutex<Group>,
    /// Signals that the group may be due earlier.
    changed: Notify,
    /// Signals the start of the next group.
    started: Notify,
}

#[derive(Default)]
struct Group {
    number: u64,
    /// The entries and commands in flight.
    entries: usize,
    commands: usize,
    /// When the next group starts at the latest. `None` while this one is open.
    closed_until: Option<Instant>,
    /// The commands that have finished since the group closed.
    answered: usize,
    /// The commands that were queued since the first of those finished.
    returned: usize,
    /// Whether a task is waiting to start the next group.
    has_starter: bool,
}

impl Group {
    /// Returns whether nearly all commands have finished, and three quarters of their clients have written again.
    fn is_complete(&self) -> bool {
        self.commands <= self.answered / 8 && self.returned >= self.answered - self.answered / 4
    }

    fn held_until(&self) -> Option<Instant> {
        self.closed_until.filter(|until| !self.is_complete() && Instant::now() < *until)
    }
}

/// An entry in flight. Dropping it reports that the entry has finished.
pub(crate) struct GroupEntry<'a> {
    groups: &'a CommitGroups,
    number: u64,
    commands: usize,
    began: Instant,
}

/// Starts the next group when it is dropped, so that a cancelled task cannot strand the others.
struct Starter<'a>(&'a CommitGroups);

impl CommitGroups {
    /// Waits until a shard may propose its next entry.
    pub(crate) async fn turn(&self) {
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
        loop {
            let Some(until) = self.group.lock().held_until() else { return };
            let _ = timeout_at(until, self.changed.notified()).await;
        }
    }

    /// Adds an entry to the current group.
    pub(crate) fn join(&self, commands: usize) -> GroupEntry<'_> {
        let mut group = self.group.lock();
        group.entries += 1;
        group.commands += commands;
        if group.entries >= ENTRIES_MIN && group.commands >= COMMANDS_MIN {
            group.closed_until.get_or_insert_with(|| Instant::now() + HOLD_MAX);
        }
        GroupEntry { groups: self, number: group.number, commands, began: Instant::now() }
    }

    /// Records that a command was queued on any shard.
    pub(crate) fn command_queued(&self) {
        let mut group = self.group.lock();
        if group.answered > 0 && !group.is_complete() {
            group.returned += 1;
            if group.is_complete() {
                self.changed.notify_one();
            }
        }
    }

    /// Returns whether the current group closed recently, which means that the node is busy with several shards.
    pub(crate) fn is_closed(&self) -> bool {
        self.group.lock().closed_until.is_some_and(|until| Instant::now() < until + HOLD_MAX)
    }
}

impl Drop for GroupEntry<'_> {
    fn drop(&mut self) {
        let mut group = self.groups.group.lock();
        if group.number != self.number {
            return;
        }
        group.entries -= 1;
        group.commands -= self.commands;
        let Some(until) = group.closed_until else { return };
        group.answered += self.commands;
        let now = Instant::now();
        let for_others = if group.entries == 0 { Duration::ZERO } else { now - self.began };
        let due = now + for_others + RETURN_TIMEOUT;
        group.closed_until = Some(until.min(due));
        if due < until || group.is_complete() {
            self.groups.changed.notify_one();
        }
    }
}

impl Drop for Starter<'_> {
    fn drop(&mut self) {
        let mut group = self.0.group.lock();
        *group = Group { number: group.number + 1, ..Group::default() };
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
        let groups = CommitGroups::default();
        for sizes in [&[4096][..], &[1; COMMANDS_MIN - 1]] {
            let _entries: Vec<_> = sizes.iter().map(|commands| groups.join(*commands)).collect();
            assert!(groups.turn().now_or_never().is_some());
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_shards_start_together_once_most_clients_have_returned() {
        let groups = CommitGroups::default();
        let entries = [groups.join(100), groups.join(100)];
        let (mut first, mut second) = (pin!(groups.turn()), pin!(groups.turn()));
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        drop(entries);
        (0..149).for_each(|_| groups.command_queued());
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        groups.command_queued();
        assert!(poll!(first).is_ready() && poll!(second).is_ready());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_shards_delay_only_one_group() {
        let (groups, began) = (CommitGroups::default(), Instant::now());
        let stalled = [groups.join(100), groups.join(100)];
        groups.turn().await;
        assert_eq!(began.elapsed(), HOLD_MAX);
        drop([groups.join(100), groups.join(100)]);
        groups.turn().await;
        assert_eq!(began.elapsed(), HOLD_MAX + RETURN_TIMEOUT);
        drop(stalled);
        assert!(!groups.is_closed());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_shard_does_not_set_the_pace() {
        let groups = CommitGroups::default();
        let commit = Duration::from_millis(1);
        for (slow_commands, wait) in [(1, Duration::ZERO), (100, commit + RETURN_TIMEOUT)] {
            let (_slow, fast) = (groups.join(slow_commands), groups.join(100));
            tokio::time::sleep(commit).await;
            drop(fast);
            (0..100).for_each(|_| groups.command_queued());
            let began = Instant::now();
            groups.turn().await;
            assert_eq!(began.elapsed(), wait);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_starter_releases_the_others() {
        let groups = CommitGroups::default();
        let _entries = [groups.join(100), groups.join(100)];
        let (mut first, mut second) = (groups.turn().boxed(), groups.turn().boxed());
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        drop(first);
        assert!(poll!(second).is_ready());
    }
}
