//! The data engine stores the data of all replicas of a node in one RocksDB. RocksDB's write-ahead log is disabled,
//! because the Raft log serves that purpose.
//!
//! Applied changes collect in a write buffer and reach RocksDB in batches. After a crash, all data and each replica's
//! applied log id revert to the last flush, and Raft replays the rest of the log. A replica's rows are stored under a
//! key prefix called an extent, and a snapshot is installed under a new one. The state machine reaches RocksDB only
//! through `interface`.
//!
//! Invariants: column families are flushed atomically; a replica is durable when `create` returns; a destroyed
//! replica's id is never reused; unreferenced rows are deleted at startup; nothing is written after the first failure.
//!
//! Not here: applying entries (`state_machine`); the Raft log (`log_store`).

mod absences;
mod base_level;
mod blobs;
mod cache_stats;
mod changes;
pub(crate) mod checksum;
mod compaction;
mod copies;
mod roster;
mod empty_ranges;
mod error;
mod etcd;
mod expired;
mod file_set;
mod headers;
mod interface;
mod journal;
mod large_chunk;
mod layout;
mod lease_ends;
mod leased;
mod lease_clock;
mod levels;
mod multi_get;
mod mvcc;
mod observed_writes;
mod options;
mod piece;
mod read;
mod read_ahead;
mod searched_rows;
mod reencrypt;
mod replica_state;
mod rewrite;
mod row_cache;
mod scan;
mod scan_cursor;
mod scratch;
pub(crate) mod session_clock;
mod sorted_run;
mod space;
mod split_point;
mod store;
mod txn;
mod write_batch;
mod write_buffer;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use kv_proto::ids::ShardId;
use parking_lot::{Mutex, RwLock};
use rocksdb::{Direction, IteratorMode};
use tokio::sync::watch;

use self::checksum::CheckView;
use self::layout::extents::Extents;
use self::mvcc::gc::Safepoints;
use self::rewrite::survey::SurveyCache;
use crate::storage::Storage;
use crate::timing::FLUSH_BYTES_DEFAULT;
use crate::{background, failpoint};

pub use self::blobs::BlobStats;
pub use self::cache_stats::{CacheLookups, CacheStats};
pub use self::changes::buffer::{Change, ChangeSubscription, Changes, Gap};
pub(crate) use self::changes::buffer::{ChunkChanges, MergedChanges};
pub(crate) use self::changes::idle_periods::IdlePeriods;
pub(crate) use self::changes::inherited::InheritedChanges;
pub use self::compaction::{CompactionStats, LevelStats};
pub(crate) use self::copies::Copies;
pub use self::error::{CreateError, DATA_ENGINE_FAILED, DataError, OpenError};
pub(crate) use self::etcd::events::RevisionChanges;
pub(crate) use self::etcd::key_index::IndexChange;
pub(crate) use self::etcd::large_deletion::DeletedRange;
pub(crate) use self::etcd::revisions::Revisions;
pub(crate) use self::etcd::shard::{CallError, EtcdShard, usable_lease};
pub use self::etcd::sizes::{HistoryTrim, StoreSize};
pub(crate) use self::expired::NextExpiry;
pub(crate) use self::headers::RowHeader;
pub(crate) use self::interface::Batch;
pub(crate) use self::large_chunk::{ChunkValues, RowValue};
pub(crate) use self::layout::areas::Areas;
pub(crate) use self::layout::extents::{Extent, Journal};
pub(crate) use self::layout::parts::RowKind;
pub(crate) use self::layout::{format1, keys, rows};
pub use self::lease_ends::LeaseEnds;
pub(crate) use self::leased::LeaseIndex;
pub use self::leased::PendingRenewal;
pub use self::multi_get::{PointRead, multi_get};
pub(crate) use self::mvcc::gc::SafepointGuard;
pub use self::mvcc::pinned_snapshots::PinnedSnapshot;
pub(crate) use self::mvcc::pinned_snapshots::PinnedSnapshots;
pub use self::observed_writes::ObservedWrites;
pub use self::options::DataOptions;
pub(crate) use self::options::{BLOB_BYTES_MIN, Table};
pub use self::read::ReadView;
pub(crate) use self::read_ahead::{INLINE_KEYS_MAX, thread_disk_reads};
pub use self::read_ahead::{ReadAhead, ReadScheduler, RowPart};
pub use self::replica_state::ReplicaRecord;
pub(crate) use self::replica_state::{LocalReplicaState, Progress};
pub use self::rewrite::{Conditions, Demand, DiskUsage, Plan, Planner, ReplicaCompaction, Step, Survey, Usage};
pub use self::roster::NewReplica;
pub use self::scan::{ScanAction, ScanEntry, ScanPage, ScanSpec, ScanWork};
pub(crate) use self::scratch::ScratchDir;
pub use self::scratch::ScratchFile;
pub use self::searched_rows::SearchedRowVersions;
pub(crate) use self::searched_rows::WrittenKinds;
pub use self::sorted_run::IngestionStats;
pub use self::space::Churn;
pub(crate) use self::store::{DbSnapshot, Store};
pub(crate) use self::txn::locks::{Access, Locks};
pub use self::txn::locks::{ReadKeys, WaiterGuard};
pub(crate) use self::txn::prepared::{TransactionRecord, accesses, attempt_of_prepare, ranges};
pub(crate) use self::write_buffer::{Buffered, ChunkWrites, LatestRow};
use crate::types::LogId;

