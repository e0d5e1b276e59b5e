//! Reads the rows that Redis commands need: directly from the local replica for the shard being evaluated, and by
//! requests for all other shards. Reads block the calling thread.
//!
//! A round that reads many rows of other shards switches to follower reads: it brings this node's replicas of those
//! shards up to date once, and then reads them directly. The round's conditions detect any later change.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use kv_proto::ids::ShardId;
use kv_proto::limits::KEY_BYTES_MAX;
use kv_proto::slot::Slot;
use kv_proto::timestamp::Timestamp;
use kv_raft::blocking::off_async_threads;
use kv_raft::command::Versioned;
use kv_raft::data_engine::{DataError, ReadKeys, ReadView};
use kv_raft::replica::{ReadMode, Replica};
use kv_values::errors::{CommandError, Result};
use kv_values::round::JobBatch;
use kv_values::rows::{Among, Position, Row, Rows, is_script, user_key};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout};

use super::upcoming_rows::UpcomingRows;
use crate::redis::COMMAND_TIMEOUT;
use crate::redis::blocking::block_on;
use crate::redis::database::Database;

/// How long an unresponsive shard may delay a shard queue per attempt. Two attempts cover an election.
pub(in crate::redis) const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// Many times the two commits that release a lock. A lock that is held for longer belongs to a large or stalled transaction.
pub(super) const LOCK_WAIT_MAX: Duration = Duration::from_millis(100);

/// After this many bytes, a round treats even cached rows as blocking reads, so that it does not occupy a worker thread.
const CACHED_BYTES_MAX: usize = 2 << 20;

/// The limits of prefetching. Further rows are read one at a time.
const PREFETCH_ROWS_MAX: usize = 4096;
const PREFETCH_BYTES_MAX: usize = 8 << 20;

/// The number of read requests after which a round switches to follower reads. Requests are cheaper for a few rows.
const REQUESTS_BEFORE_FOLLOWER_READS: usize = 128;

/// Raises that number in a database of many shards, because each replica catches up and waits for its locks in turn.
const REQUESTS_PER_SHARD_BEFORE_FOLLOWER_READS: usize = 32;

/// A request that is sent alone counts as this many, because it shares its round trip with no other.
const SINGLE_REQUEST_WEIGHT: usize = 32;

/// The most concurrent read requests of one round.
pub(in crate::redis) const READS_AT_ONCE: usize = 128;

/// The local replica that a round reads.
#[derive(Clone)]
pub(in crate::redis) struct LocalReplica {
    pub(super) replica: Arc<Replica>,
    /// The view from the start of the round. Reads see that state or a later one.
    pub(super) view: ReadView,
}

impl LocalReplica {
    /// Takes a view of the replica's applied state, which may be stale. Returns `None` if the replica cannot be read.
    pub(super) async fn open(replica: Arc<Replica>) -> Option<Self> {
        let view = replica.read(ReadMode::Stale { max_staleness: None }).await.ok()?;
        Some(Self { replica, view })
    }
}

pub(in crate::redis) struct RowReader {
    database: Database,
    local: Option<LocalReplica>,
    fetched: RefCell<HashMap<Bytes, Result<Option<Row>>>>,
    fetched_bytes: Cell<usize>,
    /// How much more may be read from local replicas without leaving the async threads.
    inline_bytes_left: Cell<usize>,
    examined_keys: Cell<u64>,
    has_remote_reads: Cell<bool>,
    has_awaited_lock: Cell<bool>,
    requests: Cell<usize>,
    shard_count: OnceCell<usize>,
    allows_follower_reads: bool,
    /// The replicas for follower reads. `None` if the replica could not catch up.
    followers: RefCell<HashMap<ShardId, Option<LocalReplica>>>,
    /// The slots that scans cover, if not all.
    slots: Option<RangeInclusive<Slot>>,
    /// The start of a round that delays no queue, and may therefore wait longer for the pages of a scan.
    unqueued_since: Option<Instant>,
    upcoming: RefCell<UpcomingRows>,
    runtime: Handle,
}

