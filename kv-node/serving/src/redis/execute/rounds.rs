//! Runs execution rounds for Redis jobs on a shard's leader, with optimistic concurrency control: read, evaluate,
//! validate, and retry on a conflict.
//!
//! A round reads the local replica without first checking that it is current. A round that writes is validated by the
//! conditions of its write batch. A read-only round is validated afterwards (`validation`), unless it has
//! conflicted so often that it reads a snapshot.
//!
//! Invariants:
//! - No response is sent before validation.
//! - A round whose commit may have been applied is never evaluated again.
//! - An expired job batch fails, and is never returned as not evaluated.
//!
//! Not here: deciding on retries (`contention::redis_rounds`); reading rows (`rows`); retrying the write batch
//! (`database`).

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kv_node_base::refusals::not_ready;
use kv_node_state::errors::{deadline, internal, locked, overloaded};
use kv_node_state::router::{NO_LEADER_RETRY, replaced};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::pb::redis::v1::Publication;
use kv_proto::timestamp::Timestamp;
use kv_raft::panic_failpoint;
use kv_redis::node::{QueueShard, ShardQueueId};
use kv_resp::Reply;
use kv_values::deadlines::HeadDeadlines;
use kv_values::errors::CommandError;
use kv_values::round::{self, Contention, Context, ExecutionRound, JobBatch, JobResponse};
use kv_values::rows::{Batch, Rows};
use kv_values::sweep::written_values;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use super::locks::LockWait;
use super::rows::{LocalReplica, RowReader};
use super::shard_limit::jobs_within_shard_limit;
use super::threads::guard;
use super::validation::{RowSources, validate, validate_absences};
use super::{Executor, JobResponses};
use crate::contention::other_writers::OtherWriters;
use crate::contention::redis_rounds::{AttemptPlan, JobDeadline, RetryStep, RoundFailure, RoundRetry, WriteMode};
use crate::redis::database::Database;
use crate::redis::{COMMAND_TIMEOUT, stopping, unknown};

/// The most job batches in one round.
const ROUND_JOB_BATCHES_MAX: usize = 256;

pub(super) struct QueuedBatch {
    job_batch: Arc<JobBatch>,
    until: Instant,
    answers: oneshot::Sender<JobResponses>,
}

impl Executor {
    /// Evaluates a job batch in the next round of its queue.
    pub(super) async fn evaluate_in_turn(
        self: &Arc<Self>,
        queue_id: ShardQueueId,
        job_batch: Arc<JobBatch>,
        until: Instant,
    ) -> JobResponses {
        let (answers, answered) = oneshot::channel();
        if self.job_batches.push(queue_id, QueuedBatch { job_batch, until, answers }) {
            self.tasks.spawn_queue_task(self, queue_id, Self::lead);
        }
        answered.await.unwrap_or_else(|_| Err(self.unanswered()))
    }

    /// Evaluates a job batch in a round of its own, beside the rounds of the queue.
    pub(super) async fn evaluate_unqueued(
        &self,
        queue_id: ShardQueueId,
        job_batch: Arc<JobBatch>,
        until: Instant,
    ) -> JobResponses {
        self.round_of_one(queue_id, job_batch, until, || false).boxed().await
    }

    /// Like [`Self::evaluate_unqueued`], but dropping the future only withdraws the batch. The running attempt
    /// continues, because it may be committing a purge whose events must be published.
    pub(super) async fn evaluate_in_task(
        self: &Arc<Self>,
        queue_id: ShardQueueId,
        job_batch: Arc<JobBatch>,
        until: Instant,
    ) -> JobResponses {
        let (answers, answered) = oneshot::channel::<JobResponses>();
        let executor = Arc::clone(self);
        self.tasks.spawn(async move {
            let responses = executor.round_of_one(queue_id, job_batch, until, || answers.is_closed()).await;
            drop(answers.send(responses));
        });
        answered.await.unwrap_or_else(|_| Err(self.unanswered()))
    }

    /// Runs [`Self::round`] for a single job batch. A withdrawn batch gets no responses.
    async fn round_of_one(
        &self,
        queue_id: ShardQueueId,
        job_batch: Arc<JobBatch>,
        until: Instant,
        is_withdrawn: impl Fn() -> bool,
    ) -> JobResponses {
        let mut answers = self.round(queue_id, [Arc::clone(&job_batch)].into(), until, is_withdrawn).await?;
        if answers.is_empty() && self.has_expired(&job_batch) {
            return Err(expired());
        }
        Ok(answers.pop().unwrap_or_default())
    }

