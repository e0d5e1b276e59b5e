//! A replica's Raft state machine: applies committed entries, and creates and installs snapshots.
//!
//! Invariants: an entry is applied only after it is durable in the local log, because openraft may deliver it earlier
//! and the state must never be ahead of the log; a snapshot is installed only after conflicting entries are durably
//! truncated; every responder gets a reply.
//!
//! **Memory.** A chunk that copies stored values first waits for a charge of the node's account. It waits without any
//! lock, and a chunk that holds a charge waits only for the disk, so the queue always advances.
//!
//! **Disk space.** Before that, a chunk with many old versions claims their space, and waits for it (`disk_gate`).
//!
//! **Disk reads.** First of all, the uncached keys of a chunk are read concurrently (`entry_reads`).
//!
//! **Snapshots and purging.** openraft purges the log up to its latest snapshot, so it must learn only of durable
//! state. At run time, [`SnapshotBuilder`] reports the state of the last flush, without any data. At startup,
//! `get_current_snapshot` flushes before it returns.
//!
//! That call also serves a follower that needs a snapshot. It pins a view of the applied state and reports exactly that
//! entry, which is at or after the last purged one, so a snapshot's metadata always matches its data. The follower
//! continues with the later entries, so they are retained while the view exists.
//!
//! Not here: storage (`data_engine`); sending snapshots (`transport`).

mod apply;
mod bounds;
mod commands;
mod counter;
mod decide;
mod disk_gate;
mod edits;
mod entry_reads;
mod etcd;
mod footprint;
mod history;
#[cfg(feature = "model")]
pub mod in_memory;
mod leases;
mod overlay;
mod patches;
mod range_deletion;
#[cfg(test)]
mod scripts;
mod session;
mod sink;
mod snapshot;
mod source;
mod split;
mod merge;
mod steps;
#[cfg(test)]
mod tests;
mod transactions;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use futures::future::BoxFuture;
use futures::{Stream, StreamExt as _};
use kv_memory::{Charge, Class, Owner};
use kv_proto::ids::{SYSTEM_SHARD, ShardId};
use kv_proto::pb::admin::v1::EventKind;
use kv_proto::timestamp::Timestamp;
use openraft::storage::{EntryResponder, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;

use self::apply::{Chunk, Core, load_transactions};
pub(crate) use self::disk_gate::DiskGate;
pub(crate) use self::entry_reads::EntryReads;
pub use self::sink::{ReceivedSnapshot, SnapshotSink};
pub use self::snapshot::{SnapshotBuilder, SnapshotData, SnapshotView};
pub(crate) use self::source::chunk_checksum;
pub use self::source::{SnapshotFile, SnapshotSource};
use crate::admin_command::AdminCommand;
use crate::blocking::off_async_threads;
use crate::command::{CHECKSUM_ALGORITHM, CommandBatch, Replies};
use crate::data_engine::checksum::{CheckView, NewestView};
use crate::data_engine::{DataEngine, DataError, thread_disk_reads};
use crate::disk_space::account::{CLAIM_BYTES_MIN, Claim, Purpose, Reservation, Shortage};
use crate::failpoint;
use crate::log_store;
use crate::metrics::{RaftMetrics, Stage};
use crate::pins::PinSet;
use crate::transaction::UnresolvedTransaction;
use crate::types::{LeaderId, LogId, Membership, ShardRaft, SnapshotMeta, StoredMembership};

/// The maximum entries per chunk: enough to amortize a write, and few enough not to delay replies.
const CHUNK_ENTRIES: usize = 256;

/// The size at which a chunk ends. A single entry may be larger.
const CHUNK_BYTES: usize = 2 << 20;

/// Larger chunks are applied off the async threads. At this size, copying costs about as much as the handoff. A chunk
/// that copies no more than this of stored values needs no charge, so it never waits for the chunks of other shards.
const INLINE_BYTES: usize = 64 << 10;

/// Lets the state machine wait for the local log to become durable.
pub trait LogWait: Send + Sync + 'static {
    /// Returns once the local log is durable through `index`; at once if it is already.
    fn wait_durable(&self, index: u64) -> BoxFuture<'_, io::Result<()>>;

    /// Waits until every queued change to the local log is durable.
    fn wait_written(&self) -> BoxFuture<'_, io::Result<()>>;
}

impl LogWait for log_store::LogWait {
    fn wait_durable(&self, index: u64) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move { Self::wait_durable(self, index).await.map_err(io::Error::other) })
    }

    fn wait_written(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move { Self::wait_written(self).await.map_err(io::Error::other) })
    }
}

/// The snapshot type of [`RaftStateMachine`].
pub type ShardSnapshot = Snapshot<LeaderId, Membership, SnapshotData>;

