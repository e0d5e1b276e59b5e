//! Point reads of a replica's applied state, either the latest version or the version at a timestamp (MVCC).
//!
//! The version at T is the latest version if that was committed by T. Otherwise it is the first old version that ended
//! after T, provided that it began by T. A read of the latest version tries the write buffer, the row cache and then
//! one RocksDB Get. A read at a timestamp needs at most one additional Seek.
//!
//! Invariants: each call reads one consistent state; a read at a timestamp fails if its versions may have been
//! garbage-collected, even during the read.
//!
//! Not here: range scans (`scan`); reads of several keys (`multi_get`); ensuring that the state is recent enough
//! (`replica::reads`).

use std::sync::Arc;
use std::time::Duration;

use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use rocksdb::{DBPinnableSlice, ErrorKind, ReadOptions, ReadTier, Snapshot};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::cache_stats::thread_block_lookups;
use super::error::DataError;
use super::keys;
use super::layout::areas::Areas;
use super::layout::parts::RowKind;
use super::observed_writes::ObservedWrites;
use super::options::Table;
use super::replica_state::{LocalReplicaState, Progress};
use super::row_cache::CacheTicket;
use super::rows::{self, read_version, to_shared, to_versioned};
use super::scan_cursor::ScanSnapshot;
use super::session_clock::SessionClock;
use super::store::Store;
use super::txn::locks::Access;
use super::txn::prepared::TransactionRecord;
use super::write_buffer::Buffered;
use crate::command::Versioned;
use crate::transaction::TransactionId;
use crate::types::LogId;

/// A replica's applied state to read from; cheap to clone. Each call reads one consistent state, which is the one at
/// [`ReadView::applied`] or a later one. All calls but [`ReadView::get_cached`] block on disk if the cache misses.
#[derive(Clone)]
pub struct ReadView {
    store: Arc<Store>,
    replica_state: Arc<LocalReplicaState>,
    progress: Arc<Progress>,
    /// Whether multi-key reads fail on keys that a prepared transaction has locked for writing.
    heeds_locks: bool,
    /// Whether scans add the blocks that they read to the block cache.
    fills_cache: bool,
    drains_buffer: bool,
    /// The time against which expiry is evaluated.
    now: Timestamp,
    /// Stops the reads of many keys.
    cancellation: Option<CancellationToken>,
}

/// A key to read from RocksDB.
pub(super) struct StoredKey {
    /// The key in the `latest` table.
    pub(super) key: Vec<u8>,
    tier: ReadTier,
    ticket: Option<CacheTicket>,
}

impl ReadView {
    pub(crate) fn new(store: Arc<Store>, replica_state: Arc<LocalReplicaState>) -> Self {
        let progress = replica_state.progress();
        let now = progress.last_commit;
        Self {
            store,
            replica_state,
            now,
            progress,
            heeds_locks: false,
            fills_cache: true,
            drains_buffer: true,
            cancellation: None,
        }
    }

    /// Returns a new view, and the keys that the replica writes after it. Returns `None` if the replica is still writing a
    /// large chunk to disk after `timeout`.
    #[must_use]
    pub fn observe_writes(self, timeout: Duration) -> Option<(Self, ObservedWrites)> {
        let _no_write = self.replica_state.absences.lock_within(timeout)?;
        Some((Self::new(self.store, Arc::clone(&self.replica_state)), self.replica_state.observers.add()))
    }

    /// Evaluates expiry at `now` even if the log has not reached that time. For stale reads, whose replica may be
    /// partitioned.
    #[must_use]
    pub fn as_of(self, now: Timestamp) -> Self {
        Self { now: self.now.max(now), ..self }
    }

    /// Makes multi-key reads atomic with respect to cross-shard transactions: they fail with [`DataError::Locked`]
    /// while a prepared transaction may have committed a write to one of the keys.
    #[must_use]
    pub fn heeding_locks(self) -> Self {
        Self { heeds_locks: true, ..self }
    }