/// The engine; clones share it.
#[derive(Clone)]
pub struct DataEngine(Arc<Inner>);

struct Inner {
    store: Arc<Store>,
    safepoints: Arc<Safepoints>,
    extents: Extents,
    replica_states: RwLock<BTreeMap<ShardId, Arc<LocalReplicaState>>>,
    /// Counts range changes across all replicas.
    ranges: watch::Sender<u64>,
    lease_ends: LeaseEnds,
    /// Serializes the creation and destruction of replicas.
    roster: Mutex<()>,
    /// Serializes flushes. A waiting caller often finds that its data was flushed meanwhile.
    flushing: Mutex<()>,
    /// Held during a rewrite of files, which closing the engine waits for.
    compacting: Mutex<()>,
    /// Whether RocksDB's own compactions of the large tables are switched off.
    compactions_paused: Mutex<bool>,
    /// Held during a survey of the files, which closing the engine waits for.
    survey: Mutex<SurveyCache>,
    /// The size of all values that commands have copied (`copies`).
    copied_bytes: AtomicU64,
    /// The size of a flush, from which the sizes of the levels follow.
    flush_bytes: AtomicU64,
    /// Drains the write buffers of all replicas.
    background: background::Thread,
    /// Held while a background drain is queued or running. Closed when the engine closes.
    writing_out: Arc<tokio::sync::Semaphore>,
}

/// A data directory that was validated but not yet modified, so an older build can still open it.
pub struct ValidatedDataDir {
    store: Arc<Store>,
    safepoints: Arc<Safepoints>,
    pub(crate) format: u32,
}

impl ValidatedDataDir {
    /// Migrates the directory to the current format and deletes unreferenced rows. Blocking.
    pub fn open(self) -> Result<DataEngine, OpenError> {
        let Self { store, safepoints, format } = self;
        store.begin(format)?;
        let dir = store.dir().to_owned();
        let io = |source| OpenError::Io { dir: dir.clone(), source };
        let damaged = |error: DataError| OpenError::Damaged { dir: dir.clone(), what: error.to_string() };
        let extents = Extents::open(&store).map_err(damaged)?;
        let replica_states = load_replica_states(&store, &extents).map_err(damaged)?;
        let deleted = extents.collect_all(&store).map_err(damaged)?;
        if deleted > 0 {
            tracing::info!(extents = deleted, "deleted leftover data of unfinished snapshots and destroyed replicas");
        }
        store.clear_scratch().map_err(io)?;
        let background = background::Thread::start().map_err(io)?;
        failpoint!("data.open");
        let engine = DataEngine(Arc::new(Inner {
            store,
            safepoints,
            extents,
            replica_states: RwLock::new(replica_states),
            ranges: watch::Sender::new(0),
            lease_ends: LeaseEnds::default(),
            roster: Mutex::new(()),
            flushing: Mutex::new(()),
            compacting: Mutex::new(()),
            compactions_paused: Mutex::new(false),
            survey: Mutex::default(),
            copied_bytes: AtomicU64::new(0),
            flush_bytes: AtomicU64::new(FLUSH_BYTES_DEFAULT),
            background,
            writing_out: Arc::new(tokio::sync::Semaphore::new(1)),
        }));
        engine.publish_safepoints();
        Ok(engine)
    }
}

