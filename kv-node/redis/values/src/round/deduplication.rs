//! Exactly-once execution of Redis jobs. The responses of a job batch are stored atomically with its writes, so that
//! any leader can return them when the batch is retried.
//!
//! Responses are stored only for jobs that wrote, and for earlier jobs of the same connection. Other jobs had no effect
//! and are evaluated again. A retry also stores the responses of jobs that could have written, because an earlier
//! attempt may still arrive.
//!
//! Stored responses expire, so their absence proves nothing to a late attempt. A job batch therefore expires first.

use std::collections::HashSet;

use bytes::Bytes;
use kv_proto::limits::{TIMEOUT_MS_MAX, VALUE_BYTES_MAX};
use kv_proto::pb::redis::v1::EvaluateResponse;
use kv_proto::slot::Slot;
use prost::Message as _;

use super::{Context, JobBatch, JobResponse, Lookups, may_write};
use crate::errors::{CommandError, Result};
use crate::limits::ROW_BYTES_MAX;
use crate::rows::{Batch, Edit, Fence, Rows, Sort};

/// How long a named job batch may commit: the longest timeout, with the time that a failover and a large job may add.
pub const JOB_BATCH_LIFETIME_MS: u64 = 3 * TIMEOUT_MS_MAX as u64;

/// How long responses are stored.
pub const REPLY_RETENTION_MS: u64 = 5 * TIMEOUT_MS_MAX as u64;

const _: () = assert!(JOB_BATCH_LIFETIME_MS < REPLY_RETENTION_MS);

/// Returns the idempotency key of a job batch. `id` must be unique, and `slot` is the slot of one of the batch's keys.
#[must_use]
pub fn job_batch_name(slot: Slot, id: &[&[u8]]) -> Bytes {
    Sort::Answers.key(slot, id)
}

/// Returns whether `name` is a valid idempotency key, which cannot collide with other kinds of rows.
#[must_use]
pub fn is_job_batch_name(name: &[u8]) -> bool {
    name.starts_with(&Sort::Answers.prefix()) && name.len() < kv_proto::limits::KEY_BYTES_MAX
}

/// Returns the row key of one part of the stored responses. A full row is always followed by another.
fn part(name: &Bytes, number: u16) -> Bytes {
    match number.to_be_bytes() {
        [0, low] => [name.as_ref(), &[low]].concat().into(),
        both => [name.as_ref(), &both].concat().into(),
    }
}

/// Returns the row that holds the token of a [`publication_claim`].
#[must_use]
pub fn publication_claim_key(name: &Bytes) -> Bytes {
    // No part of the responses has this number.
    part(name, u16::MAX)
}

/// Returns a batch that commits only once for a name, until `expires`. Attempts that reach different nodes all get the
/// same messages, and the one that commits this batch publishes them. `token` identifies that attempt.
#[must_use]
pub fn publication_claim(name: &Bytes, token: Bytes, expires: u64) -> Batch {
    let key = publication_claim_key(name);
    let edits = vec![Edit { key: key.clone(), value: Some(token), expires: Some(expires) }];
    Batch { conditions: vec![(key, None)], fences: Vec::new(), edits }
}

pub(super) fn read(name: &Bytes, rows: &dyn Rows) -> Result<Option<Vec<Option<JobResponse>>>> {
    let mut stored = Vec::new();
    for number in 0..u16::MAX {
        match rows.get(&part(name, number))? {
            None if number == 0 => return Ok(None),
            None => return Err(CommandError::Torn),
            Some(row) => {
                stored.extend_from_slice(&row.value);
                if ![VALUE_BYTES_MAX, ROW_BYTES_MAX].contains(&row.value.len()) {
                    break;
                }
            }
        }
    }
    let answers = EvaluateResponse::decode(Bytes::from(stored)).map_err(|_| CommandError::Torn)?.answers;
    Ok(Some(answers.into_iter().map(JobResponse::from_pb).collect()))
}

/// Adds the responses to the write batch. They cover a prefix of the jobs, each with whether the job wrote.
pub(super) fn store(job_batch: &JobBatch, answers: &[(JobResponse, bool)], context: &Context, batch: &mut Batch) {
    let Some(name) = &job_batch.name else { return };
    if !job_batch.is_repeat && !answers.iter().any(|(_, wrote)| *wrote) {
        return;
    }
    // The log compares the expiry with commit timestamps, which a clock error can leave far ahead.
    let expires = job_batch.expires.map(|expires| expires.saturating_add(context.clock_excess_ms));
    let mut kept = vec![Default::default(); job_batch.jobs.len()];
    let mut writers = HashSet::new();
    for ((job, (answer, wrote)), entry) in job_batch.jobs.iter().zip(answers).zip(&mut kept).rev() {
        if *wrote || (job_batch.is_repeat && may_write(job)) || writers.contains(&job.connection) {
            writers.insert(job.connection);
            *entry = JobResponse::to_pb(Some(JobResponse { lookups: Lookups::default(), ..answer.clone() }));
        }
    }
    // Older builds know only the longer size, which an encrypted keyspace refuses.
    let row_bytes = if context.uses_old_formats { VALUE_BYTES_MAX } else { ROW_BYTES_MAX };
    let mut rest = Bytes::from(EvaluateResponse { answers: kept }.encode_to_vec());
    match expires.filter(|_| !context.lacks_fences) {
        Some(expires) => batch.fences.push(Fence::AbsentUntil { key: part(name, 0), expires }),
        None => batch.conditions.push((part(name, 0), None)),
    }
    let retention_ms = context.reply_retention_ms.unwrap_or(REPLY_RETENTION_MS);
    // A client may retry `Execute`, which is always a repeat, for the whole retention. Each retry has a new expiry.
    let retry_window_ms = if job_batch.is_repeat { retention_ms } else { 0 };
    // The sender's clock may be ahead.
    let after_last_commit = expires.map_or(0, |expires| expires.saturating_add(retry_window_ms + 1));
    let retained_until = after_last_commit.max(context.now + retention_ms);
    for number in 0..u16::MAX {
        let value = rest.split_to(rest.len().min(row_bytes));
        let is_last = value.len() < row_bytes;
        batch.edits.push(Edit { key: part(name, number), value: Some(value), expires: Some(retained_until) });
        if is_last {
            return;
        }
    }
}
