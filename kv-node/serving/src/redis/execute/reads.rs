//! Serves read-only Redis jobs on a shard's leader, without queueing behind its execution rounds.
//!
//! The leader confirms its leadership once for a job batch (ReadIndex), and then reads its replica. Jobs that need
//! another shard, an expiry, or a key that stays locked run as an ordinary round. That round first runs beside the shard's queue,
//! and joins the queue only after a conflict. If it keeps conflicting, its jobs are read one at a time
//! (`serial_reads`).
//!
//! Invariants: a read sees every write that was acknowledged, or seen by another read, before it began.
//!
//! Not here: when a job's reads are consistent with each other (kv-values, `round::reads`); the first attempt of the
//! cross-shard queue (`cross_shard_reads`).

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kv_node_state::errors::deadline;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::pb::redis::v1::Job;
use kv_proto::timestamp::Timestamp;
use kv_raft::replica::ReadMode;
use kv_redis::node::{QueueShard, ShardQueueId};
use kv_values::errors::{CommandError, Result};
use kv_values::round::{CurrentRows, JobBatch, JobResponse, evaluate_reads, is_fast, read_keys};
use kv_values::rows::{Among, Position, Row, Rows, head_key};
use tokio::time::{Instant, sleep, timeout_at};

use super::locks::LockWait;
use super::rows::{LocalReplica, RowReader};
use super::serial_reads::leading_round;
use super::threads::guard;
use super::{Executor, JobResponses};

/// The number of keys per job that decide whether reading locally is worth a try.
const PROBED_KEYS_MAX: usize = 16;

/// How often a job is read without a round. Each attempt takes about as long as a commit, and two commits release a lock.
const DIRECT_ATTEMPTS_MAX: usize = 4;

/// A connection has advanced if 1/N of its jobs in a batch were answered. That bounds the batches of a deep pipeline.
const ADVANCE_DIVISOR: usize = 16;

/// Longer than an ordinary round keeps its queue waiting.
const HEDGE_DELAY: Duration = Duration::from_millis(100);

/// The unlocked rows of a replica whose leadership was just confirmed.
struct LeaderRows {
    reader: RowReader,
    local: LocalReplica,
    /// The Unix time of the running job, in milliseconds.
    now: Cell<u64>,
}

impl Rows for LeaderRows {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        let (view, encoded) = self.reader.local_view(key).ok_or(CommandError::Unreadable)?;
        // The transaction may have been acknowledged already.
        if self.local.replica.is_write_locked(&encoded) {
            return Err(CommandError::Unreadable);
        }
        let row = self.reader.read(view, key, &encoded)?;
        let is_newer = row.as_ref().is_some_and(|row| Timestamp(row.version).millis() > self.now.get());
        if is_newer { Err(CommandError::Torn) } else { Ok(row) }
    }

    fn expect_pages(&self, keys: Vec<Bytes>) {
        self.reader.expect_pages(keys);
    }

    fn reserve_memory(&self, bytes: usize) -> Option<usize> {
        self.reader.reserve_memory(bytes)
    }

    fn absence_versions(&self, keys: &[Bytes]) -> Result<Vec<u64>> {
        keys.iter().map(|key| self.reader.local_absence_version(key)?.ok_or(CommandError::Torn)).collect()
    }

    fn keys(&self, _: &Among, _: Option<&Position>, _: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        Err(CommandError::Unreadable)
    }
}

impl CurrentRows for LeaderRows {
    fn generation(&self) -> u64 {
        self.local.view.latest_commit().0
    }

    fn advance_time(&self) -> u64 {
        self.now.update(|now| now.max(self.local.view.latest_commit().millis()));
        self.now.get()
    }
}

