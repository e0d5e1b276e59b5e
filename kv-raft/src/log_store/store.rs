//! openraft's log storage interface for one replica.
//!
//! An append returns once its entries are readable from memory, and reports durability through a callback. Other
//! changes that must be durable wait for the fsync. Reads use the cache, or the disk on a blocking thread.
//!
//! Invariants: each change is applied in memory and queued under one lock, so it reaches the disk in openraft's call
//! order.
//!
//! Not here: batching (`queue`, `writer`); the files (`disk`, `record`).

use std::collections::VecDeque;
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::stream::{self, Stream};
use kv_proto::ids::ShardId;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};

use super::engine::{LogEngine, LogWait, Shared};
use super::error::LogError;
use super::queue::{Action, Change};
use super::read::{self, EntryRun};
use super::shard::{Plan, ShardLog, State};
use crate::codec;
use crate::failpoint;
use crate::types::{Entry, LogId, ShardRaft, Vote};

/// The maximum size of one read for replication, and so of one append request: a quarter of the message limit. A read
/// returns at least one entry.
pub const READ_BYTES_MAX: usize = kv_proto::limits::MESSAGE_BYTES_MAX / 4;

/// A replica's log. Clones are handles of the same log; only one of them may write.
#[derive(Clone)]
pub struct LogStore {
    engine: LogEngine,
    log: Arc<ShardLog>,
    /// The saved commit index, if this handle hides it.
    hidden_commit: Option<LogId>,
}

/// Reads a replica's log concurrently with its writer.
#[derive(Clone)]
pub struct LogReader(LogStore);

impl LogStore {
    pub(super) fn new(engine: LogEngine, log: Arc<ShardLog>) -> Self {
        Self { engine, log, hidden_commit: None }
    }

    /// Returns a handle that reports no commit index, so that openraft replays nothing. It never lowers the saved one.
    pub(crate) fn without_commit_index(&self) -> Self {
        let hidden_commit = self.log.lock().committed;
        Self { hidden_commit, ..self.clone() }
    }

    /// Returns the log's shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.log.shard
    }

    /// Returns a handle for waiting until the log is durable.
    pub fn log_wait(&self) -> Result<LogWait, LogError> {
        self.engine.log_wait(self.log.shard)
    }

    /// The last entry's log id and the last purged one, from memory.
    #[must_use]
    pub fn bounds(&self) -> LogState<ShardRaft> {
        let state = self.log.lock();
        LogState { last_purged_log_id: state.purged, last_log_id: state.last }
    }

    /// The durable vote, from memory.
    #[must_use]
    pub fn vote(&self) -> Option<Vote> {
        self.log.lock().vote
    }

    /// Returns the last vote that this process saved, and the time since it became durable, which is zero until then.
    pub(crate) fn recent_vote(&self) -> Option<(Vote, Duration)> {
        let state = self.log.lock();
        let pending = state.pending_vote.map(|vote| (vote, Duration::ZERO));
        pending.or_else(|| state.vote.zip(state.voted_at.map(|at| at.elapsed())))
    }

    fn shared(&self) -> &Arc<Shared> {
        self.engine.shared()
    }

    /// Reserves `bytes` of queue space, then changes the log and queues the write under one lock. `make` returns `None`
    /// for no change.
    async fn change(
        &self,
        bytes: usize,
        make: impl FnOnce(&mut State) -> Result<Option<Action>, LogError>,
    ) -> Result<(), LogError> {
        let shared = self.shared();
        shared.check()?;
        let space = shared.queue.reserve(bytes).await?;
        let _due = {
            let mut state = self.log.lock_live()?;
            let Some(action) = make(&mut state)? else { return Ok(()) };
            shared.queue.push(Change::new(&self.log, action, space.take()))?
        };
        Ok(())
    }

    async fn append_entries(&self, entries: Vec<Entry>, callback: IOFlushed<ShardRaft>) -> Result<(), LogError> {
        let shared = self.shared();
        #[cfg(test)]
        shared.fault.before_append();
        #[cfg(feature = "sim")]
        crate::simulated::saw_memberships(self.log.shard, &entries);
        let bytes = entries.iter().map(codec::entry_bytes).sum();
        let append = |state: &mut State| {
            shared.cached.add(state.append(self.log.shard, &entries)?);
            let generation = state.generation();
            Ok(Some(Action::Append { entries, generation, callback }))
        };
        self.change(bytes, append).await
    }

    async fn truncate(&self, after: Option<LogId>) -> Result<(), LogError> {
        let truncate = |state: &mut State| {
            let Some((start, freed)) = state.truncate_after(after) else { return Ok(None) };
            self.shared().cached.remove(freed);
            self.log.lower_durable_end(start);
            Ok(Some(Action::Truncate { start, tail: state.last, generation: state.generation() }))
        };
        self.change(0, truncate).await
    }

    async fn purge_upto(&self, upto: LogId) -> Result<(), LogError> {
        let purge = |state: &mut State| {
            let Some(freed) = state.purge(upto) else { return Ok(None) };
            self.shared().cached.remove(freed);
            Ok(Some(Action::Purge { upto, generation: state.generation() }))
        };
        self.change(0, purge).await
    }

    async fn persist_vote(&self, vote: Vote) -> Result<(), LogError> {
        let shared = self.shared();
        let saved = shared.answered(&self.log, |done, space| {
            let mut state = self.log.lock_live()?;
            state.pending_vote = Some(vote);
            shared.queue.push(Change::new(&self.log, Action::SaveVote { vote, done }, space.take()))
        });
        saved.await?;
        failpoint!("log.voted");
        // Expose the vote only once it is durable, so that no message is sent in a term that a crash could undo.
        let mut state = self.log.lock_live()?;
        state.vote = Some(vote);
        state.voted_at = Some(Instant::now());
        state.pending_vote = None;
        Ok(())
    }

    async fn note_committed(&self, committed: Option<LogId>) -> Result<(), LogError> {
        let note = |state: &mut State| {
            #[cfg(feature = "sim")]
            committed
                .into_iter()
                .for_each(|id| crate::simulated::saw(self.log.shard, crate::simulated::Event::Committed(id)));
            state.committed = committed;
            Ok(Some(Action::SaveCommitted(committed)))
        };
        self.change(0, note).await
    }

    /// Reads the existing entries of a half-open range, up to `bytes` but at least one.
    async fn read(&self, start: u64, end: u64, bytes: usize) -> Result<Vec<Entry>, LogError> {
        loop {
            let plan = self.log.lock_live()?.plan(start, end, bytes);
            if plan.disk.is_empty() {
                return Ok(plan.cached);
            }
            let entries = self.read_disk(plan.disk.clone(), bytes).await;
            // After a concurrent truncation or purge, the result may mix old and new entries.
            if !self.log.lock_live()?.confirms(&plan) {
                continue;
            }
            return joined(self.log.shard, entries?, plan);
        }
    }

    async fn read_disk(&self, indexes: Range<u64>, bytes: usize) -> Result<Vec<Entry>, LogError> {
        let shard = self.log.shard;
        let stretches = self.shared().files.stretches(shard, &self.log.points, &indexes, bytes as u64)?;
        self.shared().metrics.disk_reads.inc();
        let read = crate::blocking::spawn_blocking(move || scan(shard, &stretches, &indexes, bytes)).await;
        read.unwrap_or_else(|error| Err(read_error(shard, &error)))
    }
}

