//! Ingestion of bulk loads. While a load's keys ascend into an empty key range, the write buffer appends them to an SST
//! file, a sorted run. RocksDB later adds that file to its bottom level, so the rows pass neither the memtable nor a
//! compaction (docs/adr/0086).
//!
//! The rows still come from the Raft log, and each replica decides for itself. A run is merely a large write batch: it
//! is ingested atomically with its other rows and the applied log id, and after a crash the log is replayed.
//!
//! A client has several batches in flight, which may overtake each other. A run therefore holds its highest rows back
//! in a reorder buffer, so that a late batch still finds its place.
//!
//! RocksDB puts a file into the bottom level only if no file there spans its keys. Compactions therefore end their
//! output files after a load's last key. Otherwise one row behind the load, such as the marker of a restore, would keep
//! all further files above the bottom level, and each would be compacted again.
//!
//! Invariants: the key range of a load's run has no rows in RocksDB, so none in the row cache either; all earlier writes
//! are durable before a run is; a failure fails the engine.
//!
//! Not here: reads of a run's keys, which end the run (`write_buffer`); runs that replace rows (`large_chunk`);
//! keeping compactions of level 0 away from the ingested files (`base_level`).

use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use kv_env::FileBoundaries;
use kv_proto::ids::ShardId;
use kv_proto::timestamp::Timestamp;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::error::DataError;
use super::etcd::key_index::KeyIndex;
use super::file_set::{FileSet, TableFile};
use super::options::{BLOB_BYTES_MIN, TABLE_FILE_BYTES, Table};
use super::replica_state::Progress;
use super::scan_cursor::after;
use super::store::Store;
use super::write_buffer::{BufferedWrites, LatestRow};
use super::{DataEngine, keys, rows};
use crate::failpoint;

/// The most runs that a node has at once. Each holds memory, and costs every flush several disk syncs.
const RUNS_MAX: usize = 8;

/// The memory of a row that waits for the end of its run, besides its key and value.
const PENDING_ROW_OVERHEAD: usize = 96;

/// A run takes a batch only if the rows for other tables are at most 1/N of it. Those rows wait in memory, so many of
/// them would end the run while its file is small.
const PENDING_DIVISOR: usize = 4;

/// The sorted files that bulk loads have added since the engine was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IngestionStats {
    /// Their number.
    pub files: u64,
    /// Their size.
    pub bytes: u64,
}

/// The state that the runs of a node share.
pub(super) struct Ingestion {
    permits: Arc<Semaphore>,
    files: AtomicU64,
    bytes: AtomicU64,
    /// For each shard with a recent load, the key after its last loaded key.
    pub(super) load_ends: FileBoundaries,
}

impl Default for Ingestion {
    fn default() -> Self {
        let permits = Arc::new(Semaphore::new(RUNS_MAX));
        Self { permits, files: AtomicU64::new(0), bytes: AtomicU64::new(0), load_ends: FileBoundaries::default() }
    }
}

/// The keys that a run has in the `latest` table.
#[derive(Clone, Default)]
pub(super) struct RunKeys {
    /// The first and the last key in the file.
    written: Option<RangeInclusive<Bytes>>,
    /// The reorder buffer: the rows that follow those in the file, in key order.
    held: Arc<[LatestRow]>,
}

impl RunKeys {
    /// Returns false if the run certainly has no row with this key.
    pub(super) fn may_contain(&self, key: &[u8]) -> bool {
        self.written.as_ref().is_some_and(|keys| *keys.start() <= key && *keys.end() >= key)
            || self.held.binary_search_by_key(&key, LatestRow::key).is_ok()
    }

    /// Returns the range from the first key to the last, or `None` if the run has no rows.
    pub(super) fn span(&self) -> Option<Range<Bytes>> {
        let written = self.written.iter().flat_map(|keys| [&keys.start()[..], &keys.end()[..]]);
        let keys = written.chain(self.held.iter().map(LatestRow::key));
        Some(Bytes::copy_from_slice(keys.clone().min()?)..after(keys.max()?))
    }

    /// Returns the key range that must be empty for the run to take rows from `first` to `last`, or `None` if the file
    /// has passed `first`.
    fn range_with(&self, first: &[u8], last: &[u8]) -> Option<Range<Bytes>> {
        let start = match &self.written {
            Some(written) => after(written.end()),
            None => Bytes::copy_from_slice(self.held.first().map_or(first, |row| row.key().min(first))),
        };
        (start <= first).then(|| start..after(self.held.last().map_or(last, |row| row.key().max(last))))
    }

