//! Applies the MVCC retention setting, the time for which old versions stay readable. The leader changes it through the
//! Raft log, so all replicas switch together.
//!
//! A version becomes garbage only when a commit is a full retention period later than its replacement. The leader of an
//! idle shard therefore commits no-ops until its last old version is garbage.
//!
//! In an etcd keyspace, the leader also compacts to the last revision that is older than the retention. The safepoint
//! never passes that revision, so an idle store can still be watched from its current one. The leader also starts
//! the keyspace's size counters, and trims a history that has outgrown its limit.
//!
//! Not here: computing the safepoint (`data_engine::mvcc::safepoint`); the setting itself (kv-node, `catalog`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kv_proto::levels::{ETCD_QUOTA, LEASES};
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;

use super::Replica;
use crate::admin_command::AdminCommand;
use crate::blocking::spawn_blocking;
use crate::clock::millis;
use crate::command::{EncodedCommand, EtcdOperation};
use crate::data_engine::{DataEngine, DataError, HistoryTrim, ReadView};
use crate::tasks::SpawnBoxed as _;

/// An etcd keyspace is compacted ten times per retention, but at most every second and at least every minute.
fn compaction_interval_ms(retention_ms: u64) -> u64 {
    (retention_ms / 10).clamp(1000, 60_000)
}

/// The retention that the catalog requests.
#[derive(Debug, Default)]
pub(super) struct DesiredRetention {
    /// The retention in milliseconds and its keyspace epoch. `None` until it is set.
    retention: Mutex<Option<(u64, u64)>>,
    is_changing: AtomicBool,
    /// When this replica last looked for a revision to compact to, in Unix milliseconds.
    compacted_ms: AtomicU64,
}

/// What the leader must commit for the sake of retention.
pub(super) enum RetentionWork {
    /// A change of the setting.
    Change(Box<AdminCommand>),
    /// A no-op at this time, which releases the old versions of an idle shard.
    Release(Timestamp),
    /// The compaction of an etcd keyspace to its last revision before `until`.
    Compact { until: Timestamp, now: Timestamp },
    /// The first count of an etcd keyspace's size.
    Count,
    /// The release of an etcd keyspace's oldest history, before the retention has passed.
    Trim(HistoryTrim),
}

/// A blocking read of an etcd keyspace, whose result the leader proposes.
#[derive(Clone, Copy, Debug)]
enum Search {
    RevisionBefore(Timestamp),
    EarlierSizes,
    RevisionToTrim(HistoryTrim),
}

impl Search {
    fn run(self, view: &ReadView, data: &DataEngine) -> Result<Option<EncodedCommand>, DataError> {
        let found = match self {
            Self::RevisionBefore(until) => view.revision_to_release(until)?,
            Self::EarlierSizes => view.count_earlier(data)?,
            Self::RevisionToTrim(trim) => view.revision_to_trim(trim)?,
        };
        Ok(found.map(EtcdOperation::command))
    }
}

impl Replica {
    /// Sets the desired retention, which takes effect when the leader commits it. The highest epoch wins.
    pub fn set_retention(&self, retention: Duration, epoch: u64) {
        let desired = Some((millis(retention), epoch));
        let before = std::mem::replace(&mut *self.retention.retention.lock(), desired);
        if before != desired {
            self.context.replicas.start_polling(self.shard);
        }
    }

    /// Returns the work that is due at the time `at`, if this replica leads.
    pub(super) fn retention_work(&self, at: Timestamp) -> Option<RetentionWork> {
        if !self.is_leader() {
            return None;
        }
        let (retention_ms, epoch) = (*self.retention.retention.lock())?;
        let replica_state = self.context.data.replica_state(self.shard).ok()?;
        let before_ms = millis(replica_state.retention());
        let is_newer = epoch > replica_state.retention_epoch() && self.context.data.level() >= LEASES;
        if before_ms != retention_ms && is_newer {
            return Some(RetentionWork::Change(Box::new(AdminCommand::Retain { before_ms, retention_ms, epoch })));
        }
        let progress = replica_state.progress();
        if progress.revisions.is_some_and(|revisions| !revisions.is_counted())
            && self.context.data.level() >= ETCD_QUOTA
        {
            return Some(RetentionWork::Count);
        }
        let since_compaction_ms = at.millis().abs_diff(self.retention.compacted_ms.load(Ordering::Relaxed));
        if progress.revisions.is_some_and(|revisions| revisions.has_history())
            && since_compaction_ms >= compaction_interval_ms(before_ms)
        {
            let until = Timestamp::from_millis(at.millis().saturating_sub(before_ms));
            return Some(RetentionWork::Compact { until, now: at });
        }
        let transport = &self.context.transport;
        let is_disk_low = !transport.has_room(transport.node());
        progress.is_release_due(at, replica_state.retention(), is_disk_low).then_some(RetentionWork::Release(at))
    }

