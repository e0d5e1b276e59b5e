//! The data engine's in-memory state for one replica: its key range, storage location, applied progress, buffers and
//! locks.
//!
//! Invariants: a [`Progress`] is published only after its data is readable, except that [`LocalReplicaState::floor`]
//! rises to the new safepoint beforehand; every change to a replica happens under its writer lock.
//!
//! Not here: applying entries (`state_machine::apply`).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use kv_proto::ids::{ExtentId, JournalId, ReplicaId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;
use rocksdb::WriteBatch;
use tokio::sync::watch;

use super::absences::Absences;
use super::changes::buffer::ChangeBuffer;
use super::changes::idle_periods::IdlePeriods;
use super::changes::inherited::InheritedChanges;
use super::empty_ranges::EmptyRanges;
use super::error::DataError;
use super::etcd::key_index::KeyIndex;
use super::etcd::revisions::Revisions;
use super::etcd::sizes::TotalsCache;
use super::expired::NextExpiry;
use super::keys;
use super::layout::areas::Areas;
use super::layout::extents::{Extents, Journal};
use super::leased::LeaseIndex;
use super::mvcc::pinned_snapshots::PinnedSnapshots;
use super::observed_writes::WriteObservers;
use super::options::Table;
use super::row_cache::CacheGate;
use super::rows::{self, AppliedRow, BirthRow, LogIdRow, MembershipRow, RecordRow, SplitEntryRow, damaged};
use super::searched_rows::{SearchedRows, WrittenKinds};
use super::session_clock::SessionClock;
use super::store::Store;
use super::txn::locks::Locks;
use super::write_buffer::WriteBuffer;
use crate::clock::millis;
use crate::types::{BIRTH, LogId, SplitEntry, SplitOrigin, StoredMembership};

/// The public description of a stored replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaRecord {
    /// Its shard.
    pub shard: ShardId,
    /// Its id.
    pub replica: ReplicaId,
    /// The extent that stores the start of the range.
    pub extent: ExtentId,
    /// The encoded keys it holds.
    pub range: KeyRange,
    /// The version of the range.
    pub range_epoch: u64,
    /// Whether the shard has stopped serving because a merge is moving its keys.
    pub frozen: bool,
    /// The split that created this replica, if any.
    pub split_origin: Option<SplitOrigin>,
    /// How long overwritten versions stay readable.
    pub retention: Duration,
    /// Whether the shard belongs to an etcd keyspace.
    pub counts_revisions: bool,
    /// The last entry applied.
    pub applied: Option<LogId>,
    /// The timestamp of the last command applied, or of a later merge that carried journal entries over.
    pub last_commit: Timestamp,
    /// Timestamps before this one are not readable.
    pub safepoint: Timestamp,
}

impl ReplicaRecord {
    /// Returns whether this is a split child that has applied no entry, and so may have no log yet.
    pub(crate) fn is_new_split_child(&self) -> bool {
        self.split_origin.is_some() && self.applied == Some(BIRTH)
    }
}

/// A replica's metadata as of one applied entry. Invariant: `safepoint <= last_commit`.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    pub(crate) areas: Areas,
    pub(crate) journal: Journal,
    pub(crate) range: KeyRange,
    pub(crate) range_epoch: u64,
    /// Whether the shard has stopped serving because a merge is moving its keys.
    pub(crate) frozen: bool,
    /// In a frozen shard, the last commit before the freeze, unless an older build has dropped it. Transaction steps
    /// still advance `last_commit`, but change no key.
    pub(crate) frozen_at: Option<Timestamp>,
    pub(crate) split_origin: Option<SplitOrigin>,
    /// The last split of this shard that took effect, unless an older build applied it. No entry's effect depends on it.
    pub(crate) last_split: Option<SplitEntry>,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: Arc<StoredMembership>,
    pub(crate) last_commit: Timestamp,
    /// No key has changed after this commit. It is only an upper bound, which may differ between replicas.
    pub(crate) last_change: Timestamp,
    pub(crate) safepoint: Timestamp,
    pub(crate) session_clock: SessionClock,
    pub(crate) pins: PinnedSnapshots,
    /// The changes inherited through splits.
    pub(crate) inherited: InheritedChanges,
    /// The journal may lack changes up to this timestamp, because a merge did not carry them over.
    pub(crate) joined_at: Timestamp,
    /// The timestamps under which merges stored the journal entries that they carried over, in ascending order.
    pub(crate) merges: Arc<[Timestamp]>,
    pub(crate) idle_periods: IdlePeriods,
    /// Present in an etcd keyspace.
    pub(crate) revisions: Option<Revisions>,
}