    fn note_written(&mut self, first: &[u8], last: &[u8]) {
        let first = self.written.take().map_or_else(|| Bytes::copy_from_slice(first), |keys| keys.into_inner().0);
        self.written = Some(first..=Bytes::copy_from_slice(last));
    }
}

impl DataEngine {
    /// Returns what bulk loads have ingested.
    #[must_use]
    pub fn ingestion_stats(&self) -> IngestionStats {
        let Ingestion { files, bytes, .. } = self.store().ingestion();
        IngestionStats { files: files.load(Ordering::Relaxed), bytes: bytes.load(Ordering::Relaxed) }
    }
}

/// The applied changes of one replica that are on their way into RocksDB as files.
pub(super) struct SortedRun {
    /// The rows of the `latest` table.
    file: TableFile,
    files: FileSet,
    keys: RunKeys,
    /// The rows of the other tables. `None` deletes the row.
    pending: BTreeMap<Table, BTreeMap<Vec<u8>, Option<Vec<u8>>>>,
    pending_bytes: usize,
    progress: Arc<Progress>,
    /// Present if the run belongs to a bulk load.
    permit: Option<OwnedSemaphorePermit>,
}

impl SortedRun {
    /// Adds `writes` to the run, or to a new one if there is none and `may_begin`. `rows` are their changes to the
    /// `latest` table, in key order. Returns false if they must be written as a batch. Blocking.
    pub(super) fn take(
        run: &mut Option<Self>,
        store: &Store,
        shard: ShardId,
        writes: &BufferedWrites,
        rows: &[&LatestRow],
        may_begin: bool,
    ) -> Result<bool, DataError> {
        let Some(progress) = writes.progress.as_ref().filter(|_| run.is_some() || may_begin) else { return Ok(false) };
        if !suits_a_run(writes, store.is_separating()) {
            return Ok(false);
        }
        if let Some((first, last)) = rows.first().zip(rows.last()) {
            let keys = run.as_ref().map(Self::keys).unwrap_or_default();
            let Some(range) = keys.range_with(first.key(), last.key()) else { return Ok(false) };
            if store.may_have_rows(Table::Latest, &range.start, &range.end)? {
                return Ok(false);
            }
            if run.is_none() {
                let Ok(permit) = Arc::clone(&store.ingestion().permits).try_acquire_owned() else { return Ok(false) };
                *run = Some(Self::begin(store, FileSet::new(store)?, Arc::clone(progress), Some(permit))?);
                store.note_load();
            }
            store.ingestion().load_ends.set(shard.0, &range.end);
        }
        let Some(run) = run else { return Ok(false) };
        run.progress = Arc::clone(progress);
        run.defer_other_tables(writes);
        run.append(store, rows, held_bytes_max(store)).map(|()| true)
    }