impl DataEngine {
    /// Opens or creates the directory and validates it, without modifying existing data. Blocking.
    pub fn check_on(storage: &Storage, dir: &Path, options: &DataOptions) -> Result<ValidatedDataDir, OpenError> {
        let safepoints = Arc::<Safepoints>::default();
        let (store, format) = Store::open(storage, dir, options, &safepoints)?;
        Ok(ValidatedDataDir { store: Arc::new(store), safepoints, format })
    }

    /// Returns the hints about leases that have ended in any replica of this node.
    #[must_use]
    pub fn lease_ends(&self) -> &LeaseEnds {
        &self.0.lease_ends
    }

    /// Opens or creates the data directory. Blocking.
    pub fn open(dir: &Path, options: &DataOptions) -> Result<Self, OpenError> {
        Self::open_on(&Storage::default(), dir, options)
    }

    /// Like [`DataEngine::open`], with encryption or in memory.
    pub fn open_on(storage: &Storage, dir: &Path, options: &DataOptions) -> Result<Self, OpenError> {
        Self::check_on(storage, dir, options)?.open()
    }

    /// Returns the active feature level. No newer format is sent, or stored by applying the log.
    #[must_use]
    pub fn level(&self) -> u32 {
        self.0.store.level()
    }

    /// Returns the size of the values whose expiry one command may change, in mebibytes.
    pub(crate) fn rewrite_mib_max(&self) -> u32 {
        u32::try_from(self.0.store.rewrite_bytes_max() >> 20).unwrap_or(u32::MAX)
    }

    /// Returns the persisted feature level. Builds that do not support it reject the directory.
    #[must_use]
    pub fn noted_level(&self) -> u32 {
        self.0.store.noted_level()
    }

    /// Durably records that the directory may be used up to a feature level. Blocking.
    pub fn note_level(&self, level: u32) -> Result<(), DataError> {
        self.0.store.note_level(level)
    }

    /// Activates a persisted feature level. The active level never decreases.
    pub fn set_level(&self, level: u32) {
        self.0.store.set_level(level);
    }

    /// Limits the row cache and the block cache to a percentage of their configured sizes. Blocking.
    pub fn limit_caches(&self, percent: u8) {
        self.store().limit_caches(percent);
    }

    /// Returns the data directory.
    pub(crate) fn dir(&self) -> &Path {
        self.0.store.dir()
    }

    /// Returns this node's replicas, ordered by shard.
    #[must_use]
    pub fn replicas(&self) -> Vec<ReplicaRecord> {
        self.0.replica_states.read().values().map(|replica_state| replica_state.record()).collect()
    }

    /// Makes all applied entries durable. Returns the durable log id of each shard that has applied an entry.
    pub async fn flush(&self) -> Result<BTreeMap<ShardId, LogId>, DataError> {
        let engine = self.clone();
        crate::stall_point!("data.flush");
        let flushed = crate::blocking::spawn_blocking(move || engine.flush_now()).await;
        flushed.unwrap_or_else(|stopped| Err(DataError::Failed(stopped.to_string())))
    }

    /// The blocking form of [`DataEngine::flush`].
    pub(crate) fn flush_now(&self) -> Result<BTreeMap<ShardId, LogId>, DataError> {
        let _guard = self.0.flushing.lock();
        self.flush_locked()
    }

    /// Flushes unless the replica is already durable through `applied`, so concurrent callers share a flush. Blocking.
    pub(crate) fn flush_through(
        &self,
        replica_state: &LocalReplicaState,
        applied: Option<LogId>,
    ) -> Result<(), DataError> {
        let _guard = self.0.flushing.lock();
        if replica_state.durable().applied < applied { self.flush_locked().map(|_| ()) } else { Ok(()) }
    }

