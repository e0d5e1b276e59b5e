//! Maintains the key index of an etcd keyspace: every version without its value, and the number of keys in each segment
//! (docs/adr/0109).
//!
//! Applying a command only notes its [`IndexChange`]s. The drain of the write buffer turns them into rows, and then
//! splits and merges segments. Data from before the index is added in slices between drains.
//!
//! Invariants: the index rows of a change are written atomically with it; between drains, the segments in memory equal
//! the stored ones; the index is local, so replicas may have different segments; the node's memory account has
//! the size of the segments as of their last rebalancing.
//!
//! Not here: the format (`index_rows`); the arithmetic (`segments`); reads (`index_reads`).

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kv_memory::{Charge, Class, Owner};
use kv_proto::ids::ExtentId;
use kv_proto::key_range::KeyRange;
use kv_proto::levels::ETCD_KEY_INDEX;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use rocksdb::ReadOptions;

use super::index_rows::{Coverage, IndexRow, IndexRows};
use super::revisions::Revisions;
use super::segments::{CountTerm, Level, Segments};
use super::shard::EtcdShard;
use crate::data_engine::rows::{VersionHeader, damaged, read_version};
use crate::data_engine::{Batch, DataError, LatestRow, Progress, ReadView, RowKind, Store, Table, keys};

/// A slice of earlier data ends at either limit. Drains wait for it.
const SLICE_ROWS_MAX: usize = if cfg!(any(test, feature = "sim")) { 16 } else { 4096 };
const SLICE_BYTES_MAX: usize = 2 << 20;

/// The put or deletion of a visible key.
#[derive(Debug)]
pub(crate) struct IndexChange {
    pub(crate) key: Box<[u8]>,
    pub(crate) commit: Timestamp,
    pub(crate) replaced: Option<VersionHeader>,
    pub(crate) is_deletion: bool,
}

/// A replica's key index. Except for [`KeyIndex::is_complete`], calls block, and need the lock that serializes drains.
#[derive(Default)]
pub(crate) struct KeyIndex {
    /// `None` outside etcd keyspaces, and after the replica was destroyed.
    state: Mutex<Option<IndexState>>,
    /// The extent whose index is complete, or 0.
    complete_extent: AtomicU64,
}

struct IndexState {
    rows: IndexRows,
    segments: Segments,
    coverage: Coverage,
    is_coverage_saved: bool,
    /// The shard and its timestamps as of the last drain.
    shard: EtcdShard,
    last_commit: Timestamp,
    safepoint: Timestamp,
    /// The released revision when segments were last merged.
    merged_revision: i64,
    memory: Charge,
}

/// Returns the extent of an etcd keyspace's shard. It has only one, because it never merges.
pub(super) fn extent_of(progress: &Progress) -> ExtentId {
    progress.areas.of(progress.range.start())
}

impl KeyIndex {
    /// Loads the index when the engine opens. While an older build may have used the directory, it starts a new one.
    pub(crate) fn recover(&self, store: &Store, progress: &Progress) -> Result<(), DataError> {
        if store.noted_level() < ETCD_KEY_INDEX {
            for (start, end) in RowKind::KeyIndex.bounds(progress) {
                let mut batch = Batch::default();
                batch.delete_range_cf(store.table(Table::History), start, end);
                store.write(batch)?;
            }
        }
        self.load(store, progress)
    }

    /// Loads the index of a replica whose write buffer is empty and gets no rows meanwhile. It needs no other lock.
    pub(crate) fn load(&self, store: &Store, progress: &Progress) -> Result<(), DataError> {
        let Some(shard) = EtcdShard::of(progress) else { return Ok(()) };
        let rows = IndexRows(extent_of(progress));
        let saved = rows.read_coverage(store)?;
        let is_new = shard.revisions.current == Revisions::NEW.current;
        let initial = if is_new { Coverage::Complete(Timestamp(0)) } else { Coverage::OldVersions(Bytes::new()) };
        let mut loaded = IndexState {
            rows,
            segments: Segments::new(rows.read_segments(store, Level::Small)?, rows.read_segments(store, Level::Large)?),
            is_coverage_saved: saved.is_some(),
            coverage: saved.unwrap_or(initial),
            shard,
            last_commit: progress.last_commit,
            safepoint: progress.safepoint,
            merged_revision: Revisions::NEW.released,
            memory: store.memory().charge(Class::Indexes, Owner::default()),
        };
        loaded.update_charge();
        self.publish(self.state.lock().insert(loaded));
        Ok(())
    }

