//! The change buffer: while a replica has watchers, it keeps its recent changes in memory, in log order.
//!
//! Each command has a position, a timestamp that is unique and increasing within the shard. A watcher that has all
//! changes up to a position can resume from it on any replica, even after its keys have moved to another shard: a split
//! child inherits the buffer, and a merge target records the position from which it can serve the new keys.
//!
//! Invariants: a replica without recent watchers buffers nothing; the buffer has no gaps up to the last command; the
//! changes of a command are returned together, with each key once.
//!
//! Not here: watchers and their key ranges (kv-node, `watch`); older changes (`catch_up`).

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::command::Versioned;
use crate::data_engine::error::DataError;
use crate::data_engine::keys::ID_BYTES;
use crate::data_engine::replica_state::{Holding, Progress};
use crate::data_engine::write_buffer::LatestRow;
use crate::data_engine::{DataEngine, rows};

/// How long changes stay buffered, memory permitting. It lets a watcher resume after a disconnect, also on another
/// node.
const LINGER: Duration = Duration::from_secs(60);

/// The memory that a change uses besides its key and value, in bytes.
const CHANGE_OVERHEAD: usize = 96;

/// A change to one key.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The command's position in the change stream.
    pub place: Timestamp,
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
pub(crate) struct TailSpace {
    used: AtomicUsize,
    tails: AtomicUsize,
    most: usize,
}

impl TailSpace {
    pub(crate) fn new(most: usize) -> Arc<Self> {
        Arc::new(Self { used: AtomicUsize::new(0), tails: AtomicUsize::new(0), most })
    }

    /// Returns whether a buffer of `own` bytes must shrink: the budget is exceeded, and the buffer is above its equal
    /// share.
    fn is_over(&self, own: usize) -> bool {
        let share = self.most / self.tails.load(Ordering::Relaxed).max(1);
        own > share && self.used.load(Ordering::Relaxed) > self.most
    }
}

/// The changes of one applied chunk of entries.
#[derive(Clone)]
struct Stretch {
    /// The position of the last command.
    last: Timestamp,
    rows: Arc<[(Timestamp, LatestRow)]>,
    bytes: usize,
    made: Instant,
}

/// A key range that a merge moved into this shard.
#[derive(Clone)]
struct Taken {
    keys: KeyRange,
    /// The source shard's last position.
    from: Timestamp,
    /// The position in this shard that is equivalent to `from`.
    at: Timestamp,
}

struct Kept {
    space: Arc<TailSpace>,
    /// The buffer holds all changes after this position.
    since: Timestamp,
    stretches: VecDeque<Stretch>,
    bytes: usize,
    reached: Timestamp,
    range: KeyRange,
    taken: Vec<Taken>,
    /// When the last watcher left.
    left: Option<Instant>,
}

impl Kept {
    fn new(space: &Arc<TailSpace>, progress: &Progress) -> Self {
        space.tails.fetch_add(1, Ordering::Relaxed);
        let (since, range) = (progress.last_commit, progress.range.clone());
        let (stretches, taken, left) = (VecDeque::new(), Vec::new(), None);
        Self { space: Arc::clone(space), since, stretches, bytes: 0, reached: since, range, taken, left }
    }

