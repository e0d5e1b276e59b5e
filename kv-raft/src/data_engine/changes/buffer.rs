//! The change buffer: while a replica has watchers, it keeps its recent changes in memory, in log order.
//!
//! Each command has a position, a timestamp that is unique and increasing within the shard. A watcher that has all
//! changes up to a position can resume from it on any replica, even after its keys have moved to another shard: a split
//! child inherits the buffer, and a merge target receives the changes of its new keys (`merged`).
//!
//! Invariants: a replica without recent watchers buffers nothing; the buffer has no gaps up to the last command; the
//! changes of a command are returned together, with each key once.
//!
//! Not here: watchers and their key ranges (kv-node, `watch`); older changes (`catch_up`).

mod merged;
mod subscription;

use std::collections::{HashSet, VecDeque};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use foldhash::quality::RandomState;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;

pub(crate) use self::merged::MergedChanges;
use self::merged::MergedRange;
pub use self::subscription::ChangeSubscription;
use crate::command::Versioned;
use crate::data_engine::etcd::events::RevisionChanges;
use crate::data_engine::keys::ID_BYTES;
use crate::data_engine::replica_state::Progress;
use crate::data_engine::rows;
use crate::data_engine::write_buffer::LatestRow;
use crate::limits::Limit;

/// How long changes stay buffered, memory permitting. It lets a watcher resume after a disconnect, also on another
/// node.
const LINGER: Duration = Duration::from_secs(60);

/// The memory that a change uses besides its key and value, in bytes.
const CHANGE_OVERHEAD: usize = 96;

/// The budget for staged transactions, as a multiple of that for other changes. A staged transaction commits faster
/// than a watcher can read, so it must fit as a whole: by default, this is twice the largest Redis value. Other chunks
/// that overflow the ordinary budget use it too.
const STAGED_BUDGET_FACTOR: usize = 8;

/// A change to one key.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The command's position in the change stream.
    pub position: Timestamp,
    /// The encoded key.
    pub key: Bytes,
    /// The new version, or `None` if the key was deleted or has expired.
    pub version: Option<Versioned>,
    /// The commit timestamp. It is before the position if the command resolved a cross-shard transaction.
    pub commit: Timestamp,
}

impl Change {
    /// Returns the size of the key and the value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.version.as_ref().map_or(0, |version| version.value.len())
    }
}

/// A page of changes after a position.
#[derive(Debug)]
pub struct Changes {
    /// The changes in log order.
    pub changes: Vec<Change>,
    /// The position up to which the page is complete.
    pub reached: Timestamp,
    /// The replica's key range at that position. Changes to other keys may be incomplete.
    pub range: KeyRange,
}

/// The reason why the changes after a position are unavailable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Gap {
    /// Only changes after this position are buffered.
    #[error("changes are available only after {0}")]
    Since(Timestamp),
    /// The replica was destroyed.
    #[error("the replica was removed")]
    Ended,
}

/// The memory budget that all change buffers of a node share.
#[derive(Debug)]
pub(crate) struct ChangeBufferBudget {
    used: AtomicUsize,
    buffers: AtomicUsize,
    most: usize,
    staged: Mutex<StagedChunks>,
}

/// The newest chunks of staged transactions in all buffers of a node, oldest first. Some may be evicted already.
#[derive(Debug, Default)]
struct StagedChunks {
    chunks: VecDeque<StagedChunk>,
    bytes: usize,
}

#[derive(Debug)]
struct StagedChunk {
    buffer: Weak<ChangeBuffer>,
    last: Timestamp,
    bytes: usize,
}