    /// Returns whether a job batch may no longer commit. The log decides that, from feature level
    /// [`kv_proto::levels::REDIS_FENCES`]. Below it, this check by the node's clock is the only one.
    fn has_expired(&self, job_batch: &JobBatch) -> bool {
        job_batch.expires.is_some_and(|expires| self.shared().clock.millis_or_wall() >= expires)
    }

    /// Returns the error for a round whose task was cancelled or panicked.
    fn unanswered(&self) -> ServiceError {
        if self.tasks.stop.is_cancelled() {
            // The round may have proposed its batch before the shutdown cancelled it.
            unknown(&stopping())
        } else {
            internal("the execution round ended without a response", Outcome::Unknown)
        }
    }

    /// Makes one attempt beside the rounds of the queue. The jobs must be safe to repeat, because `None` hides the
    /// outcome.
    pub(super) async fn evaluate_once(
        &self,
        queue_id: ShardQueueId,
        job_batch: Arc<JobBatch>,
        until: Instant,
    ) -> Option<Vec<Option<JobResponse>>> {
        let job_batches: Arc<[_]> = [job_batch].into();
        let mut database = self.databases.open(queue_id.database, &job_batches, until).await.ok()?;
        let (plan, mut writers) = Default::default();
        let mut round = self.attempt(queue_id, &mut database, &job_batches, &plan, &mut writers).await.ok()?;
        self.count_round(round.answers.iter().flatten());
        round.answers.pop()
    }

    async fn lead(self: Arc<Self>, queue_id: ShardQueueId) {
        let mut left = Vec::new();
        // The time that a batch waited behind successful rounds does not count against it.
        let mut last_success = None;
        let mut has_waited = false;
        loop {
            let mut capacity = 0..ROUND_JOB_BATCHES_MAX;
            let Some(mut taken) = self.job_batches.next(queue_id, left, |_| capacity.next().is_some()) else { return };
            taken.retain(|waiting| !waiting.answers.is_closed());
            for late in taken.extract_if(.., |waiting| self.has_expired(&waiting.job_batch)) {
                drop(late.answers.send(Err(expired())));
            }
            left = Vec::new();
            let Some(until) = taken.iter().map(|waiting| waiting.until).max() else { continue };
            let mut deadline = JobDeadline::new(until);
            if let Some(at) = last_success {
                deadline.renew(at);
            }
            let job_batches: Arc<[_]> = taken.iter().map(|waiting| Arc::clone(&waiting.job_batch)).collect();
            has_waited = !has_waited && self.await_locks(queue_id, &job_batches).await != LockWait::Unneeded;
            if has_waited {
                // The batches that have arrived meanwhile join this round.
                left = taken;
                continue;
            }
            let has_withdrawal = || taken.iter().any(|waiting| waiting.answers.is_closed());
            let began = Instant::now();
            let answered = self.round(queue_id, job_batches, deadline.at(), has_withdrawal).await;
            let answered_count = answered.as_ref().map_or(0, Vec::len);
            if !answered.as_ref().is_ok_and(Vec::is_empty) {
                last_success = answered.is_ok().then(Instant::now);
            }
            let mut taken = taken.into_iter();
            match answered {
                Ok(all) => all.into_iter().zip(&mut taken).for_each(|(own, one)| drop(one.answers.send(Ok(own)))),
                Err(error) => taken.by_ref().for_each(|one| drop(one.answers.send(Err(error.clone())))),
            }
            left.extend(taken);
            if left.is_empty() && self.other_writers.lock().contains_key(&queue_id) {
                self.job_batches.await_returning(queue_id, answered_count, began.elapsed()).await;
            }
        }
    }