impl RowReader {
    pub(in crate::redis) fn new(database: Database, local: Option<LocalReplica>) -> Self {
        let (fetched, fetched_bytes, has_remote_reads, requests, followers) = Default::default();
        Self {
            database,
            allows_follower_reads: local.is_some(),
            local,
            fetched,
            fetched_bytes,
            inline_bytes_left: Cell::new(CACHED_BYTES_MAX),
            examined_keys: Cell::new(0),
            has_remote_reads,
            has_awaited_lock: Cell::new(false),
            requests,
            shard_count: OnceCell::new(),
            followers,
            slots: None,
            unqueued_since: None,
            upcoming: RefCell::default(),
            runtime: Handle::current(),
        }
    }

    /// Allows follower reads although the round has no replica of its own. Its reads must be validated.
    pub(super) fn allow_follower_reads(&mut self) {
        self.allows_follower_reads = true;
    }

    /// Makes a reader without a local replica read all rows at a snapshot, for which it need not reserve any keys.
    pub(super) fn read_snapshot(&mut self, at: Timestamp) {
        self.database.snapshot = Some(at);
        self.database.conflicts = 0;
        self.allows_follower_reads = true;
    }

    /// Declares that the reader runs on a blocking thread. Unless rows may be read ahead, it then skips the attempt to
    /// read a row without the disk, which a cache miss would have to repeat.
    pub(super) fn expect_blocking_thread(&self) {
        self.inline_bytes_left.set(0);
    }

    /// Makes the first cache miss read the heads of these jobs ahead, from the reader's replicas or from `views`.
    pub(super) fn expect_jobs(&self, job_batches: &[Arc<JobBatch>], views: Vec<ReadView>) {
        self.upcoming.replace(UpcomingRows::new(job_batches, views));
    }

    /// Makes scans start and end with these slots.
    pub(in crate::redis) fn limit_scans(&mut self, slots: RangeInclusive<Slot>) {
        self.slots = Some(slots);
    }

    /// Declares that no other job waits for this round, so that its scans get a [`page_timeout`].
    pub(super) fn allow_slow_pages(&mut self) {
        self.unqueued_since = Some(Instant::now());
    }

    /// Returns the replicas that were used for follower reads.
    pub(super) fn take_followers(&self) -> Vec<LocalReplica> {
        self.followers.take().into_values().flatten().collect()
    }

    /// Blocks this thread until the read completes or the node shuts down.
    pub(in crate::redis) fn wait<T>(&self, read: impl Future<Output = Result<T>>) -> Result<T> {
        // A timer panics if it is polled after its runtime has shut down, so a stopping node waits for this call.
        let _waiting = self.database.tasks.tracker.token();
        block_on(&self.runtime, self.database.tasks.stop.run_until_cancelled(read))
            .unwrap_or(Err(CommandError::Unreadable))
    }

    /// Returns whether all rows were read from the local replica.
    pub(super) fn is_all_local(&self) -> bool {
        !self.has_remote_reads.get()
    }

    /// Returns the view and the encoded key for a row of the local replica.
    pub(super) fn local_view(&self, key: &Bytes) -> Option<(&ReadView, Bytes)> {
        let LocalReplica { replica, view } = self.local.as_ref()?;
        let encoded = self.database.space.encode(key);
        // Script reads are not validated, so nothing would detect that an acknowledged transaction has yet to write the
        // script here.
        let is_settled = || replica.is_unlocked() && replica.last_commit() == view.last_commit();
        let may_read = !is_script(key) || is_settled();
        (may_read && view.range().contains(&encoded)).then_some((view, encoded))
    }

