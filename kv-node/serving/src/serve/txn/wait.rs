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
//! Not here: the reservations, the queues and the decisions of a wait (`contention`); enforcing locks (the state machine
//! in kv-raft).

use std::time::Duration;
use std::{iter, mem};

use bytes::Bytes;
use kv_node_state::errors;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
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
use crate::contention::lock_queue::{LockTicket, ReadSet, TransactionAge};
use crate::contention::lock_wait::{
    Claim, Holders, LockWait, Observation, OlderWaiter, STALL_TIMEOUT, Step, WaitingWrite, Wakeup, WriteKind,
};
use crate::contention::reservations::RESERVATION_TTL;
use crate::requests::{self, Keys, validate};
use crate::serve::{LocalTarget, Server, pacing};

/// Maximum time that a write waits for other transactions' reservations.
const RESERVATION_WAIT_MAX: Duration = Duration::from_millis(200);

/// Maximum time that a prepare yields to blocked multi-key reads, and the poll interval meanwhile.
const READER_WAIT_MAX: Duration = Duration::from_millis(50);
const READER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The state of one write across its calls to [`Server::wait`].
///
/// Keep it until the write has been applied, so that the next transaction in the lock queue finds the lock taken.
#[derive(Default)]
pub(in crate::serve) struct Waiter<'q> {
    is_retry: bool,
    /// When an ordinary write first joined the queue, which is its age there.
    queued_at: Option<Timestamp>,
    ticket: Option<LockTicket<'q>>,
    /// Keeps the entry of a lock handoff from waiting for a commit group.
    handoff: Option<WaiterGuard<'q>>,
}