    /// Repeats a round until it is valid, and returns the responses to a prefix of the job batches. The prefix is empty
    /// if a batch was withdrawn or has expired between two attempts.
    async fn round(
        &self,
        queue_id: ShardQueueId,
        job_batches: Arc<[Arc<JobBatch>]>,
        until: Instant,
        has_withdrawal: impl Fn() -> bool,
    ) -> Result<Vec<Vec<Option<JobResponse>>>, ServiceError> {
        let mut retry = RoundRetry::new(Instant::now(), until);
        let mut database = self.databases.open(queue_id.database, &job_batches, retry.until()).await?;
        let mut writers = self.other_writers.lock().remove(&queue_id).unwrap_or_default();
        loop {
            let failure = match self.attempt(queue_id, &mut database, &job_batches, retry.plan(), &mut writers).await {
                Ok(mut round) => {
                    panic_failpoint!("redis.committed", job_batches);
                    self.count_round(round.answers.iter().flatten());
                    self.publish(take_events_of_reads(&job_batches, &mut round.answers));
                    if let Some(slot) = writers.take_lowest_slot() {
                        let firsts = round.answers.iter_mut().filter_map(|answers| answers.first_mut()?.as_mut());
                        firsts.for_each(|answer| answer.contention = Some(Contention { slot, is_declined: false }));
                    }
                    if !writers.is_empty() {
                        self.other_writers.lock().insert(queue_id, writers);
                    }
                    return Ok(round.answers);
                }
                Err(failure) => failure,
            };
            if matches!(failure, RoundFailure::Conflict)
                && let Some(slot) = writers.lowest_slot()
                && let declined @ 1.. = self.batches_to_decline(queue_id, slot, &job_batches)
            {
                self.server.metrics().redis.repeated.inc();
                let contention = Some(Contention { slot, is_declined: true });
                return Ok(vec![vec![Some(JobResponse { contention, ..Reply::Null.into() })]; declined]);
            }
            let has_expired = job_batches.iter().any(|job_batch| self.has_expired(job_batch));
            match retry.after_failure(failure, Instant::now(), has_withdrawal() || has_expired) {
                RetryStep::Repeat { backoff_ms } => {
                    self.server.metrics().redis.repeated.inc();
                    if backoff_ms > 0 {
                        sleep(Duration::from_millis(rand::random_range(0..=backoff_ms))).await;
                    }
                }
                RetryStep::AwaitMemory { until } => {
                    if !database.large_round.acquire(until).await {
                        return Err(overloaded("the node's memory for large Redis commands and scripts"));
                    }
                    retry.memory_acquired(Instant::now());
                }
                RetryStep::Regroup => return Ok(Vec::new()),
                RetryStep::TimeOut => return Err(retries_exhausted(queue_id.shard, retry.plan().conflicts)),
                RetryStep::Fail(error) => return Err(error),
            }
            database.until = database.until.max(retry.until());
        }
    }