    /// Returns the number of requests after which this round switches to follower reads.
    fn requests_min(&self) -> usize {
        // After a conflict, requests are worth their cost, because they reserve the keys.
        if self.database.conflicts > 0 {
            return PREFETCH_ROWS_MAX;
        }
        let count_shards = || self.database.server.shared().view.load().shards_in_order(self.database.space.id).count();
        let requests = self.shard_count.get_or_init(count_shards) * REQUESTS_PER_SHARD_BEFORE_FOLLOWER_READS;
        requests.clamp(REQUESTS_BEFORE_FOLLOWER_READS, PREFETCH_ROWS_MAX)
    }

    /// Returns the view for a follower read of a row in another shard, or counts the request that must be made instead.
    fn follower_view(&self, key: &Bytes) -> Option<(ReadView, Bytes)> {
        // The sweep needs linearizable reads. So do scripts, whose rows are not validated.
        if !self.allows_follower_reads || is_script(key) || self.requests.get() < self.requests_min() {
            self.requests.update(|requests| requests + 1);
            return None;
        }
        let encoded = self.database.space.encode(key);
        let replica = self.database.replica_of(&encoded)?;
        let catch_up = async {
            let at = self.database.snapshot;
            let mode =
                at.map_or(ReadMode::Stale { max_staleness: Some(Duration::ZERO) }, |at| ReadMode::Snapshot { at });
            let view = replica.read(mode).await.ok()?;
            let view = replica.settled(ReadKeys::Range(view.range()), at).await.ok()?;
            Some(LocalReplica { replica: Arc::clone(&replica), view })
        };
        let mut followers = self.followers.borrow_mut();
        let follower = followers
            .entry(replica.shard())
            .or_insert_with(|| self.wait(async { Ok(timeout(READ_TIMEOUT, catch_up).await) }).ok()?.ok()?);
        Some((follower.as_ref().filter(|follower| follower.view.range().contains(&encoded))?.view.clone(), encoded))
    }

    /// Reads and decrypts a row of a local replica.
    pub(super) fn read(&self, view: &ReadView, key: &Bytes, encoded: &Bytes) -> Result<Option<Row>> {
        let found = if let Some(at) = self.database.snapshot {
            off_async_threads(|| view.get_at(encoded, at))
        } else {
            let cached = if self.inline_bytes_left.get() > 0 { view.get_cached(encoded).transpose() } else { None };
            cached.unwrap_or_else(|| off_async_threads(|| self.get_blocking(view, encoded)))
        };
        let Some(found) = found.map_err(|_| CommandError::Unreadable)? else { return Ok(None) };
        self.inline_bytes_left.update(|bytes| bytes.saturating_sub(found.value.len()));
        let value = match &self.database.cipher {
            None => Some(found.value),
            Some(cipher) => cipher.decrypt(key, &found.value),
        };
        let Some(value) = value else {
            // The tenant's key may have been rotated since the round began.
            self.has_remote_reads.set(true);
            return self.wait(self.ask(key));
        };
        Ok(Some(Row { value, version: found.commit.0, expires: found.ends.at().map(|at| at.millis()) }))
    }

    /// Reads a row. If that needs the disk, it first reads the upcoming rows concurrently.
    fn get_blocking(&self, view: &ReadView, encoded: &Bytes) -> std::result::Result<Option<Versioned>, DataError> {
        if self.upcoming.borrow().is_empty() {
            return view.get(encoded);
        }
        if let Some(found) = view.get_cached(encoded)? {
            return Ok(found);
        }
        let cold = {
            let followers = self.followers.borrow();
            let opened: Vec<_> =
                self.local.iter().chain(followers.values().flatten()).map(|local| &local.view).collect();
            self.upcoming.borrow_mut().take_cold(&self.database.space, &opened)
        };
        if cold.len() > 1 {
            let _ = self.wait(cold.load().map(Ok));
        }
        view.get(encoded)
    }

    /// Returns the version of a row's absence, if the local replica holds the row's key and has no such row.
    pub(super) fn local_absence_version(&self, key: &Bytes) -> Result<Option<u64>> {
        let Some((view, encoded)) = self.local_view(key) else { return Ok(None) };
        // Take the version before the read, so that no write can fall between the two unnoticed.
        let version = self.local.as_ref().and_then(|local| local.replica.absence_version(&encoded));
        Ok(if self.read(view, key, &encoded)?.is_none() { version } else { None })
    }

