//! Ends transactions over several shards: those that this node coordinated, and those that another left behind or that keep
//! somebody waiting.
//!
//! Invariants: the home hears first that a transaction has committed, and all others hear what the home says; it is given up only if one
//! participant never prepares it.
//!
//! Not here: the protocol (kv-raft, transaction); preparing (transact).

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kv_client::latest::Lane;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::pb::v1::{ParticipateRequest, ParticipateResponse, TransactionState, TransactionStep};
use kv_proto::timestamp::Timestamp;
use kv_raft::failpoint;
use kv_raft::panics::{Scope, contain_future};
use kv_raft::transaction::{Commit, TransactionId, Unfinished};
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::coordinator::Named;
use crate::requests::parts::{Verdict, judge};
use crate::serve::Server;

/// How often a leader looks for transactions that were left behind.
const LOOK: Duration = Duration::from_millis(100);

/// A transaction that has not ended after so many looks was left behind, or waits for another one: the others end within a few
/// round trips. If it cannot be ended, the next time is after twice as many.
const LOOKS: u32 = 4;

/// The same for any other.
const WAIT: Duration = Duration::from_millis(250);

/// Longest time that writers wait for a snapshot before they abort it or overtake it.
const SNAPSHOT_GRACE_MAX: Duration = Duration::from_secs(2);

/// How long a step that ends a transaction may take, how often it is tried, and the pause between. After that whoever finds the
/// transaction ends it.
const STEP: Duration = Duration::from_secs(2);
const TRIES: u32 = 5;
const PAUSE: Duration = Duration::from_millis(20);

/// What a node remembers of the transactions that it coordinates or ends.
pub struct Coordinator {
    /// Numbers for batches that come without a session.
    pub(super) lane: Arc<Lane>,
    /// Those that this node is ending.
    ending: Mutex<HashSet<TransactionId>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Coordinator {
    pub fn new() -> Self {
        let (tasks, stop) = (TaskTracker::new(), CancellationToken::new());
        Self { lane: Lane::new(), ending: Mutex::default(), tasks, stop }
    }
}

/// How a transaction is to end.
#[derive(Clone, Copy, Debug)]
pub(super) enum Ending {
    /// All have prepared it.
    Commit(Commit),
    /// One never will.
    Abort,
    /// As its participants say.
    Ask,
}

impl Server {
    /// Ends transactions that were left behind, until `stop`; then waits until this node ends none any more.
    pub async fn end_transactions(self, stop: CancellationToken) {
        let mut looks = interval(LOOK);
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut seen = HashMap::new();
        while stop.run_until_cancelled(looks.tick()).await.is_some() {
            seen = self.look(seen);
        }
        self.coordinator.stop.cancel();
        self.coordinator.tasks.close();
        self.coordinator.tasks.wait().await;
    }

    /// Counts for how many looks the transactions of the shards led here have not ended.
    fn look(&self, seen: HashMap<(ShardId, TransactionId), u32>) -> HashMap<(ShardId, TransactionId), u32> {
        let mut now = HashMap::new();
        for replica in self.shared.host.context().awake() {
            if replica.is_unlocked() || !replica.is_leader() {
                continue;
            }
            for unfinished in replica.unfinished() {
                let key = (replica.shard(), unfinished.id);
                let looks = seen.get(&key).map_or(1, |looks| looks + 1);
                now.insert(key, looks);
                let is_due = looks.is_multiple_of(LOOKS) && (looks / LOOKS).is_power_of_two();
                let held = LOOK.saturating_mul(looks);
                if is_due && held >= self.grace(&unfinished, held) {
                    self.spawn_end_of(&unfinished);
                }
            }
        }
        now
    }

    /// How long a transaction may hold its locks before a waiter of any age ends it. It has held them for `waited` so far.
    pub(super) fn grace(&self, holder: &Unfinished, waited: Duration) -> Duration {
        if holder.is_snapshot { snapshot_grace(self.time_since(holder.began).saturating_sub(waited)) } else { WAIT }
    }

    pub(super) fn time_since(&self, began: Timestamp) -> Duration {
        Duration::from_millis(self.shared.clock.millis().unwrap_or(0).saturating_sub(began.millis()))
    }

    pub(super) fn spawn_end_of(&self, unfinished: &Unfinished) {
        self.metrics.transactions_ended.inc();
        let unknown = if unfinished.is_snapshot { Ending::Abort } else { Ending::Ask };
        self.spawn_end(unfinished.into(), unfinished.committed.map_or(unknown, Ending::Commit));
    }

