//! The snapshot handles that openraft works with, and the installation of a received snapshot.
//!
//! Invariants: a snapshot's metadata names exactly the entry that its data reflects; a snapshot is ingested under a new
//! key prefix (extent) and activated by one atomic write, after which the old data is deleted.
//!
//! Not here: creating snapshot files (`source`) and receiving them (`sink`).

use std::io;
use std::sync::Arc;

use kv_proto::ids::ExtentId;
use kv_proto::key_range::KeyRange;
#[cfg(feature = "sim")]
use kv_proto::levels::SNAPSHOT_FIELDS;
use kv_proto::timestamp::Timestamp;
use openraft::RaftSnapshotBuilder;

use super::ShardSnapshot;
use super::apply::{Core, load_transactions};
use super::sink::ReceivedSnapshot;
use crate::clock::millis;
use crate::data_engine::rows::{self, SummaryRow};
use crate::data_engine::{
    Areas, Batch, DataEngine, DataError, DbSnapshot, Extent, IdlePeriods, InheritedChanges, Journal, LocalReplicaState,
    PinnedSnapshots, Progress, SafepointGuard, Store, Table, format1, keys,
};
use crate::failpoint;
use crate::pins::{PinGuard, PinSet};
use crate::types::{LogId, ShardRaft, SnapshotMeta, SplitEntry, StoredMembership};

/// The files of a snapshot of at least this size are recompressed after their installation (docs/adr/0083).
const RECOMPRESS_BYTES_MIN: u64 = 1 << 20;

/// A snapshot handle, which holds no data in memory. It must be small, because every replica has queues with thousands
/// of slots.
pub enum SnapshotData {
    /// A consistent view of a replica held here; to be sent by a [`SnapshotSource`](super::SnapshotSource).
    View(Box<SnapshotView>),
    /// Files received by a [`SnapshotSink`](super::SnapshotSink); to be installed.
    Received(Box<ReceivedSnapshot>),
    /// A marker without data, which only reports how far the state is durable.
    Durable,
}

/// A replica's state at one applied entry. Its data occupies disk space until the view is dropped.
pub struct SnapshotView {
    pub(super) pinned: DbSnapshot,
    pub(super) progress: Arc<Progress>,
    /// Whether the replica's data is known to be corrupt, and so must not be sent.
    pub(super) quarantined: bool,
    /// The retention in milliseconds, and its keyspace epoch.
    pub(super) retention: (u64, u64),
    /// Dropped after the view.
    _held: SafepointGuard,
    /// Retains the later log entries for the receiver.
    _log: Option<PinGuard<u64>>,
}

impl SnapshotView {
    /// Pins the state as applied now and makes it durable. Blocking.
    pub(super) fn take(engine: &DataEngine, replica_state: &LocalReplicaState) -> Result<Self, DataError> {
        failpoint!("snapshot.view");
        let (pinned, progress, held) = engine.pin(replica_state)?;
        // A new split child needs no flush, because replaying the split entry recreates its state.
        if !progress.is_new_split_child() {
            engine.flush_through(replica_state, progress.applied)?;
        }
        let quarantined = replica_state.is_quarantined();
        let retention = (millis(replica_state.retention()), replica_state.retention_epoch());
        Ok(Self { pinned, progress, quarantined, retention, _held: held, _log: None })
    }

    /// Pins the log entries after the snapshot.
    pub(super) fn needing(mut self, needed: &PinSet<u64>) -> Self {
        self._log = self.progress.applied.map(|applied| needed.hold(applied.index));
        self
    }

    /// Returns the snapshot's last log id and membership.
    #[must_use]
    pub fn meta(&self) -> SnapshotMeta {
        meta_of(&self.progress)
    }

    /// Returns the entry of the shard's last split.
    pub(crate) fn last_split(&self) -> Option<LogId> {
        self.progress.last_split.map(|split| split.log_id)
    }

    pub(super) fn store(&self) -> &Arc<Store> {
        self.pinned.borrow_owner()
    }
}

impl From<SnapshotView> for ShardSnapshot {
    fn from(view: SnapshotView) -> Self {
        Self { meta: view.meta(), snapshot: SnapshotData::View(Box::new(view)) }
    }
}

fn meta_of(progress: &Progress) -> SnapshotMeta {
    SnapshotMeta { last_log_id: progress.applied, last_membership: StoredMembership::clone(&progress.membership) }
}

/// Reports up to where the state is durable, so that the log before it may be purged.
pub struct SnapshotBuilder {
    engine: DataEngine,
    replica_state: Arc<LocalReplicaState>,
    /// Whether the snapshot must cover all applied entries, which justifies a flush.
    everything: bool,
}

impl SnapshotBuilder {
    pub(super) fn new(engine: DataEngine, replica_state: Arc<LocalReplicaState>, everything: bool) -> Self {
        Self { engine, replica_state, everything }
    }
}

impl RaftSnapshotBuilder<ShardRaft> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<ShardSnapshot> {
        if !self.everything {
            return Ok(ShardSnapshot { meta: meta_of(&self.replica_state.durable()), snapshot: SnapshotData::Durable });
        }
        let engine = self.engine.clone();
        let replica_state = Arc::clone(&self.replica_state);
        let view = crate::blocking::spawn_blocking(move || SnapshotView::take(&engine, &replica_state)).await;
        Ok(view.map_err(io::Error::other)??.into())
    }
}