    /// Makes scans leave the block cache as it is. For a single pass over much data, which would evict the blocks that
    /// other requests need.
    #[must_use]
    pub fn without_caching(self) -> Self {
        Self { fills_cache: false, ..self }
    }

    /// Returns false if no row of this node is large enough for a blob file.
    #[must_use]
    pub fn may_have_large_rows(&self) -> bool {
        self.store().may_have_large_rows()
    }

    /// Makes scans leave the write buffer as it is, so that they may miss recent writes and deletions. For a background
    /// search for hints, which would otherwise keep the buffer from combining writes and cut sorted runs short.
    #[must_use]
    pub fn without_recent_writes(self) -> Self {
        Self { drains_buffer: false, ..self }
    }

    pub(super) fn heeds_locks(&self) -> bool {
        self.heeds_locks
    }

    pub(super) fn fills_cache(&self) -> bool {
        self.fills_cache
    }

    /// Ties the view's reads of many keys to a guard: once it is dropped, they fail with [`DataError::Cancelled`] at
    /// their next key. A future that waits for a blocking read holds the guard, so that the read ends with the future.
    #[must_use]
    pub fn cancellable(self) -> (Self, DropGuard) {
        let token = CancellationToken::new();
        (Self { cancellation: Some(token.clone()), ..self }, token.drop_guard())
    }

    pub(super) fn check_cancelled(&self) -> Result<(), DataError> {
        if self.cancellation.as_ref().is_some_and(CancellationToken::is_cancelled) {
            return Err(DataError::Cancelled);
        }
        Ok(())
    }

    /// The last entry applied when the view was taken.
    #[must_use]
    pub fn applied(&self) -> Option<LogId> {
        self.progress.applied
    }

    /// Returns whether the applied membership names this replica, which then has every write from before it joined its
    /// group. Otherwise the replica awaits a snapshot, replays the log from before that time, or has been removed.
    #[must_use]
    pub fn is_member(&self) -> bool {
        self.progress.membership.membership().get_node(&self.replica_state.replica.0).is_some()
    }