/// A replica's state machine.
pub struct StateMachine {
    shard: ShardId,
    core: Arc<Mutex<Core>>,
    log: Arc<dyn LogWait>,
    metrics: Arc<RaftMetrics>,
    checks: Option<Arc<NewestView>>,
    needed: PinSet<u64>,
    is_left: Arc<AtomicBool>,
    /// Whether entries were dropped after Raft had shut down. No later entry may be applied then.
    has_dropped_entries: bool,
    disk_gate: Arc<DiskGate>,
    entry_reads: Arc<EntryReads>,
}

/// The result of trying to apply a chunk.
enum Attempt {
    /// The replies of its first entries.
    Applied(Vec<Replies>),
    /// Nothing was applied, because the charge must wait for this size.
    Needs(Charge, usize),
    /// Nothing was applied, because the disk lacks the space.
    NeedsDisk(Claim, Shortage),
}

impl DataEngine {
    /// Creates the state machine of a local replica. Blocks to load its sessions.
    pub fn state_machine(
        &self,
        shard: ShardId,
        log: Arc<dyn LogWait>,
        metrics: Arc<RaftMetrics>,
    ) -> Result<StateMachine, DataError> {
        let core = Core::load(self.clone(), self.replica_state(shard)?)?;
        #[cfg(feature = "sim")]
        {
            let replica = core.replica_state().replica;
            let progress = core.replica_state().progress();
            let loaded = crate::simulated::Event::Loaded { replica, applied: progress.applied, range: &progress.range };
            crate::simulated::saw(shard, loaded);
        }
        let core = Arc::new(Mutex::new(core));
        Ok(StateMachine {
            shard,
            core,
            log,
            metrics,
            checks: None,
            needed: PinSet::default(),
            is_left: Arc::default(),
            has_dropped_entries: false,
            disk_gate: Arc::default(),
            entry_reads: Arc::new(EntryReads::new(self.clone(), shard)),
        })
    }

    /// Returns the unresolved transactions of a replica whose state machine is not running. Blocking.
    pub(crate) fn unfinished(&self, shard: ShardId) -> Result<Vec<UnresolvedTransaction>, DataError> {
        let replica_state = self.replica_state(shard)?;
        load_transactions(self.store(), &replica_state, &replica_state.progress())?;
        Ok(replica_state.locks.unfinished())
    }

    /// Allocates an extent and a scratch directory for an incoming snapshot. Both are freed if the snapshot is dropped
    /// uninstalled. Occasionally blocks.
    pub fn receive_snapshot(&self, shard: ShardId, meta: SnapshotMeta) -> Result<SnapshotSink, DataError> {
        SnapshotSink::new(self.clone(), shard, meta)
    }
}

impl StateMachine {
    /// Returns the slot that receives the views for consistency checks.
    pub(crate) fn checks(&mut self) -> Arc<NewestView> {
        Arc::clone(self.checks.get_or_insert_default())
    }

    /// Returns the last log indexes of outgoing snapshots, whose receivers need the entries after them.
    pub(crate) fn needed(&self) -> PinSet<u64> {
        self.needed.clone()
    }

