//! The in-memory state of one shard's Raft log: the vote, the log bounds and a cache of recent entries.
//!
//! Memory is ahead of the disk. Each call updates it and queues the write under the same lock, which keeps a shard's
//! changes in order. Entries are evicted oldest first, and only once they are durable.
//!
//! Invariants:
//! - The cache is a contiguous suffix of the log: `cache_start + cache.len() == next index`.
//! - `durable_end` never covers an entry whose write is pending. A truncation lowers it and starts a new generation,
//!   and writes of earlier generations no longer raise it.
//!
//! Not here: ordering and performing writes (`queue`, `writer`).

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use kv_proto::ids::{ReplicaId, ShardId};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::entry_index::EntryIndex;
use super::error::LogError;
use super::record::Pointers;
use super::shard_index::ShardIndex;
use crate::codec;
use crate::types::{Entry, LogId, Vote};

/// The memory that an entry uses besides its encoded bytes.
const ENTRY_OVERHEAD_BYTES: usize = 96;

/// The distance between size marks.
const MARK_BYTES: u64 = 256 << 10;

/// Estimates a log's size from cumulative marks. After a truncation or purge, it is off by at most one interval.
#[derive(Debug, Default)]
struct Marks {
    /// The bytes ever appended, less those truncated.
    total: u64,
    /// The bytes purged.
    purged: u64,
    /// Log indexes with the cumulative size at each, in ascending order.
    marks: VecDeque<(u64, u64)>,
}

impl Marks {
    fn marked(&self) -> u64 {
        self.marks.back().map_or(self.purged, |mark| mark.1)
    }

    fn add(&mut self, index: u64, bytes: u64) {
        self.total += bytes;
        if self.total - self.marked() >= MARK_BYTES {
            self.marks.push_back((index, self.total));
        }
    }

    fn truncate(&mut self, start: u64) {
        let before = self.marks.len();
        while self.marks.back().is_some_and(|mark| mark.0 >= start) {
            self.marks.pop_back();
        }
        if self.marks.len() < before {
            self.total = self.marked();
        }
    }

    fn purge(&mut self, upto: u64) {
        while let Some(mark) = self.marks.front().filter(|mark| mark.0 <= upto) {
            self.purged = mark.1;
            self.marks.pop_front();
        }
    }

    fn excess(&self, budget: u64) -> Option<u64> {
        if self.total - self.purged <= budget {
            return None;
        }
        let first = self.marks.partition_point(|mark| self.total - mark.1 > budget);
        self.marks.get(first).or(self.marks.back()).map(|mark| mark.0)
    }

    fn after(&self, index: u64) -> u64 {
        let through = self.marks.partition_point(|mark| mark.0 <= index);
        let before = through.checked_sub(1).and_then(|last| self.marks.get(last));
        self.total - before.map_or(self.purged, |mark| mark.1)
    }
}

/// One shard's log in memory.
#[derive(Debug)]
pub(super) struct ShardLog {
    /// The shard.
    pub(super) shard: ShardId,
    state: Mutex<State>,
    /// The locations of the entries on disk.
    pub(super) points: Arc<Mutex<EntryIndex>>,
    /// The log is durable below this index.
    durable_end: AtomicU64,
    /// No handle may write any more.
    destroyed: AtomicBool,
    changed: Notify,
}

/// The metadata and cached entries of a shard's log.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) owner: Option<ReplicaId>,
    pub(super) vote: Option<Vote>,
    /// When the vote became durable, if this process saved it.
    pub(super) voted_at: Option<Instant>,
    /// The vote that is being saved.
    pub(super) pending_vote: Option<Vote>,
    pub(super) committed: Option<LogId>,
    pub(super) purged: Option<LogId>,
    /// The last entry's log id, or the purged one.
    pub(super) last: Option<LogId>,
    /// Index of the first entry, if there is one.
    pub(super) first: u64,
    generation: u64,
    cache: VecDeque<Entry>,
    cache_start: u64,
    size: Marks,
}

/// The division of a read between the disk and the cache.
#[derive(Debug)]
pub(super) struct Plan {
    /// The indexes to read from disk first; may be empty.
    pub(super) disk: Range<u64>,
    /// The cached entries that follow the disk range.
    pub(super) cached: Vec<Entry>,
    generation: u64,
    first: u64,
}