    /// Returns whether the replica has applied the membership that makes it a voter. Until then it may lag far behind.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.progress.membership.voter_ids().any(|voter| voter == self.replica_state.replica.0)
    }

    pub(super) fn now(&self) -> Timestamp {
        self.now
    }

    /// The timestamp of the last command or merge that was applied when the view was taken.
    #[must_use]
    pub fn last_commit(&self) -> Timestamp {
        self.progress.last_commit
    }

    /// Returns whether all reads so far saw exactly the state at which the view was taken.
    #[must_use]
    pub fn is_latest(&self) -> bool {
        self.latest_commit() == self.last_commit()
    }

    /// Returns the timestamp of the last command whose writes a read could see now.
    #[must_use]
    pub fn latest_commit(&self) -> Timestamp {
        // Rows become readable slightly before their progress is published.
        self.replica_state.write_buffer.read().last_commit().max(self.replica_state.last_commit())
    }

    pub(crate) fn session_clock(&self) -> SessionClock {
        self.progress.session_clock
    }

    /// The oldest timestamp that was readable when the view was taken.
    #[must_use]
    pub fn safepoint(&self) -> Timestamp {
        self.progress.safepoint
    }

    /// The encoded keys the replica holds.
    #[must_use]
    pub fn range(&self) -> &KeyRange {
        &self.progress.range
    }

    /// Returns whether the replica held all of these keys, and was not frozen, when the view was taken.
    #[must_use]
    pub fn serves(&self, keys: &KeyRange) -> bool {
        !self.progress.frozen && self.progress.range.covers(keys)
    }

    /// Returns the latest version of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<Versioned>, DataError> {
        Ok(self.latest_row(key, ReadTier::All)?.flatten().filter(|row| self.is_alive(row)))
    }

    /// Like [`ReadView::get`], but never blocks. The outer `None` means that the read needs the disk.
    pub fn get_cached(&self, key: &[u8]) -> Result<Option<Option<Versioned>>, DataError> {
        Ok(self.latest_row(key, ReadTier::BlockCache)?.map(|row| row.filter(|row| self.is_alive(row))))
    }

    /// Returns the latest version of a key, even if it has expired, provided that it is in memory here and so recent that
    /// the other replicas probably need no disk read for it either. Never blocks.
    #[must_use]
    pub fn get_recent(&self, key: &[u8]) -> Option<Versioned> {
        self.within(key).ok()?;
        let key = self.latest_key(key);
        let buffer = self.replica_state.write_buffer.read();
        match buffer.get(&key) {
            Buffered::Row(row) => to_shared(row?).ok(),
            Buffered::InSortedRun => None,
            Buffered::Absent => to_shared(self.store.rows().get(&key)?).ok().filter(|row| buffer.is_recent(row.commit)),
        }
    }

    /// Returns whether a row, which may be newer than the view, is unexpired. It uses the view's time, because in a
    /// later state the key may have been rewritten before it expired.
    pub(super) fn is_alive(&self, row: &Versioned) -> bool {
        row.ends.is_alive(self.now)
    }

    /// Reads a row from the write buffer, the row cache or RocksDB. The outer `None` means that `tier` forbids the
    /// necessary disk read.
    pub(super) fn latest_row(&self, key: &[u8], tier: ReadTier) -> Result<Option<Option<Versioned>>, DataError> {
        self.look_up(key, tier, |stored| {
            let mut options = ReadOptions::default();
            options.set_read_tier(stored.tier);
            let blocks_before = thread_block_lookups();
            let row = self.store.db().get_pinned_cf_opt(self.store.table(Table::Latest), &stored.key, &options);
            if row.as_ref().is_err_and(|error| error.kind() == ErrorKind::Incomplete) {
                // The caller repeats the read, and only the repeat is counted.
                return Ok(None);
            }
            self.store.rows().counters.miss(1, blocks_before);
            self.accept(&stored, row).map(Some)
        })
    }

    /// Like [`ReadView::latest_row`], but leaves the lookup in RocksDB to `read_stored`.
    pub(super) fn look_up(
        &self,
        key: &[u8],
        tier: ReadTier,
        read_stored: impl FnOnce(StoredKey) -> Result<Option<Option<Versioned>>, DataError>,
    ) -> Result<Option<Option<Versioned>>, DataError> {
        self.within(key)?;
        let key = self.latest_key(key);
        let buffered = self.replica_state.write_buffer.read().get(&key);
        match buffered {
            Buffered::Row(row) => return row.map(to_shared).transpose().map(Some),
            Buffered::InSortedRun if tier == ReadTier::BlockCache => return Ok(None),
            Buffered::InSortedRun => self.replica_state.write_out(&self.store)?,
            Buffered::Absent => {}
        }
        if let Some(row) = self.store.rows().get(&key) {
            self.store.rows().counters.hit();
            return Ok(Some(Some(to_shared(row)?)));
        }
        // Take the ticket before checking the range, so that a key that has moved to another replica is never cached
        // from here.
        let ticket = self.replica_state.gate.ticket().filter(|_| self.is_current());
        read_stored(StoredKey { key, tier, ticket })
    }

    /// Decodes RocksDB's result for a key, and offers the row to the row cache.
    pub(super) fn accept(
        &self,
        stored: &StoredKey,
        row: Result<Option<DBPinnableSlice<'_>>, rocksdb::Error>,
    ) -> Result<Option<Versioned>, DataError> {
        let Some(row) = self.store.checked(row)? else { return Ok(None) };
        self.store.rows().remember(&self.replica_state.gate, stored.ticket, &stored.key, &row);
        to_versioned(&row).map(Some)
    }

    /// Returns the version of a key at a timestamp.
    pub fn get_at(&self, key: &[u8], at: Timestamp) -> Result<Option<Versioned>, DataError> {
        self.within(key)?;
        self.readable(at)?;
        let snapshot = self.snapshot()?;
        let found = self.stored_at(&snapshot, key, at, &mut 0)?.filter(|version| version.ends.is_alive(at));
        self.readable(at)?;
        Ok(found)
    }

    /// Fails if `snapshot` contains a prepared transaction with a write lock in `range`.
    pub(super) fn check_locks(&self, snapshot: &ScanSnapshot<'_>, range: &KeyRange) -> Result<(), DataError> {
        if !self.heeds_locks || self.replica_state.locks.is_unused() {
            return Ok(());
        }
        let mut writers = Vec::new();
        self.visit_transactions(snapshot, |id, row| {
            let locked = TransactionRecord::decode(row)?.locked(id)?;
            if locked.keys.iter().any(|(key, access)| *access == Access::Write && range.contains(key)) {
                writers.push(id);
            }
            Ok(())
        })?;
        if writers.is_empty() { Ok(()) } else { Err(DataError::Locked(writers)) }
    }

    /// Visits at least the records of the transactions that are prepared in `snapshot`.
    fn visit_transactions(
        &self,
        snapshot: &ScanSnapshot<'_>,
        mut visit: impl FnMut(TransactionId, &[u8]) -> Result<(), DataError>,
    ) -> Result<(), DataError> {
        let journal = self.progress.journal.id();
        // A transaction leaves the lock table after its end is in the write buffer, so the drained snapshot has the end
        // of each one that left earlier. The exception is a Raft snapshot, which replaces the journal first.
        let held = self.replica_state.locks.held_since(snapshot.lock_removals);
        if let Some(held) = held.filter(|_| self.drains_buffer && self.replica_state.progress().journal.id() == journal)
        {
            // An iterator would pass the tombstones of all transactions since the last compaction.
            for id in held {
                let row =
                    snapshot.rows.get_pinned_cf(self.store.table(Table::Meta), keys::meta_transaction(journal, id));
                self.store.checked(row)?.map_or(Ok(()), |row| visit(id, &row))?;
            }
            return Ok(());
        }
        let (start, end) = RowKind::Transactions.in_journal(&self.progress);
        let mut found = self.store.scan_at(&snapshot.rows, Table::Meta, &start, end);
        while let Some((key, row)) = found.row()? {
            visit(keys::decode_transaction(key).ok_or_else(|| rows::damaged("transaction's key"))?, row)?;
            found.advance();
        }
        Ok(())
    }

    /// Drains the write buffer and returns a RocksDB snapshot.
    pub(super) fn snapshot(&self) -> Result<Snapshot<'_>, DataError> {
        self.drain()?;
        let snapshot = self.store.db().snapshot();
        self.check_current()?;
        Ok(snapshot)
    }

    /// Drains the write buffer, unless the view may miss recent writes.
    pub(super) fn drain(&self) -> Result<(), DataError> {
        if self.drains_buffer {
            self.replica_state.write_out(&self.store)?;
        }
        Ok(())
    }

    /// Whether the replica's range is still as it was when the view was taken.
    fn is_current(&self) -> bool {
        self.replica_state.progress().range_epoch == self.progress.range_epoch
    }

    /// Fails if the range has changed or is frozen. Call it after taking a snapshot: keys that have moved to another
    /// replica would be inconsistent with the rest.
    pub(super) fn check_current(&self) -> Result<(), DataError> {
        if self.is_current() && !self.progress.frozen { Ok(()) } else { Err(DataError::RangeChanged) }
    }

    /// Returns the version that was stored at a timestamp, even if it had expired by then. Adds the size of the rows
    /// that it reads to `read_bytes`.
    pub(super) fn stored_at(
        &self,
        snapshot: &Snapshot<'_>,
        key: &[u8],
        at: Timestamp,
        read_bytes: &mut usize,
    ) -> Result<Option<Versioned>, DataError> {
        self.version_from(snapshot, key, self.latest(snapshot, key)?.as_deref(), at, read_bytes)
    }

    /// Like [`ReadView::stored_at`], given the key's row in the `latest` table.
    pub(super) fn version_from(
        &self,
        snapshot: &Snapshot<'_>,
        key: &[u8],
        latest: Option<&[u8]>,
        at: Timestamp,
        read_bytes: &mut usize,
    ) -> Result<Option<Versioned>, DataError> {
        if let Some(row) = latest {
            *read_bytes += row.len();
            if read_version(row)?.0.commit <= at {
                return to_versioned(row).map(Some);
            }
        }
        self.old_version_at(snapshot, key, at, read_bytes)
    }

    /// Like [`ReadView::stored_at`], but finds only a version that has been replaced or deleted.
    pub(super) fn old_version_at(
        &self,
        snapshot: &Snapshot<'_>,
        key: &[u8],
        at: Timestamp,
        read_bytes: &mut usize,
    ) -> Result<Option<Versioned>, DataError> {
        let extent = self.progress.areas.of(key);
        let mut options = ReadOptions::default();
        // Without a bound, the seek would skip the collected versions of all following keys.
        options.set_iterate_upper_bound(keys::history(extent, key, Timestamp(u64::MAX)));
        let mut rows = snapshot.raw_iterator_cf_opt(self.store.table(Table::History), options);
        rows.seek(keys::history(extent, key, at.next()));
        self.store.checked(rows.status())?;
        let Some(row) = rows.value() else { return Ok(None) };
        *read_bytes += row.len();
        if read_version(row)?.0.commit <= at { to_versioned(row).map(Some) } else { Ok(None) }
    }

    /// Returns how many of the first `keys` it takes for their values to reach `bytes_max`, or the number of all keys.
    /// It ignores the write buffer, whose size is bounded. Blocking.
    pub(crate) fn keys_within<'k>(
        &self,
        keys: impl Iterator<Item = &'k [u8]>,
        bytes_max: usize,
    ) -> Result<usize, DataError> {
        let (mut count, mut bytes) = (0, 0);
        for key in keys {
            if bytes >= bytes_max {
                break;
            }
            count += 1;
            if self.progress.range.contains(key) {
                bytes += self.store.header(&self.latest_key(key))?.map_or(0, |header| header.value_bytes);
            }
        }
        Ok(count)
    }

    pub(super) fn latest<'s>(
        &self,
        snapshot: &'s Snapshot<'_>,
        key: &[u8],
    ) -> Result<Option<DBPinnableSlice<'s>>, DataError> {
        self.store.checked(snapshot.get_pinned_cf(self.store.table(Table::Latest), self.latest_key(key)))
    }

    pub(super) fn latest_key(&self, key: &[u8]) -> Vec<u8> {
        keys::latest(self.progress.areas.of(key), key)
    }

    pub(super) fn within(&self, key: &[u8]) -> Result<(), DataError> {
        let outside = || DataError::OutsideRange { key: key.escape_ascii().to_string() };
        if self.progress.frozen {
            return Err(DataError::RangeChanged);
        }
        if self.progress.range.contains(key) { Ok(()) } else { Err(outside()) }
    }

    pub(crate) fn replica_state(&self) -> &LocalReplicaState {
        &self.replica_state
    }

    pub(crate) fn progress(&self) -> &Progress {
        &self.progress
    }

    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    pub(crate) fn areas(&self) -> &Areas {
        &self.progress.areas
    }

    pub(super) fn readable(&self, at: Timestamp) -> Result<(), DataError> {
        let oldest = self.replica_state.floor();
        if at < oldest { Err(DataError::TooOld { asked: at, oldest }) } else { Ok(()) }
    }
}