    /// Begins a run that is ingested together with `files`, and whose rows replace theirs.
    pub(super) fn begin(
        store: &Store,
        mut files: FileSet,
        progress: Arc<Progress>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Result<Self, DataError> {
        let file = files.open(store, Table::Latest, true)?;
        let keys = RunKeys::default();
        Ok(Self { file, files, keys, pending: BTreeMap::new(), pending_bytes: 0, progress, permit })
    }

    /// Appends a row of the `latest` table whose key may exist in RocksDB. `None` deletes the row.
    pub(super) fn replace(&mut self, store: &Store, key: &[u8], row: Option<&[u8]>) -> Result<(), DataError> {
        self.file.write(store, key, row)?;
        let copy = store.header_copy(row.unwrap_or_default())?;
        if copy.is_some() || store.large_header(key)?.is_some() {
            self.defer(Table::Headers, key.to_vec(), copy);
        }
        self.keys.note_written(key, key);
        Ok(())
    }

    /// Adds `rows`, whose keys are not in RocksDB, to the reorder buffer, and moves its excess to the file.
    fn append(&mut self, store: &Store, rows: &[&LatestRow], held_bytes_max: usize) -> Result<(), DataError> {
        let earlier = Arc::clone(&self.keys.held);
        let mut merged: Vec<_> = rows.iter().copied().chain(earlier.iter()).collect();
        // The sort is stable, so of two rows with one key the newer one stays.
        merged.sort_by_key(|row| row.key());
        merged.dedup();
        let mut held_bytes = 0;
        let last_written = merged.iter().rposition(|row| {
            held_bytes += PENDING_ROW_OVERHEAD + row.bytes();
            held_bytes > held_bytes_max
        });
        let (written, held) = merged.split_at(last_written.map_or(0, |position| position + 1));
        for (key, row) in written.iter().filter_map(|row| Some((row.key(), row.row()?))) {
            self.file.write(store, key, Some(row))?;
            if let Some(copy) = store.header_copy(row)? {
                self.defer(Table::Headers, key.to_vec(), Some(copy));
            }
        }
        if let Some((first, last)) = written.first().zip(written.last()) {
            self.keys.note_written(first.key(), last.key());
        }
        self.keys.held = held.iter().copied().cloned().collect();
        Ok(())
    }

    /// Keeps the rows that `writes` has for the tables other than `latest`.
    pub(super) fn defer_other_tables(&mut self, writes: &BufferedWrites) {
        writes.once.iter().for_each(|(table, key, row)| self.defer(*table, key.clone(), row.clone()));
        for (client, row) in &writes.sessions {
            self.defer(Table::Meta, keys::meta_session(self.progress.journal.id(), *client), row.clone());
        }
    }

    /// Records `writes`, which the run has just taken, in the key index, and keeps the resulting rows.
    pub(super) fn defer_index(
        &mut self,
        index: &KeyIndex,
        writes: &BufferedWrites,
        latest: &[&LatestRow],
    ) -> Result<(), DataError> {
        let rows = index.record(&writes.indexed, latest, &self.progress)?;
        rows.into_iter().for_each(|(table, key, row)| self.defer(table, key, row));
        Ok(())
    }

    pub(super) fn last_commit(&self) -> Timestamp {
        self.progress.last_commit
    }

    pub(super) fn defer(&mut self, table: Table, key: Vec<u8>, row: Option<Vec<u8>>) {
        self.pending_bytes += pending_bytes(&key, row.as_deref());
        self.pending.entry(table).or_default().insert(key, row);
    }

    pub(super) fn keys(&self) -> RunKeys {
        self.keys.clone()
    }

    /// Returns whether the file or the rows in memory are so large that the run must end.
    pub(super) fn is_full(&self, store: &Store) -> bool {
        self.file.bytes() >= TABLE_FILE_BYTES || self.pending_bytes >= store.write_buffer().drain_bytes() / 2
    }

    /// Adds the run to RocksDB, durably. Blocking, for several disk syncs.
    pub(super) fn ingest(mut self, store: &Store, shard: ShardId) -> Result<(), DataError> {
        self.append(store, &[], 0)?;
        self.defer(Table::Meta, keys::meta_applied(shard), Some(rows::encode(&self.progress.applied_row())));
        self.file.finish(store)?;
        for (table, rows) in &self.pending {
            let mut file = self.files.open(store, *table, true)?;
            rows.iter().try_for_each(|(key, row)| file.write(store, key, row.as_deref()))?;
            file.finish(store)?;
        }
        store.flush()?;
        failpoint!("data.ingest");
        store.ingest(self.files.paths())?;
        failpoint!("data.ingested");
        if self.permit.is_none() {
            return Ok(());
        }
        store.note_load();
        #[cfg(feature = "sim")]
        crate::simulated::count("ingested_files");
        store.ingestion().files.fetch_add(1, Ordering::Relaxed);
        store.ingestion().bytes.fetch_add(self.file.bytes(), Ordering::Relaxed);
        Ok(())
    }
}

/// Returns the size of a run's reorder buffer. A run needs no write batch, so the runs share that part of the budget.
fn held_bytes_max(store: &Store) -> usize {
    let runs = RUNS_MAX - store.ingestion().permits.available_permits();
    store.write_buffer().drain_bytes() / runs.max(1)
}

fn pending_bytes(key: &[u8], row: Option<&[u8]>) -> usize {
    PENDING_ROW_OVERHEAD + key.len() + row.map_or(0, <[u8]>::len)
}

/// Returns whether `writes` are only the puts of a bulk load, and cost less in a run than in a batch. Large values are
/// written only once through the memtable too, and then do not burden later compactions.
fn suits_a_run(writes: &BufferedWrites, is_separating: bool) -> bool {
    if writes.has_ordinary_rows || writes.membership || writes.quarantined.is_some() {
        return false;
    }
    let lengths = || writes.latest.iter().map(|row| row.row().map(<[u8]>::len));
    let blob_bytes: usize = lengths().flatten().filter(|bytes| is_separating && *bytes >= BLOB_BYTES_MIN).sum();
    let pending: usize = writes.once.iter().map(|(_, key, row)| pending_bytes(key, row.as_deref())).sum();
    let indexed: usize = writes.indexed.iter().map(|change| pending_bytes(&change.key, None)).sum();
    lengths().all(|length| length.is_some())
        && blob_bytes <= writes.bytes / 2
        && pending + indexed <= writes.bytes / PENDING_DIVISOR
}