/// Returns the indexes of the unanswered jobs to read again at once. With `skips_advanced`, a connection that got a fair
/// share of its answers sends its other jobs with the next batch instead, because they may only have followed a job that met a write.
fn jobs_to_repeat(jobs: &[Job], answers: &[Option<JobResponse>], skips_advanced: bool) -> Vec<usize> {
    if answers.iter().all(Option::is_some) {
        return Vec::new();
    }
    let mut counts = BTreeMap::<_, (usize, usize)>::new();
    for (job, answer) in jobs.iter().zip(answers) {
        let (answered, all) = counts.entry(job.connection).or_default();
        (*answered, *all) = (*answered + usize::from(answer.is_some()), *all + 1);
    }
    let has_advanced =
        |job: &Job| counts.get(&job.connection).is_some_and(|(answered, all)| answered * ADVANCE_DIVISOR >= *all);
    let is_repeated = |job, answer: &Option<_>| answer.is_none() && !(skips_advanced && has_advanced(job));
    let indexed = jobs.iter().zip(answers).enumerate();
    indexed.filter(|(_, (job, answer))| is_repeated(job, answer)).map(|(index, _)| index).collect()
}

impl Executor {
    /// Evaluates a job batch that only reads.
    pub(super) async fn read(
        self: &Arc<Self>,
        queue_id: ShardQueueId,
        job_batch: Arc<JobBatch>,
        until: Instant,
    ) -> JobResponses {
        let is_cross_shard = queue_id.shard == QueueShard::CrossShard;
        // Waiting first saves the ReadIndex of an attempt that would meet the locks.
        let is_stuck = self.await_locks(queue_id, slice::from_ref(&job_batch)).await == LockWait::TimedOut;
        let mut answers = self.read_directly(queue_id, &job_batch, until).await?;
        for attempt in 1.. {
            let deferred = jobs_to_repeat(&job_batch.jobs, &answers, is_cross_shard);
            if deferred.is_empty() {
                break;
            }
            // Reads may be repeated, so the batch needs no name.
            let jobs = deferred.iter().filter_map(|index| job_batch.jobs.get(*index)).cloned().collect();
            let rest = Arc::new(JobBatch { jobs, ..JobBatch::default() });
            // A follower learns only from a ReadIndex that a lock was released, so it does not wait.
            let is_direct = attempt < DIRECT_ATTEMPTS_MAX
                && (is_cross_shard
                    || (attempt == 1
                        && !is_stuck
                        && self.await_locks(queue_id, slice::from_ref(&rest)).boxed().await != LockWait::Unneeded));
            let later = if is_direct {
                self.read_directly(queue_id, &rest, until).await?
            } else {
                self.read_in_round(queue_id, rest, until).boxed().await?
            };
            for (index, later) in deferred.into_iter().zip(later) {
                if let Some(answer) = answers.get_mut(index) {
                    *answer = later;
                }
            }
            if !is_direct {
                break;
            }
        }
        answers.resize(job_batch.jobs.len(), None);
        Ok(answers)
    }

