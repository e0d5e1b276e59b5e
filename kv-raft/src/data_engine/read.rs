//! Reading keys of what is applied: the latest state, or the state at a timestamp.
//!
//! The version of a key at T is the latest one if that was committed by T, else the one in history whose end is the
//! first after T, if it began by T. A point read of the latest state finds its row unwritten or remembered, or is one Get
//! behind a filter; one at a timestamp is at most one Seek more.
//!
//! Invariants: each call reads one consistent state; a read at a timestamp fails if what it needs may have been
//! collected, also while it ran.
//!
//! Not here: many keys in order (scan); whether the state is recent enough for the caller (replica, read).

use std::sync::Arc;

use bytes::Bytes;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use rocksdb::{DBPinnableSlice, ErrorKind, ReadOptions, ReadTier, Snapshot};

use super::error::DataError;
use super::keys;
use super::layout::areas::Areas;
use super::layout::parts::Part;
use super::options::Table;
use super::replica_state::{Holding, Progress};
use super::rows::{self, read_version, to_shared, to_versioned};
use super::session_clock::SessionClock;
use super::store::Store;
use super::txn::locks::Access;
use super::txn::prepared::Held;
use crate::command::Versioned;
use crate::types::LogId;

/// A replica's applied state to read from; cheap to clone. Each call reads one consistent state, which is the one at
/// [`ReadView::applied`] or a later one. All calls but [`ReadView::get_cached`] block on disk if the cache misses.
#[derive(Clone)]
pub struct ReadView {
    store: Arc<Store>,
    holding: Arc<Holding>,
    progress: Arc<Progress>,
    /// Whether reads of many keys fail while a transaction may have changed some of them.
    heeds_locks: bool,
    /// What expires by then has expired.
    now: Timestamp,
}

impl ReadView {
    pub(crate) fn new(store: Arc<Store>, holding: Arc<Holding>) -> Self {
        let progress = holding.progress();
        Self { store, holding, now: progress.last_commit, progress, heeds_locks: false }
    }

    /// The same, in which also that has expired which the log has not come to: for those who take any state, of a replica that may hear
    /// nothing any more.
    #[must_use]
    pub fn as_of(self, now: Timestamp) -> Self {
        Self { now: self.now.max(now), ..self }
    }

    /// The same, from which many keys are read as of one moment also where transactions over several shards are going on: while
    /// such a one may have changed some of the keys and has not here, they are [`DataError::Locked`].
    #[must_use]
    pub fn heeding_locks(self) -> Self {
        Self { heeds_locks: true, ..self }
    }

    /// The last entry applied when the view was taken.
    #[must_use]
    pub fn applied(&self) -> Option<LogId> {
        self.progress.applied
    }

    pub(super) fn now(&self) -> Timestamp {
        self.now
    }

    /// The timestamp of the last command or merge that was applied when the view was taken.
    #[must_use]
    pub fn last_commit(&self) -> Timestamp {
        self.progress.last_commit
    }