    /// On the leader, starts a pending retention change, or releases the old versions of an idle shard.
    pub(super) fn consider_retention(&self, now: Timestamp) {
        if let Some(work) = self.retention_work(now) {
            self.start_retention_work(work);
        }
    }

    /// Returns whether the shard belongs to an etcd keyspace whose size counters are complete.
    #[must_use]
    pub fn has_store_size(&self) -> bool {
        let replica_state = self.context.data.replica_state(self.shard);
        replica_state.is_ok_and(|state| state.progress().revisions.is_some_and(|revisions| revisions.is_counted()))
    }

    /// On the leader, starts to trim the history of an etcd keyspace. The caller repeats this until it has had effect.
    pub fn trim_history(&self, trim: HistoryTrim) {
        self.start_retention_work(RetentionWork::Trim(trim));
    }

    /// Returns how far back the history reaches, if a trim has made that less than the retention.
    pub(super) fn shortened_retention(&self) -> Option<Duration> {
        let replica_state = self.context.data.replica_state(self.shard).ok()?;
        let progress = replica_state.progress();
        let trimmed_at = Some(progress.revisions?.sizes?.trimmed_at).filter(|at| *at > 0)?;
        let kept_ms = self.context.clock.millis()?.saturating_sub(Timestamp(trimmed_at).millis());
        Some(Duration::from_millis(kept_ms.max(1))).filter(|kept| *kept < replica_state.retention())
    }

    /// Does nothing while other work is in progress.
    fn start_retention_work(&self, work: RetentionWork) {
        if !self.retention.is_changing.swap(true, Ordering::AcqRel)
            && let Some(replica) = self.arc()
        {
            self.tasks.spawn_boxed(replica.change_retention(work));
        }
    }

    /// Proposes the work. After a failure, the leader retries at its next poll.
    async fn change_retention(self: Arc<Self>, work: RetentionWork) {
        match work {
            RetentionWork::Change(admin) => {
                let changed = self.stopping.run_until_cancelled(self.commit_admin(&admin)).await;
                self.retention.compacted_ms.store(0, Ordering::Relaxed);
                tracing::info!(shard = %self.shard, order = ?admin, ?changed, "proposed a retention change");
            }
            RetentionWork::Release(now) => {
                let result = self.stopping.run_until_cancelled(self.reach(now)).await;
                tracing::debug!(shard = %self.shard, ?result, "proposed a no-op to release old versions");
            }
            RetentionWork::Compact { until, now } => {
                self.retention.compacted_ms.store(now.millis(), Ordering::Relaxed);
                self.propose_found(Search::RevisionBefore(until)).await;
            }
            RetentionWork::Count => {
                // A leader that cannot commit would scan in vain.
                let begin = EtcdOperation::BeginCounting.command();
                if matches!(self.stopping.run_until_cancelled(self.propose(begin)).await, Some(Ok(_))) {
                    self.propose_found(Search::EarlierSizes).await;
                }
            }
            RetentionWork::Trim(trim) => self.propose_found(Search::RevisionToTrim(trim)).await,
        }
        self.retention.is_changing.store(false, Ordering::Release);
    }

    /// Proposes the operation that a blocking search finds, if any.
    async fn propose_found(&self, search: Search) {
        let Ok((view, cancel_on_drop)) = self.view().map(ReadView::cancellable) else { return };
        let data = self.context.data.clone();
        let mut running = std::pin::pin!(spawn_blocking(move || search.run(&view, &data)));
        let Some(found) = self.stopping.run_until_cancelled(&mut running).await else {
            // The search must end before the engine closes.
            drop(cancel_on_drop);
            drop(running.await);
            return;
        };
        if let Ok(Ok(Some(command))) = found {
            let result = self.stopping.run_until_cancelled(self.propose(command)).await;
            tracing::debug!(shard = %self.shard, ?search, ?result, "proposed the upkeep of an etcd keyspace");
        }
    }
}