    async fn attempt(
        &self,
        queue_id: ShardQueueId,
        database: &mut Database,
        job_batches: &Arc<[Arc<JobBatch>]>,
        plan: &AttemptPlan,
        writers: &mut OtherWriters,
    ) -> Result<ExecutionRound, RoundFailure> {
        if database.is_gone() {
            return Err(RoundFailure::Failed(replaced()));
        }
        let replica = self.local(queue_id).map_err(RoundFailure::Failed)?;
        let mut context = self.context(queue_id, database);
        apply_plan(plan, &mut context, database);
        let jobs = || job_batches.iter().flat_map(|job_batch| &job_batch.jobs);
        context.jobs_max = if plan.takes_one { Some(1) } else { jobs_within_shard_limit(queue_id, database, jobs()) };
        let wants_snapshot = plan.prefers_snapshot && jobs().all(round::only_reads);
        let pinned = if wants_snapshot { database.take_snapshot().await } else { None };
        let snapshot = pinned.as_ref().map(|pinned| pinned.at);
        let local = match replica.filter(|_| snapshot.is_none()) {
            Some(replica) => Some(LocalReplica::open(replica).await.ok_or(RoundFailure::Unread)?),
            None => None,
        };
        let mut reader = RowReader::new(database.clone(), local.clone());
        reader.expect_jobs(job_batches, Vec::new());
        if queue_id.only_reads && queue_id.shard.is_queued() {
            reader.allow_follower_reads();
        }
        if !queue_id.shard.is_queued() {
            reader.allow_slow_pages();
        }
        context.now = match snapshot {
            // The log of every shard has reached this time, so no key that has expired by then can reappear.
            Some(at) => {
                reader.read_snapshot(at);
                at.millis()
            }
            None => self.round_time(local.as_ref()).map_err(RoundFailure::Failed)?,
        };
        let excess = self.shared().clock.excess(Timestamp::from_millis(context.now));
        context.clock_excess_ms = excess.map_or(0, |excess| excess.as_millis() as u64);
        let threads = if queue_id.shard.is_queued() { &self.queue_threads } else { &self.unqueued_threads };
        let needs_validation = snapshot.is_none() && !jobs().all(round::only_scans);
        let is_fast = local.is_some() && jobs().all(round::is_fast);
        if !is_fast {
            reader.expect_blocking_thread();
        }
        let batches = Arc::clone(job_batches);
        let evaluation_began = Instant::now();
        let evaluation = move || {
            let reader = Rc::new(reader);
            let round = round::evaluate_guarded(&batches, &(Rc::clone(&reader) as Rc<dyn Rows>), &context, &guard);
            round.map(|round| (round, reader.is_all_local(), reader.take_followers()))
        };
        let evaluated = threads.run(is_fast, evaluation).await.map_err(RoundFailure::Failed)?;
        if database.large_round.take_refusal() {
            return Err(RoundFailure::NotAdmitted);
        }
        let (mut round, is_all_local, followers) = evaluated
            .map_err(|fault| if fault == CommandError::Torn { RoundFailure::Conflict } else { RoundFailure::Unread })?;
        // A long evaluation must leave time for its commit.
        database.until = database.until.max(Instant::now() + evaluation_began.elapsed().min(COMMAND_TIMEOUT));
        // This includes a round that writes nothing because another writer changed a value between its head and its pages.
        if !jobs().all(round::only_reads) {
            // The jobs of a round within one shard already have the best executor.
            if is_all_local {
                *writers = OtherWriters::default();
            } else {
                writers.note_attempt(&round.batch);
            }
        }
        let holds = if round.batch.needs_commit() {
            if job_batches.iter().take(round.answers.len()).any(|job_batch| self.has_expired(job_batch)) {
                return Err(RoundFailure::Conflict);
            }
            for ahead in std::mem::take(&mut round.ahead) {
                // Nothing references these rows yet, so it is safe to retry after an unknown outcome.
                database.commit(ahead).await.map_err(|error| match error.outcome() {
                    Outcome::NotApplied => refused(error),
                    Outcome::Unknown => RoundFailure::Conflict,
                })?;
            }
            let version = self.commit_round(queue_id, database, std::mem::take(&mut round.batch)).await?;
            version.inspect(|version| writers.note_commit(*version)).is_some()
        } else {
            (!needs_validation || validate(database, &round, RowSources { local, followers, is_all_local }).await?)
                && validate_absences(database, &round.batch).await?
        };
        if holds { Ok(round) } else { Err(RoundFailure::Conflict) }
    }

    /// Commits a round's batch if its conditions hold, and returns its version. The sweep learns of the large values in it,
    /// because they may expire or be overwritten before it sees their heads, and the deadlines of its heads are scheduled.
    async fn commit_round(
        &self,
        queue_id: ShardQueueId,
        database: &Database,
        batch: Batch,
    ) -> Result<Option<u64>, RoundFailure> {
        let values = written_values(&batch);
        let heads =
            batch.edits.iter().filter_map(|edit| HeadDeadlines::of(&edit.key, edit.value.as_ref()?, edit.expires));
        let heads: Vec<_> = heads.collect();
        let Some(Timestamp(version)) = database.commit(batch).await.map_err(refused)? else { return Ok(None) };
        if !(values.is_empty() && heads.is_empty()) {
            heads.into_iter().for_each(|head| self.server.redis_deadlines().add(queue_id.database, head, version));
            let mut written = self.written_values.lock();
            let linked = written.entry(queue_id.database).or_default();
            for id in values {
                linked.insert(id, version);
            }
        }
        Ok(Some(version))
    }
}

/// Sets the parameters of an attempt's evaluation and of its requests.
fn apply_plan(plan: &AttemptPlan, context: &mut Context, database: &mut Database) {
    if let WriteMode::OnlyRemovals(reply) | WriteMode::Refused(reply) = &plan.writes {
        context.refusal = Some(reply.clone());
    }
    context.allows_removal = matches!(plan.writes, WriteMode::OnlyRemovals(_));
    context.is_last_try = plan.is_last_try;
    context.isolates_flush = plan.conflicts > 0 && !context.lacks_fences;
    // The other half of the time is for the jobs that wait behind the flush.
    context.refuses_flush = context.isolates_flush
        && plan.conflicts > 1
        && plan.is_last_try
        && database.until < Instant::now() + COMMAND_TIMEOUT / 2;
    database.uses_disk_reserve = context.allows_removal;
    database.conflicts = plan.conflicts;
}

