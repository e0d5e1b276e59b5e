//! What a replica changed lately, for those who follow it: in memory, in the order of its log.
//!
//! Each command has a place of its own: a timestamp that no other command of the shard has, and that is higher than those before. Whoever
//! has all changes of some keys up to a place goes on after it, at any replica, and also once the keys are another shard's: the half
//! that is cut off knows what was changed before, and a shard that takes keys over knows since when it can tell of them.
//!
//! Invariants: nothing is kept of a replica that nobody followed lately; what is kept has no gaps up to the last command; a command's
//! changes are never parted, and hold each key once.
//!
//! Not here: who follows, and which keys (kv-node, watch); older changes (keys, changes).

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

/// Changes are kept for so long at least, as far as there is room. After the last follower went, another one may go on where it was, also
/// at another node.
const LINGER: Duration = Duration::from_secs(60);

/// What a change takes beside its key and value.
const CHANGE_OVERHEAD: usize = 96;

/// A key that a command changed.
#[derive(Clone, Debug, PartialEq)]
pub struct Change {
    /// The command's.
    pub place: Timestamp,
    /// Encoded.
    pub key: Bytes,
    /// None if it was deleted, or has expired.
    pub version: Option<Versioned>,
    /// When that was committed: before the command's place if it ended a transaction.
    pub commit: Timestamp,
}

impl Change {
    /// Of its key and value.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.key.len() + self.version.as_ref().map_or(0, |version| version.value.len())
    }
}

/// What was changed after a place.
#[derive(Debug)]
pub struct Changes {
    /// In the order of the log.
    pub changes: Vec<Change>,
    /// All up to here is in them.
    pub reached: Timestamp,
    /// The keys that the replica held by then. Of others these may not be all.
    pub range: KeyRange,
}

/// Why it cannot be told what was changed after a place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Gap {
    /// It is known since this place only.
    #[error("changes are known since {0} only")]
    Since(Timestamp),
    /// The replica is gone.
    #[error("the replica is gone")]
    Ended,
}

/// The memory for the changes of all replicas.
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

    /// Whether a tail of so many bytes has to give some back: no more than its share is its own while there is no room.
    fn is_over(&self, own: usize) -> bool {
        let share = self.most / self.tails.load(Ordering::Relaxed).max(1);
        own > share && self.used.load(Ordering::Relaxed) > self.most
    }
}

/// What one chunk of entries changed.
#[derive(Clone)]
struct Stretch {
    /// Of its last command.
    last: Timestamp,
    rows: Arc<[(Timestamp, LatestRow)]>,
    bytes: usize,
    made: Instant,
}

/// Keys that were another shard's before.
#[derive(Clone)]
struct Taken {
    keys: KeyRange,
    /// Whoever has all that was changed there, up to this place, ...
    from: Timestamp,
    /// ... has all up to this one here.
    at: Timestamp,
}

struct Kept {
    space: Arc<TailSpace>,
    /// All that came after is here.
    since: Timestamp,
    stretches: VecDeque<Stretch>,
    bytes: usize,
    reached: Timestamp,
    range: KeyRange,
    taken: Vec<Taken>,
    /// Nobody followed since.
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
        // The newest stays, or nobody could ever read it.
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