impl Progress {
    /// Returns the ids of the replica's extents, their key indexes, and its journals.
    pub(crate) fn ids(&self) -> Vec<u64> {
        self.areas
            .extents()
            .flat_map(|extent| [extent.0, keys::index_of(extent).0])
            .chain([self.journal.id().0])
            .chain(self.inherited.journals().map(|journal| journal.0))
            .collect()
    }

    /// See [`ReplicaRecord::is_new_split_child`].
    pub(crate) fn is_new_split_child(&self) -> bool {
        self.split_origin.is_some() && self.applied == Some(BIRTH)
    }

    /// Returns the latest position that a watcher may have. It stands still while the shard is frozen, because the
    /// shard that takes over the keys may commit at any timestamp after the freeze.
    pub(crate) fn watch_position(&self) -> Timestamp {
        if self.frozen { self.frozen_at.unwrap_or(self.last_change) } else { self.last_commit }
    }

    pub(crate) fn applied_row(&self) -> AppliedRow {
        AppliedRow {
            applied: self.applied.map(LogIdRow::from),
            last_commit: self.last_commit.0,
            last_change: Some(self.last_change.0),
            frozen_at: self.frozen_at.map(|frozen_at| frozen_at.0),
            safepoint: self.safepoint.0,
            session_time: self.session_clock.now().0,
            session_stamp: self.session_clock.last_stamp(),
            pins: self.pins.rows(),
            joined_at: Some(self.joined_at.0),
            merges: self.merges.iter().filter(|merge| **merge > self.safepoint).map(|merge| merge.0).collect(),
            idle_periods: self.idle_periods.rows(self.safepoint),
            revisions: self.revisions,
        }
    }
}

/// The data engine's state for one local replica.
pub(crate) struct LocalReplicaState {
    pub(crate) shard: ShardId,
    pub(crate) replica: ReplicaId,
    /// How long old versions stay readable, in milliseconds. Changed by the log alone.
    retention_ms: AtomicU64,
    /// The keyspace epoch of the last retention change.
    retention_epoch: AtomicU64,
    progress: ArcSwap<Progress>,
    /// The progress that is known to be on disk.
    durable: ArcSwap<Progress>,
    /// Superseded progress values with other extents. A concurrent flush may have persisted any of them, so their
    /// claims must stay.
    replaced: Mutex<Vec<Arc<Progress>>>,
    floor: AtomicU64,
    /// Index of the check at which the content differed from that of the other replicas.
    quarantined: watch::Sender<Option<u64>>,
    /// Coordinates the row cache with this replica's writes.
    pub(crate) gate: CacheGate,
    /// The key ranges that scans may seek past.
    pub(super) empty_ranges: EmptyRanges,
    /// When the next key expires.
    pub(crate) expiries: Arc<NextExpiry>,
    /// The leases and their attached keys.
    pub(crate) leased: Arc<LeaseIndex>,
    /// The locks of unresolved transactions.
    pub(crate) locks: Arc<Locks>,
    pub(crate) absences: Absences,
    pub(crate) observers: WriteObservers,
    pub(crate) searched_rows: SearchedRows,
    /// The last log index whose rows may be readable. That is slightly before their progress is published.
    pub(crate) readable_index: AtomicU64,
    /// Applied changes that are not yet in RocksDB.
    pub(crate) write_buffer: WriteBuffer,
    /// Deletions of keys that were written to RocksDB since the replica was opened.
    pub(super) deletions: AtomicU64,
    /// The size of the values that commands have recently copied (`copies`).
    pub(super) bytes_per_copy: AtomicU64,
    /// Recent changes, buffered while there are watchers.
    pub(crate) change_buffer: Arc<ChangeBuffer>,
    /// Only the shard of an etcd keyspace uses it.
    pub(crate) key_index: KeyIndex,
    pub(super) totals: TotalsCache,
    writer: Mutex<Writer>,
}

/// The state behind the writer lock, which every change to the replica must hold.
pub(crate) struct Writer {
    /// Once set, no further writes are allowed.
    pub(crate) destroyed: bool,
}

impl LocalReplicaState {
    pub(crate) fn new(shard: ShardId, replica: ReplicaId, retention: Duration, progress: Progress) -> Self {
        let progress = Arc::new(progress);
        Self {
            shard,
            replica,
            retention_ms: AtomicU64::new(millis(retention)),
            retention_epoch: AtomicU64::new(0),
            floor: AtomicU64::new(progress.safepoint.0),
            quarantined: watch::Sender::new(None),
            durable: ArcSwap::new(Arc::clone(&progress)),
            replaced: Mutex::default(),
            progress: ArcSwap::new(progress),
            gate: CacheGate::default(),
            empty_ranges: EmptyRanges::default(),
            expiries: Arc::default(),
            leased: Arc::default(),
            locks: Arc::default(),
            absences: Absences::default(),
            observers: WriteObservers::default(),
            searched_rows: SearchedRows::new(),
            readable_index: AtomicU64::new(0),
            write_buffer: WriteBuffer::default(),
            deletions: AtomicU64::new(0),
            bytes_per_copy: AtomicU64::new(0),
            change_buffer: Arc::default(),
            key_index: KeyIndex::default(),
            totals: TotalsCache::default(),
            writer: Mutex::new(Writer { destroyed: false }),
        }
    }