impl Server {
    /// Returns whether a write must go through [`Server::wait`] instead of being proposed at once.
    pub(in crate::serve) fn is_blocked(&self, target: &LocalTarget, request: &Request, keys: &Keys) -> bool {
        // Only the slow path releases reservations, waits for flow control, and reserves disk space.
        let has_reservations = requests::header(request).reserve != 0;
        has_reservations
            || pacing::is_paced(target, request)
            || is_heartbeat(request)
            || requests::reserve::bulk_deletion(request).is_some()
            || self.is_reserved(request, keys)
            || self.must_yield(target, request, keys)
            || is_locked_out(target, request, keys)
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
        if !is_retry && !self.contention.reservations.is_empty() {
            Box::pin(self.await_reservations(request, keys, deadline)).await;
        }
        waiter.ticket.iter().for_each(|ticket| ticket.set_proposed(false));
        if !target.replica.is_unlocked() || self.must_yield(target, request, keys) {
            let write = WaitingWrite {
                kind: kind(request),
                has_adds: target.properties.has_adds,
                deadline,
                round_trip: self.shared.host.context().transport().farthest(),
            };
            Box::pin(self.await_locks(target, request, keys, LockWait::new(write, is_retry), waiter)).await?;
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
        is_prepare(request) && target.replica.has_waiting_readers() || self.older(target, request, keys).is_some()
    }

    /// Returns the older waiter that the request must yield to, and for how long. That is a snapshot queued for this
    /// shard, or else a write that conflicts with the request.
    fn older(&self, target: &LocalTarget, request: &Request, keys: &Keys) -> Option<(TransactionAge, Duration)> {
        let own = age(request).filter(|_| !is_snapshot(request))?;
        let queue = &self.contention.lock_queue;
        if let Some(snapshot @ (began, _)) = queue.older(own, iter::once(whole_shard(target.shard.id()).as_slice())) {
            return Some((snapshot, self.snapshot_grace(self.time_since(Timestamp(began)))));
        }
        let older = queue.older(own, keys.iter()).or_else(|| queue.older_reader(own, changed_keys(request, keys)));
        older.map(|older| (older, STALL_TIMEOUT))
    }

    /// Returns whether another transaction has reserved one of the write's keys.
    fn is_reserved(&self, request: &Request, keys: &Keys) -> bool {
        let reservations = &self.contention.reservations;
        !reservations.is_empty() && reservations.conflicts(keys.iter(), requests::header(request).reserve)
    }

    /// Waits, for at most [`RESERVATION_WAIT_MAX`], until no other transaction has reserved the write's keys.
    async fn await_reservations(&self, request: &Request, keys: &Keys, deadline: Instant) {
        let by = deadline.min(Instant::now() + RESERVATION_WAIT_MAX);
        loop {
            // Subscribe before checking, so that no release is missed.
            let released = self.contention.reservations.released();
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
            self.contention.reservations.release(keys.iter(), owner);
        }
    }

    /// Waits until no prepared transaction locks the write's keys, oldest waiter first. Forces the resolution of
    /// holders that take too long.
    async fn await_locks<'q>(
        &'q self,
        target: &'q LocalTarget,
        request: &Request,
        keys: &Keys,
        mut wait: LockWait,
        waiter: &mut Waiter<'q>,
    ) -> Result<(), ServiceError> {
        if is_prepare(request) {
            Self::admit_prepare(target, request).await?;
        }
        self.update_ticket(target, request, keys, wait.claim(), waiter);
        let mut timer = None;
        let mut wakeup = Wakeup::Arrived;
        loop {
            // Subscribe before observing, so that no departure from the queue is missed.
            let departure = self.contention.lock_queue.left();
            let holders = holders(target, request, keys)?;
            let step = wait.decide(wakeup, &self.observe_locks(target, request, keys, &holders, waiter));
            self.update_ticket(target, request, keys, wait.claim(), waiter);
            let mut start_timer = || {
                timer.get_or_insert_with(|| target.replica.time_lock_wait(LockWaiter::Write));
            };
            wakeup = match step {
                Step::Propose => return Ok(()),
                Step::ProposeBehindFinish => {
                    waiter.handoff = Some(target.replica.count_lock_waiter());
                    return Ok(());
                }
                Step::Refuse => return Err(errors::locked(target.shard.id())),
                Step::AwaitFront { until } => {
                    start_timer();
                    let _waiter = target.replica.count_lock_waiter();
                    if let Some(ticket) = &waiter.ticket {
                        let _ = timeout_at(until, ticket.await_front(STALL_TIMEOUT)).await;
                    }
                    Wakeup::QueueAdvancedOrStalled
                }
                Step::AwaitDeparture { until } => {
                    start_timer();
                    timeout_at(until, departure).await.map_or(Wakeup::TimedOut, |()| Wakeup::Departure)
                }
                Step::AwaitRelease { until, blocked_since } => {
                    start_timer();
                    let ids: Vec<_> = holders.iter().map(|holder| holder.id).collect();
                    match timeout_at(until, target.replica.released_or_handed_off(&ids)).await {
                        Ok(LockRelease::Queued) => Wakeup::FinishQueued,
                        Ok(LockRelease::Applied) => Wakeup::Released,
                        Err(_) => {
                            for holder in &holders {
                                let grace = self.grace(holder, blocked_since.elapsed());
                                if wait.must_resolve(Instant::now(), grace, is_older(request, holder)) {
                                    self.spawn_recovery(holder);
                                }
                            }
                            Wakeup::TimedOut
                        }
                    }
                }
            };
        }
    }

    /// Refuses a prepare if the lock table is full, and briefly yields to blocked multi-key reads.
    async fn admit_prepare(target: &LocalTarget, request: &Request) -> Result<(), ServiceError> {
        let is_staged = matches!(request, Request::Participate(part) if is_staged(&part.participants));
        if !target.replica.has_room_to_prepare(is_staged) {
            return Err(errors::overloaded("the shard's table of transactions"));
        }
        let since = Instant::now();
        while target.replica.has_waiting_readers() && since.elapsed() < READER_WAIT_MAX {
            sleep(READER_POLL_INTERVAL).await;
        }
        Ok(())
    }