/// Removes the keyspace events (`hexpired`) from the responses to batches that only read. The caller of such a batch
/// may use the responses of a hedged request instead, which finds the fields already purged and has no event. A named
/// batch keeps its events, because a retry returns its stored responses.
fn take_events_of_reads(job_batches: &[Arc<JobBatch>], answers: &mut [Vec<Option<JobResponse>>]) -> Vec<Publication> {
    let mut events = Vec::new();
    for (job_batch, answers) in job_batches.iter().zip(answers) {
        if job_batch.name.is_none()
            && answers.iter().flatten().any(|answer| !answer.publications.is_empty())
            && job_batch.jobs.iter().all(round::only_reads)
        {
            answers.iter_mut().flatten().for_each(|answer| events.append(&mut answer.publications));
        }
    }
    events
}

/// Returns the error for an expired job batch. Another attempt may have been applied and forgotten.
fn expired() -> ServiceError {
    deadline("propose", Outcome::Unknown)
}

fn refused(error: ServiceError) -> RoundFailure {
    if matches!(error, ServiceError::ReadOnly { .. } | ServiceError::KeyspaceClosed { .. }) {
        RoundFailure::Closed(error)
    } else {
        RoundFailure::Failed(error)
    }
}

/// Returns the error for a round that was repeated until its deadline. The round has changed nothing.
fn retries_exhausted(shard: QueueShard, conflicts: u32) -> ServiceError {
    let why = if conflicts == 0 {
        "a shard that holds some of these keys did not respond in time: it may be overloaded or have no leader"
    } else {
        "other writes keep changing these keys, or one of their shards is not responding"
    };
    shard.id().map_or_else(|| not_ready(why, NO_LEADER_RETRY), locked)
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::ShardId;
    use kv_values::memory::{Memory, job};

    use super::*;

    #[test]
    fn a_round_takes_only_the_events_of_unnamed_batches_that_only_read() {
        // Returns the number of events that are taken, and the number that stay in the response.
        let events = |lines: &[&str], name: Option<&'static str>| {
            let memory = Memory::default();
            memory.run("HSET h a 1 b 2");
            memory.run("HPEXPIREAT h 2000 FIELDS 1 a");
            let context = Context { now: 2000, notifications: "Eh".to_owned(), ..Context::default() };
            let mut answers = [vec![None, Some(memory.execute(job(&["HLEN h"]), &context))]];
            let jobs = lines.iter().map(|line| job(&[line])).collect();
            let job_batch = Arc::new(JobBatch { jobs, name: name.map(Into::into), ..JobBatch::default() });
            let taken = take_events_of_reads(&[job_batch], &mut answers);
            (taken.len(), answers[0][1].as_ref().unwrap().publications.len())
        };
        assert_eq!(events(&["GET a", "HLEN h"], None), (1, 0));
        assert_eq!(events(&["GET a", "HLEN h"], Some("name")), (0, 1));
        assert_eq!(events(&["SET a 1", "HLEN h"], None), (0, 1));
    }

    #[test]
    fn a_round_that_times_out_blames_other_writes_only_after_a_conflict() {
        let blames =
            |conflicts| retries_exhausted(QueueShard::Unqueued, conflicts).to_string().contains("other writes");
        assert_eq!([0, 1].map(blames), [false, true]);
    }

    #[test]
    fn a_round_that_times_out_names_a_shard_only_if_its_queue_has_one() {
        assert_eq!(retries_exhausted(QueueShard::Shard(ShardId(7)), 1), locked(ShardId(7)));
        for shard in [QueueShard::Unqueued, QueueShard::NewDatabase, QueueShard::CrossShard] {
            let error = retries_exhausted(shard, 1);
            assert!(!error.to_string().contains(|character: char| character.is_ascii_digit()), "{error}");
            assert!(error.outcome() == Outcome::NotApplied && error.retry().helps(), "{error}");
        }
    }
}