    /// Loads a replica from its metadata rows.
    pub(crate) fn load(store: &Store, extents: &Extents, shard: ShardId, record: &[u8]) -> Result<Self, DataError> {
        let row = |key: Vec<u8>| store.checked(store.db().get_cf(store.table(Table::Meta), key));
        let record: RecordRow = rows::decode(record, "replica record")?;
        let applied = row(keys::meta_applied(shard))?.ok_or_else(|| damaged("replica without applied state"))?;
        let applied: AppliedRow = rows::decode(&applied, "applied state")?;
        let membership = row(keys::meta_membership(shard))?.ok_or_else(|| damaged("replica without membership"))?;
        let membership = rows::decode::<MembershipRow>(&membership, "membership")?.restore()?;
        let range = record.range()?;
        let mut progress = Progress {
            areas: Areas::load(&record.areas, &range, extents)?,
            journal: extents.journal(JournalId(record.journal)),
            range,
            range_epoch: record.range_epoch,
            frozen: record.frozen,
            frozen_at: applied.frozen_at.map(Timestamp),
            split_origin: record.split_origin.map(SplitOrigin::from),
            last_split: record.last_split.map(SplitEntry::from),
            applied: applied.applied.map(LogId::from),
            membership: Arc::new(membership),
            last_commit: Timestamp(applied.last_commit),
            last_change: applied.unchanged_since(),
            safepoint: Timestamp(applied.safepoint),
            session_clock: applied.session_clock(),
            pins: PinnedSnapshots::load(&applied.pins),
            inherited: InheritedChanges::load(&record.inherited, extents),
            joined_at: applied.journal_complete_since(),
            merges: applied.merge_timestamps(),
            idle_periods: IdlePeriods::load(&applied.idle_periods),
            revisions: applied.revisions,
        };
        progress.drop_obsolete_journals();
        let retention = Duration::from_millis(record.retention_ms);
        let replica_state = Self::new(shard, ReplicaId(record.replica), retention, progress);
        replica_state.set_retention(record.retention_ms, record.retention_epoch);
        replica_state.key_index.recover(store, &replica_state.progress())?;
        if let Some(checked) = row(keys::meta_quarantine(shard))? {
            let checked = checked.as_slice().try_into().map_err(|_| damaged("quarantine mark"))?;
            replica_state.quarantine(u64::from_be_bytes(checked));
        }
        Ok(replica_state)
    }

