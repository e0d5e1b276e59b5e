//! The values of a request and of its answer, wherever they stand, for keyspaces that seal them.
//!
//! Invariants: every kind is named: a new one does not compile before it says where its values are.

use std::time::Duration;

use bytes::Bytes;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::limits::VALUE_BYTES_MAX;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{Condition, Expiry, KeyValue, PutOperation, WriteOperation};
use kv_proto::redis_rows::{Sort, ValueId, database};

use crate::errors::internal;
use crate::security::tenants::sealer::{SEAL_BYTES, Sealer};

/// Seals all values of a request.
pub fn seal(request: &mut Request, sealer: &Sealer) -> Result<(), ServiceError> {
    match request {
        Request::Put(put) => put.value = sealed(sealer, &put.key, &put.value)?,
        Request::CompareAndSet(cas) => {
            let key = cas.condition.as_ref().map(|condition| condition.key.clone()).unwrap_or_default();
            cas.condition.iter_mut().try_for_each(|condition| seal_condition(condition, sealer))?;
            if let Some(value) = &mut cas.new_value {
                *value = sealed(sealer, &key, value)?;
            }
        }
        Request::BatchWrite(batch) => seal_writes(&mut batch.conditions, &mut batch.operations, sealer)?,
        Request::Transact(either) => {
            seal_writes(&mut either.conditions, &mut either.operations, sealer)?;
            seal_writes(&mut [], &mut either.otherwise, sealer)?;
        }
        Request::Get(_)
        | Request::Delete(_)
        | Request::BatchGet(_)
        | Request::Scan(_)
        | Request::TakeSnapshot(_)
        | Request::TakeTurn(_) => {}
        // Between nodes: it was sealed by the one that coordinates.
        Request::Participate(_) => {}
    }
    Ok(())
}

fn seal_writes(
    conditions: &mut [Condition],
    operations: &mut [WriteOperation],
    sealer: &Sealer,
) -> Result<(), ServiceError> {
    conditions.iter_mut().try_for_each(|condition| seal_condition(condition, sealer))?;
    for operation in operations {
        if let Some(Operation::Put(put)) = &mut operation.operation {
            put.value = sealed(sealer, &put.key, &put.value)?;
        }
    }
    Ok(())
}

/// What is there may have been sealed by any of the tenant's keys.
fn seal_condition(condition: &mut Condition, sealer: &Sealer) -> Result<(), ServiceError> {
    if let Some(Expected::Value(value)) = &condition.expected {
        let marks = sealer.marks(&condition.key, value).ok_or_else(not_sealed)?;
        condition.expected = Some(Expected::SealedAs(marks));
    }
    Ok(())
}

fn sealed(sealer: &Sealer, key: &[u8], value: &Bytes) -> Result<Bytes, ServiceError> {
    let most = VALUE_BYTES_MAX - SEAL_BYTES;
    if value.len() > most {
        let why = format!("is {} bytes; at most {most} in a keyspace whose values are sealed", value.len());
        return Err(ServiceError::invalid("value", why));
    }
    sealer.seal(key, value).ok_or_else(not_sealed)
}

fn not_sealed() -> ServiceError {
    internal("a value could not be sealed", Outcome::NotApplied)
}

/// Opens all values of an answer.
pub fn open(response: &mut Response, sealer: &Sealer) -> Result<(), ServiceError> {
    let entries: &mut [KeyValue] = match response {
        Response::Get(get) => get.entry.as_mut_slice(),
        Response::CompareAndSet(cas) => cas.current.as_mut_slice(),
        Response::BatchGet(batch) => &mut batch.entries,
        Response::BatchWrite(batch) => batch.current.as_mut_slice(),
        Response::Scan(scan) => &mut scan.entries,
        Response::Put(_)
        | Response::Delete(_)
        | Response::Transact(_)
        | Response::Participate(_)
        | Response::TakeSnapshot(_)
        | Response::TakeTurn(_)
        | Response::Failure(_) => return Ok(()),
    };
    // Of a scan for keys alone there is none.
    for entry in entries.iter_mut().filter(|entry| !entry.value.is_empty()) {
        let lost = || internal("a value does not open with the keys of its tenant", Outcome::Unknown);
        entry.value = sealer.open(&entry.key, &entry.value).ok_or_else(lost)?;
    }
    Ok(())
}