    /// Frees the segments of a destroyed replica, whose remaining readers then count by scanning. It needs no other lock.
    pub(in crate::data_engine) fn unload(&self) {
        *self.state.lock() = None;
    }

    fn publish(&self, state: &IndexState) {
        let is_complete = matches!(state.coverage, Coverage::Complete(_));
        self.complete_extent.store(if is_complete { state.rows.0.0 } else { 0 }, Ordering::Release);
    }

    /// Returns whether every later RocksDB snapshot has the whole index of a replica's extent. Never blocks.
    pub(crate) fn is_complete(&self, progress: &Progress) -> bool {
        self.complete_extent.load(Ordering::Acquire) == extent_of(progress).0
    }

    /// Counts the changes of a drain, and returns the rows that must be written with them. `latest` are the drain's
    /// rows for that table, and `progress` is the state after them.
    pub(in crate::data_engine) fn record(
        &self,
        changes: &[IndexChange],
        latest: &[&LatestRow],
        progress: &Progress,
    ) -> Result<Vec<IndexRow>, DataError> {
        let Some(shard) = EtcdShard::of(progress) else { return Ok(Vec::new()) };
        let mut state = self.state.lock();
        let Some(state) = state.as_mut() else { return Ok(Vec::new()) };
        state.shard = shard;
        state.last_commit = progress.last_commit;
        state.safepoint = progress.safepoint;
        let mut rows = Vec::with_capacity(changes.len() + latest.len());
        for IndexChange { key, commit, replaced, is_deletion } in changes {
            rows.extend(replaced.map(|replaced| state.rows.version(key, *commit, Some(replaced))));
            if *is_deletion && state.counts(key) {
                state.segments.remove_key(key, *commit);
            } else if replaced.is_none() && state.counts(key) {
                state.segments.add_key(key, *commit);
            }
        }
        for row in latest {
            let key = row.key().get(keys::ID_BYTES..).unwrap_or_default();
            if state.shard.is_visible(key) {
                let header = row.row().map(read_version).transpose()?.map(|(header, _)| header);
                rows.push(state.rows.version(key, Timestamp::MAX, header));
            }
        }
        state.add_unsaved(&mut rows);
        Ok(rows)
    }

    /// Counts the deletion of a key whose index rows the caller writes, atomically with those of the next
    /// [`KeyIndex::record`].
    pub(super) fn count_deletion(&self, key: &[u8], commit: Timestamp) {
        if let Some(state) = self.state.lock().as_mut().filter(|state| state.counts(key)) {
            state.segments.remove_key(key, commit);
        }
    }

    /// Splits and merges segments. RocksDB must have all recorded rows.
    pub(in crate::data_engine) fn rebalance(&self, store: &Store) -> Result<(), DataError> {
        self.state.lock().as_mut().map_or(Ok(()), |state| state.rebalance(store))
    }

    /// Returns the terms of a count. RocksDB must have all recorded rows.
    pub(super) fn terms(&self, extent: ExtentId, range: &KeyRange, at: Timestamp) -> Vec<CountTerm> {
        match &*self.state.lock() {
            Some(IndexState { rows, segments, coverage: Coverage::Complete(since), .. })
                if rows.0 == extent && *since <= at =>
            {
                segments.terms(range, at)
            }
            Some(_) | None => vec![CountTerm::Scanned(range.clone())],
        }
    }
}

impl IndexState {
    /// Returns whether the segments include an encoded key.
    fn counts(&self, key: &[u8]) -> bool {
        match &self.coverage {
            Coverage::OldVersions(_) => false,
            Coverage::CurrentVersions(from) => key < &from[..],
            Coverage::Complete(_) => true,
        }
    }

    /// Charges the memory of the index. Most drains leave its size unchanged, and then take no lock of the account.
    fn update_charge(&mut self) {
        let coverage_bytes = match &self.coverage {
            Coverage::OldVersions(from) | Coverage::CurrentVersions(from) => from.len(),
            Coverage::Complete(_) => 0,
        };
        let bytes = self.segments.memory_bytes() + coverage_bytes;
        if bytes != self.memory.bytes() {
            self.memory.set(bytes);
        }
    }

    fn add_unsaved(&mut self, rows: &mut Vec<IndexRow>) {
        rows.extend(self.segments.take_writes().map(|(level, write)| self.rows.segment(level, write)));
        if !std::mem::replace(&mut self.is_coverage_saved, true) {
            rows.push(self.rows.coverage(&self.coverage));
        }
    }

