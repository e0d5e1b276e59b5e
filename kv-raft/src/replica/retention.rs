//! For how long old versions stay readable: the leader has all replicas change that together.
//!
//! Versions go once a commit is so much later than their end. Of a shard that nobody writes to any more the leader has a last commit made, or they
//! would stay for ever, also those of a busy shard that was cut off it.
//!
//! Not here: what follows from it (data engine, holding); who says how long (kv-node, catalog).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kv_proto::levels::LEASES;
use kv_proto::timestamp::Timestamp;
use parking_lot::Mutex;

use super::Replica;
use crate::admin_command::Order;
use crate::clock::millis;

/// A shard that was written to within this time is not idle.
const IDLE_MS: u64 = 60_000;

/// What the cluster wants.
#[derive(Debug, Default)]
pub(super) struct Wanted {
    /// In milliseconds, and the epoch of the keyspace that says so. None while nobody has said anything.
    retention: Mutex<Option<(u64, u64)>>,
    is_changing: AtomicBool,
    /// The commit that this leader had made so that old versions go.
    last: AtomicU64,
}

impl Replica {
    /// Old versions are to stay readable for so long, once the shard's leader has had that put into the log. Of several the one with the highest
    /// epoch counts.
    pub fn set_retention(&self, retention: Duration, epoch: u64) {
        *self.retention.retention.lock() = Some((millis(retention), epoch));
    }

    /// Begins to change it, if this replica leads and it is not what is wanted; or has old versions go.
    pub(super) fn consider_retention(&self, now: Timestamp) {
        let Some((retention_ms, epoch)) = *self.retention.retention.lock() else { return };
        let Ok(holding) = self.context.data.holding(self.shard) else { return };
        let before_ms = millis(holding.retention());
        if !self.is_leader() {
            return;
        }
        let is_newer = epoch > holding.retention_epoch() && self.context.data.level() >= LEASES;
        let order = (before_ms != retention_ms && is_newer).then_some(Order::Retain { before_ms, retention_ms, epoch });
        let progress = holding.progress();
        let is_done = progress.last_commit.0 == self.retention.last.load(Ordering::Relaxed);
        let is_idle = progress.is_idle_with_old_versions(now, before_ms.max(IDLE_MS)) && !is_done;
        if order.is_none() && !is_idle || self.retention.is_changing.swap(true, Ordering::AcqRel) {
            return;
        }
        if let Some(replica) = self.arc() {
            self.tasks.spawn(replica.change_retention(order, now));
        }
    }

    /// What fails is tried again at the next look, by whoever leads then.
    async fn change_retention(self: Arc<Self>, order: Option<Order>, now: Timestamp) {
        if let Some(order) = order {
            let changed = self.stopping.run_until_cancelled(self.order(&order)).await;
            tracing::info!(shard = %self.shard, ?order, ?changed, "the retention is changed");
        } else if let Some(Ok(())) = self.stopping.run_until_cancelled(self.reach(now)).await
            && let Ok(view) = self.view()
        {
            self.retention.last.store(view.last_commit().0, Ordering::Relaxed);
        }
        self.retention.is_changing.store(false, Ordering::Release);
    }
}