    /// Returns the flag to set after Raft has shut down, when the results of applying no longer matter.
    pub(crate) fn is_left(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.is_left)
    }

    /// Returns the switch between waiting for disk space and failing without it.
    pub(crate) fn disk_gate(&self) -> Arc<DiskGate> {
        Arc::clone(&self.disk_gate)
    }

    /// Returns the read-ahead, which a leader starts when it proposes an entry.
    pub(crate) fn entry_reads(&self) -> Arc<EntryReads> {
        Arc::clone(&self.entry_reads)
    }

    /// If the entry just applied starts a consistency check, takes a view of exactly this state.
    fn take_check(&self, batch: Option<&CommandBatch>) -> Result<(), DataError> {
        let Some(checks) = &self.checks else { return Ok(()) };
        let admin = batch.and_then(|batch| batch.decode_admin().ok()).map(|(_, admin)| admin);
        if admin == Some(AdminCommand::Check { algorithm: CHECKSUM_ALGORITHM }) {
            let core = self.core.lock();
            failpoint!("check.view");
            checks.put(off_async_threads(|| CheckView::take(core.engine(), core.replica_state()))?);
        }
        Ok(())
    }

    async fn apply_all(
        &self,
        entries: &mut (impl Stream<Item = io::Result<EntryResponder<ShardRaft>>> + Unpin),
    ) -> io::Result<()> {
        let mut chunk = Vec::new();
        let mut bytes = 0;
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            if let EntryPayload::Normal(batch) = &entry.payload
                && let Some((stamp, admin)) = batch.changes_range()
            {
                self.apply_chunk(std::mem::take(&mut chunk), std::mem::take(&mut bytes)).await?;
                self.change_range((entry, responder), stamp, admin).await?;
                continue;
            }
            let mut admin = None;
            if let EntryPayload::Normal(batch) = &entry.payload {
                bytes += batch.as_bytes().len();
                admin = batch.is_admin().then(|| batch.clone());
            }
            chunk.push((entry, responder));
            if chunk.len() >= CHUNK_ENTRIES || bytes >= CHUNK_BYTES || admin.is_some() {
                self.apply_chunk(std::mem::take(&mut chunk), bytes).await?;
                self.take_check(admin.as_ref())?;
                bytes = 0;
            }
        }
        self.apply_chunk(chunk, bytes).await
    }

    async fn apply_chunk(&self, entries: Vec<EntryResponder<ShardRaft>>, bytes: usize) -> io::Result<()> {
        let Some(last) = entries.last().map(|(entry, _)| entry.log_id.index) else { return Ok(()) };
        let started = Instant::now();
        failpoint!("apply.wait");
        self.log.wait_durable(last).await?;
        failpoint!("apply.write", await, self.shard);
        let mut replies = self.decide_and_write(&entries, bytes).await?;
        while let Some(rest @ [_, ..]) = entries.get(replies.len()..) {
            replies.extend(self.decide_and_write(rest, bytes).await?);
        }
        #[cfg(feature = "sim")]
        for ((entry, _), replies) in entries.iter().zip(&replies) {
            crate::simulated::saw(self.shard, crate::simulated::Event::Applied { entry, replies });
        }
        failpoint!("apply.reply", await);
        for ((_, responder), replies) in entries.into_iter().zip(replies) {
            if let Some(responder) = responder {
                responder.send(replies);
            }
        }
        let taken = started.elapsed();
        self.metrics.observe_duration(Stage::Apply, taken);
        self.metrics.timeline.took(EventKind::SlowApply, self.shard.0, taken);
        Ok(())
    }

    async fn change_range(
        &self,
        (entry, responder): EntryResponder<ShardRaft>,
        stamp: Timestamp,
        admin: AdminCommand,
    ) -> io::Result<()> {
        self.log.wait_durable(entry.log_id.index).await?;
        let log_id = entry.log_id;
        crate::stall_point!("split.write", self.shard);
        self.blocking(move |core| {
            #[cfg(feature = "sim")]
            let before = core.replica_state().progress();
            core.change_range(log_id, stamp, &admin)?;
            #[cfg(feature = "sim")]
            {
                let (before, after) = (&before.range, &core.replica_state().progress().range);
                let event = crate::simulated::Event::Reshaped { entry: log_id, admin: &admin, before, after };
                crate::simulated::saw(core.replica_state().shard, event);
            }
            Ok(())
        })
        .await?;
        let replies = Replies::default();
        #[cfg(feature = "sim")]
        crate::simulated::saw(self.shard, crate::simulated::Event::Applied { entry: &entry, replies: &replies });
        crate::stall_point!("split.written");
        if let Some(responder) = responder {
            responder.send(replies);
        }
        Ok(())
    }

    /// Applies one or more of the first entries, and returns their replies.
    async fn decide_and_write(
        &self,
        entries: &[EntryResponder<ShardRaft>],
        bytes: usize,
    ) -> Result<Vec<Replies>, DataError> {
        let mut chunk = Chunk::decode(self.shard, entries.iter().map(|(entry, _)| entry))?;
        // The simulation compares the replies of all replicas.
        chunk.unawaited =
            entries.iter().take_while(|(_, responder)| !cfg!(feature = "sim") && responder.is_none()).count();
        if self.entry_reads.is_due(&chunk) {
            Box::pin(self.entry_reads.before_apply(&mut chunk)).await;
            self.check_not_left()?;
        }
        let mut charge = None;
        let mut space = None;
        loop {
            match self.try_apply(&mut chunk, bytes, &mut charge, &mut space)? {
                Attempt::Applied(replies) => return Ok(replies),
                Attempt::Needs(waiting, needed) => charge.insert(waiting).resize(needed).await,
                Attempt::NeedsDisk(claim, shortage) => {
                    charge = None;
                    let engine = self.core.lock().engine().clone();
                    space = Some(self.disk_gate.wait(&engine, claim, shortage, &self.is_left).await?);
                }
            }
            self.check_not_left()?;
        }
    }

    /// Call it after a wait, during which the engine may have closed.
    fn check_not_left(&self) -> Result<(), DataError> {
        if self.is_left.load(Ordering::Acquire) { Err(DataError::NotHeld(self.shard)) } else { Ok(()) }
    }

    /// Applies the first entries of a chunk, unless they must wait for disk space, or for `charge` to grow.
    fn try_apply(
        &self,
        chunk: &mut Chunk<'_>,
        bytes: usize,
        charge: &mut Option<Charge>,
        space: &mut Option<Reservation>,
    ) -> Result<Attempt, DataError> {
        let mut core = self.core.lock();
        let is_full = core.engine().must_make_room(core.replica_state());
        let blocks = bytes > INLINE_BYTES || core.may_be_slow(chunk, INLINE_BYTES) || is_full;
        let mut apply = || {
            let needed = core.measure(chunk, INLINE_BYTES)?;
            // The whole cluster depends on the catalog, so it never waits.
            if chunk.disk_bytes >= CLAIM_BYTES_MIN && space.is_none() && self.shard != SYSTEM_SHARD {
                let claim = Claim { shard: self.shard, purpose: Purpose::Use, bytes: chunk.disk_bytes };
                match off_async_threads(|| core.engine().claim_disk(claim)) {
                    Ok(reservation) => *space = Some(reservation),
                    Err(shortage) => return Ok(Attempt::NeedsDisk(claim, shortage)),
                }
            }
            chunk.is_charged = needed > 0;
            if chunk.is_charged {
                // Each shard counts as a tenant, so that a chunk which fits does not queue behind those that do not.
                let owner = Owner { tenant: (self.shard.0 % u64::from(u32::MAX)) as u32 + 1, client: 0 };
                let account = core.engine().store().memory();
                let charge = charge.get_or_insert_with(|| account.charge(Class::Apply, owner));
                if self.shard == SYSTEM_SHARD {
                    charge.set(needed);
                } else if !charge.try_overdraw(needed) {
                    return Ok(Attempt::Needs(charge.take(), needed));
                }
            }
            if is_full {
                core.make_room()?;
            }
            core.apply(chunk).map(Attempt::Applied)
        };
        let disk_reads = thread_disk_reads();
        let attempt = if blocks { off_async_threads(apply) } else { apply() };
        if thread_disk_reads() > disk_reads {
            self.entry_reads.activate();
        }
        core.engine().write_out_if_due();
        attempt
    }

    async fn blocking<T: Send + 'static>(
        &self,
        run: impl FnOnce(&mut Core) -> Result<T, DataError> + Send + 'static,
    ) -> io::Result<T> {
        let core = Arc::clone(&self.core);
        let done = crate::blocking::spawn_blocking(move || run(&mut core.lock())).await;
        done.map_err(io::Error::other)?.map_err(io::Error::from)
    }
}