    /// Whether all that was read from it until now is of the state in which it was taken.
    #[must_use]
    pub fn is_latest(&self) -> bool {
        // Rows can be read a moment before their progress is published.
        self.holding.unwritten.read().last_commit().max(self.holding.progress().last_commit) == self.last_commit()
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

    /// The latest version of a key.
    pub fn get(&self, key: &[u8]) -> Result<Option<Versioned>, DataError> {
        Ok(self.latest_row(key, &ReadOptions::default())?.flatten().filter(|row| self.is_alive(row)))
    }

    /// The same if memory tells, which never blocks; None if the disk must be asked.
    pub fn get_cached(&self, key: &[u8]) -> Result<Option<Option<Versioned>>, DataError> {
        let mut options = ReadOptions::default();
        options.set_read_tier(ReadTier::BlockCache);
        Ok(self.latest_row(key, &options)?.map(|row| row.filter(|row| self.is_alive(row))))
    }

    /// Whether a row of the latest state exists that may be one of a later state than this view's. By the view's own time: in a later
    /// state the key may have been written again before it expired.
    fn is_alive(&self, row: &Versioned) -> bool {
        row.ends.is_alive(self.now)
    }

    /// The row that is not written yet, or the one that is remembered, or what RocksDB finds; None if the options keep it from asking the disk.
    pub(super) fn latest_row(&self, key: &[u8], options: &ReadOptions) -> Result<Option<Option<Versioned>>, DataError> {
        self.within(key)?;
        let key = self.latest_key(key);
        let unwritten = self.holding.unwritten.read().get(&key);
        if let Some(row) = unwritten {
            return row.map(to_shared).transpose().map(Some);
        }
        if let Some(row) = self.store.rows().get(&key) {
            return Ok(Some(Some(row)));
        }
        // Before it is known that the key is still this replica's: what another one reads and writes since is not to be remembered here.
        let ticket = self.holding.gate.ticket().filter(|_| self.is_current());
        let row = match self.store.db().get_pinned_cf_opt(self.store.table(Table::Latest), &key, options) {
            Err(error) if error.kind() == ErrorKind::Incomplete => return Ok(None),
            row => self.store.checked(row)?.map(|row| to_versioned(&row)).transpose()?,
        };
        if let Some(row) = &row {
            self.store.rows().remember(&self.holding.gate, ticket, &key, row);
        }
        Ok(Some(row))
    }

    /// The version of a key at a timestamp.
    pub fn get_at(&self, key: &[u8], at: Timestamp) -> Result<Option<Versioned>, DataError> {
        self.within(key)?;
        self.readable(at)?;
        let snapshot = self.snapshot()?;
        let found = self.version_at(&snapshot, key, at)?;
        self.readable(at)?;
        Ok(found)
    }

    /// Several keys of one state, the latest or that at a timestamp, in the order asked. Reading stops once those that are
    /// there are larger than `bytes_max` with their values, which leaves the answer shorter than `keys`.
    pub fn get_many(
        &self,
        keys: &[&[u8]],
        at: Option<Timestamp>,
        bytes_max: usize,
    ) -> Result<Vec<Option<Versioned>>, DataError> {
        keys.iter().try_for_each(|key| self.within(key))?;
        at.map_or(Ok(()), |at| self.readable(at))?;
        let (snapshot, unwritten) = match at {
            Some(_) => (self.snapshot()?, Vec::new()),
            None if self.heeds_locks => {
                self.holding.locks.between(keys, || self.latest_state(keys)).map_err(DataError::Locked)?
            }
            None => self.latest_state(keys),
        };
        self.check_current()?;
        let read = |key: &[u8], unwritten: Option<Option<Bytes>>| match (at, unwritten) {
            (Some(at), _) => self.version_at(&snapshot, key, at),
            (None, Some(row)) => Ok(row.map(to_shared).transpose()?.filter(|row| self.is_alive(row))),
            (None, None) => {
                let row = self.latest(&snapshot, key)?.map(|row| to_versioned(&row)).transpose()?;
                Ok(row.filter(|row| self.is_alive(row)))
            }
        };
        let (mut found, mut bytes) = (Vec::with_capacity(keys.len()), 0);
        let mut unwritten = unwritten.into_iter();
        for key in keys {
            let version = read(key, unwritten.next().flatten())?;
            bytes += version.as_ref().map_or(0, |version| key.len() + version.value.len());
            if bytes > bytes_max {
                break;
            }
            found.push(version);
        }
        at.map_or(Ok(()), |at| self.readable(at))?;
        Ok(found)
    }

    /// Fails if a transaction may have changed keys of this range that it has not changed in a state of RocksDB.
    pub(super) fn check_locks(&self, snapshot: &Snapshot<'_>, range: &KeyRange) -> Result<(), DataError> {
        if !self.heeds_locks || self.holding.locks.is_unused() {
            return Ok(());
        }
        let (start, end) = Part::Transactions.in_journal(&self.progress);
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(end);
        let mut found = snapshot.raw_iterator_cf_opt(self.store.table(Table::Meta), options);
        found.seek(start);
        let mut writers = Vec::new();
        while let (Some(key), Some(row)) = (found.key(), found.value()) {
            let id = keys::decode_transaction(key).ok_or_else(|| rows::damaged("transaction's key"))?;
            let locked = Held::decode(row)?.locked(id)?;
            if locked.keys.iter().any(|(key, access)| *access == Access::Write && range.contains(key)) {
                writers.push(id);
            }
            found.next();
        }
        self.store.checked(found.status())?;
        if writers.is_empty() { Ok(()) } else { Err(DataError::Locked(writers)) }
    }

    /// RocksDB with all that was applied before.
    pub(super) fn snapshot(&self) -> Result<Snapshot<'_>, DataError> {
        self.holding.write_out(&self.store)?;
        let snapshot = self.store.db().snapshot();
        self.check_current()?;
        Ok(snapshot)
    }

