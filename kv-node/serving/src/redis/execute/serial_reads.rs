//! Evaluates read-only Redis jobs one at a time, when their round keeps conflicting with writes.
//!
//! A round is valid only if none of its keys changes while it runs. Key reservations delay writers only briefly, so a
//! slow round beside a steady writer never is. But separate jobs need only their order, not one common state. A job
//! that reads one key is linearizable at the request for its head row, and needs no validation: pages that do not
//! belong to that head are detected.
//!
//! Invariants: a job's head is requested after the previous job has ended. The responses are a prefix of the jobs, so a
//! job that needs a round, such as one with several keys, is first in the next job batch.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use kv_proto::pb::redis::v1::Job;
use kv_proto::timestamp::Timestamp;
use kv_redis::node::ShardQueueId;
use kv_values::errors::{CommandError, Result};
use kv_values::round::{Context, CurrentRows, JobBatch, JobResponse, evaluate_reads, first_key, read_keys};
use kv_values::rows::{Among, Position, Row, Rows, head_key, user_key};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Executor;
use super::rows::{LocalReplica, RowReader};
use super::threads::guard;

/// No further job starts after this time, or after replies of this size. The remaining jobs are sent again.
const SERIAL_TIME_MAX_MS: u64 = 1000;
const SERIAL_REPLY_BYTES_MAX: usize = 1 << 20;

/// The rows of one job: a head that has already been read, and its pages. No other head can be read.
struct OneKeyRows {
    rows: Rc<dyn Rows>,
    /// The key of the head and its row, unless the job has no key.
    head: Option<(Bytes, Option<Row>)>,
    /// The Unix time of the job, in milliseconds. It is not before the head was written.
    now: u64,
}

impl Rows for OneKeyRows {
    fn get(&self, key: &Bytes) -> Result<Option<Row>> {
        match &self.head {
            Some((head, row)) if head == key => Ok(row.clone()),
            Some(_) | None if user_key(key).is_some() => Err(CommandError::Unreadable),
            Some(_) | None => self.rows.get(key),
        }
    }

    fn reserve_memory(&self, bytes: usize) -> Option<usize> {
        self.rows.reserve_memory(bytes)
    }

    fn absence_versions(&self, keys: &[Bytes]) -> Result<Vec<u64>> {
        self.rows.absence_versions(keys)
    }

    fn keys(&self, _: &Among, _: Option<&Position>, _: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
        Err(CommandError::Unreadable)
    }
}

impl CurrentRows for OneKeyRows {
    /// The head is fixed, so no change ever becomes readable.
    fn generation(&self) -> u64 {
        0
    }

    fn advance_time(&self) -> u64 {
        self.now
    }
}

/// Returns the jobs for the round that follows when the first job cannot be read serially: that job, and the jobs with
/// several keys directly after it. Later jobs are left out, because their keys could make the round conflict.
pub(super) fn leading_round(job_batch: &JobBatch) -> JobBatch {
    let following = job_batch.jobs.iter().skip(1).take_while(|job| read_keys(job).nth(1).is_some());
    JobBatch { jobs: job_batch.jobs.first().into_iter().chain(following).cloned().collect(), ..JobBatch::default() }
}

/// Evaluates jobs in order, up to the first that needs a round. `rows` must read linearizably. `clock` returns the Unix
/// time in milliseconds, or `None` to stop. The time of the jobs starts at `context.now`, and never decreases.
fn evaluate_serially(
    jobs: &[Job],
    rows: &Rc<dyn Rows>,
    context: &Context,
    clock: &dyn Fn() -> Option<u64>,
) -> Vec<Option<JobResponse>> {
    let mut job_time = context.now;
    let mut evaluate = |job: &Job, now: u64| {
        let head = first_key(job).map(head_key).map(|key| rows.get(&key).map(|row| (key, row))).transpose().ok()?;
        let written = head.as_ref().and_then(|(_, row)| row.as_ref()).map_or(0, |row| Timestamp(row.version).millis());
        job_time = job_time.max(now).max(written);
        let rows = Rc::new(OneKeyRows { rows: Rc::clone(rows), head, now: job_time });
        evaluate_reads(std::slice::from_ref(job), rows, context.clone(), &guard).pop().flatten()
    };
    let mut answers = Vec::new();
    let mut reply_bytes = 0;
    let mut began = None;
    for job in jobs {
        let Some(now) = clock() else { break };
        if now >= *began.get_or_insert(now) + SERIAL_TIME_MAX_MS || reply_bytes >= SERIAL_REPLY_BYTES_MAX {
            break;
        }
        let Some(answer) = evaluate(job, now) else { break };
        reply_bytes += answer.reply.bytes();
        answers.push(Some(answer));
    }
    answers
}