    /// Writes `rows` together with the unsaved state.
    fn write(&mut self, store: &Store, mut rows: Vec<IndexRow>) -> Result<(), DataError> {
        self.add_unsaved(&mut rows);
        let mut batch = Batch::default();
        for (table, key, row) in rows {
            match row {
                Some(row) => store.put(&mut batch, table, key, row),
                None => store.delete(&mut batch, table, key),
            }
        }
        if batch.is_empty() { Ok(()) } else { store.write(batch) }
    }

    fn rebalance(&mut self, store: &Store) -> Result<(), DataError> {
        let Self { rows, last_commit, .. } = *self;
        let counted = match &self.coverage {
            Coverage::CurrentVersions(from) => KeyRange::new(Bytes::new(), from.clone()),
            Coverage::OldVersions(_) | Coverage::Complete(_) => Some(KeyRange::all()),
        };
        self.segments.split(last_commit, |range, pieces| {
            let Some(range) = counted.as_ref().and_then(|counted| counted.intersection(&range)) else { return Ok(()) };
            let mut keys = rows.keys(store, ReadOptions::default(), &range, last_commit);
            while keys.advance()? {
                if pieces.is_full() {
                    pieces.begin_next(keys.key()?);
                    if pieces.postpone_rest() {
                        break;
                    }
                }
                pieces.add(keys.version.is_some().into(), 1);
            }
            Ok::<(), DataError>(())
        })?;
        let released = self.shard.revisions.released;
        if std::mem::replace(&mut self.merged_revision, released) != released {
            self.segments.merge(self.safepoint);
        }
        self.update_charge();
        self.write(store, Vec::new())
    }

    /// Indexes the next slice of the data from before the index.
    fn extend(&mut self, store: &Store) -> Result<(), DataError> {
        let (kind, from) = match &self.coverage {
            Coverage::OldVersions(from) => (RowKind::History, from),
            Coverage::CurrentVersions(from) => (RowKind::Latest, from),
            Coverage::Complete(_) => return Ok(()),
        };
        let extent = self.rows.0.0;
        let mut versions = store.scan_headers(kind.table(), &kind.under(extent, from), &kind.end(extent), false);
        let mut rows = Vec::new();
        let mut bytes = 0;
        for _ in 0..SLICE_ROWS_MAX {
            let Some((stored_key, header)) = versions.header()?.filter(|_| bytes < SLICE_BYTES_MAX) else { break };
            bytes += stored_key.len() + header.value_bytes;
            let (key, end) = if kind == RowKind::History {
                keys::decode_history(stored_key).ok_or_else(|| damaged("old key"))?
            } else {
                (kind.content(stored_key).to_vec(), Timestamp::MAX)
            };
            if self.shard.is_visible(&key) && end > self.safepoint {
                rows.push(self.rows.version(&key, end, Some(header.stamp)));
                if kind == RowKind::Latest {
                    self.segments.add_key(&key, self.last_commit);
                }
            }
            versions.advance();
        }
        self.coverage = match versions.header()?.map(|(next, _)| Bytes::copy_from_slice(kind.content(next))) {
            Some(next) if kind == RowKind::History => Coverage::OldVersions(next),
            Some(next) => Coverage::CurrentVersions(next),
            None if kind == RowKind::History => Coverage::CurrentVersions(Bytes::new()),
            None => Coverage::Complete(self.last_commit),
        };
        self.is_coverage_saved = false;
        self.write(store, rows)?;
        self.rebalance(store)
    }
}

impl ReadView {
    /// Returns whether this is the shard of an etcd keyspace whose key index is not complete.
    pub(crate) fn lacks_key_index(&self) -> bool {
        self.progress().revisions.is_some() && !self.replica_state().key_index.is_complete(self.progress())
    }

    /// Adds a slice of earlier data to the key index. Blocking.
    pub(crate) fn extend_key_index(&self) -> Result<(), DataError> {
        let index = &self.replica_state().key_index;
        self.replica_state().between_drains(self.store(), || {
            // The view keeps the rows of its own extent from being deleted meanwhile.
            let mut state = index.state.lock();
            let Some(state) = state.as_mut().filter(|state| state.rows.0 == extent_of(self.progress())) else {
                return Ok(());
            };
            state.extend(self.store()).map(|()| index.publish(state))
        })?;
        self.store().flush_if_behind()
    }
}
