//! Makes a write wait at the shard's leader while it conflicts with a transaction.
//!
//! A write waits, in this order, for:
//! 1. keys reserved by a transaction that is retrying after a conflict;
//! 2. blocked multi-key reads, if the write prepares a transaction;
//! 3. the locks of prepared transactions, and older transactions queued for the same keys.
//!
//! A write that waits for one transaction is proposed right behind the step that resolves it (lock handoff).
//!
//! Wound-wait breaks deadlocks: after a short wait, an older transaction forces the resolution of a younger lock
//! holder.
//!
//! Not here: the reservations and queues themselves (`contention`); enforcing locks (the state machine in kv-raft).

use std::time::Duration;
use std::{iter, mem};

use kv_node_state::contention::lock_queue::{LockTicket, TransactionAge};
use kv_node_state::contention::reservations::RESERVATION_TTL;
use kv_node_state::errors;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::pb::v1::TransactionStep;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::timestamp::Timestamp;
use kv_raft::command::Command;
use kv_raft::data_engine::WaiterGuard;
use kv_raft::metrics::LockWaiter;
use kv_raft::replica::LockRelease;
use kv_raft::transaction::{UnresolvedTransaction, is_staged};
use tokio::time::{Instant, sleep, timeout_at};

use super::heartbeats::is_heartbeat;
use crate::requests::{self, Keys, counters, validate};
use crate::serve::{LocalTarget, Server, pacing};

/// How long a transaction waits for a younger lock holder, plus [`ROUND_TRIPS`] round trips, before it resolves the
/// holder. The two may be deadlocked.
const WAIT_FOR_YOUNGER: Duration = Duration::from_millis(20);
const ROUND_TRIPS: u32 = 4;

/// Maximum time that a write waits for other transactions' reservations.
const RESERVATION_WAIT_MAX: Duration = Duration::from_millis(200);

/// Maximum time that a prepare yields to blocked multi-key reads, and the poll interval meanwhile.
const READER_WAIT_MAX: Duration = Duration::from_millis(50);
const READER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Locks are not handed to transactions at the start of each period. Otherwise a busy key would never be free for work
/// that has no place in the lock queue, such as conditions on a range and the deletion of expired keys.
const HANDOFF_PERIOD_MS: u64 = 127;
const HANDOFF_PAUSE_MS: u64 = 20;

/// The state of one write across its calls to [`Server::wait`].
///
/// Keep it until the write has been applied, so that the next transaction in the lock queue finds the lock taken.
#[derive(Default)]
pub(in crate::serve) struct Waiter<'q> {
    is_retry: bool,
    /// When the write first had to try again for its locks.
    retried_at: Option<Timestamp>,
    ticket: Option<LockTicket<'q>>,
    /// Keeps the entry of a lock handoff from waiting for a commit group.
    handoff: Option<WaiterGuard<'q>>,
}

impl Server {
    /// Returns whether a write must go through [`Server::wait`] instead of being proposed at once.
    pub(in crate::serve) fn is_blocked(&self, target: &LocalTarget, request: &Request, keys: &Keys) -> bool {
        // Only the slow path releases reservations, serves counters and waits for flow control.
        let has_reservations = requests::header(request).reserve != 0;
        has_reservations
            || counters::has_adds(request)
            || pacing::is_paced(target, request)
            || is_heartbeat(request)
            || self.is_reserved(request, keys)
            || self.must_yield(target, request, keys)
            || !target.replica.is_unlocked() && holders(target, request, keys).is_ok_and(|holders| !holders.is_empty())
    }

