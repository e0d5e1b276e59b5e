//! The answers of a bundle, stored by the batch that applies it: sent again, to any leader, it is answered from there.
//!
//! Only jobs that wrote are remembered, and those before them on the same connection. The others did nothing, and are evaluated again; but a
//! repeat settles those that might have written, since an earlier attempt may still come.

use std::collections::HashSet;

use bytes::Bytes;
use kv_proto::limits::{TIMEOUT_MS_MAX, VALUE_BYTES_MAX};
use kv_proto::pb::redis::v1::EvaluateResponse;
use kv_proto::slot::Slot;
use prost::Message as _;

use super::{Answer, Bundle, may_write};
use crate::fault::{Fault, Result};
use crate::rows::{Batch, Edit, Rows, Sort};

/// Longer than any attempt lives, with clocks that differ.
const KEPT_MS: u64 = 5 * TIMEOUT_MS_MAX as u64;

/// The name of a bundle that nobody else gives this id, in the slot of a key of it.
#[must_use]
pub fn bundle_name(slot: Slot, id: &[&[u8]]) -> Bytes {
    Sort::Answers.key(slot, id)
}

/// Whether rows under this name are no others than answers.
#[must_use]
pub fn is_bundle_name(name: &[u8]) -> bool {
    name.starts_with(&Sort::Answers.prefix()) && name.len() < kv_proto::limits::KEY_BYTES_MAX
}

/// A row that is full is followed by another.
fn part(name: &Bytes, number: u8) -> Bytes {
    [name.as_ref(), &[number]].concat().into()
}

pub(super) fn read(name: &Bytes, rows: &dyn Rows) -> Result<Option<Vec<Option<Answer>>>> {
    let mut stored = Vec::new();
    for number in 0..u8::MAX {
        match rows.get(&part(name, number))? {
            None if number == 0 => return Ok(None),
            None => return Err(Fault::Torn),
            Some(row) => {
                stored.extend_from_slice(&row.value);
                if row.value.len() < VALUE_BYTES_MAX {
                    break;
                }
            }
        }
    }
    let answers = EvaluateResponse::decode(Bytes::from(stored)).map_err(|_| Fault::Torn)?.answers;
    Ok(Some(answers.into_iter().map(Answer::from_pb).collect()))
}

/// `answers` are those of its first jobs, each with whether it wrote.
pub(super) fn store(bundle: &Bundle, answers: &[(Answer, bool)], now: u64, batch: &mut Batch) {
    let Some(name) = &bundle.name else { return };
    if !bundle.is_repeat && !answers.iter().any(|(_, wrote)| *wrote) {
        return;
    }
    let (mut kept, mut writers) = (vec![Default::default(); bundle.jobs.len()], HashSet::new());
    for ((job, (answer, wrote)), place) in bundle.jobs.iter().zip(answers).zip(&mut kept).rev() {
        if *wrote || (bundle.is_repeat && may_write(job)) || writers.contains(&job.connection) {
            writers.insert(job.connection);
            *place = Answer::to_pb(Some(answer.clone()));
        }
    }
    let mut rest = Bytes::from(EvaluateResponse { answers: kept }.encode_to_vec());
    batch.conditions.push((part(name, 0), None));
    for number in 0..u8::MAX {
        let value = rest.split_to(rest.len().min(VALUE_BYTES_MAX));
        let is_last = value.len() < VALUE_BYTES_MAX;
        batch.edits.push(Edit { key: part(name, number), value: Some(value), expires: Some(now + KEPT_MS) });
        if is_last {
            return;
        }
    }
}
