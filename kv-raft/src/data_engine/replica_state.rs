//! One replica as the engine holds it: where its data lies and how far it is.
//!
//! Invariants: a [`Progress`] is published after what makes it true can be read, except for its safepoint,
//! whose [`Holding::floor`] rises before; whoever changes a replica holds its writer lock.
//!
//! Not here: how entries change it (state machine, apply).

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

use super::changes::buffer::Tail;
use super::changes::inherited::Past;
use super::error::DataError;
use super::expired::NextExpiry;
use super::keys;
use super::layout::areas::Areas;
use super::layout::extents::{Extents, Journal};
use super::leased::Leased;
use super::mvcc::pinned_snapshots::Cuts;
use super::options::Table;
use super::row_cache::Gate;
use super::rows::{self, AppliedRow, BirthRow, LogIdRow, MembershipRow, RecordRow, damaged};
use super::session_clock::SessionClock;
use super::store::Store;
use super::txn::locks::Locks;
use super::write_buffer::Unwritten;
use crate::clock::millis;
use crate::types::{BIRTH, Birth, LogId, StoredMembership};

/// What a replica is, for others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaRecord {
    /// Its shard.
    pub shard: ShardId,
    /// Its id.
    pub replica: ReplicaId,
    /// Where its data lies, or the first of it.
    pub extent: ExtentId,
    /// The encoded keys it holds.
    pub range: KeyRange,
    /// How often that was changed.
    pub range_epoch: u64,
    /// It serves nothing: another shard is taking its keys over.
    pub frozen: bool,
    /// If its shard was cut off another one, and it was there.
    pub birth: Option<Birth>,
    /// How long overwritten versions stay readable.
    pub retention: Duration,
    /// The last entry applied.
    pub applied: Option<LogId>,
    /// The timestamp of the last command applied, or of a later merge that carried journal entries over.
    pub last_commit: Timestamp,
    /// Timestamps before this one are not readable.
    pub safepoint: Timestamp,
}

impl ReplicaRecord {
    /// Whether it has applied nothing since it was born: then it may have no log yet.
    pub(crate) fn is_newborn(&self) -> bool {
        self.birth.is_some() && self.applied == Some(BIRTH)
    }
}

/// How far a replica is. Invariant: `safepoint <= last_commit`.
#[derive(Clone, Debug)]
pub(crate) struct Progress {
    pub(crate) areas: Areas,
    pub(crate) journal: Journal,
    pub(crate) range: KeyRange,
    pub(crate) range_epoch: u64,
    /// Nothing is served: another shard is taking the keys over.
    pub(crate) frozen: bool,
    pub(crate) birth: Option<Birth>,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: Arc<StoredMembership>,
    pub(crate) last_commit: Timestamp,
    pub(crate) safepoint: Timestamp,
    pub(crate) session_clock: SessionClock,
    pub(crate) cuts: Cuts,
    /// What changed before the shard was cut off another one.
    pub(crate) past: Past,
    /// The journal may lack changes up to this timestamp, because a merge did not carry them over.
    pub(crate) joined_at: Timestamp,
    /// The timestamps under which merges stored the journal entries that they carried over, in ascending order.
    pub(crate) merges: Arc<[Timestamp]>,
}

impl Progress {
    /// Of its extents and its journal.
    pub(crate) fn ids(&self) -> Vec<u64> {
        self.areas
            .extents()
            .map(|extent| extent.0)
            .chain([self.journal.id().0])
            .chain(self.past.journals().map(|journal| journal.0))
            .collect()
    }

    /// See [`ReplicaRecord::is_newborn`].
    pub(crate) fn is_newborn(&self) -> bool {
        self.birth.is_some() && self.applied == Some(BIRTH)
    }

    /// Whether the shard has had no entry for `idle_ms`, and keeps old versions that no snapshot needs at `now`. A snapshot keeps
    /// old versions even without retention, until the first commit after its end.
    pub(crate) fn is_idle_with_old_versions(&self, now: Timestamp, idle_ms: u64) -> bool {
        let is_idle = now.millis().saturating_sub(self.session_clock.last_stamp()) > idle_ms;
        is_idle && self.safepoint < self.last_commit && self.cuts.first(now).is_none()
    }

    pub(crate) fn applied_row(&self) -> AppliedRow {
        AppliedRow {
            applied: self.applied.map(LogIdRow::from),
            last_commit: self.last_commit.0,
            safepoint: self.safepoint.0,
            session_time: self.session_clock.now().0,
            session_stamp: self.session_clock.last_stamp(),
            cuts: self.cuts.rows(),
            joined_at: Some(self.joined_at.0),
            merges: self.merges.iter().filter(|merge| **merge > self.safepoint).map(|merge| merge.0).collect(),
        }
    }
}