    fn read_directly<'a>(
        &'a self,
        queue_id: ShardQueueId,
        job_batch: &'a Arc<JobBatch>,
        until: Instant,
    ) -> BoxFuture<'a, JobResponses> {
        if queue_id.shard == QueueShard::CrossShard {
            self.read_replicas(queue_id, job_batch, until).boxed()
        } else {
            self.read_locally(queue_id, job_batch, until).boxed()
        }
    }

    /// Evaluates reads in an execution round, and repeats them until a round is valid.
    ///
    /// The first attempt runs beside the queue. After a conflict, the reads join the queue for writes, where those
    /// cannot disturb them. If that takes much longer than the first attempt, as it does behind a slow script, they are
    /// also repeated beside the queue (a hedged request): one job at a time if possible, because that cannot conflict.
    async fn read_in_round(
        self: &Arc<Self>,
        queue_id: ShardQueueId,
        job_batch: Arc<JobBatch>,
        until: Instant,
    ) -> JobResponses {
        let began = Instant::now();
        if let Some(answers) = self.evaluate_once(queue_id, Arc::clone(&job_batch), until).await {
            return Ok(answers);
        }
        let attempt_time = began.elapsed();
        let hedged = async {
            sleep(HEDGE_DELAY + 2 * attempt_time).await;
            match self.read_serially(queue_id, &job_batch, until).await {
                Some(answers) => Ok(answers),
                None => self.evaluate_in_task(queue_id, Arc::new(leading_round(&job_batch)), until).await,
            }
        };
        let for_writes = ShardQueueId { only_reads: false, ..queue_id };
        let answered = tokio::select! {
            answers = self.evaluate_in_turn(for_writes, Arc::clone(&job_batch), until) => answers,
            Ok(answers) = hedged => Ok(answers),
        };
        match answered {
            // If the first attempt was very slow, the queued round times out before the hedged request has ended.
            Err(error @ (ServiceError::Locked { .. } | ServiceError::NotReady { .. })) => {
                self.read_serially(queue_id, &job_batch, until).await.ok_or(error)
            }
            answered => answered,
        }
    }

    /// Returns the responses to a prefix of the jobs, with `None` for each job that needs an execution round.
    async fn read_locally(&self, queue_id: ShardQueueId, job_batch: &Arc<JobBatch>, until: Instant) -> JobResponses {
        let defer_all = || Ok(vec![None; job_batch.jobs.len()]);
        let database = self.databases.open(queue_id.database, slice::from_ref(job_batch), until).await?;
        let Some(replica) = self.local(queue_id)? else { return defer_all() };
        let current_view = || replica.read(ReadMode::Stale { max_staleness: None });
        let Ok(view) = current_view().await else { return defer_all() };
        let is_local = |key: &Bytes| view.range().contains(&database.space.encode(&head_key(key)));
        if !job_batch.jobs.iter().any(|job| read_keys(job).take(PROBED_KEYS_MAX).all(is_local)) {
            return defer_all();
        }
        let confirmed = timeout_at(until, replica.read(ReadMode::Linearizable)).await;
        let Ok(view) = confirmed.map_err(|_| deadline("read", Outcome::NotApplied))? else { return defer_all() };
        let local = LocalReplica { replica: Arc::clone(&replica), view: view.clone() };
        let context = self.context(queue_id, &database);
        let now = Cell::new(self.round_time(Some(&local))?);
        let large_round = Arc::clone(&database.large_round);
        let rows = LeaderRows { reader: RowReader::new(database, Some(local.clone())), local, now };
        rows.reader.expect_jobs(slice::from_ref(job_batch), Vec::new());
        let is_fast = job_batch.jobs.iter().all(is_fast);
        if !is_fast {
            rows.reader.expect_blocking_thread();
        }
        let jobs = Arc::clone(job_batch);
        let evaluation = move || evaluate_reads(&jobs.jobs, Rc::new(rows), context, &guard);
        let evaluated = self.read_threads.run(is_fast, evaluation).await;
        // After a split, a merge or a snapshot, later writes to these keys may have gone elsewhere.
        let is_same = replica.is_leader() && current_view().await.is_ok_and(|now| now.range() == view.range());
        let (Ok(answers), true) = (evaluated, is_same && !large_round.take_refusal()) else { return defer_all() };
        if answers.iter().any(Option::is_some) {
            self.count_round(answers.iter());
        }
        Ok(answers)
    }
}

#[cfg(test)]
mod tests {
    use kv_resp::Reply;

    use super::*;

    #[test]
    fn only_a_connection_without_an_answer_needs_a_round_if_others_may_try_again() {
        let jobs = [1, 1, 2, 2, 3].map(|connection| Job { connection, ..Job::default() });
        // The last job was not evaluated at all.
        let answers = [Some(Reply::OK.into()), None, None, None];
        assert_eq!(jobs_to_repeat(&jobs, &answers, true), [2, 3]);
        assert_eq!(jobs_to_repeat(&jobs, &answers, false), [1, 2, 3]);
    }

    #[test]
    fn a_deep_pipeline_that_barely_advances_needs_a_round() {
        let mut answers = vec![None; ADVANCE_DIVISOR + 1];
        answers[0] = Some(Reply::OK.into());
        assert_eq!(jobs_to_repeat(&vec![Job::default(); answers.len()], &answers, true).len(), ADVANCE_DIVISOR);
    }
}
