//! Hooks for the deterministic simulation (the feature `sim`). Nodes report events to one [`World`], which supplies disk
//! delays, stalls, compaction backlogs, clock offsets and lower limits.
//!
//! Invariants: an event is reported immediately, on the thread that caused it; the hooks do not change a node's logic.
//!
//! Not here: the simulator (tests/sim). Normal builds do not compile this module.

use std::sync::OnceLock;
use std::time::Duration;

use kv_proto::ids::{ReplicaId, ShardId};
use kv_proto::key_range::KeyRange;

use crate::admin_command::AdminCommand;
use crate::command::Replies;
use crate::limits::{self, Limit};
use crate::types::{Entry, LogId, Membership, SnapshotMeta, Vote};

/// An event on a simulated node.
#[derive(Debug)]
pub enum Event<'a> {
    /// The log of a shard was found on disk when the engine was opened.
    Found {
        /// The replica that owns the log.
        replica: Option<ReplicaId>,
        /// The vote.
        vote: Option<Vote>,
        /// The last purged entry.
        purged: Option<LogId>,
        /// The last entry, or the purged one.
        last: Option<LogId>,
    },
    /// A log change is durable but not yet acknowledged.
    Written {
        /// The replica that owns the log.
        replica: Option<ReplicaId>,
        /// The change.
        write: Write<'a>,
    },
    /// Consensus knows that everything through an entry is committed.
    Committed(LogId),
    /// A replica loaded its state, and resumes applying after `applied`.
    Loaded {
        /// The replica.
        replica: ReplicaId,
        /// The last entry its data holds.
        applied: Option<LogId>,
        /// Its key range.
        range: &'a KeyRange,
    },
    /// A membership entry was appended. It is in effect from now on, before it is on any disk.
    Configured(LogId, &'a Membership),
    /// A split created this replica of the shard, with this membership.
    Born(ReplicaId, &'a Membership),
    /// An entry that may change the shard's key range was applied. [`Event::Applied`] follows.
    Reshaped {
        /// The entry.
        entry: LogId,
        /// Its command.
        admin: &'a AdminCommand,
        /// The range before the entry.
        before: &'a KeyRange,
        /// The range after the entry.
        after: &'a KeyRange,
    },
    /// An entry was applied.
    Applied {
        /// The entry.
        entry: &'a Entry,
        /// The replies to its commands.
        replies: &'a Replies,
    },
    /// A snapshot replaced the state.
    Installed(&'a SnapshotMeta),
    /// A replica became leader.
    Leads {
        /// The leader's term.
        term: u64,
    },
    /// A linearizable read was served.
    Served {
        /// The result of [`World::read_begins`] at the start of the read.
        floor: u64,
        /// The applied index that the read saw.
        applied: u64,
    },
}

/// A change of a log.
#[derive(Debug)]
pub enum Write<'a> {
    /// Entries were added.
    Entries(&'a [Entry]),
    /// The entries from this index on are gone.
    Truncated(u64),
    /// The entries through this one are gone.
    Purged(&'a LogId),
    /// The vote was saved.
    Vote(&'a Vote),
    /// The log was deleted.
    Destroyed,
}

/// A point at which the simulation injects disk latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disk {
    /// Work that would run on a blocking thread.
    Work,
    /// Before the log writer writes. A crash here loses the queued changes.
    BeforeWrite,
    /// Before the log writer acknowledges. The changes survive a crash here, unacknowledged.
    BeforeAnswer,
}

/// The simulation.
pub trait World: Send + Sync {
    /// Reports an event of a shard on the current node.
    fn saw(&self, shard: ShardId, event: Event<'_>);
    /// Reports that the current node has started. `forget` breaks the reference cycles of its replicas, to free the
    /// memory that a real process frees by exiting.
    fn began(&self, forget: Box<dyn FnOnce() + Send>);
    /// Returns the minimum index that a linearizable read starting now must see.
    fn read_begins(&self, shard: ShardId) -> u64;
    /// Returns the disk latency of the current node at `step`.
    fn delay(&self, step: Disk) -> Duration;
    /// Returns how long the current task stalls at a [`stall_point!`](crate::stall_point).
    fn stall(&self, point: &'static str, shard: Option<ShardId>) -> Option<Duration>;
    /// Returns how far the current node's wall clock is ahead, in milliseconds.
    fn clock_offset_ms(&self) -> i64;
    /// Returns by how much the current node's periodic timers are shifted, as those of separate processes are.
    fn tick_phase(&self) -> Duration;
    /// Returns how many files wait for compaction on the current node.
    fn level0_files(&self) -> u64;
    /// Returns whether logs are purged even if that frees only a few entries.
    fn purges_eagerly(&self) -> bool;
    /// Returns the value of a limit in this run, given its real value. All nodes get the same.
    fn limit(&self, limit: Limit, real: u64) -> u64;
    /// Reports that a node took a code path that a campaign must cover.
    fn count(&self, path: &'static str);
}

static WORLD: OnceLock<Box<dyn World>> = OnceLock::new();

/// Installs the simulation. Until then, events are discarded and there are no delays.
pub fn begin(world: Box<dyn World>) {
    assert!(WORLD.set(world).is_ok(), "a process simulates once");
    limits::SIMULATED.get_or_init(|| |limit, real| WORLD.get().map_or(real, |world| world.limit(limit, real)));
}

pub(crate) fn saw(shard: ShardId, event: Event<'_>) {
    if let Some(world) = WORLD.get() {
        world.saw(shard, event);
    }
}

pub(crate) fn began(forget: impl FnOnce() + Send + 'static) {
    if let Some(world) = WORLD.get() {
        world.began(Box::new(forget));
    }
}

pub(crate) fn read_begins(shard: ShardId) -> u64 {
    WORLD.get().map_or(0, |world| world.read_begins(shard))
}

pub(crate) async fn disk(step: Disk) {
    if let Some(world) = WORLD.get() {
        tokio::time::sleep(world.delay(step)).await;
    }
}

/// A point in async code at which the simulation may stall the task. The simulation has one thread, so a failpoint in
/// synchronous code gets a stall point of the same name at the enclosing await.
#[macro_export]
macro_rules! stall_point {
    ($name:literal) => {
        $crate::simulated::stall($name, None).await
    };
    ($name:literal, $shard:expr) => {
        $crate::simulated::stall($name, Some($shard)).await
    };
}

/// Waits for as long as the simulation stalls this point. Called by [`stall_point!`](crate::stall_point).
pub async fn stall(point: &'static str, shard: Option<ShardId>) {
    if let Some(duration) = WORLD.get().and_then(|world| world.stall(point, shard)) {
        tokio::time::sleep(duration).await;
    }
}

pub(crate) fn saw_memberships(shard: ShardId, entries: &[Entry]) {
    for entry in entries {
        if let openraft::EntryPayload::Membership(membership) = &entry.payload {
            saw(shard, Event::Configured(entry.log_id, membership));
        }
    }
}

pub(crate) fn clock_offset_ms() -> i64 {
    WORLD.get().map_or(0, |world| world.clock_offset_ms())
}

pub(crate) fn level0_files() -> Option<u64> {
    WORLD.get().map(|world| world.level0_files())
}

pub(crate) fn purges_eagerly() -> bool {
    WORLD.get().is_some_and(|world| world.purges_eagerly())
}

pub(crate) fn count(path: &'static str) {
    if let Some(world) = WORLD.get() {
        world.count(path);
    }
}

pub(crate) fn tick_phase() -> Duration {
    WORLD.get().map_or(Duration::ZERO, |world| world.tick_phase())
}
