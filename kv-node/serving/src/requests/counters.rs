//! Counters, which increments and the adds of a batch change: their format, their validation and their responses. An
//! increment is treated as one add without bounds. Does no I/O.
//!
//! Not here: computing the sums (`chain`); queueing and proposing (`serve::counters`); applying each write once
//! (kv-raft).

pub mod chain;

use std::fmt::Display;
use std::ops::RangeInclusive;

use bytes::Bytes;
use kv_node_base::refusals::refused;
use kv_node_state::errors::internal;
use kv_node_state::security::tenants::cipher::TenantCipher;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::LeaseId;
use kv_proto::limits::BATCH_ADDS_MAX;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{
    BatchWriteResponse, BoundViolation, Condition, Expiry, IncrementResponse, ParticipateResponse, RefusedAdd,
    ResponseHeader, TransactionState, WriteOperation,
};
use kv_raft::clock::Clock;
use kv_raft::command::{Reply, Sums};

use super::Keys;
use super::encryption::{decrypt_value, encrypt_value};
use super::validate::Violations;

/// An increment, or one add of a batch.
struct Add<'r> {
    /// The index among the operations of the client's batch.
    position: u32,
    /// The index among the request's encoded keys.
    key_index: usize,
    user_key: &'r Bytes,
    delta: i64,
    bounds: RangeInclusive<i64>,
}

/// Returns the conditions and operations of a request that may have adds.
#[inline]
fn batch(request: &Request) -> (&[Condition], &[WriteOperation]) {
    if let Request::BatchWrite(batch) = request {
        (&batch.conditions, &batch.operations)
    } else if let Request::Participate(part) = request {
        (&part.conditions, &part.operations)
    } else {
        (&[], &[])
    }
}

/// Returns whether the leader must compute values for a write.
#[inline]
#[must_use]
pub fn has_adds(request: &Request) -> bool {
    matches!(request, Request::Increment(_)) || batch(request).1.iter().any(|operation| operation.as_add().is_some())
}

fn adds(request: &Request) -> impl Iterator<Item = Add<'_>> {
    let increment = if let Request::Increment(one) = request {
        Some(Add { position: 0, key_index: 0, user_key: &one.key, delta: one.delta, bounds: i64::MIN..=i64::MAX })
    } else {
        None
    };
    let (conditions, operations) = batch(request);
    increment.into_iter().chain(operations.iter().zip(0u32..).filter_map(move |(operation, index)| {
        let add = operation.as_add()?;
        Some(Add {
            position: if matches!(request, Request::Participate(_)) { add.position } else { index },
            key_index: conditions.len() + index as usize,
            user_key: &add.key,
            delta: add.delta,
            bounds: add.min.unwrap_or(i64::MIN)..=add.max.unwrap_or(i64::MAX),
        })
    }))
}

/// Returns the encoded key and the user key of each add.
pub fn keys<'r>(request: &'r Request, keys: &'r Keys) -> impl Iterator<Item = (&'r Bytes, &'r Bytes)> {
    adds(request).filter_map(|add| Some((keys.as_slice().get(add.key_index)?, add.user_key)))
}

/// Rejects a counter that would be a lease. `path` precedes the names of the fields.
pub(super) fn check_counter(path: &dyn Display, key: &[u8], expiry: Option<&Expiry>, violations: &mut Violations) {
    if LeaseId::of_key(key).is_some() {
        violations.add(format!("{path}key"), "names a lease, which cannot be a counter");
    }
    if expiry.is_some_and(|expiry| matches!(expiry.when, Some(When::LeaseMs(_)))) {
        violations.add(format!("{path}expiry.lease_ms"), "cannot be set for a counter: use after_ms or lease_id");
    }
}

/// Validates the adds among a batch's operations.
pub(super) fn check_adds(operations: &[WriteOperation], violations: &mut Violations) {
    let adds = operations.iter().enumerate().filter_map(|(position, one)| Some((position, one.as_add()?)));
    let count = adds.clone().count();
    if count > BATCH_ADDS_MAX {
        return violations.add("operations", format!("holds {count} adds; at most {BATCH_ADDS_MAX}"));
    }
    for (position, add) in adds {
        let path = format_args!("operations[{position}].add.");
        check_counter(&path, &add.key, add.expiry.as_ref(), violations);
        if let Some((min, max)) = add.min.zip(add.max).filter(|(min, max)| min > max) {
            violations.add(format!("{path}min"), format!("is {min}, which is above max ({max})"));
        }
        if operations.iter().take(position).any(|earlier| earlier.as_add().is_none() && *earlier.key() == add.key) {
            let why = "follows a put, delete or expire of the same key: add first, or put the final value";
            violations.add(format!("{path}key"), why);
        }
    }
}

