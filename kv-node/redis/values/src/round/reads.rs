//! Evaluates read-only jobs while writes continue, without the conditions of an execution round.
//!
//! The caller guarantees that each row is current when it is read. A job that reads one key is then linearizable as it
//! is, because pages that do not belong to its head are detected. Any other job is valid if nothing was applied while
//! its rows were read.
//!
//! Invariants: once a job is deferred, so are all later jobs of its connection. They also are after a job that
//! was ahead of the other rows, because they could return an older state than it did.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Instant;

use bytes::Bytes;
use kv_proto::pb::redis::v1::{Command, Job};
use kv_proto::redis_rows::TYPED;
use kv_resp::Reply;

use super::{Context, Guard, JobResponse, PANICKED, ROUND_BYTES_MAX, ROUND_TIME_MAX, run};
use crate::db::{Db, Lookups, allows, checked_head_key};
use crate::errors::{CommandError, Result};
use crate::rows::Rows;

/// How often a job is evaluated before it is deferred. The first attempt may use the keys of earlier jobs.
const ATTEMPTS_MAX: usize = 2;

/// Reading the clock costs a considerable part of a GET, so only one in this many checks the time limit.
const GETS_PER_CLOCK_READING: usize = 8;

/// Rows that are current at the time at which each is read.
pub trait CurrentRows: Rows {
    /// Returns a number that stays the same while all rows that are read belong to one state.
    fn generation(&self) -> u64;

    /// Returns a Unix time in milliseconds that is not before any readable change. Until the next call, reading a row
    /// that was written after that time fails with [`CommandError::Torn`].
    fn advance_time(&self) -> u64;

    /// Returns whether a row that was read since the last call may be newer than rows that are read later.
    fn take_is_ahead(&self) -> bool {
        false
    }
}

/// Evaluates a prefix of the jobs, which must only read. `None` defers a job to an execution round: it needs a row
/// that cannot be read here, must record an expiry, or keeps meeting concurrent writes.
pub fn evaluate_reads(
    jobs: &[Job],
    rows: Rc<dyn CurrentRows>,
    context: Context,
    guard: Guard<'_>,
) -> Vec<Option<JobResponse>> {
    let began = Instant::now();
    let mut reader = Reader { db: Db::new(Rc::<dyn CurrentRows>::clone(&rows), context), rows, generation: 0 };
    let mut answers = Vec::with_capacity(jobs.len());
    let mut deferred = BTreeSet::new();
    let mut reply_bytes = 0;
    for job in jobs {
        let key = key_of_get(job);
        let answer = if deferred.contains(&job.connection) { None } else { reader.evaluate(job, key, guard) };
        match &answer {
            Some(answer) => reply_bytes += answer.reply.bytes(),
            None => _ = deferred.insert(job.connection),
        }
        if reader.rows.take_is_ahead() {
            deferred.insert(job.connection);
            // Another connection would otherwise use what this job has read, without being ahead.
            reader.db.reset();
        }
        answers.push(answer);
        let reads_clock = key.is_none() || answers.len().is_multiple_of(GETS_PER_CLOCK_READING);
        if reply_bytes >= ROUND_BYTES_MAX || (reads_clock && began.elapsed() > ROUND_TIME_MAX) {
            break;
        }
    }
    answers
}

/// Returns the key of a job that is a single permitted GET.
fn key_of_get(job: &Job) -> Option<&Bytes> {
    let [Command { words }] = job.commands.as_slice() else { return None };
    let [name, key] = words.as_slice() else { return None };
    let is_get = name.eq_ignore_ascii_case(b"get") && !job.is_transaction && job.watched.is_empty();
    (is_get && job.rights.as_ref().is_none_or(|rights| allows(&rights.read, key))).then_some(key)
}

/// Answers GET from the key's row, without the bookkeeping that a [`Db`] does for a commit. Fails unless the key is
/// missing or holds a plain, unexpired string.
fn get_plain_string(rows: &dyn CurrentRows, key: &Bytes) -> Result<JobResponse> {
    let Some(row) = rows.get(&checked_head_key(key)?)? else {
        return Ok(JobResponse { lookups: Lookups { hits: 0, misses: 1 }, ..Reply::Null.into() });
    };
    if row.value.starts_with(TYPED) || row.expires.is_some_and(|at| at <= rows.advance_time()) {
        return Err(CommandError::Defer);
    }
    Ok(JobResponse { lookups: Lookups { hits: 1, misses: 0 }, ..Reply::Bulk(row.value).into() })
}

struct Reader {
    /// Keeps decoded collections for later jobs.
    db: Db,
    rows: Rc<dyn CurrentRows>,
    /// The generation before the first key in `db` was read.
    generation: u64,
}

impl Reader {
    fn evaluate(&mut self, job: &Job, key_of_get: Option<&Bytes>, guard: Guard<'_>) -> Option<JobResponse> {
        if let Some(key) = key_of_get {
            match guard(job, &mut || (get_plain_string(&*self.rows, key), false)) {
                Some((Ok(answer), _)) => return Some(answer),
                Some((Err(_), _)) => {}
                None => return Some(Reply::error(PANICKED).into()),
            }
        }
        for _ in 0..ATTEMPTS_MAX {
            let was_empty = self.db.weight().0 == 0;
            if was_empty {
                self.generation = self.rows.generation();
                // A write may depend on an expiry, so a job that sees the write must see the expiry too.
                self.db.set_now(self.rows.advance_time());
            }
            let Some((result, wrote)) = guard(job, &mut || run(&mut self.db, job)) else {
                self.db.reset();
                return Some(Reply::error(PANICKED).into());
            };
            let (keys, bytes) = self.db.weight();
            let needs_log = wrote || self.db.needs_log();
            let is_valid = !needs_log && ((was_empty && keys <= 1) || self.rows.generation() == self.generation);
            if !(is_valid && result.is_ok() && self.db.first_key_has_pages() && bytes < ROUND_BYTES_MAX) {
                self.db.reset();
            }
            match result {
                Ok(answer) if is_valid => return Some(answer),
                // With the keys of earlier jobs in memory, the job may have hit a limit that it is within by itself.
                Err(CommandError::Abort(text)) if is_valid && was_empty => return Some(Reply::error(text).into()),
                Err(CommandError::Unreadable) => return None,
                Ok(_) | Err(_) if needs_log => return None,
                Ok(_) | Err(_) => {}
            }
        }
        None
    }
}
