//! Serves increments at a shard's leader, in rounds: one task per key reads the counter, and proposes all queued
//! increments together.
//!
//! Invariants: a key has a queue exactly while its task runs; correctness does not depend on the read, because each
//! command checks the state that it was computed from.
//!
//! Not here: building the commands (`requests::increment`); waiting for transactions (`txn::wait`).

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use kv_node_state::errors::{self, internal};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::ShardId;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{Consistency, IncrementRequest, ReadOptions};
use kv_raft::command::{Reply, Versioned};
use kv_raft::data_engine::ReadKeys;
use kv_raft::panics::{Scope, contain_future};
use kv_raft::replica::{ProposeResult, ProposeResults, ResultSlot};
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::{LocalTarget, Server, check_write};
use crate::requests::increment::Counter;
use crate::requests::{self, local};

/// The maximum number of increments in a round. It bounds the work that one wrong assumption wastes.
const ROUND_INCREMENTS_MAX: usize = 512;

/// A counter's shard and encoded key.
type CounterId = (ShardId, Bytes);

struct QueuedIncrement {
    request: Request,
    target: LocalTarget,
    deadline: Instant,
    respond: oneshot::Sender<Result<Response, ServiceError>>,
}

impl QueuedIncrement {
    fn finish(self, result: Result<Response, ServiceError>) {
        // The request may have timed out.
        let _ = self.respond.send(result);
    }
}

/// The increments that wait for a round. Admission control bounds their number.
#[derive(Default)]
pub(super) struct CounterQueues(Mutex<HashMap<CounterId, VecDeque<QueuedIncrement>>>);

impl CounterQueues {
    /// Queues an increment. Returns whether the caller must start the key's task.
    fn push(&self, id: CounterId, increment: QueuedIncrement) -> bool {
        let mut queues = self.0.lock();
        let entry = queues.entry(id);
        let is_first = matches!(entry, Entry::Vacant(_));
        entry.or_default().push_back(increment);
        is_first
    }

    /// Fills `round` from the queue. If it stays empty, removes the queue and returns false.
    fn fill(&self, id: &CounterId, round: &mut Vec<QueuedIncrement>) -> bool {
        let mut queues = self.0.lock();
        if let Some(queue) = queues.get_mut(id) {
            round.extend(queue.drain(..queue.len().min(ROUND_INCREMENTS_MAX - round.len())));
        }
        if round.is_empty() {
            queues.remove(id);
        }
        !round.is_empty()
    }
}

impl Server {
    /// Applies an increment of the encoded `key` on the local replica.
    pub(super) async fn increment(
        &self,
        target: &LocalTarget,
        request: &Request,
        key: &Bytes,
        deadline: Instant,
    ) -> Result<Response, ServiceError> {
        let (respond, response) = oneshot::channel();
        let id = (target.shard.id(), key.clone());
        let queued = QueuedIncrement { request: request.clone(), target: target.clone(), deadline, respond };
        if self.counters.push(id.clone(), queued) {
            self.coordinator.spawn(self.clone().run_counter(id));
        }
        match timeout_at(deadline, response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(errors::outcome_unknown(target.shard.id())),
            Err(_) => Err(errors::deadline("propose", Outcome::Unknown)),
        }
    }

    /// Runs rounds until the key's queue is empty.
    async fn run_counter(self, id: CounterId) {
        let (_, key) = &id;
        let mut round = Vec::new();
        let mut reservation = None;
        while self.counters.fill(&id, &mut round) {
            round.retain(|queued| !queued.respond.is_closed());
            round = contain_future(Scope::Request, self.counter_round(key, round)).await.unwrap_or_default();
            if !round.is_empty() {
                // Other writes changed the key. Make them wait, so that they cannot starve the increments.
                self.shared.reservations.hold(key, *reservation.get_or_insert_with(rand::random));
            } else if let Some(owner) = reservation.take() {
                self.shared.reservations.release(std::iter::once(key.as_ref()), owner);
            }
        }
    }

    /// Responds to the increments of one round. Returns those that must be repeated.
    async fn counter_round(&self, key: &Bytes, mut round: Vec<QueuedIncrement>) -> Vec<QueuedIncrement> {
        if let Err(error) = self.try_counter_round(key, &mut round).await {
            round.drain(..).for_each(|queued| queued.finish(Err(error.clone())));
        }
        round
    }

    /// Leaves in `round` the increments that were not applied. Fails only before it has proposed any.
    async fn try_counter_round(&self, key: &Bytes, round: &mut Vec<QueuedIncrement>) -> Result<(), ServiceError> {
        let Some(last) = round.iter().max_by_key(|queued| queued.deadline) else { return Ok(()) };
        let user_key = as_increment(&last.request)?.key.clone();
        let cipher = self.shared.cipher(last.target.space.id.0)?;
        let current = read(&self.local(&last.target, last.deadline), key).await?;
        let mut counter = Counter::new(&user_key, key, cipher.as_deref(), current)?;
        let mut results = ProposeResults::default();
        let mut proposed = HashMap::with_capacity(round.len());
        for (number, queued) in round.drain(..).enumerate() {
            match self.propose_increment(&mut counter, &queued, results.slot(number)) {
                Ok(()) => _ = proposed.insert(number, queued),
                Err(error) => queued.finish(Err(error)),
            }
        }
        while !proposed.is_empty() {
            for (number, result) in poll_fn(|context| results.poll_some(context)).await {
                let Some(queued) = proposed.remove(&number) else { continue };
                if matches!(result, Ok(Reply::Refused { .. })) {
                    round.push(queued);
                } else {
                    let response = self.increment_response(&counter, &queued, result);
                    queued.finish(response);
                }
            }
        }
        Ok(())
    }

    fn propose_increment(
        &self,
        counter: &mut Counter<'_>,
        queued: &QueuedIncrement,
        slot: ResultSlot<'_>,
    ) -> Result<(), ServiceError> {
        let call = self.local(&queued.target, queued.deadline);
        check_write(&call, &queued.request)?;
        call.follow(requests::header(&queued.request));
        call.propose(counter.add(as_increment(&queued.request)?)?, slot, Duration::ZERO)
    }

    fn increment_response(
        &self,
        counter: &Counter<'_>,
        queued: &QueuedIncrement,
        result: ProposeResult,
    ) -> Result<Response, ServiceError> {
        match self.local(&queued.target, queued.deadline).reply(result)? {
            (header, Reply::Counted { commit, value }) => counter.response(header, commit, &value),
            (_, Reply::Aborted) => Err(counter.refusal()),
            (header, reply) => requests::response(&queued.request, header, reply, &self.shared.clock),
        }
    }
}

fn as_increment(request: &Request) -> Result<&IncrementRequest, ServiceError> {
    let Request::Increment(increment) = request else {
        return Err(internal("another request was queued as an increment", Outcome::NotApplied));
    };
    Ok(increment)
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