impl ChangeBufferBudget {
    pub(crate) fn new(most: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), buffers: AtomicUsize::new(0), most, staged: Mutex::default() })
    }

    /// Charges a chunk to the budget for staged transactions, and evicts the oldest such chunks of any buffer to make
    /// room. The caller must hold no buffer's lock.
    fn charge_staged(&self, chunk: StagedChunk) {
        let mut staged = self.staged.lock();
        staged.bytes += chunk.bytes;
        while staged.bytes > self.most.saturating_mul(STAGED_BUDGET_FACTOR)
            && let Some(oldest) = staged.chunks.pop_front()
        {
            staged.bytes -= oldest.bytes;
            if let Some(buffer) = oldest.buffer.upgrade() {
                buffer.forget_up_to(oldest.last);
            }
        }
        staged.chunks.push_back(chunk);
    }

    fn share(&self) -> usize {
        self.most / self.buffers.load(Ordering::Relaxed).max(1)
    }

    /// Returns whether a new chunk is too large to stay. Each buffer keeps its newest chunk even beyond its share, so
    /// many shards would otherwise hold a multiple of the budget.
    fn overflows(&self, chunk_bytes: usize) -> bool {
        self.used.load(Ordering::Relaxed) + chunk_bytes > self.most.saturating_mul(2) && chunk_bytes > self.share()
    }

    /// Returns whether a buffer of `own` bytes must shrink: the budget is exceeded, and the buffer is above its equal
    /// share.
    fn is_over(&self, own: usize) -> bool {
        own > self.share() && self.used.load(Ordering::Relaxed) > self.most
    }
}

/// The changes of one applied chunk of entries.
#[derive(Clone)]
struct BufferedChunk {
    /// The position of the last command.
    last: Timestamp,
    rows: Arc<[(Timestamp, LatestRow)]>,
    bytes: usize,
    made: Instant,
    /// Whether the chunk counts against the budget for staged transactions.
    is_staged: bool,
    /// The part of `bytes` that a merge has added, which always counts against the ordinary budget.
    carried_bytes: usize,
}

impl BufferedChunk {
    fn new(last: Timestamp, rows: Arc<[(Timestamp, LatestRow)]>, bytes: usize, is_staged: bool) -> Self {
        Self { last, rows, bytes, made: Instant::now(), is_staged, carried_bytes: 0 }
    }

    /// Returns the bytes that count against the ordinary budget.
    fn charged_bytes(&self) -> usize {
        if self.is_staged { self.carried_bytes } else { self.bytes }
    }
}

struct BufferState {
    space: Arc<ChangeBufferBudget>,
    /// The buffer holds all changes after this position, except for the keys in `taken`.
    since: Timestamp,
    chunks: VecDeque<BufferedChunk>,
    /// In an etcd keyspace: the revisions of those chunks, except for very large ones.
    revisions: VecDeque<Arc<RevisionChanges>>,
    bytes: usize,
    reached: Timestamp,
    range: KeyRange,
    taken: Vec<MergedRange>,
    /// When the last watcher left.
    left: Option<Instant>,
}

impl BufferState {
    fn new(space: &Arc<ChangeBufferBudget>, progress: &Progress) -> Self {
        space.buffers.fetch_add(1, Ordering::Relaxed);
        let since = progress.watch_position();
        let range = progress.range.clone();
        let chunks = VecDeque::new();
        let taken = Vec::new();
        let left = None;
        Self {
            space: Arc::clone(space),
            since,
            chunks,
            revisions: VecDeque::new(),
            bytes: 0,
            reached: since,
            range,
            taken,
            left,
        }
    }

    fn push(&mut self, chunk: BufferedChunk) {
        self.bytes += chunk.charged_bytes();
        self.space.used.fetch_add(chunk.charged_bytes(), Ordering::Relaxed);
        self.chunks.push_back(chunk);
        self.shrink_to_budget();
    }