/// A replica held here.
pub(crate) struct Holding {
    pub(crate) shard: ShardId,
    pub(crate) replica: ReplicaId,
    /// How long old versions stay readable, in milliseconds. Changed by the log alone.
    retention_ms: AtomicU64,
    /// As of which epoch of the keyspace that was changed last.
    retention_epoch: AtomicU64,
    progress: ArcSwap<Progress>,
    /// What is on disk for certain.
    durable: ArcSwap<Progress>,
    /// Where rows lay since, before they lay elsewhere. A flush that was under way may have left the folder naming any of these.
    replaced: Mutex<Vec<Arc<Progress>>>,
    floor: AtomicU64,
    /// Index of the check at which the content differed from that of the other replicas.
    quarantined: watch::Sender<Option<u64>>,
    /// Of rows read lately.
    pub(crate) gate: Gate,
    /// When the next key expires.
    pub(crate) expiries: Arc<NextExpiry>,
    /// Keys that live by a lease.
    pub(crate) leased: Arc<Leased>,
    /// Of transactions that have not ended.
    pub(crate) locks: Arc<Locks>,
    /// Applied, and not in RocksDB.
    pub(crate) unwritten: Unwritten,
    /// Deletions of keys that were written to RocksDB since the replica was opened.
    pub(super) deletions: AtomicU64,
    /// What was changed lately, while somebody follows.
    pub(crate) tail: Arc<Tail>,
    writer: Mutex<Writer>,
}

/// Whoever holds it may change the replica.
pub(crate) struct Writer {
    /// Nothing is written any more.
    pub(crate) destroyed: bool,
}

