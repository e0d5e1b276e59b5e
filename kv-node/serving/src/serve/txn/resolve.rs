//! The second phase of two-phase commit: commits or aborts the prepared parts of cross-shard transactions.
//!
//! A node resolves the transactions that it coordinated, those that another coordinator abandoned, and those that block
//! a waiting write.
//!
//! Not here: the order of the steps (`protocol`); the prepare phase (`coordinator`).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use kv_client::latest::Lane;
use kv_node_base::log;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::pb::v1::{ParticipateRequest, TransactionStep};
use kv_proto::timestamp::Timestamp;
use kv_raft::panics::{Scope, contain_future};
use kv_raft::ticks;
use kv_raft::transaction::{Attempt, Commit, TransactionId, UnresolvedTransaction};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::heartbeats::Heartbeats;
use super::protocol::{self, Participants, Resolution, Vote};
use super::reference::TransactionRef;
use crate::contention::coordinator_queue::CoordinatorQueue;
use crate::serve::Server;

/// Interval at which a leader polls for abandoned transactions.
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Number of polls after which an unresolved transaction is presumed abandoned or blocked. Normal ones take a few round
/// trips. The count doubles after each failed resolution, up to [`POLLS_BETWEEN_RECOVERIES_MAX`].
const POLLS_BEFORE_RECOVERY: u32 = 4;
const POLLS_BETWEEN_RECOVERIES_MAX: u32 = 16;

/// How long a transaction may hold locks before even a younger waiter resolves it.
const LOCK_GRACE: Duration = Duration::from_millis(250);

/// Longest time that writers wait for a snapshot on fast disks before they abort it or overtake it.
const SNAPSHOT_GRACE_MAX: Duration = Duration::from_secs(2);

/// Timeout on fast disks, number of attempts and backoff for one resolution step. After the last attempt, recovery
/// takes over.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);
const STEP_ATTEMPTS: u32 = 5;
const STEP_BACKOFF: Duration = Duration::from_millis(20);

/// A node's state for coordinating and resolving transactions.
pub(in crate::serve) struct Coordinator {
    /// Issues sequence numbers for batches without a client session.
    pub(super) sequencer: Arc<Lane>,
    pub(super) queue: CoordinatorQueue,
    /// The attempts that this node is resolving.
    resolving: Mutex<HashSet<(TransactionId, Option<Attempt>)>>,
    pub(super) heartbeats: Heartbeats,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Coordinator {
    pub(in crate::serve) fn new() -> Self {
        let tasks = TaskTracker::new();
        let stop = CancellationToken::new();
        Self {
            sequencer: Lane::new(),
            queue: CoordinatorQueue::default(),
            resolving: Mutex::default(),
            heartbeats: Heartbeats::default(),
            tasks,
            stop,
        }
    }

    /// Runs work that outlives its request, until the node shuts down.
    pub(in crate::serve) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(work));
    }
}

impl Server {
    /// Resolves abandoned transactions until `stop` is cancelled, then cancels and awaits this node's resolution tasks.
    pub async fn resolve_transactions(self, stop: CancellationToken) {
        let mut polls = ticks::interval(RECOVERY_POLL_INTERVAL);
        let mut seen = HashMap::new();
        while stop.run_until_cancelled(polls.tick()).await.is_some() {
            seen = self.poll_unresolved(seen);
        }
        self.coordinator.stop.cancel();
        self.coordinator.tasks.close();
        self.coordinator.tasks.wait().await;
    }

    /// Counts one more poll for each unresolved transaction in the shards that this node leads, and resolves overdue
    /// ones. Returns the new counts.
    fn poll_unresolved(&self, seen: HashMap<(ShardId, TransactionId), u32>) -> HashMap<(ShardId, TransactionId), u32> {
        let mut now = HashMap::new();
        for replica in self.shared.host.context().awake() {
            if replica.is_unlocked() || !replica.is_leader() {
                continue;
            }
            for unfinished in replica.unfinished() {
                let key = (replica.shard(), unfinished.id);
                let polls = seen.get(&key).map_or(1, |polls| polls + 1);
                now.insert(key, polls);
                // Staged transactions and snapshots may have a long grace, so their interval does not double.
                let is_due = is_recovery_due(polls, !unfinished.is_staged && !unfinished.is_snapshot);
                let held = RECOVERY_POLL_INTERVAL.saturating_mul(polls);
                if is_due && held >= self.grace(&unfinished, held) {
                    self.spawn_recovery(&unfinished);
                }
            }
        }
        now
    }

    /// Returns how long `holder` may keep its locks before a waiter of any age resolves it. It has held them for
    /// `waited` so far.
    pub(super) fn grace(&self, holder: &UnresolvedTransaction, waited: Duration) -> Duration {
        if holder.is_snapshot {
            self.snapshot_grace(self.time_since(holder.began).saturating_sub(waited))
        } else if holder.is_staged {
            self.coordinator.heartbeats.grace(holder.id.client, waited)
        } else {
            LOCK_GRACE
        }
    }

    /// Returns how long writers wait for a snapshot that was first tried `age` ago.
    pub(super) fn snapshot_grace(&self, age: Duration) -> Duration {
        let transport = self.shared.host.context().transport();
        grace_for_age(age, transport.own_write(), transport.slowest_write())
    }

    pub(super) fn time_since(&self, began: Timestamp) -> Duration {
        Duration::from_millis(self.shared.clock.millis().unwrap_or(0).saturating_sub(began.millis()))
    }