    fn shrink_to_budget(&mut self) {
        // Keep the newest chunk, or no watcher could ever read it.
        while self.chunks.len() > 1 && self.space.is_over(self.bytes) {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        let Some(oldest) = self.chunks.pop_front() else { return };
        // A chunk that a merge has carried over may be older than the buffer.
        self.since = self.since.max(oldest.last);
        while self.revisions.front().is_some_and(|first| first.commit <= oldest.last) {
            self.revisions.pop_front();
        }
        self.bytes -= oldest.charged_bytes();
        self.space.used.fetch_sub(oldest.charged_bytes(), Ordering::Relaxed);
        self.taken.retain_mut(|taken| taken.forget_up_to(oldest.last));
    }

    /// Fails if changes to the range after the position may be missing.
    fn check(&self, range: Option<&KeyRange>, position: Timestamp) -> Result<(), Gap> {
        let since = self.complete_after(range, position);
        if position < since { Err(Gap::Since(since)) } else { Ok(()) }
    }
}

impl Drop for BufferState {
    fn drop(&mut self) {
        self.space.used.fetch_sub(self.bytes, Ordering::Relaxed);
        self.space.buffers.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The recent changes of one replica.
pub(crate) struct ChangeBuffer {
    is_active: AtomicBool,
    state: Mutex<Option<BufferState>>,
    followers: AtomicUsize,
    /// Incremented whenever subscribers should read again.
    news: watch::Sender<u64>,
}

impl Default for ChangeBuffer {
    fn default() -> Self {
        let is_active = AtomicBool::new(false);
        let state = Mutex::default();
        let followers = AtomicUsize::new(0);
        Self { is_active, state, followers, news: watch::Sender::new(0) }
    }
}

impl ChangeBuffer {
    /// Returns whether changes are being buffered.
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Returns whether a watcher reads the buffer.
    pub(crate) fn is_followed(&self) -> bool {
        self.followers.load(Ordering::Acquire) > 0
    }

    /// Starts buffering, or prolongs it. The caller holds the replica's writer lock.
    pub(crate) fn begin(&self, space: &Arc<ChangeBufferBudget>, progress: &Progress) {
        let mut state = self.state.lock();
        state.get_or_insert_with(|| BufferState::new(space, progress)).left = Some(Instant::now());
        self.is_active.store(true, Ordering::Relaxed);
    }

    /// Appends the changes of a chunk. The caller holds the writer lock and has already published the progress.
    pub(crate) fn push(self: &Arc<Self>, rows: ChunkChanges, reached: Timestamp) {
        let mut staged = None;
        if let Some(state) = self.state.lock().as_mut() {
            if let Some(mut chunk) = rows.chunk {
                state.revisions.extend(rows.revisions.into_iter().map(Arc::new));
                // Only a node that serves a watcher spends the additional memory.
                let overflows = state.space.overflows(chunk.bytes);
                chunk.is_staged = (chunk.is_staged || overflows) && self.is_followed();
                let is_dropped = overflows && !chunk.is_staged;
                if chunk.is_staged {
                    let charge = StagedChunk { buffer: Arc::downgrade(self), last: chunk.last, bytes: chunk.bytes };
                    staged = Some((Arc::clone(&state.space), charge));
                }
                state.push(chunk);
                while is_dropped && !state.chunks.is_empty() {
                    state.forget_oldest();
                }
            }
            state.reached = reached;
        }
        if let Some((space, charge)) = staged {
            space.charge_staged(charge);
        }
        self.news.send_modify(|news| *news += 1);
    }

    fn forget_up_to(&self, position: Timestamp) {
        if let Some(state) = self.state.lock().as_mut() {
            while state.chunks.front().is_some_and(|oldest| oldest.last <= position) {
                state.forget_oldest();
            }
        }
    }

    /// Records a new key range. After a merge, `taken` holds the added keys and their changes.
    pub(crate) fn ranged(&self, space: &Arc<ChangeBufferBudget>, progress: &Progress, taken: Option<MergedChanges>) {
        if taken.is_some() {
            // Watchers of the source shard will resume here.
            self.begin(space, progress);
        }
        if let Some(state) = self.state.lock().as_mut() {
            (state.range, state.reached) = (progress.range.clone(), progress.watch_position());
            if let Some(taken) = taken {
                state.absorb(taken);
            }
        }
        self.news.send_modify(|news| *news += 1);
    }

    /// Returns a copy of the buffer for a split child.
    pub(crate) fn part(&self, progress: &Progress) -> Self {
        let part = Self::default();
        if let Some(state) = self.state.lock().as_ref() {
            // The budget for staged transactions evicts only from the parent, so the child uses the ordinary one.
            let chunks = state.chunks.iter().map(|chunk| BufferedChunk { is_staged: false, ..chunk.clone() }).collect();
            let bytes = state.chunks.iter().map(|chunk| chunk.bytes).sum();
            state.space.used.fetch_add(bytes, Ordering::Relaxed);
            state.space.buffers.fetch_add(1, Ordering::Relaxed);
            let own = BufferState {
                space: Arc::clone(&state.space),
                since: state.since,
                chunks,
                revisions: VecDeque::new(),
                bytes,
                reached: progress.last_commit,
                range: progress.range.clone(),
                taken: state.taken.clone(),
                left: Some(Instant::now()),
            };
            *part.state.lock() = Some(own);
            part.is_active.store(true, Ordering::Relaxed);
        }
        part
    }

    /// Empties the buffer after changes that are not in memory: an installed snapshot, or a very large chunk.
    pub(crate) fn restart(&self, progress: &Progress) {
        if let Some(state) = self.state.lock().as_mut() {
            let space = Arc::clone(&state.space);
            let left = state.left;
            *state = BufferState::new(&space, progress);
            state.left = left;
        }
        self.news.send_modify(|news| *news += 1);
    }

    /// Discards the buffer of a destroyed replica.
    pub(crate) fn end(&self) {
        self.is_active.store(false, Ordering::Relaxed);
        *self.state.lock() = None;
        self.news.send_modify(|news| *news += 1);
    }

    /// Evicts old changes, and stops buffering after [`LINGER`] without subscribers.
    pub(crate) fn forget_old(&self) {
        if !self.is_active() {
            return;
        }
        let linger = Limit::ChangeLingerMs.of_duration(LINGER);
        let mut state = self.state.lock();
        while let Some(state) = state.as_mut()
            && state.chunks.front().is_some_and(|oldest| oldest.made.elapsed() >= linger)
        {
            state.forget_oldest();
        }
        let is_left = |state: &BufferState| state.left.is_some_and(|left| left.elapsed() >= linger);
        if !self.is_followed() && state.as_ref().is_some_and(is_left) {
            self.is_active.store(false, Ordering::Relaxed);
            *state = None;
        }
    }

    /// Returns the first of the `wanted` revisions, up to the first one that is not buffered.
    pub(crate) fn revisions(&self, wanted: RangeInclusive<i64>, count_max: usize) -> Vec<Arc<RevisionChanges>> {
        let state = self.state.lock();
        let Some(BufferState { revisions, .. }) = state.as_ref() else { return Vec::new() };
        let first = revisions.partition_point(|found| found.revision < *wanted.start());
        let pairs = revisions.range(first..).zip(wanted).take(count_max);
        pairs.map_while(|(found, wanted)| (found.revision == wanted).then(|| Arc::clone(found))).collect()
    }

    fn after(&self, position: Timestamp, range: Option<&KeyRange>, bytes_max: usize) -> Result<Changes, Gap> {
        let (chunks, reached, range) = {
            let state = self.state.lock();
            let state = state.as_ref().ok_or(Gap::Ended)?;
            state.check(range, position)?;
            let first = state.chunks.partition_point(|chunk| chunk.last <= position);
            // Applying waits for this lock, so copy only enough for one page.
            let mut chunks = Vec::new();
            let mut bytes = 0;
            let mut reached = state.reached;
            for chunk in state.chunks.range(first..) {
                if bytes > bytes_max {
                    reached = chunks.last().map_or(position, |last: &BufferedChunk| last.last);
                    break;
                }
                bytes += chunk.bytes;
                chunks.push(chunk.clone());
            }
            // A watcher that resumes from another replica may be ahead of this one.
            (chunks, reached.max(position), state.range.clone())
        };
        let mut found = Changes { changes: Vec::new(), reached, range };
        let mut bytes = 0;
        for (own, row) in chunks.iter().flat_map(|chunk| chunk.rows.iter()).filter(|(own, _)| *own > position) {
            // End the page only between commands.
            if bytes >= bytes_max
                && let Some(last) = found.changes.last()
                && last.position != *own
            {
                found.reached = last.position;
                break;
            }
            bytes += row.bytes();
            found.changes.push(row.change(*own));
        }
        Ok(found)
    }
}

/// The changes of one chunk, ready for [`ChangeBuffer::push`].
pub(crate) struct ChunkChanges {
    chunk: Option<BufferedChunk>,
    revisions: Vec<RevisionChanges>,
}

impl ChunkChanges {
    /// Collects the changes from a chunk's rows. `ends` holds each command's position and the end index of its rows.
    /// `is_staged` says that one of the commands commits a part of a staged transaction.
    pub(crate) fn new(
        rows: &[LatestRow],
        ends: &[(Timestamp, usize)],
        is_staged: bool,
        revisions: Vec<RevisionChanges>,
    ) -> Self {
        let mut noted = Vec::with_capacity(rows.len());
        let mut begin = 0;
        for (position, end) in ends {
            let own = rows.get(begin..*end).unwrap_or_default();
            begin = *end;
            if let [row] = own {
                noted.extend((!row.is_renewed()).then(|| (*position, row.clone())));
                continue;
            }
            // Keep only the command's last change to each key.
            let mut seen = HashSet::with_capacity_and_hasher(own.len(), RandomState::default());
            let mut last: Vec<_> = own.iter().rev().filter(|row| !row.is_renewed() && seen.insert(row.key())).collect();
            last.reverse();
            noted.extend(last.into_iter().map(|row| (*position, row.clone())));
        }
        let replaced = revisions.iter().flat_map(|revision| &revision.changes);
        let replaced_bytes = replaced.map(|(_, previous)| RevisionChanges::change_bytes(previous.as_ref()));
        let bytes = noted.iter().map(|(_, row)| row.bytes() + CHANGE_OVERHEAD).chain(replaced_bytes).sum();
        let last = noted.last().map(|(position, _)| *position);
        let chunk = last.map(|last| BufferedChunk::new(last, noted.into(), bytes, is_staged));
        Self { chunk, revisions }
    }
}

impl LatestRow {
    pub(crate) fn change(&self, position: Timestamp) -> Change {
        let version = self.shared_row().map(rows::to_shared).and_then(Result::ok);
        let commit = version.as_ref().map(|version| version.commit).or_else(|| self.deleted_at()).unwrap_or(position);
        Change { position, key: self.shared_key().slice(ID_BYTES..), version, commit }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(super) fn watched(space: &Arc<ChangeBufferBudget>) -> Arc<ChangeBuffer> {
        space.buffers.fetch_add(1, Ordering::Relaxed);
        let state = BufferState {
            revisions: VecDeque::new(),
            space: Arc::clone(space),
            since: Timestamp(0),
            chunks: VecDeque::new(),
            bytes: 0,
            reached: Timestamp(0),
            range: KeyRange::all(),
            taken: Vec::new(),
            left: None,
        };
        Arc::new(ChangeBuffer { state: Mutex::new(Some(state)), followers: 1.into(), ..ChangeBuffer::default() })
    }

    #[test]
    fn the_newest_chunks_of_many_shards_stay_within_the_budgets() {
        for followers in [0, 1] {
            let space = ChangeBufferBudget::new(1000);
            let buffers: Vec<_> = (0..24).map(|_| watched(&space)).collect();
            for buffer in &buffers {
                buffer.followers.store(followers, Ordering::Relaxed);
                let last = Timestamp(1);
                let chunk = BufferedChunk::new(last, Arc::new([]), 1000, false);
                buffer.push(ChunkChanges { chunk: Some(chunk), revisions: Vec::new() }, last);
                assert!(followers == 0 || buffer.after(Timestamp(0), None, usize::MAX).is_ok());
            }
            let kept = buffers.iter().filter(|buffer| buffer.after(Timestamp(0), None, usize::MAX).is_ok()).count();
            assert_eq!(kept, 2 + followers * STAGED_BUDGET_FACTOR);
        }
    }

    #[test]
    fn staged_changes_evict_the_oldest_of_another_shard_and_its_watcher_sees_the_gap() {
        let space = ChangeBufferBudget::new(1000);
        let push_half_the_budget = |buffer: &Arc<ChangeBuffer>, position| {
            let last = Timestamp(position);
            let bytes = 500 * STAGED_BUDGET_FACTOR;
            let chunk = BufferedChunk::new(last, Arc::new([]), bytes, true);
            buffer.push(ChunkChanges { chunk: Some(chunk), revisions: Vec::new() }, last);
        };
        let gap = |buffer: &ChangeBuffer, position| buffer.after(Timestamp(position), None, usize::MAX).err();
        let first = watched(&space);
        let second = watched(&space);
        push_half_the_budget(&first, 1);
        push_half_the_budget(&first, 2);
        assert_eq!(gap(&first, 0), None);
        push_half_the_budget(&second, 3);
        assert_eq!(gap(&first, 0), Some(Gap::Since(Timestamp(1))));
        assert_eq!(gap(&first, 1), None);
        assert_eq!(gap(&second, 0), None);
    }
}