impl Holding {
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
            gate: Gate::default(),
            expiries: Arc::default(),
            leased: Arc::default(),
            locks: Arc::default(),
            unwritten: Unwritten::default(),
            deletions: AtomicU64::new(0),
            tail: Arc::default(),
            writer: Mutex::new(Writer { destroyed: false }),
        }
    }

    /// From the rows of a shard.
    pub(crate) fn load(store: &Store, extents: &Extents, shard: ShardId, record: &[u8]) -> Result<Self, DataError> {
        let row = |key: Vec<u8>| store.checked(store.db().get_cf(store.table(Table::Meta), key));
        let record: RecordRow = rows::decode(record, "replica record")?;
        let applied = row(keys::meta_applied(shard))?.ok_or_else(|| damaged("replica without applied state"))?;
        let applied: AppliedRow = rows::decode(&applied, "applied state")?;
        let membership = row(keys::meta_membership(shard))?.ok_or_else(|| damaged("replica without membership"))?;
        let membership = rows::decode::<MembershipRow>(&membership, "membership")?.restore()?;
        let range = record.range()?;
        let progress = Progress {
            areas: Areas::load(&record.areas, &range, extents)?,
            journal: extents.journal(JournalId(record.journal)),
            range,
            range_epoch: record.range_epoch,
            frozen: record.frozen,
            birth: record.birth.map(Birth::from),
            applied: applied.applied.map(LogId::from),
            membership: Arc::new(membership),
            last_commit: Timestamp(applied.last_commit),
            safepoint: Timestamp(applied.safepoint),
            session_clock: applied.session_clock(),
            cuts: Cuts::load(&applied.cuts),
            past: Past::load(&record.past, extents),
            joined_at: applied.noted_since(),
            merges: applied.merge_timestamps(),
        };
        let retention = Duration::from_millis(record.retention_ms);
        let holding = Self::new(shard, ReplicaId(record.replica), retention, progress);
        holding.set_retention(record.retention_ms, record.retention_epoch);
        if let Some(checked) = row(keys::meta_quarantine(shard))? {
            let checked = checked.as_slice().try_into().map_err(|_| damaged("quarantine mark"))?;
            holding.quarantine(u64::from_be_bytes(checked));
        }
        Ok(holding)
    }

    pub(crate) fn writer(&self) -> parking_lot::MutexGuard<'_, Writer> {
        self.writer.lock()
    }

    pub(crate) fn progress(&self) -> Arc<Progress> {
        self.progress.load_full()
    }

    /// Of the last command applied.
    pub(crate) fn last_commit(&self) -> Timestamp {
        self.progress.load().last_commit
    }

    pub(crate) fn durable(&self) -> Arc<Progress> {
        self.durable.load_full()
    }

    /// Index of the check at which the content differed from that of the other replicas; it stays for ever.
    pub(crate) fn watch_quarantine(&self) -> watch::Receiver<Option<u64>> {
        self.quarantined.subscribe()
    }

    pub(crate) fn is_quarantined(&self) -> bool {
        self.quarantined.borrow().is_some()
    }

    /// After the mark was written; the first check stays.
    pub(crate) fn quarantine(&self, checked: u64) {
        self.quarantined.send_if_modified(|mark| {
            let first = mark.is_none();
            mark.get_or_insert(checked);
            first
        });
    }

    /// Puts the mark that keeps the replica in quarantine over a restart into a batch.
    pub(crate) fn put_quarantine(&self, store: &Store, checked: u64, batch: &mut WriteBatch) {
        batch.put_cf(store.table(Table::Meta), keys::meta_quarantine(self.shard), checked.to_be_bytes());
    }

    /// How long old versions stay readable.
    pub(crate) fn retention(&self) -> Duration {
        Duration::from_millis(self.retention_ms.load(Ordering::Relaxed))
    }

    /// By an entry of the log, or the snapshot that stands for it.
    pub(crate) fn set_retention(&self, retention_ms: u64, epoch: u64) {
        self.retention_ms.store(retention_ms, Ordering::Relaxed);
        self.retention_epoch.store(epoch, Ordering::Relaxed);
    }

    pub(crate) fn retention_epoch(&self) -> u64 {
        self.retention_epoch.load(Ordering::Relaxed)
    }

    /// Whether versions are kept that a commit ends.
    pub(crate) fn keeps_history(&self, cuts: &Cuts, commit: Timestamp) -> bool {
        !self.retention().is_zero() || cuts.first(commit).is_some()
    }

    /// The safepoint as of a commit, never falling: what is older than the retention and than every moment that is to stay readable.
    pub(crate) fn safepoint_at(&self, cuts: &Cuts, commit: Timestamp, before: Timestamp) -> Timestamp {
        safepoint(self.retention(), cuts, commit, before)
    }

    /// Timestamps before this one are not readable, or may cease to be while they are read.
    pub(crate) fn floor(&self) -> Timestamp {
        Timestamp(self.floor.load(Ordering::Acquire))
    }

    /// Before what moves the safepoint can be read.
    pub(crate) fn raise_floor(&self, safepoint: Timestamp) {
        self.floor.fetch_max(safepoint.0, Ordering::AcqRel);
    }

    /// After what makes it true can be read.
    pub(crate) fn publish(&self, progress: Arc<Progress>) {
        let areas = progress.areas.clone();
        let before = self.progress.swap(progress);
        if !before.areas.is_same(&areas) {
            self.replaced.lock().push(before);
        }
    }

    /// What a flush that begins now makes the folder forget: to be dropped after it.
    pub(crate) fn take_replaced(&self) -> Vec<Arc<Progress>> {
        std::mem::take(&mut self.replaced.lock())
    }

    /// Of a replica that was born in memory: on disk there is nothing of it.
    pub(crate) fn born(self, before: &Progress) -> Self {
        let Progress { areas, journal, .. } = Progress::clone(&self.progress());
        let durable = Progress { areas, journal, applied: None, ..before.clone() };
        self.durable.store(Arc::new(durable));
        self.gate.expect_rows();
        self
    }

    /// After a flush that began when `progress` was published already.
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
            birth: progress.birth,
            retention: self.retention(),
            applied: progress.applied,
            last_commit: progress.last_commit,
            safepoint: progress.safepoint,
        }
    }

    /// Puts all rows of the replica into a batch.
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
            birth: progress.birth.map(BirthRow::from),
            frozen: progress.frozen,
            past: progress.past.rows(),
            retention_epoch: self.retention_epoch(),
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

    /// Puts how far the replica is into a batch.
    pub(crate) fn put_applied(&self, store: &Store, progress: &Progress, batch: &mut WriteBatch) {
        let row = rows::encode(&progress.applied_row());
        batch.put_cf(store.table(Table::Meta), keys::meta_applied(self.shard), row);
    }
}

/// The safepoint by a retention, as of a commit.
pub(crate) fn safepoint(retention: Duration, cuts: &Cuts, commit: Timestamp, before: Timestamp) -> Timestamp {
    let own = match retention {
        Duration::ZERO => commit,
        retention => Timestamp::from_millis(commit.millis().saturating_sub(millis(retention))),
    };
    before.max(cuts.first(commit).map_or(own, |cut| cut.min(own)))
}
