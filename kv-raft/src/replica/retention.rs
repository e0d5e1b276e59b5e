//! Applies the MVCC retention setting, the time for which old versions stay readable. The leader changes it through the
//! Raft log, so all replicas switch together.
//!
//! A version becomes garbage only when a commit is a full retention period later than its replacement. The leader of an
//! idle shard therefore commits no-ops until its last old version is garbage.
//!
//! In an etcd keyspace, the leader also compacts to the last revision that is older than the retention. The safepoint
//! never passes that revision, so an idle store can still be watched from its current one.
//!
//! Not here: computing the safepoint (`data_engine::mvcc::safepoint`); the setting itself (kv-node, `catalog`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kv_proto::levels::LEASES;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;

use super::Replica;
use crate::admin_command::AdminCommand;
use crate::blocking::spawn_blocking;
use crate::clock::millis;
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
    /// A no-op that releases the old versions of an idle shard.
    Release,
    /// The compaction of an etcd keyspace to its last revision before this time.
    Compact(Timestamp),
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
        let since_compaction_ms = at.millis().abs_diff(self.retention.compacted_ms.load(Ordering::Relaxed));
        if progress.revisions.is_some_and(|revisions| revisions.has_history())
            && since_compaction_ms >= compaction_interval_ms(before_ms)
        {
            return Some(RetentionWork::Compact(Timestamp::from_millis(at.millis().saturating_sub(before_ms))));
        }
        let transport = &self.context.transport;
        let is_disk_low = !transport.has_room(transport.node());
        progress.is_release_due(at, replica_state.retention(), is_disk_low).then_some(RetentionWork::Release)
    }

    /// On the leader, starts a pending retention change, or releases the old versions of an idle shard.
    pub(super) fn consider_retention(&self, now: Timestamp) {
        if let Some(work) = self.retention_work(now)
            && !self.retention.is_changing.swap(true, Ordering::AcqRel)
            && let Some(replica) = self.arc()
        {
            self.tasks.spawn_boxed(replica.change_retention(work, now));
        }
    }

    /// Proposes the work. After a failure, the leader retries at its next poll.
    async fn change_retention(self: Arc<Self>, work: RetentionWork, now: Timestamp) {
        if let RetentionWork::Change(admin) = work {
            let changed = self.stopping.run_until_cancelled(self.commit_admin(&admin)).await;
            self.retention.compacted_ms.store(0, Ordering::Relaxed);
            tracing::info!(shard = %self.shard, order = ?admin, ?changed, "proposed a retention change");
        } else if let RetentionWork::Compact(until) = work {
            self.retention.compacted_ms.store(now.millis(), Ordering::Relaxed);
            if let Ok(view) = self.view()
                && let Ok(Ok(Some(release))) = spawn_blocking(move || view.revision_to_release(until)).await
            {
                let result = self.stopping.run_until_cancelled(self.propose(release.command())).await;
                tracing::debug!(shard = %self.shard, ?release, ?result, "proposed a compaction");
            }
        } else {
            let result = self.stopping.run_until_cancelled(self.reach(now)).await;
            tracing::debug!(shard = %self.shard, ?result, "proposed a no-op to release old versions");
        }
        self.retention.is_changing.store(false, Ordering::Release);
    }
}