impl RaftStateMachine<ShardRaft> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let progress = self.core.lock().replica_state().progress();
        Ok((progress.applied, StoredMembership::clone(&progress.membership)))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = io::Result<EntryResponder<ShardRaft>>> + Unpin + OptionalSend,
    {
        let applied = if self.has_dropped_entries {
            Err(DataError::NotHeld(self.shard).into())
        } else {
            self.apply_all(&mut entries).await
        };
        // openraft shuts down without waiting for this call, so the data and log may already be destroyed. That is not
        // an error.
        if applied.is_err() && self.is_left.load(Ordering::Acquire) {
            self.has_dropped_entries = true;
            while let Some(Ok(_)) = entries.next().await {}
            return Ok(());
        }
        applied
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<SnapshotBuilder> {
        let core = self.core.lock();
        let deferred = !force && core.replica_state().durable().applied.is_none();
        (!deferred).then(|| SnapshotBuilder::new(core.engine().clone(), Arc::clone(core.replica_state()), force))
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        let core = self.core.lock();
        SnapshotBuilder::new(core.engine().clone(), Arc::clone(core.replica_state()), true)
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let received = match snapshot {
            SnapshotData::Received(received) => received,
            SnapshotData::View(view) => {
                let engine = self.core.lock().engine().clone();
                let sink = engine.receive_snapshot(self.shard, meta.clone())?;
                sink::copy(view, sink).await?
            }
            SnapshotData::Durable => return Err(DataError::BadSnapshot("it holds no data".to_owned()).into()),
        };
        // openraft has truncated the entries that conflict with the snapshot. If a power loss restored them, the state
        // would be ahead of a diverged log, and the replica could not start.
        self.log.wait_written().await?;
        let expected = meta.clone();
        crate::stall_point!("snapshot.ingest");
        self.blocking(move |core| core.install(&expected, received)).await?;
        #[cfg(feature = "sim")]
        crate::simulated::saw(self.shard, crate::simulated::Event::Installed(meta));
        tracing::info!(shard = %self.shard, %meta, "installed a snapshot");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<ShardSnapshot>> {
        if self.core.lock().replica_state().progress().applied.is_none() {
            return Ok(None);
        }
        let needed = self.needed.clone();
        crate::stall_point!("snapshot.view");
        let taken =
            self.blocking(move |core| Ok(SnapshotView::take(core.engine(), core.replica_state())?.needing(&needed)));
        taken.await.map(|view| Some(view.into()))
    }
}