    /// Ends a transaction in a task of its own, unless this node does so already.
    pub(super) fn spawn_end(&self, transaction: Named, ending: Ending) {
        let Some(id) = transaction.id().filter(|id| self.coordinator.ending.lock().insert(*id)) else { return };
        let (server, stop) = (self.clone(), self.coordinator.stop.clone());
        self.coordinator.tasks.spawn(async move {
            let end = contain_future(Scope::Job, server.end(&transaction, ending));
            if let Some(Ok(Err(error))) = stop.run_until_cancelled(end).await {
                tracing::debug!(transaction = %id, %error, "a transaction has not ended yet");
            }
            server.coordinator.ending.lock().remove(&id);
        });
    }

    /// Tells whether all participants have committed it.
    pub(super) async fn end(&self, transaction: &Named, ending: Ending) -> Result<bool, ServiceError> {
        let (commit, is_certain) = match ending {
            Ending::Commit(commit) => (Some(commit), false),
            Ending::Abort => (None, true),
            Ending::Ask => {
                let ask = |shard: &ShardId| {
                    self.participate(transaction.step(*shard, TransactionStep::Inquire), Instant::now() + STEP)
                };
                match judge(join_all(transaction.participants.iter().map(ask)).await) {
                    Verdict::Committed { commit, .. } => (Some(commit), false),
                    Verdict::Refused { .. } | Verdict::Aborted => (None, true),
                    // It may have committed long ago: the home knows as long as another one does not.
                    Verdict::Forgotten => (None, false),
                    Verdict::Open { error, .. } => return Err(error),
                }
            }
        };
        let finish = |shard: ShardId, commit: Option<Commit>| ParticipateRequest {
            commit_timestamp: commit.map_or(0, |commit| commit.at.0),
            is_otherwise: commit.is_some_and(|commit| commit.otherwise),
            ..transaction.step(shard, TransactionStep::Finish)
        };
        if is_certain {
            let dropped = transaction.participants.iter().map(|shard| self.insist(finish(*shard, None)));
            join_all(dropped).await.into_iter().try_for_each(|answer| answer.map(drop))?;
            return Ok(false);
        }
        let Some((home, others)) = transaction.participants.split_first() else { return Ok(false) };
        let told = self.insist(finish(*home, commit)).await?;
        failpoint!("transact.decided");
        let commit = match told.state() {
            TransactionState::Committed => {
                Some(Commit { at: Timestamp(told.commit_timestamp), otherwise: told.otherwise })
            }
            TransactionState::Aborted => None,
            // The home has forgotten it: then all others have finished, or it never committed.
            TransactionState::Forgotten
            | TransactionState::Prepared
            | TransactionState::Refused
            | TransactionState::Unspecified => commit,
        };
        let finished = join_all(others.iter().map(|shard| self.insist(finish(*shard, commit)))).await;
        let mut by_all = told.state() == TransactionState::Committed;
        for answer in finished {
            by_all &= answer?.state() == TransactionState::Committed;
        }
        failpoint!("transact.finished");
        if commit.is_some() {
            self.spawn_forget(transaction.step(*home, TransactionStep::Forget));
        }
        Ok(by_all)
    }

    /// Has the home forget a transaction. If that fails, the home's leader finds it.
    fn spawn_forget(&self, forget: ParticipateRequest) {
        let (server, stop) = (self.clone(), self.coordinator.stop.clone());
        self.coordinator.tasks.spawn(async move {
            let _ = stop.run_until_cancelled(contain_future(Scope::Job, server.insist(forget))).await;
        });
    }

    pub(super) async fn insist(&self, request: ParticipateRequest) -> Result<ParticipateResponse, ServiceError> {
        let mut tries = 1;
        loop {
            match self.participate(request.clone(), Instant::now() + STEP).await {
                Err(error) if tries < TRIES => {
                    tries += 1;
                    sleep(error.retry_after().unwrap_or_default().max(PAUSE)).await;
                }
                answer => return answer,
            }
        }
    }
}

/// How long writers wait for a snapshot that was first tried `age` ago. A snapshot needs several rounds of consensus in all
/// shards without an abort. On slow nodes these take longer than [`WAIT`], so each attempt gets more time than the previous one.
pub(super) fn snapshot_grace(age: Duration) -> Duration {
    age.saturating_mul(2).clamp(WAIT, SNAPSHOT_GRACE_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writers_wait_longer_for_each_attempt_of_a_snapshot_up_to_a_limit() {
        let grace_ms = |age_ms| snapshot_grace(Duration::from_millis(age_ms)).as_millis();
        assert_eq!([0, 100, 300, 900, 60_000, u64::MAX].map(grace_ms), [250, 250, 600, 1800, 2000, 2000]);
    }
}