    pub(super) fn spawn_recovery(&self, unfinished: &UnresolvedTransaction) {
        self.metrics.transactions_ended.inc();
        let transaction = TransactionRef::of_part(unfinished, self.names_attempts());
        self.spawn_resolution(transaction, Resolution::of(unfinished));
    }

    /// Resolves a transaction.
    pub(super) async fn resolve(
        &self,
        transaction: &TransactionRef,
        resolution: Resolution,
    ) -> Result<(), ServiceError> {
        let recovery = protocol::plan_recovery(self, transaction, resolution).await?;
        protocol::finish(self, transaction, recovery).await
    }

    /// Commits a snapshot in all its shards at once, because their writers wait meanwhile. Returns whether all have
    /// committed it. A snapshot writes nothing, so the shards need not agree with the primary.
    pub(super) async fn commit_snapshot(
        &self,
        snapshot: &TransactionRef,
        commit: Commit,
    ) -> Result<bool, ServiceError> {
        let by_all = protocol::finish_parts(self, snapshot, 0, Some(commit)).await?;
        if let Some(primary) = snapshot.participants.first() {
            self.spawn_forget(snapshot.step(*primary, TransactionStep::Forget));
        }
        Ok(by_all)
    }
}

impl Participants for Server {
    fn send(&self, step: ParticipateRequest, deadline: Instant) -> impl Future<Output = Vote> {
        self.participate(step, deadline)
    }

    fn step_deadline(&self) -> Instant {
        Instant::now() + STEP_TIMEOUT + self.shared.host.context().transport().slowest_write()
    }

    /// Resolves a transaction in a background task, unless this node is already resolving it.
    fn spawn_resolution(&self, transaction: TransactionRef, resolution: Resolution) {
        let Some(id) = transaction.id() else { return };
        let attempt = (id, transaction.attempt);
        if !self.coordinator.resolving.lock().insert(attempt) {
            return;
        }
        let server = self.clone();
        self.coordinator.spawn(async move {
            if let Ok(Err(error)) = contain_future(Scope::Job, server.resolve(&transaction, resolution)).await {
                log::debug!(transaction = %id, %error, "cannot resolve a transaction yet");
            }
            server.coordinator.resolving.lock().remove(&attempt);
        });
    }

    /// Removes the transaction record from the primary shard in the background. After a failure, that shard's leader
    /// retries.
    fn spawn_forget(&self, forget: ParticipateRequest) {
        let server = self.clone();
        let stop = self.coordinator.stop.clone();
        self.coordinator.tasks.spawn(async move {
            let _ = stop.run_until_cancelled(contain_future(Scope::Job, server.send_with_retries(forget))).await;
        });
    }

    async fn send_with_retries(&self, request: ParticipateRequest) -> Vote {
        let mut tries = 1;
        loop {
            match self.participate(request.clone(), self.step_deadline()).await {
                Err(error) if tries < STEP_ATTEMPTS => {
                    tries += 1;
                    sleep(error.retry_after().unwrap_or_default().max(STEP_BACKOFF)).await;
                }
                answer => return answer,
            }
        }
    }
}

/// Returns whether a transaction that has been unresolved for this many polls is to be resolved now.
fn is_recovery_due(polls: u32, backs_off: bool) -> bool {
    let interval = if backs_off { polls.next_power_of_two() } else { 0 };
    polls.is_multiple_of(interval.clamp(POLLS_BEFORE_RECOVERY, POLLS_BETWEEN_RECOVERIES_MAX))
}

/// A snapshot needs several rounds of consensus in all shards without an abort. On busy nodes these take longer than
/// [`LOCK_GRACE`], so each attempt gets more time than the previous one.
///
/// The lower limit allows for two writes on this node, to lock and unlock. Another node's slow disk raises only the
/// upper limit, because the snapshot may not depend on it.
fn grace_for_age(age: Duration, own_write: Duration, slowest_write: Duration) -> Duration {
    age.saturating_mul(2).min(SNAPSHOT_GRACE_MAX + slowest_write * 2).max(LOCK_GRACE + own_write * 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recovery_is_tried_every_few_seconds_however_long_it_has_failed() {
        let due = |polls: std::ops::Range<u32>| polls.filter(|polls| is_recovery_due(*polls, true)).collect::<Vec<_>>();
        assert_eq!(due(1..50), [4, 8, 16, 32, 48]);
        assert_eq!(due(40_000..40_020), [40_000, 40_016]);
    }

    #[test]
    fn writers_wait_longer_for_each_attempt_of_a_snapshot_up_to_a_limit() {
        let grace_ms =
            |age_ms| grace_for_age(Duration::from_millis(age_ms), Duration::ZERO, Duration::ZERO).as_millis();
        assert_eq!([0, 100, 300, 900, 60_000, u64::MAX].map(grace_ms), [250, 250, 600, 1800, 2000, 2000]);
    }

    #[test]
    fn a_slow_disk_elsewhere_extends_only_the_grace_of_a_snapshot_that_is_retried() {
        let seconds = Duration::from_secs;
        let grace = |age, own_write| grace_for_age(seconds(age), seconds(own_write), seconds(8));
        assert_eq!([0, 4, 60].map(|age| grace(age, 0)), [LOCK_GRACE, seconds(8), seconds(18)]);
        assert_eq!(grace(0, 8), LOCK_GRACE + seconds(16));
    }
}