impl Core {
    /// Durably replaces the replica's state with a received snapshot. Blocking.
    pub(super) fn install(&mut self, meta: &SnapshotMeta, received: Box<ReceivedSnapshot>) -> Result<(), DataError> {
        let replica_state = Arc::clone(self.replica_state());
        received.check_announced(replica_state.shard, meta)?;
        let store = Arc::clone(self.engine().store());
        // Files that are ingested while a RocksDB snapshot exists get a sequence number. Once that snapshot is released
        // after a later write, RocksDB compacts them in the background, with the compression of the bottom level.
        let recompression = (received.bytes() >= RECOMPRESS_BYTES_MIN).then(|| DbSnapshot::take(&store));
        failpoint!("snapshot.ingest");
        ingest(&store, &received)?;
        failpoint!("snapshot.ingested");
        let before = replica_state.progress();
        let (claimed_extent, claimed_journal) = received.claims();
        let extent = claimed_extent.id();
        let (progress, retention) = announced(&store, claimed_extent, claimed_journal, &before, meta)?;
        let writer = replica_state.writer();
        if writer.destroyed {
            return Err(DataError::NotHeld(replica_state.shard));
        }
        // Drain the write buffer for readers of the old extent, and so that it is not written after the switch.
        replica_state.write_out(&store)?;
        let mut batch = Batch::default();
        retention.into_iter().for_each(|(retention_ms, epoch)| replica_state.set_retention(retention_ms, epoch));
        replica_state.put_rows(&store, &progress, &mut batch);
        for letter in keys::META_SUMMARIES {
            store.delete(&mut batch, Table::Meta, keys::meta_summary(letter, extent));
        }
        replica_state.raise_floor(progress.safepoint);
        store.write(batch)?;
        failpoint!("snapshot.switched");
        let applied = progress.applied;
        let has_range_changed = progress.range_epoch != before.range_epoch;
        // Load the snapshot's locks before its data becomes readable.
        let mut transactions = load_transactions(&store, &replica_state, &progress)?;
        replica_state.key_index.load(&store, &progress)?;
        replica_state.publish_new_contents(Arc::new(progress));
        replica_state.change_buffer.restart(&replica_state.progress());
        transactions.replace(self.transactions())?;
        self.set_transactions(transactions);
        // The keys that came with the snapshot may expire at any time.
        replica_state.expiries.came(Timestamp(0));
        replica_state.leased.forget();
        drop(writer);
        self.engine().flush_through(&replica_state, applied)?;
        failpoint!("snapshot.flushed");
        drop((before, received, recompression));
        failpoint!("snapshot.installed");
        self.reload_sessions()?;
        if has_range_changed {
            self.engine().note_ranges();
        }
        self.engine().collect_extents()
    }
}

/// Ingests the files into RocksDB, under an extent that no replica refers to yet.
pub(super) fn ingest(store: &Store, received: &ReceivedSnapshot) -> Result<(), DataError> {
    store.ingest(received.files())
}

/// Returns the progress and retention from a snapshot's summary, after checking them against `meta` and the replica.
fn announced(
    store: &Store,
    extent: Extent,
    journal: Journal,
    before: &Progress,
    meta: &SnapshotMeta,
) -> Result<(Progress, Option<(u64, u64)>), DataError> {
    let refuse = |what: &str| DataError::BadSnapshot(what.to_owned());
    let summary = summary(store, extent.id())?.ok_or_else(|| refuse("its summary is missing"))?;
    let state = summary.state.unwrap_or_default();
    let applied = state.applied.map(LogId::from);
    let membership = summary.membership.unwrap_or_default().restore()?;
    if applied != meta.last_log_id || membership != meta.last_membership {
        return Err(refuse("its log id or membership differs from the announced one"));
    }
    let range = KeyRange::new(summary.start, summary.end).ok_or_else(|| refuse("its key range is empty"))?;
    // A different range is valid if the replica missed a split or merge. An empty replica may also know of a change
    // that the sender has not applied.
    if range != before.range && summary.range_epoch <= before.range_epoch && before.applied.is_some() {
        return Err(refuse("its key range differs from the replica's"));
    }
    let progress = Progress {
        areas: Areas::one(extent, &range),
        journal,
        range,
        range_epoch: summary.range_epoch,
        frozen: summary.frozen,
        frozen_at: state.frozen_at.map(Timestamp),
        split_origin: before.split_origin,
        last_split: summary.last_split.map(SplitEntry::from),
        applied,
        membership: Arc::new(membership),
        last_commit: Timestamp(state.last_commit),
        last_change: state.unchanged_since(),
        safepoint: Timestamp(state.safepoint),
        session_clock: state.session_clock(),
        pins: PinnedSnapshots::load(&state.pins),
        inherited: InheritedChanges::default(),
        joined_at: state.journal_complete_since(),
        merges: state.merge_timestamps(),
        idle_periods: IdlePeriods::load(&state.idle_periods),
        revisions: state.revisions,
    };
    let epoch = summary.retention_epoch;
    Ok((progress, summary.retention_ms.map(|retention_ms| (retention_ms, epoch))))
}

/// Reads a snapshot's summary in the format of any feature level.
fn summary(store: &Store, extent: ExtentId) -> Result<Option<SummaryRow>, DataError> {
    let row = |letter| store.get(Table::Meta, &keys::meta_summary(letter, extent), |row| Ok(row.to_vec()));
    if let Some(row) = row(keys::META_SUMMARY)? {
        #[cfg(feature = "sim")]
        assert!(store.knows_level(SNAPSHOT_FIELDS), "received a snapshot in a format that this node does not support");
        return rows::decode(&row, "snapshot summary").map(Some);
    }
    let first: Option<format1::SummaryRow> =
        row(keys::META_SUMMARY_1)?.map(|row| format1::decode(&row, "snapshot summary")).transpose()?;
    Ok(first.map(SummaryRow::from))
}
