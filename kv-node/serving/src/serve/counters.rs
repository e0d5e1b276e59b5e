//! Serves increments and batches with adds at a shard's leader, in rounds: one task per shard reads the counters, and
//! proposes all queued writes together.
//!
//! Invariants: a shard has a queue exactly while its task runs; correctness does not depend on the reads, because each
//! command checks the state that it was computed from; repeated writes go first, so new ones cannot outdate them.
//!
//! Not here: building the commands (`requests::counters`); waiting for transactions (`txn::wait`).

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::future::poll_fn;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use kv_node_state::errors;
use kv_node_state::security::tenants::cipher::TenantCipher;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{Consistency, ReadOptions, RefusedAdd};
use kv_raft::command::{LeaseStatus, Reply, Versioned};
use kv_raft::data_engine::ReadKeys;
use kv_raft::panics::{Scope, contain_future};
use kv_raft::replica::{ProposeResult, ProposeResults, ResultSlot};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::{AdmittedRequest, LocalTarget, RequestFuture, Server};
use crate::requests::counters::chain::{Chain, Counter, Counters};
use crate::requests::{self, Keys, check_write, counters, local};

/// A round is full with this many writes, keys or bytes. They bound the work that one wrong assumption wastes.
const ROUND_WRITES_MAX: usize = 1024;
const ROUND_KEYS_MAX: usize = 4096;
const ROUND_BYTES_MAX: u64 = 1 << 20;

/// The lowest limit on the writes of a round, while assumptions keep failing.
const ROUND_WRITES_MIN: usize = 16;

/// A write is starving once it was outdated this often. The first time usually follows a duplicate or a failed
/// condition earlier in its round.
const STARVING_AFTER: u32 = 2;

/// Boxed, because it is large, and moves through a queue and a round.
type QueuedWrite = Box<CounterWrite>;

struct CounterWrite {
    /// Its number in the order of arrival.
    arrival: u64,
    request: Request,
    keys: Keys,
    leases: LeaseStatus,
    target: LocalTarget,
    deadline: Instant,
    times_outdated: u32,
    respond: oneshot::Sender<Result<Response, ServiceError>>,
}

impl CounterWrite {
    fn finish(self, result: Result<Response, ServiceError>) {
        // The request may have timed out.
        let _ = self.respond.send(result);
    }

    /// Returns the encoded key and the user key of each add.
    fn counters(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        counters::keys(&self.request, &self.keys)
    }

    /// Returns whether the leader's assumption was wrong. An increment has no other condition.
    fn is_outdated(&self, result: &ProposeResult) -> bool {
        matches!((&self.request, result), (_, Ok(Reply::Outdated)) | (Request::Increment(_), Ok(Reply::Refused { .. })))
    }
}

/// The writes that wait for a round. Admission control bounds their number.
#[derive(Default)]
pub(super) struct CounterQueues {
    arrivals: AtomicU64,
    by_shard: Mutex<HashMap<ShardId, BTreeMap<u64, QueuedWrite>>>,
}

/// Removes a write from its queue when its request ends, because only the request is charged for its memory.
struct QueueGuard<'q> {
    queues: &'q CounterQueues,
    shard: ShardId,
    arrival: u64,
}

impl QueueGuard<'_> {
    /// Returns whether the write was still queued, in which case it is never applied.
    fn withdraw(&self) -> bool {
        self.queues.by_shard.lock().get_mut(&self.shard).and_then(|queue| queue.remove(&self.arrival)).is_some()
    }
}

impl Drop for QueueGuard<'_> {
    fn drop(&mut self) {
        self.withdraw();
    }
}

impl CounterQueues {
    /// Queues a write. Returns whether the caller must start the shard's task.
    fn push(&self, shard: ShardId, write: QueuedWrite) -> bool {
        let mut queues = self.by_shard.lock();
        let entry = queues.entry(shard);
        let is_first = matches!(entry, Entry::Vacant(_));
        entry.or_default().insert(write.arrival, write);
        is_first
    }