    fn observe_locks(
        &self,
        target: &LocalTarget,
        request: &Request,
        keys: &Keys,
        holders: &[UnresolvedTransaction],
        Waiter { ticket, .. }: &Waiter<'_>,
    ) -> Observation {
        let shards = holders.iter().flat_map(|holder| holder.participants.iter().copied());
        let holders = if holders.is_empty() {
            Holders::None
        } else if holders.iter().any(|holder| holder.is_staged) || !self.have_quorum(shards) {
            Holders::Lasting
        } else {
            Holders::Brief
        };
        let older = self.older(target, request, keys).map(|(age, grace)| OlderWaiter {
            age,
            grace,
            is_proposed: ticket.as_ref().is_some_and(LockTicket::is_behind_proposal),
        });
        Observation {
            now: Instant::now(),
            holders,
            is_behind: ticket.as_ref().is_some_and(|ticket| ticket.ahead().is_some()),
            older,
            has_waiting_readers: target.replica.has_waiting_readers(),
        }
    }

    /// Makes a write enter or leave the lock queue.
    fn update_ticket<'q>(
        &'q self,
        target: &LocalTarget,
        request: &Request,
        keys: &Keys,
        claim: Claim,
        Waiter { ticket, queued_at, .. }: &mut Waiter<'q>,
    ) {
        if claim == Claim::Nothing {
            *ticket = None;
        } else if ticket.is_none() {
            let age = if matches!(request, Request::Participate(_)) {
                age(request)
            } else {
                *queued_at = queued_at.or_else(|| self.shared.clock.stamp());
                queued_at.map(|at| (at.0, None))
            };
            // A snapshot needs the whole shard free of writers, so all younger transactions queue behind it.
            let shard = whole_shard(target.shard.id());
            let wanted = changed_keys(request, keys).iter().map(AsRef::as_ref);
            let wanted = wanted.chain(is_snapshot(request).then_some(shard.as_slice()));
            *ticket = age.map(|age| self.contention.lock_queue.enter(age, wanted));
        }
        if let (Claim::ChangesAndConditions, Some(ticket)) = (claim, ticket) {
            ticket.claim_reads(|| read_set(request, keys));
        }
    }
}

fn kind(request: &Request) -> WriteKind {
    match (is_prepare(request), is_snapshot(request)) {
        (true, true) => WriteKind::Snapshot,
        (true, false) => WriteKind::Prepare,
        (false, _) => WriteKind::Ordinary,
    }
}

/// Returns the keys that a prepare changes, or all keys of an ordinary write.
fn changed_keys<'k>(request: &Request, keys: &'k Keys) -> &'k [Bytes] {
    let conditions = if let Request::Participate(part) = request { part.conditions.len() } else { 0 };
    keys.as_slice().get(conditions..).unwrap_or_default()
}

/// Returns the keys and ranges of a write's conditions.
fn read_set(request: &Request, keys: &Keys) -> ReadSet {
    let mut reads = ReadSet::default();
    for condition in requests::changes(request, keys).into_iter().flat_map(|(conditions, _)| conditions) {
        let key = Bytes::copy_from_slice(condition.key);
        if let Some(before) = condition.expected.range_end() {
            reads.ranges.extend(KeyRange::new(key, Bytes::copy_from_slice(before)));
        } else {
            reads.keys.insert(key);
        }
    }
    reads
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

/// Returns whether the locks of a prepared transaction block a write.
#[inline]
pub(in crate::serve) fn is_locked_out(target: &LocalTarget, request: &Request, keys: &Keys) -> bool {
    !target.replica.is_unlocked() && holders(target, request, keys).is_ok_and(|holders| !holders.is_empty())
}

/// Returns the prepared transactions whose locks block a write.
fn holders(target: &LocalTarget, request: &Request, keys: &Keys) -> Result<Vec<UnresolvedTransaction>, ServiceError> {
    let session = validate::session_tag(requests::header(request));
    let (conditions, mut operations) = requests::changes(request, keys)?;
    target.replica.mark_renewals(&mut operations);
    Ok(target.replica.holders(&Command { session, conditions, operations }))
}

/// Returns whether the request prepares a transaction that is older than `other`.
fn is_older(request: &Request, other: &UnresolvedTransaction) -> bool {
    age(request).is_some_and(|age| age < (other.began.0, Some(other.id)))
}
