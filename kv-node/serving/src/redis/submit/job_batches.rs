//! Queues the Redis jobs of this node's clients per shard, and sends the jobs that have accumulated as one job batch.
//!
//! Invariants: jobs keep their order. Each shard queue has at most one batch in flight, and jobs that were not
//! evaluated go first in the next batch. An overloaded shard delays jobs. It fails them only while nodes of an
//! earlier release may lead (`progress`).

use std::collections::HashSet;
use std::sync::Arc;

use kv_memory::CountedBytes;
use kv_node_base::panics;
use kv_node_state::errors::deadline;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::pb::redis::v1::Job;
use kv_raft::panics::{Scope, contain_future};
use kv_redis::node::{PendingJobs, Responses, ShardQueueId};
use kv_values::round::{JobBatch, JobResponse, may_write};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::Submitter;
use super::deliver::Withdrawn;
use super::progress::Progress;
use crate::redis::ROUND_TIMEOUT_MIN;

/// The limits of one job batch, which roughly match the capacity of an execution round.
const JOB_BATCH_JOBS_MAX: usize = 1024;
const JOB_BATCH_BYTES_MAX: usize = 1 << 20;

/// The memory overhead per job, in addition to its arguments.
const JOB_BYTES: usize = 256;

/// A smaller reply needs no charge, because each connection may buffer that much.
const CHARGED_REPLY_BYTES_MIN: usize = 128 << 10;

/// One job, or the reads that a connection submitted together. They are sent in the same batch.
pub(super) struct QueuedJobs {
    jobs: Vec<Job>,
    bytes: usize,
    caller: Requester,
}

/// The connection that waits for jobs.
struct Requester {
    answer: oneshot::Sender<Result<Responses, ServiceError>>,
    submitted: Instant,
    _queued: CountedBytes,
}

impl Requester {
    /// Sends the responses to a prefix of this caller's jobs, and returns the other jobs.
    fn respond(mut self, jobs: &[Job], first: Vec<JobResponse>) -> Option<QueuedJobs> {
        let Some(left @ [_, ..]) = jobs.get(first.len()..) else {
            let _ = self.answer.send(Ok(Responses { first, rest: None }));
            return None;
        };
        if !first.is_empty() {
            let (answer, rest) = oneshot::channel();
            let _ = std::mem::replace(&mut self.answer, answer).send(Ok(Responses { first, rest: Some(rest) }));
        }
        Some(QueuedJobs { jobs: left.to_vec(), bytes: left.iter().map(job_bytes).sum(), caller: self })
    }
}

/// Pairs each caller with its jobs in a batch, given their number.
fn with_jobs(callers: Vec<(Requester, usize)>, mut jobs: &[Job]) -> impl Iterator<Item = (Requester, &[Job])> {
    callers.into_iter().map_while(move |(caller, count)| Some((caller, jobs.split_off(..count)?)))
}

/// Returns the memory that a job is charged for.
pub(in crate::redis) fn job_bytes(job: &Job) -> usize {
    JOB_BYTES + job.commands.iter().flat_map(|command| &command.words).map(|word| word.len()).sum::<usize>()
}

impl Submitter {
    /// Queues a job of a Redis connection, or several that only read.
    pub(in crate::redis) fn submit(self: &Arc<Self>, queue_id: ShardQueueId, jobs: Vec<Job>) -> PendingJobs {
        let (answer, pending) = oneshot::channel();
        let bytes = jobs.iter().map(job_bytes).sum();
        let caller = match self.count_queued(jobs.len(), bytes) {
            Ok(_queued) => Requester { answer, submitted: Instant::now(), _queued },
            Err(too_large) => {
                let _ = answer.send(Err(too_large));
                return pending;
            }
        };
        let waiting = QueuedJobs { jobs, bytes, caller };
        if !queue_id.shard.is_queued() {
            let submitter = Arc::clone(self);
            self.tasks.spawn(async move {
                let (mut left, mut progress) = (vec![waiting], Progress::default());
                while !left.is_empty() {
                    left = submitter.send(queue_id, left, &mut progress).await;
                }
            });
        } else if self.jobs.push(queue_id, waiting) {
            self.tasks.spawn_queue_task(self, queue_id, Self::gather);
        }
        pending
    }

    async fn gather(self: Arc<Self>, queue_id: ShardQueueId) {
        let mut left = Vec::new();
        let mut progress = Progress::default();
        loop {
            let grouping = self.grouping(queue_id);
            if let Some(grouping) = &grouping {
                grouping.turn().await;
            }
            // Yield, so that connections with commands ready join this batch instead of the next.
            tokio::task::yield_now().await;
            let mut jobs = 0;
            let mut bytes = 0;
            let fits = |next: &QueuedJobs| {
                (jobs, bytes) = (jobs + next.jobs.len(), bytes + next.bytes);
                jobs <= JOB_BATCH_JOBS_MAX && bytes <= JOB_BATCH_BYTES_MAX
            };
            let Some(taken) = self.jobs.next(queue_id, left, fits) else { return };
            let member = grouping.as_ref().map(|grouping| grouping.join(jobs, true));
            let clients = self.contending_clients(queue_id, taken.iter().flat_map(|queued| &queued.jobs));
            let began = (clients > 0).then(Instant::now);
            left = self.send(queue_id, taken, &mut progress).await;
            drop(member);
            if let Some(began) = began.filter(|_| left.is_empty()) {
                self.jobs.await_returning(queue_id, clients, began.elapsed()).await;
            }
        }
    }