    fn flush_locked(&self) -> Result<BTreeMap<ShardId, LogId>, DataError> {
        self.collect_extents()?;
        let replica_states = self.replica_states();
        let reached: Vec<_> = replica_states.iter().map(|replica_state| replica_state.progress()).collect();
        let replaced: Vec<_> = replica_states.iter().map(|replica_state| replica_state.take_replaced()).collect();
        replica_states.iter().try_for_each(|replica_state| replica_state.write_out(&self.0.store))?;
        let reserved = self.0.extents.reserve_ahead(&self.0.store)?;
        self.0.store.flush()?;
        reserved();
        self.0.store.note_engine_flush();
        let mut durable = BTreeMap::new();
        failpoint!("data.flushed");
        for (replica_state, progress) in replica_states.iter().zip(reached) {
            if let Some(applied) = progress.applied {
                durable.insert(replica_state.shard, applied);
            }
            replica_state.note_durable(progress);
        }
        drop(replaced);
        replica_states.iter().for_each(|replica_state| replica_state.change_buffer.forget_old());
        self.publish_safepoints();
        Ok(durable)
    }

    /// Starts a background drain of all write buffers if one is due and none is running. Call it after applying. A
    /// failed drain fails the engine.
    pub(crate) fn write_out_if_due(&self) {
        if !self.0.store.write_buffer().is_due() {
            return;
        }
        let Ok(permit) = Arc::clone(&self.0.writing_out).try_acquire_owned() else { return };
        let engine = self.clone();
        let begins = self.0.background.run(move || {
            engine.write_out_while_due();
            drop((engine, permit));
        });
        if !begins {
            self.0.store.fail("the thread that drains write buffers has panicked".to_owned());
        }
    }

    /// Returns whether a replica must drain its write buffer before adding to it. A quiet replica need not, because
    /// RocksDB would queue its few rows behind the batches of the replicas that have filled the buffers.
    pub(crate) fn must_make_room(&self, replica: &LocalReplicaState) -> bool {
        let budget = self.0.store.write_buffer();
        let replicas = || self.0.replica_states.read().len();
        budget.is_full() && !budget.is_negligible(&replica.write_buffer, replicas())
    }

    /// Drains a replica's write buffer into RocksDB. Blocking.
    pub(crate) fn write_out(&self, shard: ShardId) -> Result<(), DataError> {
        self.replica_state(shard)?.write_out(&self.0.store)
    }

    fn write_out_while_due(&self) {
        let store = &self.0.store;
        while store.write_buffer().is_due() {
            if self.replica_states().iter().try_for_each(|replica_state| replica_state.make_room(store)).is_err() {
                break;
            }
        }
    }

    /// Blocks background drains until the permit is dropped. Returns `None` during a drain or after the engine has
    /// closed.
    #[cfg(test)]
    pub(crate) fn hold_write_out(&self) -> Option<tokio::sync::OwnedSemaphorePermit> {
        Arc::clone(&self.0.writing_out).try_acquire_owned().ok()
    }

    fn replica_states(&self) -> Vec<Arc<LocalReplicaState>> {
        self.0.replica_states.read().values().cloned().collect()
    }

    fn publish_safepoints(&self) {
        let replica_states = self.0.replica_states.read();
        let durable = replica_states.values().map(|replica_state| replica_state.durable());
        self.0.safepoints.publish(&durable.collect::<Vec<_>>());
    }

    /// Returns a read view of the replica's applied state.
    pub fn view(&self, shard: ShardId) -> Result<ReadView, DataError> {
        Ok(ReadView::new(Arc::clone(&self.0.store), self.replica_state(shard)?))
    }

    /// Returns the applied log id and a checksum of the state, which is equal on replicas that applied the same
    /// entries. Blocking; reads the whole replica.
    pub fn checksum(&self, shard: ShardId) -> Result<(Option<LogId>, u64), DataError> {
        let replica_state = self.replica_state(shard)?;
        let view = CheckView::take(self, &replica_state)?;
        let digest = view.digest(&mut |_| true)?;
        Ok((view.progress.applied, digest.ok_or(DataError::NotHeld(shard))?))
    }

    /// Returns a RocksDB snapshot, the matching progress, and a guard that protects its old versions from garbage
    /// collection.
    pub(crate) fn pin(
        &self,
        replica_state: &LocalReplicaState,
    ) -> Result<(DbSnapshot, Arc<Progress>, SafepointGuard), DataError> {
        let _writer = replica_state.writer();
        replica_state.write_out(&self.0.store)?;
        let progress = replica_state.progress();
        let held = self.0.safepoints.hold(progress.ids(), progress.safepoint);
        Ok((DbSnapshot::take(&self.0.store), progress, held))
    }

