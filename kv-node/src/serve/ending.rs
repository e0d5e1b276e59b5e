//! Ends transactions over several shards: those that this node coordinated, and those that another left behind or that keep
//! somebody waiting.
//!
//! Invariants: the home hears first that a transaction has committed, and all others hear what the home says; it is given up only if one
//! participant never prepares it.
//!
//! Not here: the protocol (kv-raft, transaction); preparing (transact).

use std::collections::{HashMap, HashSet};
use std::iter;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kv_client::latest::Lane;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::{ParticipateRequest, ParticipateResponse, TransactionState, TransactionStep};
use kv_proto::timestamp::Timestamp;
use kv_raft::command::Command;
use kv_raft::failpoint;
use kv_raft::panics::{Scope, contain_future};
use kv_raft::transaction::{Commit, TransactionId, Unfinished};
use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::transact::Named;
use super::{Here, Server};
use crate::contention::lock_queue::{Age, Place};
use crate::contention::reservations::HELD;
use crate::errors;
use crate::requests::parts::{Verdict, judge};
use crate::requests::{self, Keys, validate};

/// How often a leader looks for transactions that were left behind.
const LOOK: Duration = Duration::from_millis(100);

/// A transaction that has not ended after so many looks was left behind, or waits for another one: the others end within a few
/// round trips. If it cannot be ended, the next time is after twice as many.
const LOOKS: u32 = 4;

/// Whoever waits so long for a younger transaction ends it: it may itself wait for the older one. And a few round trips more.
const WAIT_FOR_YOUNGER: Duration = Duration::from_millis(20);
const ROUND_TRIPS: u32 = 4;

/// The same for any other.
const WAIT: Duration = Duration::from_millis(250);

/// Longest time that writers wait for a snapshot before they abort it or overtake it.
const SNAPSHOT_GRACE_MAX: Duration = Duration::from_secs(2);

/// How long a write waits for those whose turn it is.
const TURN: Duration = Duration::from_millis(200);

/// How long nobody prepares while somebody waits to read many keys, and how often that is looked at.
const READERS_FIRST: Duration = Duration::from_millis(50);
const READERS_LOOK: Duration = Duration::from_millis(1);

/// How long a step that ends a transaction may take, how often it is tried, and the pause between. After that whoever finds the
/// transaction ends it.
const STEP: Duration = Duration::from_secs(2);
const TRIES: u32 = 5;
const PAUSE: Duration = Duration::from_millis(20);