    /// Sends one batch and passes the responses to the callers. Returns the jobs that were not evaluated.
    async fn send(&self, queue_id: ShardQueueId, taken: Vec<QueuedJobs>, progress: &mut Progress) -> Vec<QueuedJobs> {
        let now = Instant::now();
        let mut jobs = Vec::with_capacity(taken.iter().map(|queued| queued.jobs.len()).sum());
        let mut callers = Vec::with_capacity(taken.len());
        for QueuedJobs { jobs: mut own, caller, .. } in taken {
            if progress.deadline(caller.submitted) <= now + ROUND_TIMEOUT_MIN {
                let _ = caller.answer.send(Err(self.unapplied(queue_id, deadline("queue", Outcome::NotApplied))));
            } else if !caller.answer.is_closed() {
                callers.push((caller, own.len()));
                jobs.append(&mut own);
            }
        }
        let Some(until) = callers.last().map(|(caller, _)| progress.deadline(caller.submitted)) else {
            return Vec::new();
        };
        let job_batch = Arc::new(JobBatch { jobs, ..JobBatch::default() });
        let withdrawn = || match callers.iter().filter(|(caller, _)| caller.answer.is_closed()).count() {
            0 => Withdrawn::None,
            count if count < callers.len() => Withdrawn::Some,
            _ => Withdrawn::All,
        };
        let executor = self.executor_of(queue_id, &job_batch);
        let delivery = self.deliver_unless_withdrawn(executor, Arc::clone(&job_batch), until, withdrawn);
        let delivered = contain_future(Scope::Redis, delivery).await;
        let delivered = delivered.unwrap_or_else(|panicked| Err(panics::error(panicked)));
        let repeats = matches!(delivered, Err(ServiceError::Overloaded { .. }))
            && progress.note_refusal(Instant::now(), self.shared().host.context().level());
        let mut answers = match delivered {
            Ok(answers) => {
                // A withdrawn batch has no responses, and is no sign of a leader.
                if !answers.is_empty() {
                    progress.note_responses(&answers, Instant::now());
                }
                answers.into_iter()
            }
            // Nothing was applied, and Redis clients do not retry. Their connections read no further than their limits.
            Err(ServiceError::Overloaded { retry_after, .. }) if repeats => {
                sleep(retry_after).await;
                progress.note_advanced(Instant::now());
                Vec::new().into_iter()
            }
            Err(error) => {
                if error.outcome() == Outcome::Unknown {
                    // These jobs may still be applied, so drop the later jobs of their connections, which would
                    // overtake them.
                    let cut: HashSet<_> = job_batch.jobs.iter().map(|job| job.connection).collect();
                    self.jobs.retain(queue_id, |waiting| !waiting.jobs.iter().any(|job| cut.contains(&job.connection)));
                }
                let unapplied = self.unapplied(queue_id, error.clone());
                for (caller, jobs) in with_jobs(callers, &job_batch.jobs) {
                    let is_open = error.outcome() == Outcome::Unknown && jobs.iter().any(may_write);
                    let _ = caller.answer.send(Err(if is_open { &error } else { &unapplied }.clone()));
                }
                return Vec::new();
            }
        };
        let memory = self.shared().admission.memory();
        let is_large = |answer: &JobResponse| answer.reply.bytes() > CHARGED_REPLY_BYTES_MIN;
        let adds_to_flood = memory.is_flooded() && answers.as_slice().iter().flatten().any(is_large);
        let mut left = Vec::new();
        for (caller, jobs) in with_jobs(callers, &job_batch.jobs) {
            let mut responses = Vec::with_capacity(jobs.len());
            for (index, (job, answer)) in jobs.iter().zip(&mut answers).enumerate() {
                // A read is repeated with the reads before it, or it could return an older state than they do.
                let Some(answer) = answer.filter(|_| index == responses.len()) else { continue };
                let connection = || Some(format!("Redis client {} of node {}", job.connection, self.shared().node()));
                self.record_query(queue_id.database, job, &answer, &connection);
                responses.push(answer);
            }
            left.extend(caller.respond(jobs, responses));
        }
        if adds_to_flood {
            memory.pause_while_flooded().await;
            progress.note_advanced(Instant::now());
        }
        left
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use kv_resp::Reply;

    use super::*;

    #[test]
    fn jobs_are_answered_in_parts_and_withdrawn_with_their_receiver() {
        let total = Arc::new(AtomicUsize::new(0));
        let (answer, mut pending) = oneshot::channel();
        let caller = Requester { answer, submitted: Instant::now(), _queued: CountedBytes::new(&total, 7) };
        let jobs: Vec<_> = (0..3).map(|connection| Job { connection, ..Job::default() }).collect();
        let left = caller.respond(&jobs, Vec::new()).unwrap();
        assert!(left.jobs == jobs && pending.try_recv().is_err());

        let left = left.caller.respond(&left.jobs, vec![Reply::OK.into(); 2]).unwrap();
        assert_eq!((&left.jobs[..], left.bytes), (&jobs[2..], JOB_BYTES));
        let responses = pending.try_recv().unwrap().unwrap();
        assert_eq!(responses.first.len(), 2);
        assert!(!left.caller.answer.is_closed());
        drop(responses);
        assert!(left.caller.answer.is_closed());
        assert_eq!(total.load(Ordering::Relaxed), 7);

        assert!(left.caller.respond(&left.jobs, vec![Reply::OK.into()]).is_none());
        assert_eq!(total.load(Ordering::Relaxed), 0);
    }
}