    /// Reserves a key of the local replica.
    fn reserve(&self, encoded: &Bytes) {
        self.database.server.contention().reservations.hold(encoded, self.database.owner);
    }

    /// Waits briefly for a transaction that is about to change a row of the local replica, as a request would. A reader
    /// waits only once, because one transaction often locks many of its rows.
    fn await_lock(&self, encoded: &Bytes) {
        let Some(LocalReplica { replica, .. }) = &self.local else { return };
        if replica.is_write_locked(encoded) && !self.has_awaited_lock.replace(true) {
            let _ = self
                .wait(async { Ok(timeout(LOCK_WAIT_MAX, replica.settled(ReadKeys::Keys(&[encoded]), None)).await) });
        }
    }

    fn remember(&self, key: Bytes, row: Result<Option<Row>>) {
        if self.fetched_bytes.get() < PREFETCH_BYTES_MAX {
            let bytes = key.len() + row.iter().flatten().map(|row| row.value.len()).sum::<usize>();
            self.fetched_bytes.update(|fetched| fetched + bytes);
            self.fetched.borrow_mut().insert(key, row);
        }
    }

    fn briefly(&self) -> Database {
        Database { until: Instant::now() + READ_TIMEOUT, ..self.database.clone() }
    }

    fn ask(&self, key: &Bytes) -> impl Future<Output = Result<Option<Row>>> + use<> {
        let database = self.briefly();
        let key = key.clone();
        async move {
            if database.conflicts > 1 && user_key(&key).is_some() {
                // The first read reserves the key.
                let _ = database.get(&key).await;
                await_writes_in_flight(&database).await;
            }
            database.get(&key).await.map_err(|_| CommandError::Unreadable)
        }
    }
}

/// Returns the timeout of a scan's next page. A page that fails discards all earlier ones, so it may take as long as
/// they did. A shard that does not respond at all still fails a short scan early.
fn page_timeout(scanned_for: Duration) -> Duration {
    scanned_for.clamp(READ_TIMEOUT, COMMAND_TIMEOUT)
}

/// Gives the writes that began before a reservation time to end.
async fn await_writes_in_flight(database: &Database) {
    sleep(Duration::from_millis(database.conflicts.min(10).into())).await;
}