    /// Whether the replica's range is still as it was when the view was taken.
    fn is_current(&self) -> bool {
        self.holding.progress().range_epoch == self.progress.range_epoch
    }

    /// After a state was taken that shows several keys: some may be another replica's by then, and it shows them as of another moment.
    fn check_current(&self) -> Result<(), DataError> {
        if self.is_current() && !self.progress.frozen { Ok(()) } else { Err(DataError::RangeChanged) }
    }

    /// RocksDB, and what of these keys it may not hold yet, of one moment: nothing is added before both are taken, and a row
    /// leaves only when RocksDB holds it.
    fn latest_state(&self, keys: &[&[u8]]) -> (Snapshot<'_>, Vec<Option<Option<Bytes>>>) {
        let unwritten = self.holding.unwritten.read();
        let rows = keys.iter().map(|key| unwritten.get(&self.latest_key(key))).collect();
        (self.store.db().snapshot(), rows)
    }

    pub(super) fn version_at(
        &self,
        snapshot: &Snapshot<'_>,
        key: &[u8],
        at: Timestamp,
    ) -> Result<Option<Versioned>, DataError> {
        if let Some(row) = self.latest(snapshot, key)?
            && let (stamp, _) = read_version(&row)?
            && stamp.commit <= at
        {
            return if stamp.is_alive(at) { to_versioned(&row).map(Some) } else { Ok(None) };
        }
        let extent = self.progress.areas.of(key);
        let mut rows = snapshot.raw_iterator_cf_opt(self.store.table(Table::History), ReadOptions::default());
        rows.seek(keys::history(extent, key, at.next()));
        self.store.checked(rows.status())?;
        let prefix = keys::history_prefix(extent, key);
        match (rows.key(), rows.value()) {
            (Some(found), Some(row)) if found.starts_with(&prefix) => {
                let version = to_versioned(row)?;
                Ok((version.commit <= at && version.ends.is_alive(at)).then_some(version))
            }
            (Some(_) | None, Some(_) | None) => Ok(None),
        }
    }

    fn latest<'s>(&self, snapshot: &'s Snapshot<'_>, key: &[u8]) -> Result<Option<DBPinnableSlice<'s>>, DataError> {
        self.store.checked(snapshot.get_pinned_cf(self.store.table(Table::Latest), self.latest_key(key)))
    }

    fn latest_key(&self, key: &[u8]) -> Vec<u8> {
        keys::latest(self.progress.areas.of(key), key)
    }

    fn within(&self, key: &[u8]) -> Result<(), DataError> {
        let outside = || DataError::OutsideRange { key: key.escape_ascii().to_string() };
        if self.progress.frozen {
            return Err(DataError::RangeChanged);
        }
        if self.progress.range.contains(key) { Ok(()) } else { Err(outside()) }
    }

    pub(super) fn holding(&self) -> &Holding {
        &self.holding
    }

    pub(super) fn progress(&self) -> &Progress {
        &self.progress
    }

    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    pub(crate) fn areas(&self) -> &Areas {
        &self.progress.areas
    }

    pub(super) fn readable(&self, at: Timestamp) -> Result<(), DataError> {
        let oldest = self.holding.floor();
        if at < oldest { Err(DataError::TooOld { asked: at, oldest }) } else { Ok(()) }
    }
}