/// What a node remembers of the transactions that it coordinates or ends.
pub(super) struct Coordinator {
    /// Numbers for batches that come without a session.
    pub(super) lane: Arc<Lane>,
    /// Those that this node is ending.
    ending: Mutex<HashSet<TransactionId>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Coordinator {
    pub(super) fn new() -> Self {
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
    fn grace(&self, holder: &Unfinished, waited: Duration) -> Duration {
        if holder.is_snapshot { snapshot_grace(self.time_since(holder.began).saturating_sub(waited)) } else { WAIT }
    }

    fn time_since(&self, began: Timestamp) -> Duration {
        Duration::from_millis(self.shared.clock.millis().unwrap_or(0).saturating_sub(began.millis()))
    }

    fn spawn_end_of(&self, unfinished: &Unfinished) {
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

    /// Whether a write has to wait before this node's own replica takes it.
    pub(super) fn must_wait(&self, here: &Here, request: &Request, keys: &Keys) -> bool {
        let has_turn = requests::header(request).reserve != 0;
        has_turn
            || self.is_reserved(request, keys)
            || Self::must_let_read(here, request)
            || self.must_queue(here, request, keys)
            || !here.replica.is_unlocked() && holders(here, request, keys).is_ok_and(|holders| !holders.is_empty())
    }

    /// An older snapshot that waits for this shard, or else an older transaction that waits to change what the request wants to
    /// lock; and how long the request waits for it.
    fn older(&self, here: &Here, request: &Request, keys: &Keys) -> Option<(Age, Duration)> {
        let own = age(request).filter(|_| !is_snapshot(request))?;
        let queue = &self.shared.lock_queue;
        if let Some(snapshot @ (began, _)) = queue.older(own, iter::once(whole_shard(here.shard.id()).as_slice())) {
            return Some((snapshot, snapshot_grace(self.time_since(Timestamp(began)))));
        }
        queue.older(own, keys.iter()).map(|older| (older, WAIT_FOR_YOUNGER))
    }

    /// Whether there is such a one.
    pub(super) fn must_queue(&self, here: &Here, request: &Request, keys: &Keys) -> bool {
        self.older(here, request, keys).is_some()
    }

    /// Whether somebody who reads many keys goes before a transaction.
    pub(super) fn must_let_read(here: &Here, request: &Request) -> bool {
        is_prepare(request) && here.replica.has_waiting_readers()
    }

    /// Whether a key that a write changes is held for another transaction.
    fn is_reserved(&self, request: &Request, keys: &Keys) -> bool {
        let reservations = &self.shared.reservations;
        !reservations.is_empty() && reservations.keep_out(keys.iter(), requests::header(request).reserve)
    }

    /// Waits until the keys of a write are held for no other transaction, for a moment at most.
    pub(super) async fn await_turn(&self, request: &Request, keys: &Keys, deadline: Instant) {
        let by = deadline.min(Instant::now() + TURN);
        loop {
            // It hears of whatever is released after this line.
            let released = self.shared.reservations.released();
            if !self.is_reserved(request, keys) || Instant::now() >= by {
                return;
            }
            let _ = timeout_at(by.min(Instant::now() + HELD), released).await;
        }
    }

    /// The next one may have the keys of a write that has had its turn.
    pub(super) fn end_turn(&self, request: &Request, keys: &Keys) {
        let owner = requests::header(request).reserve;
        if owner != 0 {
            self.shared.reservations.release(keys.iter(), owner);
        }
    }

    /// Queues a request that prepares a transaction for the keys that it changes.
    fn enter_queue(&self, here: &Here, request: &Request, keys: &Keys) -> Option<Place<'_>> {
        let Request::Participate(part) = request else { return None };
        // A snapshot needs the whole shard free of writers, so all younger transactions queue behind it.
        let shard = whole_shard(here.shard.id());
        let wanted = keys.iter().skip(part.conditions.len()).chain(is_snapshot(request).then_some(shard.as_slice()));
        age(request).map(|age| self.shared.lock_queue.enter(age, wanted))
    }

    /// Waits until no transaction keeps a write out of this node's own replica. One that takes long is ended. Of transactions
    /// that wait the oldest goes first.
    pub(super) async fn await_locks<'q>(
        &'q self,
        here: &Here,
        request: &Request,
        keys: &Keys,
        deadline: Instant,
        place: &mut Option<Place<'q>>,
    ) -> Result<(), ServiceError> {
        let mut since = Instant::now();
        if is_prepare(request) {
            if !here.replica.has_room_to_prepare() {
                return Err(errors::overloaded("the shard's table of transactions"));
            }
            while Self::must_let_read(here, request) && since.elapsed() < READERS_FIRST {
                sleep(READERS_LOOK).await;
            }
        }
        let round_trip = self.shared.host.context().transport().farthest();
        // A snapshot that waits for a transaction which cannot end must not hold up the writers of this shard meanwhile.
        let mut is_blocked_snapshot = false;
        // Who is let go first, and for how long: it may wait for something else.
        let mut ahead: Option<(Age, Instant)> = None;
        loop {
            if is_blocked_snapshot {
                *place = None;
            } else if place.is_none() {
                *place = self.enter_queue(here, request, keys);
            }
            // It hears of whoever leaves after this line.
            let left = place.as_ref().map(Place::left);
            let holders = holders(here, request, keys)?;
            let ids: Vec<_> = holders.iter().map(|holder| holder.id).collect();
            if ids.is_empty() {
                let Some((left, (older, wait))) = left.zip(self.older(here, request, keys)) else { return Ok(()) };
                let known = ahead.filter(|(known, _)| *known == older);
                let (_, until) = *ahead.insert(known.unwrap_or_else(|| (older, Instant::now() + wait)));
                if timeout_at(deadline.min(until), left).await.is_err() {
                    return Ok(());
                }
                since = Instant::now();
                continue;
            }
            is_blocked_snapshot = is_snapshot(request)
                && !self.have_quorum(holders.iter().flat_map(|holder| holder.participants.iter().copied()));
            let until = deadline.min(Instant::now() + WAIT_FOR_YOUNGER + round_trip * ROUND_TRIPS);
            if timeout_at(until, here.replica.released(&ids)).await.is_ok() {
                since = Instant::now();
                continue;
            }
            if Instant::now() >= deadline {
                return Err(errors::locked(here.shard.id()));
            }
            let waited = since.elapsed();
            let is_overdue = |holder: &Unfinished| waited >= self.grace(holder, waited) + round_trip * ROUND_TRIPS;
            let to_end = holders.iter().filter(|holder| is_overdue(holder) || is_older(request, holder));
            to_end.for_each(|holder| self.spawn_end_of(holder));
        }
    }
}

/// Of a transaction that is to be prepared.
fn age(request: &Request) -> Option<Age> {
    let Request::Participate(part) = request else { return None };
    let id = validate::session_tag(requests::header(request)).map(|tag| tag.transaction());
    (part.step() == TransactionStep::Prepare).then_some((part.began, id))
}

fn is_prepare(request: &Request) -> bool {
    matches!(request, Request::Participate(part) if part.step() == TransactionStep::Prepare)
}

/// Whether a request prepares a part of a snapshot.
fn is_snapshot(request: &Request) -> bool {
    matches!(request, Request::Participate(part) if part.keep_ms > 0)
}

/// The key that stands for all keys of a shard in the lock queue. It is no encoded key, because no keyspace has the id 0.
fn whole_shard(shard: ShardId) -> [u8; 16] {
    u128::from(shard.0).to_be_bytes()
}

/// How long writers wait for a snapshot that was first tried `age` ago. A snapshot needs several rounds of consensus in all
/// shards without an abort. On slow nodes these take longer than [`WAIT`], so each attempt gets more time than the previous one.
fn snapshot_grace(age: Duration) -> Duration {
    age.saturating_mul(2).clamp(WAIT, SNAPSHOT_GRACE_MAX)
}

/// Transactions that keep a write out.
fn holders(here: &Here, request: &Request, keys: &Keys) -> Result<Vec<Unfinished>, ServiceError> {
    let session = validate::session_tag(requests::header(request));
    let (conditions, operations) = requests::changes(request, keys)?;
    Ok(here.replica.holders(&Command { session, conditions, operations }))
}

/// Whether a request is of a transaction that its client tried before another.
fn is_older(request: &Request, other: &Unfinished) -> bool {
    age(request).is_some_and(|age| age < (other.began.0, Some(other.id)))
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