/// Converts the final reply to a write with adds into its response. `impossible` is the add that the leader refused.
pub fn response(
    request: &Request,
    header: ResponseHeader,
    reply: Reply,
    impossible: Option<RefusedAdd>,
    cipher: Option<&TenantCipher>,
    clock: &Clock,
) -> Result<Response, ServiceError> {
    match (request, reply, impossible) {
        (Request::Increment(increment), Reply::Counted { commit, value }, _) => {
            let value = decode_sum(cipher, &increment.key, &value)?;
            Ok(Response::Increment(IncrementResponse { header: Some(header), commit_timestamp: commit.0, value }))
        }
        (Request::BatchWrite(_), Reply::Added { commit, deleted, sums }, _) => {
            Ok(Response::BatchWrite(BatchWriteResponse {
                header: Some(header),
                succeeded: true,
                commit_timestamp: commit.0,
                deleted,
                values: values(request, &sums, cipher)?,
                ..Default::default()
            }))
        }
        (Request::BatchWrite(_), Reply::Written { .. }, _) => Err(forgotten(request)),
        (Request::Participate(_), Reply::AddRefused, Some(add)) => Ok(Response::Participate(ParticipateResponse {
            header: Some(header),
            state: TransactionState::Refused.into(),
            refused_add: Some(Box::new(add)),
            ..Default::default()
        })),
        (_, Reply::AddRefused, Some(add)) | (Request::Increment(_), Reply::Aborted, Some(add)) => {
            refusal(request, header, add)
        }
        (Request::Increment(increment), Reply::Aborted, None) => {
            Err(cannot(request, &increment.key, "an earlier attempt found an overflow or a value that is no integer"))
        }
        (_, reply, _) => super::response(request, header, reply, clock),
    }
}

/// Returns the counter's value after each add of an applied batch.
pub fn values(request: &Request, sums: &Sums, cipher: Option<&TenantCipher>) -> Result<Vec<i64>, ServiceError> {
    let value = |add: Add<'_>| {
        let (_, sum) = sums.iter().find(|(position, _)| *position == add.position).ok_or_else(|| forgotten(request))?;
        decode_sum(cipher, add.user_key, sum)
    };
    adds(request).map(value).collect()
}

/// The error for the retry of an applied batch whose sums a session no longer has.
fn forgotten(request: &Request) -> ServiceError {
    ServiceError::SessionStale {
        sequence: super::header(request).session.as_ref().map_or(0, |session| session.sequence),
    }
}

/// Returns the client's result for an impossible add: a response for a violated bound, and otherwise an error.
pub fn refusal(
    request: &Request,
    header: ResponseHeader,
    RefusedAdd { position, current }: RefusedAdd,
) -> Result<Response, ServiceError> {
    let add = adds(request).find(|add| add.position == position);
    let add = add.ok_or_else(|| internal("a shard refused an add that the batch lacks", Outcome::NotApplied))?;
    let Some(current) = current else {
        let cause = "its value is not a decimal 64-bit integer without a plus sign, spaces or leading zeros; \
                     overwrite or delete the key first";
        return Err(cannot(request, add.user_key, cause));
    };
    if current.checked_add(add.delta).is_none() {
        return Err(cannot(request, add.user_key, "the result would overflow a signed 64-bit integer"));
    }
    // A slice of the request would keep its whole message in memory until the response is read.
    let key = Bytes::copy_from_slice(add.user_key);
    let bound_violation = Some(Box::new(BoundViolation { operation: position, key, current }));
    Ok(Response::BatchWrite(BatchWriteResponse { header: Some(header), bound_violation, ..Default::default() }))
}

fn cannot(request: &Request, user_key: &[u8], cause: &str) -> ServiceError {
    let verb = if matches!(request, Request::Increment(_)) { "increment" } else { "add to" };
    refused(format!("cannot {verb} key {:?}: {cause}", String::from_utf8_lossy(user_key)))
}

fn encode(cipher: Option<&TenantCipher>, user_key: &[u8], number: i64) -> Result<Bytes, ServiceError> {
    let text = Bytes::from(number.to_string());
    match cipher {
        Some(cipher) => encrypt_value(cipher, user_key, &text),
        None => Ok(text),
    }
}

fn decode(cipher: Option<&TenantCipher>, user_key: &[u8], stored: &[u8]) -> Result<Option<i64>, ServiceError> {
    match cipher {
        Some(cipher) => decrypt_value(cipher, user_key, stored).map(|text| parse(&text)),
        None => Ok(parse(stored)),
    }
}

fn decode_sum(cipher: Option<&TenantCipher>, user_key: &[u8], stored: &[u8]) -> Result<i64, ServiceError> {
    decode(cipher, user_key, stored)?.ok_or_else(|| internal("a counter is not an integer", Outcome::Unknown))
}

/// Accepts only the form that an add writes, as Redis does, so that text such as "007" is never rewritten.
fn parse(text: &[u8]) -> Option<i64> {
    let (b"0" | [b'1'..=b'9', ..] | [b'-', b'1'..=b'9', ..]) = text else { return None };
    std::str::from_utf8(text).ok()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_are_counters() {
        for number in [0, -1, i64::MIN, i64::MAX] {
            assert_eq!(parse(number.to_string().as_bytes()), Some(number));
        }
        for text in ["", "007", "+1", "-0", "1\n", " 1", "1.0", "9223372036854775808"] {
            assert_eq!(parse(text.as_bytes()), None, "{text:?}");
        }
    }
}