    /// Estimates the replica's size on disk, or returns 0 if it is not on this node. It excludes the expiry index,
    /// which is sorted by time and shared between shards after a split, and the key index, for which no tenant pays.
    #[must_use]
    pub fn estimated_bytes(&self, shard: ShardId) -> u64 {
        let Ok(replica_state) = self.replica_state(shard) else { return 0 };
        let progress = replica_state.progress();
        let store = &self.0.store;
        let size = |part: RowKind| -> u64 {
            let bounds = part.bounds(&progress);
            bounds.iter().map(|(start, end)| store.bytes_between(part.table(), start, end)).sum()
        };
        RowKind::ALL.into_iter().filter(|part| !matches!(part, RowKind::Expiries | RowKind::KeyIndex)).map(size).sum()
    }

    /// Waits for the engine to fail and returns the reason. The process must then exit.
    pub async fn failed(&self) -> String {
        self.0.store.failed().await
    }

    /// Flushes and stops background work. Call it after all replicas have stopped applying.
    pub async fn close(&self) {
        failpoint!("data.close");
        if let Err(error) = self.flush().await {
            tracing::error!(%error, "the final flush failed; the next start replays the missing entries from the log");
        }
        // Wait for a running drain and prevent new ones, because the process may exit right after this call.
        drop(self.0.writing_out.acquire().await);
        self.0.writing_out.close();
        let engine = self.clone();
        let stopped = crate::blocking::spawn_blocking(move || {
            // A cancelled flush would count as a failure of the disk. The last chunk of a stopped replica may flush too.
            engine.replica_states().iter().for_each(|replica_state| drop(replica_state.writer()));
            drop(engine.0.flushing.lock());
            engine.0.store.db().cancel_all_background_work(true);
            drop(engine.0.compacting.lock());
            drop(engine.0.survey.lock());
        });
        if let Err(error) = stopped.await {
            tracing::warn!(%error, "background work did not stop");
        }
    }

    pub(crate) fn replica_state(&self, shard: ShardId) -> Result<Arc<LocalReplicaState>, DataError> {
        self.0.replica_states.read().get(&shard).cloned().ok_or(DataError::NotHeld(shard))
    }

    pub(crate) fn store(&self) -> &Arc<Store> {
        &self.0.store
    }

    /// Allocates an extent and its journal.
    pub(crate) fn allot(&self) -> Result<(Extent, Journal), DataError> {
        self.0.extents.allot(&self.0.store)
    }

    /// Allocates a journal for a split child, which shares its parent's extents.
    pub(crate) fn allot_journal(&self) -> Result<Journal, DataError> {
        self.0.extents.allot_journal(&self.0.store)
    }

    /// Notifies the receivers of [`DataEngine::watch_ranges`].
    pub(crate) fn note_ranges(&self) {
        self.0.ranges.send_modify(|changes| *changes += 1);
    }

    /// Returns a counter that increases whenever a local replica's range changes, which may also create a replica.
    #[must_use]
    pub fn watch_ranges(&self) -> watch::Receiver<u64> {
        self.0.ranges.subscribe()
    }

    /// Deletes the rows that no replica or reader refers to.
    pub(crate) fn collect_extents(&self) -> Result<(), DataError> {
        self.0.extents.collect(&self.0.store).map(drop)
    }
}

fn load_replica_states(
    store: &Store,
    extents: &Extents,
) -> Result<BTreeMap<ShardId, Arc<LocalReplicaState>>, DataError> {
    let mut replica_states = BTreeMap::new();
    let first = keys::meta_record(ShardId(0));
    for row in store.db().iterator_cf(store.table(Table::Meta), IteratorMode::From(&first, Direction::Forward)) {
        let (key, value) = store.checked(row)?;
        let Some(shard) = keys::decode_record(&key) else { break };
        replica_states.insert(shard, Arc::new(LocalReplicaState::load(store, extents, shard, &value)?));
    }
    Ok(replica_states)
}