    pub(crate) fn writer(&self) -> parking_lot::MutexGuard<'_, Writer> {
        self.writer.lock()
    }

    pub(crate) fn progress(&self) -> Arc<Progress> {
        self.progress.load_full()
    }

    /// Returns the commit timestamp of the last applied command.
    pub(crate) fn last_commit(&self) -> Timestamp {
        self.progress.load().last_commit
    }

    pub(crate) fn durable(&self) -> Arc<Progress> {
        self.durable.load_full()
    }

    /// Subscribes to the log index of the check that quarantined the replica. Quarantine is permanent.
    pub(crate) fn watch_quarantine(&self) -> watch::Receiver<Option<u64>> {
        self.quarantined.subscribe()
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        self.quarantined.borrow().is_some()
    }

    /// Quarantines the replica, after the marker was written. The first failed check is kept.
    pub(crate) fn quarantine(&self, checked: u64) {
        self.quarantined.send_if_modified(|mark| {
            let first = mark.is_none();
            mark.get_or_insert(checked);
            first
        });
    }

    /// Adds the persistent quarantine marker to `batch`.
    pub(crate) fn put_quarantine(&self, store: &Store, checked: u64, batch: &mut WriteBatch) {
        batch.put_cf(store.table(Table::Meta), keys::meta_quarantine(self.shard), checked.to_be_bytes());
    }

    /// How long old versions stay readable.
    pub(crate) fn retention(&self) -> Duration {
        Duration::from_millis(self.retention_ms.load(Ordering::Relaxed))
    }

    /// Sets the retention. Only applying a log entry or a snapshot may change it.
    pub(crate) fn set_retention(&self, retention_ms: u64, epoch: u64) {
        self.retention_ms.store(retention_ms, Ordering::Relaxed);
        self.retention_epoch.store(epoch, Ordering::Relaxed);
    }

    pub(crate) fn retention_epoch(&self) -> u64 {
        self.retention_epoch.load(Ordering::Relaxed)
    }

    /// Returns whether a write at `commit` must keep the versions that it replaces.
    pub(crate) fn keeps_history(&self, pins: &PinnedSnapshots, commit: Timestamp) -> bool {
        !self.retention().is_zero() || pins.first(commit).is_some()
    }

    /// Returns the oldest timestamp that is safe to read. Older versions may disappear during a read.
    pub(crate) fn floor(&self) -> Timestamp {
        Timestamp(self.floor.load(Ordering::Acquire))
    }

    /// Raises the floor. Call it before the write that advances the safepoint becomes readable.
    pub(crate) fn raise_floor(&self, safepoint: Timestamp) {
        self.floor.fetch_max(safepoint.0, Ordering::AcqRel);
    }

    /// Publishes new progress. Call it after the matching data has become readable.
    pub(crate) fn publish(&self, progress: Arc<Progress>) {
        let areas = progress.areas.clone();
        let before = self.progress.swap(progress);
        if !before.areas.is_same(&areas) {
            self.replaced.lock().push(before);
        }
    }

    /// Like [`Self::publish`], after a snapshot or a change of the range, which change keys without naming them.
    pub(crate) fn publish_new_contents(&self, progress: Arc<Progress>) {
        let mut absences = self.absences.lock();
        absences.forget_all();
        self.observers.record_unknown();
        self.publish(progress);
        self.searched_rows.record(WrittenKinds::ALL);
    }

    /// Takes the superseded progress values. Call it before a flush, and drop the result afterwards.
    pub(crate) fn take_replaced(&self) -> Vec<Arc<Progress>> {
        std::mem::take(&mut self.replaced.lock())
    }

    /// Marks the replica as a new split child, which has no durable state yet.
    pub(crate) fn born(self, before: &Progress) -> Self {
        let Progress { areas, journal, .. } = Progress::clone(&self.progress());
        let durable = Progress { areas, journal, applied: None, ..before.clone() };
        self.durable.store(Arc::new(durable));
        self.gate.expect_rows();
        self
    }

    /// Records `progress` as durable. Call it after a flush that started after `progress` was published.
    pub(crate) fn note_durable(&self, progress: Arc<Progress>) {
        self.durable.store(progress);
    }

    pub(crate) fn record(&self) -> ReplicaRecord {
        let progress = self.progress();
        ReplicaRecord {
            shard: self.shard,
            replica: self.replica,
            extent: progress.areas.of(progress.range.start()),
            range: progress.range.clone(),
            range_epoch: progress.range_epoch,
            frozen: progress.frozen,
            split_origin: progress.split_origin,
            retention: self.retention(),
            counts_revisions: progress.revisions.is_some(),
            applied: progress.applied,
            last_commit: progress.last_commit,
            safepoint: progress.safepoint,
        }
    }

    /// Adds all of the replica's metadata rows to `batch`.
    pub(crate) fn put_rows(&self, store: &Store, progress: &Progress, batch: &mut WriteBatch) {
        let meta = store.table(Table::Meta);
        let record = RecordRow {
            replica: self.replica.0,
            start: progress.range.start().to_vec(),
            end: progress.range.end().to_vec(),
            retention_ms: millis(self.retention()),
            areas: progress.areas.rows(),
            journal: progress.journal.id().0,
            range_epoch: progress.range_epoch,
            split_origin: progress.split_origin.map(BirthRow::from),
            frozen: progress.frozen,
            inherited: progress.inherited.rows(),
            retention_epoch: self.retention_epoch(),
            last_split: progress.last_split.map(SplitEntryRow::from),
        };
        batch.put_cf(meta, keys::meta_record(self.shard), rows::encode(&record));
        self.put_membership(store, progress, batch);
        self.put_applied(store, progress, batch);
    }

    /// Puts the membership into a batch.
    pub(crate) fn put_membership(&self, store: &Store, progress: &Progress, batch: &mut WriteBatch) {
        let row = MembershipRow::from(progress.membership.as_ref());
        batch.put_cf(store.table(Table::Meta), keys::meta_membership(self.shard), rows::encode(&row));
    }

    /// Adds the applied state to `batch`.
    pub(crate) fn put_applied(&self, store: &Store, progress: &Progress, batch: &mut WriteBatch) {
        let row = rows::encode(&progress.applied_row());
        batch.put_cf(store.table(Table::Meta), keys::meta_applied(self.shard), row);
    }
}