    /// Returns the next round, which starts with the `outdated` writes. If there is none, removes the queue.
    fn next_round(&self, shard: ShardId, outdated: Vec<QueuedWrite>, writes_max: usize) -> Option<Vec<QueuedWrite>> {
        let mut queues = self.by_shard.lock();
        let queue = queues.get_mut(&shard)?;
        queue.extend(
            outdated.into_iter().filter(|write| !write.respond.is_closed()).map(|write| (write.arrival, write)),
        );
        let mut round = Vec::with_capacity(queue.len().min(writes_max));
        let mut keys = 0;
        let mut bytes = 0;
        while round.len() < writes_max
            && keys < ROUND_KEYS_MAX
            && bytes < ROUND_BYTES_MAX
            && let Some((_, write)) = queue.pop_first()
        {
            if !write.respond.is_closed() {
                keys += write.keys.as_slice().len();
                bytes += requests::cost(&write.request);
                round.push(write);
            }
        }
        if round.is_empty() {
            queues.remove(&shard);
            return None;
        }
        Some(round)
    }
}

impl Server {
    /// Returns a future that applies an unblocked write with adds, without routing it again.
    pub(super) fn add_locally(&self, call: AdmittedRequest, target: LocalTarget, keys: Keys) -> RequestFuture<'_> {
        Box::pin(async move {
            let result =
                self.add_to_counters(target, &call.request, keys, LeaseStatus::UNREAD, call.admission.deadline).await;
            match self.complete(call, result) {
                ControlFlow::Break(served) => served,
                ControlFlow::Continue(running) => running.await,
            }
        })
    }

    /// Applies an increment, or a batch or prepare with adds, on the local replica.
    pub(super) async fn add_to_counters(
        &self,
        target: LocalTarget,
        request: &Request,
        keys: Keys,
        leases: LeaseStatus,
        deadline: Instant,
    ) -> Result<Response, ServiceError> {
        let (respond, response) = oneshot::channel();
        let shard = target.shard.id();
        let arrival = self.counters.arrivals.fetch_add(1, Ordering::Relaxed);
        let guard = QueueGuard { queues: &self.counters, shard, arrival };
        let request = request.clone();
        let write =
            Box::new(CounterWrite { arrival, request, keys, leases, target, deadline, times_outdated: 0, respond });
        if self.counters.push(shard, write) {
            self.coordinator.spawn(self.clone().run_counter_rounds(shard));
        }
        match timeout_at(deadline, response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(errors::outcome_unknown(shard)),
            Err(_) if guard.withdraw() => Err(errors::deadline("queue", Outcome::NotApplied)),
            Err(_) => Err(errors::deadline("propose", Outcome::Unknown)),
        }
    }

    /// Runs rounds until the shard's queue is empty.
    async fn run_counter_rounds(self, shard: ShardId) {
        let reservations = &self.contention.reservations;
        let owner = rand::random();
        let mut reserved = BTreeSet::<Bytes>::new();
        let mut outdated = Vec::new();
        let mut writes_max = ROUND_WRITES_MAX;
        while let Some(round) = self.counters.next_round(shard, outdated, writes_max) {
            let count = round.len();
            outdated = contain_future(Scope::Request, self.counter_round(round)).await.unwrap_or_default();
            // Other writes keep changing these counters. Make them wait, and risk less work meanwhile.
            let starving = outdated.iter().filter(|write| write.times_outdated >= STARVING_AFTER);
            let contended: BTreeSet<Bytes> =
                starving.flat_map(|write| write.counters()).map(|(key, _)| key.clone()).collect();
            contended.iter().for_each(|key| reservations.hold(key, owner));
            if !reserved.is_empty() {
                reservations.release(reserved.difference(&contended).map(|key| &key[..]), owner);
            }
            let proven = if contended.is_empty() { writes_max } else { count - outdated.len() };
            writes_max = (2 * proven).clamp(ROUND_WRITES_MIN, ROUND_WRITES_MAX);
            reserved = contended;
        }
    }

    /// Responds to the writes of one round. Returns those that must be repeated.
    async fn counter_round(&self, mut round: Vec<QueuedWrite>) -> Vec<QueuedWrite> {
        if let Err(error) = self.try_counter_round(&mut round).await {
            round.drain(..).for_each(|write| write.finish(Err(error.clone())));
        }
        round
    }

    /// Leaves in `round` the writes that were outdated or deferred. Fails only before it has proposed any.
    async fn try_counter_round(&self, round: &mut Vec<QueuedWrite>) -> Result<(), ServiceError> {
        let Some(last) = round.iter().max_by_key(|write| write.deadline) else { return Ok(()) };
        requests::refuse_redis(&last.target.view, &last.target.space, "INCRBY or a script")?;
        let cipher = self.shared.cipher_for(&last.target.space)?;
        let cipher = cipher.as_deref();
        let mut chain = Chain::new(cipher, read_all(&self.local(&last.target, last.deadline), round, cipher).await);
        let mut results = ProposeResults::default();
        let mut proposals = Vec::with_capacity(round.len());
        for (number, write) in round.iter().enumerate() {
            let is_due = chain.can_evaluate(&write.request, &write.keys);
            proposals.push(is_due.then(|| self.propose_in_chain(&mut chain, write, results.slot(number))));
        }
        drop(chain);
        let mut proposed = BTreeMap::new();
        for (number, (write, proposal)) in std::mem::take(round).into_iter().zip(proposals).enumerate() {
            match proposal {
                Some(Ok(impossible)) => _ = proposed.insert(number, (write, impossible)),
                Some(Err(error)) => write.finish(Err(error)),
                None => round.push(write),
            }
        }
        while !proposed.is_empty() {
            for (number, result) in poll_fn(|context| results.poll_some(context)).await {
                let Some((mut write, impossible)) = proposed.remove(&number) else { continue };
                if write.is_outdated(&result) {
                    write.times_outdated += 1;
                    round.push(write);
                    continue;
                }
                let response = self.local(&write.target, write.deadline).reply(result).and_then(|(header, reply)| {
                    counters::response(&write.request, header, reply, impossible, cipher, &self.shared.clock)
                });
                write.finish(response);
            }
        }
        Ok(())
    }

    /// Proposes the next write of a chain. Returns its first impossible add, if any.
    fn propose_in_chain<'r>(
        &self,
        chain: &mut Chain<'r>,
        write: &'r CounterWrite,
        slot: ResultSlot<'_>,
    ) -> Result<Option<RefusedAdd>, ServiceError> {
        let CounterWrite { request, keys, leases, target, deadline, .. } = write;
        let call = self.local(target, *deadline);
        check_write(&call, request)?;
        call.follow(requests::header(request));
        let evaluation = chain.evaluate(request, keys)?;
        call.propose(evaluation.command(&call, request, keys, *leases)?, slot, Duration::ZERO)?;
        chain.push(request, keys, &evaluation);
        Ok(evaluation.impossible)
    }
}

/// Reads each counter of a round once. Reads from disk run concurrently.
async fn read_all<'r>(call: &local::Call<'_>, round: &'r [QueuedWrite], cipher: Option<&TenantCipher>) -> Counters<'r> {
    let mut keys = BTreeMap::new();
    for write in round {
        keys.extend(write.counters());
    }
    let mut reads = Vec::with_capacity(keys.len());
    for (key, user_key) in keys {
        reads.push(
            async move { (&key[..], read(call, key).await.and_then(|found| Counter::new(cipher, user_key, found))) },
        );
    }
    join_all(reads).await.into_iter().collect()
}

/// Reads the replica's current version of a key, without confirming leadership.
async fn read(call: &local::Call<'_>, key: &Bytes) -> Result<Option<Versioned>, ServiceError> {
    let stale = ReadOptions { consistency: Consistency::Stale.into(), ..ReadOptions::default() };
    let (view, _) = call.view(Some(&stale), ReadKeys::Keys(&[key])).await?;
    if let Some(found) = view.get_cached(key).map_err(|error| call.failed(error, None))? {
        return Ok(found);
    }
    call.get_from_disk(view, key, None).await
}