/// Has what a request writes cease to exist after this many milliseconds at the latest; refuses what nobody could say that of.
pub fn limit_age(request: &mut Request, max_ms: u64, now_ms: u64) -> Result<(), ServiceError> {
    let mut is_leased = false;
    let mut limit = |expiry: &mut Option<Expiry>| match expiry.as_ref().and_then(|expiry| expiry.when.as_ref()) {
        // A lease itself holds the name of its owner.
        Some(When::LeaseMs(_)) => {}
        Some(When::LeaseId(_)) => is_leased = true,
        Some(When::AfterMs(after)) if *after <= max_ms => {}
        Some(When::AtMs(at)) if at.saturating_sub(now_ms) <= max_ms => {}
        Some(When::AtMs(_) | When::AfterMs(_)) | None => *expiry = Some(Expiry { when: Some(When::AfterMs(max_ms)) }),
    };
    let mut limit_all = |operations: &mut Vec<WriteOperation>| {
        for operation in operations {
            match &mut operation.operation {
                Some(Operation::Put(put)) => limit(&mut put.expiry),
                Some(Operation::Expire(expire)) => limit(&mut expire.expiry),
                Some(Operation::Delete(_)) | None => {}
            }
        }
    };
    match request {
        Request::Put(put) => limit(&mut put.expiry),
        Request::CompareAndSet(cas) if cas.new_value.is_some() => limit(&mut cas.expiry),
        Request::BatchWrite(batch) => limit_all(&mut batch.operations),
        Request::Transact(either) => {
            limit_all(&mut either.operations);
            limit_all(&mut either.otherwise);
        }
        Request::CompareAndSet(_)
        | Request::Get(_)
        | Request::Delete(_)
        | Request::BatchGet(_)
        | Request::Scan(_)
        | Request::Participate(_)
        | Request::TakeSnapshot(_)
        | Request::TakeTurn(_) => {}
    }
    if is_leased {
        let most = Duration::from_millis(max_ms);
        let why = format!(
            "is that of a lease, which may last for ever: nothing in this keyspace exists for longer than {most:?}"
        );
        return Err(ServiceError::invalid("expiry", why));
    }
    Ok(())
}

/// Whether a put is the row that has the sweep delete the pages of a Redis value, and then the row itself.
fn frees_pages(put: &PutOperation, keyspace: &str) -> bool {
    put.value.is_empty()
        && Sort::Garbage.matches(&put.key)
        && ValueId::of(&put.key).is_some_and(|id| id.key(Sort::Garbage, None) == put.key)
        && database(keyspace).is_some()
}

/// Whether a write to this keyspace may leave more than there was.
#[must_use]
pub fn adds(request: &Request, keyspace: &str) -> bool {
    let puts = |operations: &[WriteOperation]| {
        operations.iter().any(|one| matches!(&one.operation, Some(Operation::Put(put)) if !frees_pages(put, keyspace)))
    };
    match request {
        Request::Put(_) => true,
        Request::CompareAndSet(cas) => cas.new_value.is_some(),
        Request::BatchWrite(batch) => puts(&batch.operations),
        Request::Transact(either) => puts(&either.operations) || puts(&either.otherwise),
        Request::Get(_)
        | Request::Delete(_)
        | Request::BatchGet(_)
        | Request::Scan(_)
        | Request::Participate(_)
        | Request::TakeSnapshot(_)
        | Request::TakeTurn(_) => false,
    }
}

/// The keys that a request names; none of a scan.
#[must_use]
pub fn keys(request: &Request) -> Vec<&[u8]> {
    match request {
        Request::Get(get) => vec![&get.key],
        Request::Put(put) => vec![&put.key],
        Request::Delete(delete) => vec![&delete.key],
        Request::CompareAndSet(cas) => named(cas.condition.as_slice(), &[]),
        Request::BatchGet(batch) => batch.keys.iter().map(AsRef::as_ref).collect(),
        Request::BatchWrite(batch) => named(&batch.conditions, &batch.operations),
        Request::Transact(either) => {
            [named(&either.conditions, &either.operations), named(&[], &either.otherwise)].concat()
        }
        Request::Scan(_) | Request::Participate(_) | Request::TakeSnapshot(_) | Request::TakeTurn(_) => Vec::new(),
    }
}

fn named<'r>(conditions: &'r [Condition], operations: &'r [WriteOperation]) -> Vec<&'r [u8]> {
    let conditions = conditions.iter().map(|condition| condition.key.as_ref());
    conditions.chain(operations.iter().map(|operation| operation.key().as_ref())).collect()
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::v1::BatchWriteRequest;
    use kv_proto::slot::Slot;

    use super::*;

    #[test]
    fn only_an_exact_garbage_row_of_a_redis_database_passes_a_space_quota() {
        let put_adds = |key: &Bytes, value: &'static str, keyspace| {
            let put = PutOperation { key: key.clone(), value: value.into(), expiry: None };
            let operations = vec![WriteOperation { operation: Some(Operation::Put(put)) }];
            adds(&Request::BatchWrite(BatchWriteRequest { operations, ..Default::default() }), keyspace)
        };
        let id = ValueId { slot: Slot::of(b"a"), number: 7 };
        let garbage = id.key(Sort::Garbage, None);
        assert!(!put_adds(&garbage, "", "redis0"));
        assert!(put_adds(&garbage, "data", "redis0") && put_adds(&garbage, "", "default"));
        assert!(put_adds(&[&garbage[..], b"more data than an id"].concat().into(), "", "redis0"));
        assert!(put_adds(&id.key(Sort::Owner, None), "", "redis0"));
    }
}