    /// Fails if changes of a range after a place may be missing.
    fn check(&self, range: Option<&KeyRange>, place: Timestamp) -> Result<(), Gap> {
        let concerns =
            |taken: &&Taken| taken.at > place && range.is_none_or(|range| taken.keys.intersection(range).is_some());
        let taken: Vec<&Taken> = self.taken.iter().filter(concerns).collect();
        if let Some(from) = taken.iter().map(|taken| taken.from).filter(|from| place < *from).max() {
            return Err(Gap::Since(from));
        }
        // Before it took keys over, this shard changed nothing of them.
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

/// The changes of one replica.
pub(crate) struct Tail {
    is_kept: AtomicBool,
    kept: Mutex<Option<Kept>>,
    followers: AtomicUsize,
    /// Rises with whatever a follower should look at.
    news: watch::Sender<u64>,
}

impl Default for Tail {
    fn default() -> Self {
        let (is_kept, kept, followers) = (AtomicBool::new(false), Mutex::default(), AtomicUsize::new(0));
        Self { is_kept, kept, followers, news: watch::Sender::new(0) }
    }
}

impl Tail {
    /// Whether changes are to be noted.
    pub(crate) fn is_kept(&self) -> bool {
        self.is_kept.load(Ordering::Relaxed)
    }

    /// The holder of the writer begins to keep changes, if it does not yet.
    pub(crate) fn begin(&self, space: &Arc<TailSpace>, progress: &Progress) {
        let mut kept = self.kept.lock();
        kept.get_or_insert_with(|| Kept::new(space, progress)).left = Some(Instant::now());
        self.is_kept.store(true, Ordering::Relaxed);
    }

    /// Takes in what a chunk changed: for each command its place, and where its rows end. Whoever holds the writer calls this once the
    /// progress is published.
    pub(crate) fn push(&self, rows: Noted, reached: Timestamp) {
        if let Some(kept) = self.kept.lock().as_mut() {
            if let Some(stretch) = rows.0 {
                kept.push(stretch);
            }
            kept.reached = reached;
        }
        self.news.send_modify(|news| *news += 1);
    }

    /// The range was changed; these keys were another shard's, whose last command had this place.
    pub(crate) fn ranged(&self, space: &Arc<TailSpace>, progress: &Progress, taken: Option<(KeyRange, Timestamp)>) {
        if taken.is_some() {
            // Who followed the keys where they were comes here.
            self.begin(space, progress);
        }
        if let Some(kept) = self.kept.lock().as_mut() {
            (kept.range, kept.reached) = (progress.range.clone(), progress.last_commit);
            kept.taken.extend(taken.map(|(keys, from)| Taken { keys, from, at: progress.last_commit }));
        }
        self.news.send_modify(|news| *news += 1);
    }

    /// For the half that is cut off: it knows what its keys were before.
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

    /// A snapshot took the place of the state: what led there is not known.
    pub(crate) fn restart(&self, progress: &Progress) {
        if let Some(kept) = self.kept.lock().as_mut() {
            let space = Arc::clone(&kept.space);
            let left = kept.left;
            *kept = Kept::new(&space, progress);
            kept.left = left;
        }
        self.news.send_modify(|news| *news += 1);
    }

    /// The replica is gone.
    pub(crate) fn end(&self) {
        self.is_kept.store(false, Ordering::Relaxed);
        *self.kept.lock() = None;
        self.news.send_modify(|news| *news += 1);
    }

    /// Forgets what is old, and all of it if nobody has followed for a while.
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
            // Whoever applies waits for this: no more than the page takes.
            let (mut stretches, mut bytes, mut reached) = (Vec::new(), 0, kept.reached);
            for stretch in kept.stretches.range(first..) {
                if bytes > bytes_max {
                    reached = stretches.last().map_or(place, |last: &Stretch| last.last);
                    break;
                }
                bytes += stretch.bytes;
                stretches.push(stretch.clone());
            }
            // Who comes from another replica may have more than this one.
            (stretches, reached.max(place), kept.range.clone())
        };
        let mut found = Changes { changes: Vec::new(), reached, range };
        let mut bytes = 0;
        for (own, row) in stretches.iter().flat_map(|stretch| stretch.rows.iter()).filter(|(own, _)| *own > place) {
            // Only between two commands.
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

/// What a chunk changed, for a tail.
pub(crate) struct Noted(Option<Stretch>);

impl Noted {
    /// From the rows of a chunk: for each command its place, and where its rows end.
    pub(crate) fn new(rows: &[LatestRow], ends: &[(Timestamp, usize)]) -> Self {
        let (mut noted, mut begin) = (Vec::with_capacity(rows.len()), 0);
        for (place, end) in ends {
            let own = rows.get(begin..*end).unwrap_or_default();
            begin = *end;
            if let [row] = own {
                noted.extend((!row.is_renewed()).then(|| (*place, row.clone())));
                continue;
            }
            // What a command did to a key last.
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

/// Follows the changes of a replica; they are kept for as long as it lives, and a little longer.
pub struct Follower {
    shard: ShardId,
    /// Not the replica: its data would stay for as long as somebody does not read.
    tail: Arc<Tail>,
    news: watch::Receiver<u64>,
}

impl Follower {
    /// The replica's shard.
    #[must_use]
    pub fn shard(&self) -> ShardId {
        self.shard
    }

    /// The place of the last command applied.
    #[must_use]
    pub fn reached(&self) -> Timestamp {
        self.tail.kept.lock().as_ref().map_or(Timestamp(0), |kept| kept.reached)
    }

    /// What was changed after a place, up to about so many bytes. With a range it fails only if changes of that may be missing.
    pub fn after(&self, place: Timestamp, range: Option<&KeyRange>, bytes_max: usize) -> Result<Changes, Gap> {
        self.tail.after(place, range, bytes_max)
    }

    /// Fails if changes of a range after a place may be missing.
    pub fn knows(&self, place: Timestamp, range: &KeyRange) -> Result<(), Gap> {
        self.tail.kept.lock().as_ref().ok_or(Gap::Ended)?.check(Some(range), place)
    }

    /// Waits until there is something to look at since the last time.
    pub async fn news(&mut self) {
        // It lives as long as this.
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
    /// Begins to follow a replica's changes, from now on. Blocking: waits for what is being applied.
    pub fn follow(&self, shard: ShardId) -> Result<Follower, DataError> {
        let holding = self.holding(shard)?;
        let news = holding.tail.news.subscribe();
        holding.tail.followers.fetch_add(1, Ordering::AcqRel);
        let follower = Follower { shard, tail: Arc::clone(&holding.tail), news };
        self.keep_changes(&holding)?;
        Ok(follower)
    }

    /// Has changes of shards be kept for a while, since somebody follows them at another node and may come here. Blocking.
    pub fn expect_followers(&self, shards: impl IntoIterator<Item = ShardId>) {
        for shard in shards {
            // One that is not here has none.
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