/// Returns an entry's size for the memory budget.
pub(super) fn cost(entry: &Entry) -> usize {
    codec::entry_bytes(entry) + ENTRY_OVERHEAD_BYTES
}

impl State {
    /// Creates the state of a recovered log.
    pub(super) fn found(kept: &ShardIndex) -> Self {
        let Pointers { owner, vote, committed, purged, last } = kept.pointers;
        let mut state = Self { owner, vote, committed, purged, last, first: kept.first(), ..Self::default() };
        let points = kept.points.lock();
        let ends = points.iter().skip(1).map(|next| next.index).chain([kept.next()]);
        points.iter().zip(ends).for_each(|(point, end)| state.size.add(end.saturating_sub(1), point.bytes));
        state
    }

    /// Index the next entry must have.
    pub(super) fn next(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    /// Returns the number of truncations. A completed write of an earlier generation does not advance the durable end.
    pub(super) fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the index through which the log must be purged to fit in about `budget` bytes, or `None` if it fits.
    pub(super) fn excess(&self, budget: u64) -> Option<u64> {
        self.size.excess(budget)
    }

    /// Returns the approximate size of the entries after `index`.
    pub(super) fn bytes_after(&self, index: u64) -> u64 {
        self.size.after(index)
    }

    /// Adds entries; returns the bytes they take.
    pub(super) fn append(&mut self, shard: ShardId, entries: &[Entry]) -> Result<usize, LogError> {
        let mut next = self.next();
        let Some(first) = entries.first() else { return Ok(0) };
        if self.last.is_none() {
            // openraft starts an empty log at 0 or after the purged index, and its test suite at 1. Replay supports
            // only the former.
            (next, self.first, self.cache_start) = (first.log_id.index, first.log_id.index, first.log_id.index);
        }
        for (entry, expected) in entries.iter().zip(next..) {
            if entry.log_id.index != expected {
                return Err(LogError::Hole { shard, index: entry.log_id.index, next: expected });
            }
        }
        entries.iter().for_each(|entry| self.size.add(entry.log_id.index, codec::entry_bytes(entry) as u64));
        self.cache.extend(entries.iter().cloned());
        self.last = entries.last().map(|entry| entry.log_id);
        Ok(entries.iter().map(cost).sum())
    }

    /// Drops the entries after a log id; returns the first index dropped and the bytes freed.
    pub(super) fn truncate_after(&mut self, after: Option<LogId>) -> Option<(u64, usize)> {
        let start = after.map_or(self.first, |after| (after.index + 1).max(self.first));
        let end = self.next();
        if start >= end {
            return None;
        }
        let keep = usize::try_from(start.saturating_sub(self.cache_start)).unwrap_or(usize::MAX).min(self.cache.len());
        let freed = self.cache.drain(keep..).map(|entry| cost(&entry)).sum();
        self.cache_start = self.cache_start.min(start);
        self.size.truncate(start);
        // If entries remain, `after` is the last of them. Otherwise the last log id is the purged one.
        self.last = if start == self.first { self.purged } else { after };
        self.generation += 1;
        Some((start, freed))
    }

    /// Drops the entries up to a log id; returns the bytes freed, or None if they are gone already.
    pub(super) fn purge(&mut self, upto: LogId) -> Option<usize> {
        if self.purged.is_some_and(|purged| purged.index >= upto.index) {
            return None;
        }
        let start = upto.index + 1;
        let drop = usize::try_from(start.saturating_sub(self.cache_start)).unwrap_or(usize::MAX).min(self.cache.len());
        let freed = self.cache.drain(..drop).map(|entry| cost(&entry)).sum();
        self.cache_start = self.cache_start.max(start);
        self.size.purge(upto.index);
        if self.next() <= start {
            self.last = Some(upto);
        }
        (self.purged, self.first) = (Some(upto), start.max(self.first));
        Some(freed)
    }

    /// Plans a read of a half-open range, limited to `bytes` but with at least one entry if there is any.
    pub(super) fn plan(&self, start: u64, end: u64, bytes: usize) -> Plan {
        let start = start.max(self.first);
        let end = end.min(self.next());
        let disk_end = self.cache_start.min(end).max(start);
        let mut cached = Vec::new();
        // A size-limited read that starts on disk leaves the cached part to the caller's next read.
        if start == disk_end || bytes == usize::MAX {
            let skip = usize::try_from(disk_end.saturating_sub(self.cache_start)).unwrap_or(usize::MAX);
            let take = usize::try_from(end.saturating_sub(disk_end)).unwrap_or(usize::MAX);
            let mut taken = 0_usize;
            for entry in self.cache.iter().skip(skip).take(take) {
                taken = taken.saturating_add(codec::entry_bytes(entry));
                if taken > bytes && !cached.is_empty() {
                    break;
                }
                cached.push(entry.clone());
            }
        }
        Plan { disk: start..disk_end, cached, generation: self.generation, first: self.first }
    }

    /// Returns whether the log has not been truncated or purged since `plan` was made.
    pub(super) fn confirms(&self, plan: &Plan) -> bool {
        self.generation == plan.generation && self.first == plan.first
    }
}

impl ShardLog {
    /// A log as it was found on disk, or an empty one.
    pub(super) fn new(shard: ShardId, mut state: State, points: Arc<Mutex<EntryIndex>>) -> Self {
        state.cache_start = state.next();
        let durable_end = AtomicU64::new(state.next());
        let destroyed = AtomicBool::new(false);
        let changed = Notify::new();
        Self { shard, state: Mutex::new(state), points, durable_end, destroyed, changed }
    }