fn read_error(shard: ShardId, reason: &dyn std::fmt::Display) -> LogError {
    LogError::Read { shard, reason: reason.to_string() }
}

/// Reads consecutive entries from disk. Fails if there is none.
fn scan(shard: ShardId, stretches: &[EntryRun], indexes: &Range<u64>, bytes: usize) -> Result<Vec<Entry>, LogError> {
    let entries = read::entries(stretches, indexes, bytes)?;
    if entries.is_empty() {
        Err(read_error(shard, &format!("entry {} is missing", indexes.start)))
    } else {
        Ok(entries)
    }
}

/// Appends the cached entries to those from disk, if the disk part is complete.
fn joined(shard: ShardId, mut entries: Vec<Entry>, plan: Plan) -> Result<Vec<Entry>, LogError> {
    let Range { start, end } = plan.disk;
    let complete = entries.len() as u64 == end - start;
    match (complete, plan.cached.is_empty()) {
        (true, _) => entries.extend(plan.cached),
        (false, true) => {}
        (false, false) => return Err(read_error(shard, &format!("entries {start} to {end} are incomplete"))),
    }
    Ok(entries)
}

/// Converts range bounds to a half-open range.
fn half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1),
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    (start, end)
}

impl RaftLogReader<ShardRaft> for LogReader {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (start, end) = half_open(&range);
        Ok(self.0.read(start, end, usize::MAX).await?)
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.0.log.lock_live()?.vote)
    }

    /// Returns no entries if `start` was purged, because later ones would leave a gap in the follower's log.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        let entries = self.0.read(start, end, READ_BYTES_MAX).await?;
        let is_next = entries.first().is_some_and(|first| first.log_id.index == start);
        Ok(if is_next { entries } else { Vec::new() })
    }

    /// Reads in chunks, so that replaying a long log never holds all of it in memory.
    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (start, end) = half_open(&range);
        let begin = (self.0.clone(), start, VecDeque::new());
        Box::pin(stream::try_unfold(begin, move |(log, next, mut chunk)| async move {
            if chunk.is_empty() && next < end {
                chunk = VecDeque::from(log.read(next, end, READ_BYTES_MAX).await?);
            }
            let entry: Option<Entry> = chunk.pop_front();
            Ok(entry.map(|entry| (entry.clone(), (log, entry.log_id.index + 1, chunk))))
        }))
    }
}

impl RaftLogStorage<ShardRaft> for LogStore {
    type LogReader = LogReader;

    async fn get_log_state(&mut self) -> Result<LogState<ShardRaft>, io::Error> {
        Ok(self.bounds())
    }

    async fn get_log_reader(&mut self) -> LogReader {
        LogReader(self.clone())
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        Ok(self.persist_vote(*vote).await?)
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        Ok(self.note_committed(committed.max(self.hidden_commit)).await?)
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.log.lock_live()?.committed.filter(|_| self.hidden_commit.is_none()))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<ShardRaft>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        Ok(self.append_entries(entries, callback).await?)
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        Ok(self.truncate(last_log_id).await?)
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), io::Error> {
        Ok(self.purge_upto(log_id).await?)
    }
}