    /// Waits until a write may be proposed. Reservations delay only its first attempt.
    pub(in crate::serve) async fn wait<'q>(
        &'q self,
        target: &'q LocalTarget,
        request: &Request,
        keys: &Keys,
        deadline: Instant,
        waiter: &mut Waiter<'q>,
    ) -> Result<(), ServiceError> {
        let is_retry = mem::replace(&mut waiter.is_retry, true);
        if !is_retry && !self.shared.reservations.is_empty() {
            Box::pin(self.await_reservations(request, keys, deadline)).await;
        }
        if is_retry {
            waiter.ticket.iter().for_each(|ticket| ticket.set_proposed(false));
            waiter.retried_at = waiter.retried_at.or_else(|| self.shared.clock.stamp());
        }
        if !target.replica.is_unlocked() || self.must_yield(target, request, keys) {
            Box::pin(self.await_locks(target, request, keys, deadline, waiter)).await?;
        }
        waiter.ticket.iter().for_each(|ticket| ticket.set_proposed(true));
        Ok(())
    }

    /// Returns whether the local replica of a shard holds locks of a staged transaction that is able to finish.
    #[must_use]
    pub fn is_staging(&self, shard: ShardId) -> bool {
        self.shared.host.replica(shard).filter(|replica| replica.has_staged_locks()).is_some_and(|replica| {
            replica.unfinished().iter().all(|holder| self.have_quorum(holder.shards().into_iter()))
        })
    }

    /// Returns whether a blocked read or an older transaction has priority over the request.
    fn must_yield(&self, target: &LocalTarget, request: &Request, keys: &Keys) -> bool {
        Self::must_let_read(target, request) || self.older(target, request, keys).is_some()
    }

    /// Returns the older waiter that the request must yield to, and for how long. That is a snapshot queued for this
    /// shard, or else a transaction queued to change one of the request's keys.
    fn older(&self, target: &LocalTarget, request: &Request, keys: &Keys) -> Option<(TransactionAge, Duration)> {
        let own = age(request).filter(|_| !is_snapshot(request))?;
        let queue = &self.shared.lock_queue;
        if let Some(snapshot @ (began, _)) = queue.older(own, iter::once(whole_shard(target.shard.id()).as_slice())) {
            return Some((snapshot, self.snapshot_grace(self.time_since(Timestamp(began)))));
        }
        queue.older(own, keys.iter()).map(|older| (older, WAIT_FOR_YOUNGER))
    }

    /// Returns whether the request is a prepare that must yield to a blocked multi-key read.
    fn must_let_read(target: &LocalTarget, request: &Request) -> bool {
        is_prepare(request) && target.replica.has_waiting_readers()
    }

    /// Returns whether another transaction has reserved one of the write's keys.
    fn is_reserved(&self, request: &Request, keys: &Keys) -> bool {
        let reservations = &self.shared.reservations;
        !reservations.is_empty() && reservations.conflicts(keys.iter(), requests::header(request).reserve)
    }

    /// Waits, for at most [`RESERVATION_WAIT_MAX`], until no other transaction has reserved the write's keys.
    async fn await_reservations(&self, request: &Request, keys: &Keys, deadline: Instant) {
        let by = deadline.min(Instant::now() + RESERVATION_WAIT_MAX);
        loop {
            // Subscribe before checking, so that no release is missed.
            let released = self.shared.reservations.released();
            if !self.is_reserved(request, keys) || Instant::now() >= by {
                return;
            }
            let _ = timeout_at(by.min(Instant::now() + RESERVATION_TTL), released).await;
        }
    }

    /// Releases the reservations of a completed write.
    pub(in crate::serve) fn release_reservations(&self, request: &Request, keys: &Keys) {
        let owner = requests::header(request).reserve;
        if owner != 0 {
            self.shared.reservations.release(keys.iter(), owner);
        }
    }

    /// Returns whether a waiting write may be proposed right behind the step that releases its locks.
    fn accepts_handoff(&self, target: &LocalTarget, request: &Request, keys: &Keys) -> bool {
        if counters::has_adds(request) {
            // An add first reads the value that the holder has yet to write.
            false
        } else if is_prepare(request) {
            let is_paused = self.shared.clock.millis_or_wall() % HANDOFF_PERIOD_MS < HANDOFF_PAUSE_MS;
            !is_paused && !self.must_yield(target, request, keys)
        } else {
            true
        }
    }

    /// Queues a request that prepares a transaction for the keys that it changes. An ordinary write is queued for all its
    /// keys once it has had to try again, or later transactions could starve it.
    fn enter_queue(
        &self,
        target: &LocalTarget,
        request: &Request,
        keys: &Keys,
        retried_at: Option<Timestamp>,
    ) -> Option<LockTicket<'_>> {
        let Request::Participate(part) = request else {
            return retried_at.map(|at| self.shared.lock_queue.enter((at.0, None), keys.iter()));
        };
        // A snapshot needs the whole shard free of writers, so all younger transactions queue behind it.
        let shard = whole_shard(target.shard.id());
        let wanted = keys.iter().skip(part.conditions.len()).chain(is_snapshot(request).then_some(shard.as_slice()));
        age(request).map(|age| self.shared.lock_queue.enter(age, wanted))
    }

    /// Waits until no prepared transaction locks the write's keys, oldest waiter first. Forces the resolution of
    /// holders that take too long.
    async fn await_locks<'q>(
        &'q self,
        target: &'q LocalTarget,
        request: &Request,
        keys: &Keys,
        deadline: Instant,
        Waiter { ticket, retried_at, handoff, .. }: &mut Waiter<'q>,
    ) -> Result<(), ServiceError> {
        let mut since = Instant::now();
        if is_prepare(request) {
            let is_staged = matches!(request, Request::Participate(part) if is_staged(&part.participants));
            if !target.replica.has_room_to_prepare(is_staged) {
                return Err(errors::overloaded("the shard's table of transactions"));
            }
            while Self::must_let_read(target, request) && since.elapsed() < READER_WAIT_MAX {
                sleep(READER_POLL_INTERVAL).await;
            }
        }
        let round_trip = self.shared.host.context().transport().farthest();
        // A snapshot or an ordinary write that waits for a transaction which cannot end soon must not hold up other
        // transactions meanwhile.
        let mut leaves_queue = false;
        // The older waiter to yield to, and until when. The wait is bounded because that waiter may be blocked on other
        // keys.
        let mut ahead: Option<(TransactionAge, Instant)> = None;
        let start_timer = || target.replica.time_lock_wait(LockWaiter::Write);
        let mut timer = None;
        if ticket.is_none() {
            *ticket = self.enter_queue(target, request, keys, *retried_at);
        }
        // The time spent behind a stalled queue, which counts towards the next wait.
        let mut stalled_for = Duration::ZERO;
        // Only the first transaction of an advancing queue watches the locks. Snapshots and ordinary writes can
        // proceed together.
        let takes_turns = is_prepare(request) && !is_snapshot(request);
        if let Some(queued) = ticket.as_ref().filter(|queued| takes_turns && queued.ahead().is_some()) {
            timer = Some(start_timer());
            let _waiter = target.replica.count_lock_waiter();
            let _ = timeout_at(deadline, queued.await_front(WAIT_FOR_YOUNGER)).await;
            stalled_for = queued.ahead().map_or(Duration::ZERO, |_| WAIT_FOR_YOUNGER);
            since = Instant::now();
        }
        loop {
            let waited_before = std::mem::take(&mut stalled_for);
            let after = |wait: Duration| Instant::now() + wait.saturating_sub(waited_before);
            if leaves_queue {
                *ticket = None;
            } else if ticket.is_none() {
                *ticket = self.enter_queue(target, request, keys, *retried_at);
            }
            // Subscribe before checking, so that no departure from the queue is missed.
            let left = ticket.as_ref().map(LockTicket::left);
            let holders = holders(target, request, keys)?;
            let ids: Vec<_> = holders.iter().map(|holder| holder.id).collect();
            if ids.is_empty() {
                let Some((left, (older, wait))) = left.zip(self.older(target, request, keys)) else { return Ok(()) };
                timer.get_or_insert_with(start_timer);
                let known = ahead.filter(|(known, _)| *known == older);
                let (_, until) = *ahead.insert(known.unwrap_or_else(|| (older, after(wait))));
                if timeout_at(deadline.min(until), left).await.is_err() {
                    if Instant::now() >= deadline {
                        return Err(errors::locked(target.shard.id()));
                    }
                    // A slow commit is no stall. All waiters would be proposed behind it, and lock the shards in
                    // different orders.
                    if !ticket.as_ref().is_some_and(LockTicket::is_behind_proposal) {
                        return Ok(());
                    }
                    ahead = None;
                }
                since = Instant::now();
                continue;
            }
            timer.get_or_insert_with(start_timer);
            leaves_queue = !takes_turns
                && (holders.iter().any(|holder| holder.is_staged)
                    || !self.have_quorum(holders.iter().flat_map(|holder| holder.participants.iter().copied())));
            let until = deadline.min(after(WAIT_FOR_YOUNGER + round_trip * ROUND_TRIPS));
            if let Ok(release) = timeout_at(until, target.replica.released_or_handed_off(&ids)).await {
                if release == LockRelease::Queued && self.accepts_handoff(target, request, keys) {
                    *handoff = Some(target.replica.count_lock_waiter());
                    return Ok(());
                }
                *retried_at = retried_at.or_else(|| self.shared.clock.stamp());
                since = Instant::now();
                continue;
            }
            if Instant::now() >= deadline {
                return Err(errors::locked(target.shard.id()));
            }
            let waited = since.elapsed();
            let is_overdue =
                |holder: &UnresolvedTransaction| waited >= self.grace(holder, waited) + round_trip * ROUND_TRIPS;
            let to_end = holders.iter().filter(|holder| is_overdue(holder) || is_older(request, holder));
            to_end.for_each(|holder| self.spawn_recovery(holder));
        }
    }
}

/// Returns the transaction's age if the request is a prepare.
fn age(request: &Request) -> Option<TransactionAge> {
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

/// Returns the lock queue key that represents a whole shard. It cannot collide with an encoded key, because no keyspace
/// has id 0.
fn whole_shard(shard: ShardId) -> [u8; 16] {
    u128::from(shard.0).to_be_bytes()
}

/// Returns the prepared transactions whose locks block a write.
fn holders(target: &LocalTarget, request: &Request, keys: &Keys) -> Result<Vec<UnresolvedTransaction>, ServiceError> {
    let session = validate::session_tag(requests::header(request));
    let (conditions, operations) = requests::changes(request, keys)?;
    Ok(target.replica.holders(&Command { session, conditions, operations }))
}

/// Returns whether the request prepares a transaction that is older than `other`.
fn is_older(request: &Request, other: &UnresolvedTransaction) -> bool {
    age(request).is_some_and(|age| age < (other.began.0, Some(other.id)))
}
