//! The jobs of this node's clients: those that wait together in a lane go on as one bundle.
//!
//! Invariants: a lane has one bundle on its way, and what that leaves unanswered goes first in the next: so jobs keep their order.

use std::collections::HashSet;
use std::sync::Arc;

use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::pb::redis::v1::Job;
use kv_raft::panics::{Scope, contain_future};
use kv_redis::node::{Lane, Pending};
use kv_values::round::{Answer, Bundle, may_write};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{PATIENCE, ROUND_MIN, Redis};
use crate::admission::Permit;
use crate::errors::deadline;
use crate::panics;

/// A bundle ends at so many jobs or bytes: a round takes about as much.
const BUNDLE_MAX: (usize, usize) = (1024, 1 << 20);

/// What a job takes beside its words.
const JOB_BYTES: usize = 256;

pub(super) struct Waiting {
    job: Job,
    bytes: usize,
    caller: Caller,
}

struct Caller {
    answer: oneshot::Sender<Result<Answer, ServiceError>>,
    deadline: Instant,
    _permit: Permit,
}

pub(super) fn bytes(job: &Job) -> usize {
    JOB_BYTES + job.commands.iter().flat_map(|command| &command.words).map(|word| word.len()).sum::<usize>()
}

impl Redis {
    pub(super) fn submit(self: &Arc<Self>, lane: Lane, job: Job) -> Pending {
        let ((answer, pending), bytes) = (oneshot::channel(), bytes(&job));
        let caller = match self.budget.admit(bytes as u64) {
            Ok(_permit) => Caller { answer, deadline: Instant::now() + PATIENCE, _permit },
            Err(full) => {
                let _ = answer.send(Err(full));
                return pending;
            }
        };
        let waiting = Waiting { job, bytes, caller };
        if lane.shard.is_none() {
            let redis = Arc::clone(self);
            self.spawn(async move { drop(redis.send(lane, vec![waiting]).await) });
        } else if self.jobs.push(lane, waiting) {
            self.spawn_lane(lane, Self::gather);
        }
        pending
    }

    async fn gather(self: Arc<Self>, lane: Lane) {
        let mut left = Vec::new();
        loop {
            // Connections that have something to say now go into this bundle, not the next.
            tokio::task::yield_now().await;
            let (mut jobs, mut bytes) = (0, 0);
            let fits = |next: &Waiting| {
                (jobs, bytes) = (jobs + 1, bytes + next.bytes);
                jobs <= BUNDLE_MAX.0 && bytes <= BUNDLE_MAX.1
            };
            let Some(taken) = self.jobs.next(lane, left, fits) else { return };
            left = self.send(lane, taken).await;
        }
    }

    /// Answers jobs; those that were not evaluated are left.
    async fn send(self: &Arc<Self>, lane: Lane, taken: Vec<Waiting>) -> Vec<Waiting> {
        let (now, mut jobs, mut callers) =
            (Instant::now(), Vec::with_capacity(taken.len()), Vec::with_capacity(taken.len()));
        for Waiting { job, caller, .. } in taken {
            if caller.deadline <= now + ROUND_MIN {
                let _ = caller.answer.send(Err(self.unapplied(lane, deadline("queue", Outcome::NotApplied))));
            } else if !caller.answer.is_closed() {
                jobs.push(job);
                callers.push(caller);
            }
        }
        let Some(until) = callers.last().map(|caller| caller.deadline) else { return Vec::new() };
        let bundle = Arc::new(Bundle { jobs, ..Bundle::default() });
        let delivered = contain_future(Scope::Redis, self.deliver(lane, Arc::clone(&bundle), until)).await;
        let mut answers = match delivered.unwrap_or_else(|panicked| Err(panics::error(panicked))) {
            Ok(answers) => answers.into_iter(),
            Err(error) => {
                if error.outcome() == Outcome::Unknown {
                    // What comes after them would overtake them, if they are still applied.
                    let cut: HashSet<_> = bundle.jobs.iter().map(|job| job.connection).collect();
                    self.jobs.retain(lane, |waiting| !cut.contains(&waiting.job.connection));
                }
                let unapplied = self.unapplied(lane, error.clone());
                for (caller, job) in callers.into_iter().zip(&bundle.jobs) {
                    let is_open = error.outcome() == Outcome::Unknown && may_write(job);
                    let _ = caller.answer.send(Err(if is_open { &error } else { &unapplied }.clone()));
                }
                return Vec::new();
            }
        };
        let answer = |(caller, job): (Caller, &Job)| match answers.next().flatten() {
            Some(answer) => {
                let _ = caller.answer.send(Ok(answer));
                None
            }
            None => Some(Waiting { job: job.clone(), bytes: bytes(job), caller }),
        };
        callers.into_iter().zip(&bundle.jobs).filter_map(answer).collect()
    }
}