impl Rows for RowReader {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        if let Some((view, encoded)) = self.local_view(key) {
            if self.database.conflicts > 1 {
                self.reserve(&encoded);
            }
            if self.database.conflicts > 0 {
                self.await_lock(&encoded);
            }
            return self.read(view, key, &encoded);
        }
        self.has_remote_reads.set(true);
        if let Some(row) = self.fetched.borrow().get(key) {
            return row.clone();
        }
        if let Some((view, encoded)) = self.follower_view(key) {
            return self.read(&view, key, &encoded);
        }
        let row = self.wait(self.ask(key));
        if is_script(key) {
            // The jobs of a round often run the same script.
            self.remember(key.clone(), row.clone());
        } else if self.database.conflicts == 0 {
            self.requests.update(|requests| requests + SINGLE_REQUEST_WEIGHT);
        }
        row
    }

    fn prefetch(&self, keys: &mut dyn Iterator<Item = Bytes>) {
        let whole = kv_proto::keys::keyspace_range(self.database.space.id);
        if self.local.as_ref().is_some_and(|local| local.view.range().covers(&whole)) {
            return;
        }
        let mut seen = HashSet::new();
        let is_new = |key: &Bytes| match self.local_view(key) {
            Some((_, encoded)) => {
                // All shards reserve their keys together. A rival that could lock some would block this round's requests.
                if self.database.conflicts > 0 {
                    self.reserve(&encoded);
                }
                false
            }
            None => key.len() <= KEY_BYTES_MAX && !self.fetched.borrow().contains_key(key),
        };
        let keys = keys.take(PREFETCH_ROWS_MAX).filter(is_new).filter(|key| seen.insert(key.clone()));
        let mut keys: Vec<_> = keys.collect();
        if self.database.conflicts == 0 && keys.len() >= self.requests_min() {
            self.requests.update(|requests| requests.max(keys.len()));
        }
        keys.retain(|key| self.follower_view(key).is_none());
        if keys.is_empty() {
            return;
        }
        let mut rows =
            stream::iter(keys).map(|key| self.ask(&key).map(|row| (key, row))).buffer_unordered(READS_AT_ONCE);
        let _ = self.wait(async {
            while self.fetched_bytes.get() < PREFETCH_BYTES_MAX
                && let Some((key, row)) = rows.next().await
            {
                self.remember(key, row);
            }
            Ok(())
        });
    }

    fn expect_pages(&self, keys: Vec<Bytes>) {
        self.upcoming.borrow_mut().set_pages(keys);
    }

    fn may_be_stale(&self, key: &Bytes) -> bool {
        self.local.as_ref().is_some_and(|local| local.view.range().contains(&self.database.space.encode(key)))
    }

    fn reserve_memory(&self, bytes: usize) -> Option<usize> {
        self.database.large_round.try_reserve(bytes)
    }

    fn repeat_with_more_memory(&self) {
        self.database.large_round.refuse(0);
    }

    fn versions(&self, keys: &[Bytes]) -> Result<Vec<Option<u64>>> {
        self.has_remote_reads.set(true);
        let rows = stream::iter(keys).map(|key| self.ask(key)).buffered(READS_AT_ONCE);
        self.wait(rows.map_ok(|row| row.map(|row| row.version)).try_collect())
    }

    fn absence_versions(&self, keys: &[Bytes]) -> Result<Vec<u64>> {
        let local: Vec<_> = keys.iter().map(|key| self.local_absence_version(key)).collect::<Result<_>>()?;
        if let Some(versions) = local.iter().copied().collect() {
            return Ok(versions);
        }
        // A request also lets the log reach the expiry of a row that has expired by the round's clock.
        self.has_remote_reads.set(true);
        let ask = |(key, local): (Bytes, Option<u64>)| async move {
            let version = match local {
                None => self.briefly().absence_version(&key).await.map_err(|_| CommandError::Unreadable)?,
                known => known,
            };
            Ok(version.unwrap_or_else(|| rand::random_range(1..=u64::MAX)))
        };
        self.wait(stream::iter(keys.iter().cloned().zip(local)).map(ask).buffered(READS_AT_ONCE).try_collect())
    }

    fn reserve_all_keys(&self) {
        if self.database.conflicts > 0 {
            let _ = self.wait(async {
                self.briefly().reserve_all_keys().await;
                await_writes_in_flight(&self.database).await;
                Ok(())
            });
        }
    }

    fn keys(&self, among: &Among, from: Option<&Position>, most: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        let first = self.slots.as_ref().map(|slots| (*slots.start(), among.0.clone()));
        let from = from.or(first.as_ref());
        let (keys, next, examined) = self.wait(async {
            let scanned_for = self.unqueued_since.map_or(Duration::ZERO, |since| since.elapsed());
            let database = Database { until: Instant::now() + page_timeout(scanned_for), ..self.database.clone() };
            database.scan(among, from, most).await.map_err(|_| CommandError::Unreadable)
        })?;
        self.examined_keys.update(|total| total + u64::from(examined));
        Ok((keys, next.filter(|(slot, _)| self.slots.as_ref().is_none_or(|slots| slot <= slots.end()))))
    }

    fn examined_keys(&self) -> u64 {
        self.examined_keys.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_scan_waits_longer_for_a_page_than_a_short_one() {
        let timeouts = [0, 1, 7, 100].map(|seconds| page_timeout(Duration::from_secs(seconds)).as_secs());
        assert_eq!(timeouts, [1, 1, 7, 10]);
    }
}