    fn push(&mut self, stretch: Stretch) {
        self.bytes += stretch.bytes;
        self.space.used.fetch_add(stretch.bytes, Ordering::Relaxed);
        self.stretches.push_back(stretch);
        // Keep the newest chunk, or no watcher could ever read it.
        while self.stretches.len() > 1 && self.space.is_over(self.bytes) {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        let Some(oldest) = self.stretches.pop_front() else { return };
        self.since = oldest.last;
        self.bytes -= oldest.bytes;
        self.space.used.fetch_sub(oldest.bytes, Ordering::Relaxed);
        self.taken.retain(|taken| taken.at > oldest.last);
    }

    /// Fails if changes to the range after the position may be missing.
    fn check(&self, range: Option<&KeyRange>, place: Timestamp) -> Result<(), Gap> {
        let concerns =
            |taken: &&Taken| taken.at > place && range.is_none_or(|range| taken.keys.intersection(range).is_some());
        let taken: Vec<&Taken> = self.taken.iter().filter(concerns).collect();
        if let Some(from) = taken.iter().map(|taken| taken.from).filter(|from| place < *from).max() {
            return Err(Gap::Since(from));
        }
        // This shard made no changes to those keys before the merge.
        let is_all_taken = range.is_some_and(|range| taken.iter().any(|taken| taken.keys.covers(range)));
        let place = taken.iter().map(|taken| taken.at).min().filter(|_| is_all_taken).unwrap_or(place);
        if place < self.since { Err(Gap::Since(self.since)) } else { Ok(()) }
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.space.used.fetch_sub(self.bytes, Ordering::Relaxed);
        self.space.tails.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The recent changes of one replica.
pub(crate) struct Tail {
    is_kept: AtomicBool,
    kept: Mutex<Option<Kept>>,
    followers: AtomicUsize,
    /// Incremented whenever subscribers should read again.
    news: watch::Sender<u64>,
}

impl Default for Tail {
    fn default() -> Self {
        let (is_kept, kept, followers) = (AtomicBool::new(false), Mutex::default(), AtomicUsize::new(0));
        Self { is_kept, kept, followers, news: watch::Sender::new(0) }
    }
}

impl Tail {
    /// Returns whether changes are being buffered.
    pub(crate) fn is_kept(&self) -> bool {
        self.is_kept.load(Ordering::Relaxed)
    }

    /// Starts buffering, or prolongs it. The caller holds the replica's writer lock.
    pub(crate) fn begin(&self, space: &Arc<TailSpace>, progress: &Progress) {
        let mut kept = self.kept.lock();
        kept.get_or_insert_with(|| Kept::new(space, progress)).left = Some(Instant::now());
        self.is_kept.store(true, Ordering::Relaxed);
    }

    /// Appends the changes of a chunk. The caller holds the writer lock and has already published the progress.
    pub(crate) fn push(&self, rows: Noted, reached: Timestamp) {
        if let Some(kept) = self.kept.lock().as_mut() {
            if let Some(stretch) = rows.0 {
                kept.push(stretch);
            }
            kept.reached = reached;
        }
        self.news.send_modify(|news| *news += 1);
    }

    /// Records a new key range. After a merge, `taken` holds the added keys and the source shard's last position.
    pub(crate) fn ranged(&self, space: &Arc<TailSpace>, progress: &Progress, taken: Option<(KeyRange, Timestamp)>) {
        if taken.is_some() {
            // Watchers of the source shard will resume here.
            self.begin(space, progress);
        }
        if let Some(kept) = self.kept.lock().as_mut() {
            (kept.range, kept.reached) = (progress.range.clone(), progress.last_commit);
            kept.taken.extend(taken.map(|(keys, from)| Taken { keys, from, at: progress.last_commit }));
        }
        self.news.send_modify(|news| *news += 1);
    }

    /// Returns a copy of the buffer for a split child.
    pub(crate) fn part(&self, progress: &Progress) -> Self {
        let part = Self::default();
        if let Some(kept) = self.kept.lock().as_ref() {
            kept.space.used.fetch_add(kept.bytes, Ordering::Relaxed);
            kept.space.tails.fetch_add(1, Ordering::Relaxed);
            let own = Kept {
                space: Arc::clone(&kept.space),
                since: kept.since,
                stretches: kept.stretches.clone(),
                bytes: kept.bytes,
                reached: progress.last_commit,
                range: progress.range.clone(),
                taken: kept.taken.clone(),
                left: Some(Instant::now()),
            };
            *part.kept.lock() = Some(own);
            part.is_kept.store(true, Ordering::Relaxed);
        }
        part
    }

    /// Empties the buffer after a snapshot was installed, because the intervening changes are unknown.
    pub(crate) fn restart(&self, progress: &Progress) {
        if let Some(kept) = self.kept.lock().as_mut() {
            let space = Arc::clone(&kept.space);
            let left = kept.left;
            *kept = Kept::new(&space, progress);
            kept.left = left;
        }
        self.news.send_modify(|news| *news += 1);
    }

    /// Discards the buffer of a destroyed replica.
    pub(crate) fn end(&self) {
        self.is_kept.store(false, Ordering::Relaxed);
        *self.kept.lock() = None;
        self.news.send_modify(|news| *news += 1);
    }

    /// Evicts old changes, and stops buffering after [`LINGER`] without subscribers.
    pub(crate) fn forget_old(&self) {
        if !self.is_kept() {
            return;
        }
        let mut kept = self.kept.lock();
        while let Some(kept) = kept.as_mut()
            && kept.stretches.front().is_some_and(|oldest| oldest.made.elapsed() >= LINGER)
        {
            kept.forget_oldest();
        }
        let is_left = |kept: &Kept| kept.left.is_some_and(|left| left.elapsed() >= LINGER);
        if self.followers.load(Ordering::Acquire) == 0 && kept.as_ref().is_some_and(is_left) {
            self.is_kept.store(false, Ordering::Relaxed);
            *kept = None;
        }
    }

    fn after(&self, place: Timestamp, range: Option<&KeyRange>, bytes_max: usize) -> Result<Changes, Gap> {
        let (stretches, reached, range) = {
            let kept = self.kept.lock();
            let kept = kept.as_ref().ok_or(Gap::Ended)?;
            kept.check(range, place)?;
            let first = kept.stretches.partition_point(|stretch| stretch.last <= place);
            // Applying waits for this lock, so copy only enough for one page.
            let (mut stretches, mut bytes, mut reached) = (Vec::new(), 0, kept.reached);
            for stretch in kept.stretches.range(first..) {
                if bytes > bytes_max {
                    reached = stretches.last().map_or(place, |last: &Stretch| last.last);
                    break;
                }
                bytes += stretch.bytes;
                stretches.push(stretch.clone());
            }
            // A watcher that resumes from another replica may be ahead of this one.
            (stretches, reached.max(place), kept.range.clone())
        };
        let mut found = Changes { changes: Vec::new(), reached, range };
        let mut bytes = 0;
        for (own, row) in stretches.iter().flat_map(|stretch| stretch.rows.iter()).filter(|(own, _)| *own > place) {
            // End the page only between commands.
            if bytes >= bytes_max
                && let Some(last) = found.changes.last()
                && last.place != *own
            {
                found.reached = last.place;
                break;
            }
            bytes += row.bytes();
            found.changes.push(row.change(*own));
        }
        Ok(found)
    }
}

/// The changes of one chunk, ready for [`Tail::push`].
pub(crate) struct Noted(Option<Stretch>);

impl Noted {
    /// Collects the changes from a chunk's rows. `ends` holds each command's position and the end index of its rows.
    pub(crate) fn new(rows: &[LatestRow], ends: &[(Timestamp, usize)]) -> Self {
        let (mut noted, mut begin) = (Vec::with_capacity(rows.len()), 0);
        for (place, end) in ends {
            let own = rows.get(begin..*end).unwrap_or_default();
            begin = *end;
            if let [row] = own {
                noted.extend((!row.is_renewed()).then(|| (*place, row.clone())));
                continue;
            }
            // Keep only the command's last change to each key.
            let mut seen = HashSet::with_capacity(own.len());
            let mut last: Vec<_> = own.iter().rev().filter(|row| !row.is_renewed() && seen.insert(row.key())).collect();
            last.reverse();
            noted.extend(last.into_iter().map(|row| (*place, row.clone())));
        }
        let bytes = noted.iter().map(|(_, row)| row.bytes() + CHANGE_OVERHEAD).sum();
        let last = noted.last().map(|(place, _)| *place);
        Self(last.map(|last| Stretch { last, rows: noted.into(), bytes, made: Instant::now() }))
    }
}

impl LatestRow {
    fn change(&self, place: Timestamp) -> Change {
        let version = self.shared_row().map(rows::to_shared).and_then(Result::ok);
        let commit = version.as_ref().map(|version| version.commit).or_else(|| self.deleted_at()).unwrap_or(place);
        Change { place, key: self.shared_key().slice(ID_BYTES..), version, commit }
    }
}

/// A subscription to a replica's changes. They are buffered while it exists, and for a short time afterwards.
pub struct Follower {
    shard: ShardId,
    /// Refers only to the buffer, so that a stalled watcher cannot keep the replica's data alive.
    tail: Arc<Tail>,
    news: watch::Receiver<u64>,
}

impl Follower {
    /// The replica's shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// Returns the position of the last applied command.
    #[must_use]
    pub fn reached(&self) -> Timestamp {
        self.tail.kept.lock().as_ref().map_or(Timestamp(0), |kept| kept.reached)
    }

    /// Returns about `bytes_max` of changes after a position. With a `range`, it fails only on gaps that affect that
    /// range.
    pub fn after(&self, place: Timestamp, range: Option<&KeyRange>, bytes_max: usize) -> Result<Changes, Gap> {
        self.tail.after(place, range, bytes_max)
    }

    /// Fails if changes to the range after the position may be missing.
    pub fn knows(&self, place: Timestamp, range: &KeyRange) -> Result<(), Gap> {
        self.tail.kept.lock().as_ref().ok_or(Gap::Ended)?.check(Some(range), place)
    }

    /// Waits until the buffer has changed since the last call.
    pub async fn news(&mut self) {
        // Cannot fail, because `self` keeps the sender alive.
        let _ = self.news.changed().await;
    }
}

impl Clone for Follower {
    fn clone(&self) -> Self {
        self.tail.followers.fetch_add(1, Ordering::AcqRel);
        Self { shard: self.shard, tail: Arc::clone(&self.tail), news: self.news.clone() }
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        let tail = &self.tail;
        if tail.followers.fetch_sub(1, Ordering::AcqRel) == 1
            && let Some(kept) = tail.kept.lock().as_mut()
        {
            kept.left = Some(Instant::now());
        }
    }
}

impl DataEngine {
    /// Subscribes to a replica's future changes. Blocks until the current chunk is applied.
    pub fn follow(&self, shard: ShardId) -> Result<Follower, DataError> {
        let holding = self.holding(shard)?;
        let news = holding.tail.news.subscribe();
        holding.tail.followers.fetch_add(1, Ordering::AcqRel);
        let follower = Follower { shard, tail: Arc::clone(&holding.tail), news };
        self.keep_changes(&holding)?;
        Ok(follower)
    }

    /// Buffers the changes of `shards` for a while, because their watchers on another node may fail over to this one.
    /// Blocking.
    pub fn expect_followers(&self, shards: impl IntoIterator<Item = ShardId>) {
        for shard in shards {
            // Skip shards without a local replica.
            if let Ok(holding) = self.holding(shard) {
                let _ = self.keep_changes(&holding);
            }
        }
    }

    fn keep_changes(&self, holding: &Holding) -> Result<(), DataError> {
        let writer = holding.writer();
        if writer.destroyed {
            return Err(DataError::NotHeld(holding.shard));
        }
        holding.tail.begin(self.store().tails(), &holding.progress());
        Ok(())
    }
}