    /// Reports the recovered log to the simulation.
    #[cfg(feature = "sim")]
    pub(super) fn report(&self) {
        let state = self.state.lock();
        let State { owner: replica, vote, purged, last, .. } = *state;
        crate::simulated::saw(self.shard, crate::simulated::Event::Found { replica, vote, purged, last });
    }

    /// Locks the state. Queue the write for a change before dropping the guard.
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Locks the state, or fails if the log was destroyed.
    pub(super) fn lock_live(&self) -> Result<MutexGuard<'_, State>, LogError> {
        let state = self.state.lock();
        if self.destroyed.load(Ordering::Acquire) { Err(LogError::NoLog(self.shard)) } else { Ok(state) }
    }

    /// Index below which the log is durable.
    pub(super) fn durable_end(&self) -> u64 {
        self.durable_end.load(Ordering::Acquire)
    }

    /// Lowers the durable end after a truncation. The state must be locked.
    pub(super) fn lower_durable_end(&self, end: u64) {
        self.durable_end.fetch_min(end, Ordering::AcqRel);
    }

    /// Records that a write of `generation` made the log durable below `end`.
    pub(super) fn completed(&self, generation: u64, end: u64) {
        let state = self.state.lock();
        if state.generation == generation {
            self.durable_end.fetch_max(end, Ordering::AcqRel);
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Drops durable entries through an index from memory; returns the bytes freed.
    pub(super) fn evict(&self, through: u64) -> usize {
        let mut state = self.state.lock();
        let end = self.durable_end().min(through.saturating_add(1));
        let mut freed = 0;
        while state.cache_start < end {
            let Some(entry) = state.cache.pop_front() else { break };
            freed += cost(&entry);
            state.cache_start += 1;
        }
        freed
    }

    /// Refuses all handles from now on and forgets the entries; returns the bytes freed.
    pub(super) fn destroy(&self) -> usize {
        let mut state = self.state.lock();
        self.destroyed.store(true, Ordering::Release);
        let freed = state.cache.iter().map(cost).sum();
        *state = State { generation: state.generation + 1, ..State::default() };
        self.durable_end.store(0, Ordering::Release);
        freed
    }

    /// Whether [`ShardLog::destroy`] was called.
    pub(super) fn is_destroyed(&self) -> bool {
        self.destroyed.load(Ordering::Acquire)
    }

    /// Wakes the tasks that wait for durability, after a state change or a failure.
    pub(super) fn wake(&self) {
        self.changed.notify_waiters();
    }

    /// Completes at the next [`ShardLog::wake`] or completion after the future was first polled or enabled.
    pub(super) fn changed(&self) -> tokio::sync::futures::Notified<'_> {
        self.changed.notified()
    }
}