impl Executor {
    /// Returns the responses to a prefix of the jobs, or `None` if the first job needs a round.
    pub(super) async fn read_serially(
        &self,
        queue_id: ShardQueueId,
        job_batch: &Arc<JobBatch>,
        until: Instant,
    ) -> Option<Vec<Option<JobResponse>>> {
        let database = self.databases.open(queue_id.database, std::slice::from_ref(job_batch), until).await.ok()?;
        let local = match self.local(queue_id).ok()? {
            Some(replica) => Some(LocalReplica::open(replica).await?),
            None => None,
        };
        let context = Context { now: self.round_time(local.as_ref()).ok()?, ..self.context(queue_id, &database) };
        let large_round = Arc::clone(&database.large_round);
        // Without a replica, the reader makes a linearizable request for each row.
        let reader = RowReader::new(database, None);
        let (job_batch, shared) = (Arc::clone(job_batch), Arc::clone(self.shared()));
        // Dropping this future does not stop its thread, which rounds that write may be waiting for.
        let dropped = CancellationToken::new();
        let _on_drop = dropped.clone().drop_guard();
        let evaluation = move || {
            let rows: Rc<dyn Rows> = Rc::new(reader);
            let clock = || shared.clock.stamp().filter(|_| !dropped.is_cancelled()).map(Timestamp::millis);
            evaluate_serially(&job_batch.jobs, &rows, &context, &clock)
        };
        let answers = self.queue_threads.run(false, evaluation).await.ok()?;
        if answers.is_empty() || large_round.take_refusal() {
            return None;
        }
        self.count_round(answers.iter());
        Some(answers)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use kv_resp::Reply;
    use kv_values::memory::{Memory, job};
    use kv_values::round;

    use super::*;

    /// Rows beside a writer that sets the keys `a`, `b` and `c` to the next number before every read.
    #[derive(Default)]
    struct Contended {
        memory: Memory,
        writes: Cell<u64>,
    }

    impl Rows for Contended {
        fn get(&self, key: &Bytes) -> Result<Option<Row>> {
            self.writes.update(|writes| writes + 1);
            let value = self.writes.get();
            self.memory.run(&format!("MSET a {value} b {value} c {value}"));
            self.memory.get(key)
        }

        fn keys(&self, _: &Among, _: Option<&Position>, _: usize) -> Result<(Vec<Bytes>, Option<Position>)> {
            Err(CommandError::Unreadable)
        }
    }

    /// Evaluates one job per line, with a clock that starts at Unix time 1 s and advances by `step_ms` per job.
    fn replies(rows: impl Rows + 'static, lines: &[&str], step_ms: u64) -> Vec<Reply> {
        let jobs: Vec<_> = lines.iter().map(|line| job(&[line])).collect();
        let rows: Rc<dyn Rows> = Rc::new(rows);
        let now = Cell::new(1000);
        let clock = || Some(now.replace(now.get() + step_ms));
        let answers = evaluate_serially(&jobs, &rows, &Context::default(), &clock);
        answers.into_iter().map(|answer| answer.unwrap().reply).collect()
    }

    #[test]
    fn reads_whose_round_always_conflicts_complete_in_order() {
        let lines = ["GET a", "GET b", "GET c", "GET a"];
        let contended = Rc::new(Contended::default());
        let job_batch = JobBatch { jobs: lines.map(|line| job(&[line])).into(), ..JobBatch::default() };
        let rows: Rc<dyn Rows> = Rc::<Contended>::clone(&contended);
        let round = round::evaluate(&[job_batch], &rows, &Context::default()).unwrap();
        assert!(!contended.memory.commit(&round.batch), "the round's conditions must not hold");
        assert_eq!(replies(Contended::default(), &lines, 0), ["1", "2", "3", "4"].map(Reply::from));
    }

    #[test]
    fn the_first_job_completes_however_slow_reads_are() {
        assert_eq!(replies(Contended::default(), &["GET a", "GET b"], 60_000), [Reply::from("1")]);
    }

    #[test]
    fn a_job_with_several_keys_and_all_later_jobs_are_left_to_a_round() {
        assert_eq!(replies(Contended::default(), &["GET a", "MGET a b", "GET c"], 0), [Reply::from("1")]);
    }

    #[test]
    fn the_round_for_a_job_with_several_keys_ends_before_the_next_job_with_one_key() {
        let jobs = ["MGET a b", "MGET c d", "GET hot", "MGET e f"].map(|line| job(&[line]));
        let job_batch = JobBatch { jobs: jobs.to_vec(), ..JobBatch::default() };
        assert_eq!(leading_round(&job_batch).jobs, jobs[..2]);
    }

    #[test]
    fn jobs_use_the_time_of_a_shard_that_is_ahead_of_the_clock() {
        let memory = Memory::default();
        memory.run("SET a 1 PXAT 100000");
        let rows: Rc<dyn Rows> = Rc::new(memory);
        let context = Context { now: 61_000, ..Context::default() };
        let mut answers = evaluate_serially(&[job(&["PTTL a"])], &rows, &context, &|| Some(1000));
        assert_eq!(answers.pop().flatten().unwrap().reply, Reply::Integer(39_000));
    }

    #[test]
    fn a_job_that_finds_its_key_expired_is_left_to_a_round() {
        let memory = Memory::default();
        memory.run("SET a 1 PXAT 1100");
        assert_eq!(replies(memory, &["GET a", "GET missing", "GET a"], 60), [Reply::from("1"), Reply::Null]);
    }
}
