//! Encrypts the values in requests and decrypts the values in responses, for the keyspaces of encrypted tenants.
//!
//! Invariants: the matches are exhaustive, so a new kind of request does not compile until its values are handled here.

use bytes::Bytes;
use kv_node_state::errors::internal;
use kv_node_state::security::tenants::cipher::{ENCRYPTION_OVERHEAD_BYTES, TenantCipher};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::limits::VALUE_BYTES_MAX;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{Condition, KeyValue, WriteOperation};
use kv_proto::phrases::UNDECRYPTABLE;

/// Encrypts all values in a request.
pub fn encrypt(request: &mut Request, cipher: &TenantCipher) -> Result<(), ServiceError> {
    match request {
        Request::Put(put) => put.value = encrypt_value(cipher, &put.key, &put.value)?,
        Request::CompareAndSet(cas) => {
            let key = cas.condition.as_ref().map(|condition| condition.key.clone()).unwrap_or_default();
            cas.condition.iter_mut().try_for_each(|condition| encrypt_condition(condition, cipher))?;
            if let Some(value) = &mut cas.new_value {
                *value = encrypt_value(cipher, &key, value)?;
            }
        }
        Request::BatchWrite(batch) => encrypt_writes(&mut batch.conditions, &mut batch.operations, cipher)?,
        Request::Transact(either) => {
            encrypt_writes(&mut either.conditions, &mut either.operations, cipher)?;
            encrypt_writes(&mut [], &mut either.otherwise, cipher)?;
        }
        Request::Get(_)
        | Request::Delete(_)
        | Request::DeleteRange(_)
        | Request::BatchGet(_)
        | Request::Scan(_)
        | Request::TakeSnapshot(_)
        | Request::ReleaseSnapshot(_)
        | Request::Etcd(_)
        | Request::TakeTurn(_) => {}
        // The leader computes and encrypts the new value.
        Request::Increment(_) => {}
        // Only nodes send this request, and the coordinator has already encrypted its values.
        Request::Participate(_) => {}
    }
    Ok(())
}

fn encrypt_writes(
    conditions: &mut [Condition],
    operations: &mut [WriteOperation],
    cipher: &TenantCipher,
) -> Result<(), ServiceError> {
    conditions.iter_mut().try_for_each(|condition| encrypt_condition(condition, cipher))?;
    for operation in operations {
        if let Some(Operation::Put(put)) = &mut operation.operation {
            put.value = encrypt_value(cipher, &put.key, &put.value)?;
        }
    }
    Ok(())
}

/// Rewrites a value comparison to match under each of the tenant's keys, since any of them may have encrypted the
/// stored value.
fn encrypt_condition(condition: &mut Condition, cipher: &TenantCipher) -> Result<(), ServiceError> {
    if let Some(Expected::Value(value)) = &condition.expected {
        let marks = cipher.marks(&condition.key, value).ok_or_else(encryption_failed)?;
        condition.expected = Some(Expected::SealedAs(marks));
    }
    Ok(())
}

pub(super) fn encrypt_value(cipher: &TenantCipher, key: &[u8], value: &Bytes) -> Result<Bytes, ServiceError> {
    let most = VALUE_BYTES_MAX - ENCRYPTION_OVERHEAD_BYTES;
    if value.len() > most {
        let why = format!("is {} bytes; at most {most} in an encrypted keyspace", value.len());
        return Err(ServiceError::invalid("value", why));
    }
    cipher.encrypt(key, value).ok_or_else(encryption_failed)
}

fn encryption_failed() -> ServiceError {
    internal("cannot encrypt a value", Outcome::NotApplied)
}

/// Decrypts all values in a response.
pub fn decrypt(response: &mut Response, cipher: &TenantCipher) -> Result<(), ServiceError> {
    let entries: &mut [KeyValue] = match response {
        Response::Get(get) => get.entry.as_mut_slice(),
        Response::CompareAndSet(cas) => cas.current.as_mut_slice(),
        Response::BatchGet(batch) => &mut batch.entries,
        Response::BatchWrite(batch) => batch.current.as_mut_slice(),
        Response::Scan(scan) => &mut scan.entries,
        Response::Put(_)
        | Response::Delete(_)
        | Response::DeleteRange(_)
        | Response::Increment(_)
        | Response::Transact(_)
        | Response::Participate(_)
        | Response::TakeSnapshot(_)
        | Response::ReleaseSnapshot(_)
        | Response::TakeTurn(_)
        | Response::Etcd(_)
        | Response::Oversized(_)
        | Response::Failure(_) => return Ok(()),
    };
    // A keys-only scan returns empty values.
    for entry in entries.iter_mut().filter(|entry| !entry.value.is_empty()) {
        entry.value = decrypt_value(cipher, &entry.key, &entry.value)?;
    }
    Ok(())
}

pub(super) fn decrypt_value(cipher: &TenantCipher, key: &[u8], value: &[u8]) -> Result<Bytes, ServiceError> {
    cipher.decrypt(key, value).ok_or_else(|| {
        let failure = format!("{UNDECRYPTABLE} with its tenant's keys");
        let remedy = "`kvctl doctor --all-values` lists such keys";
        if !cipher.lacks_key_of(value) {
            return internal(&format!("{failure}: {remedy}"), Outcome::Unknown);
        }
        // Not logged as a bug: this happens to requests that overlap a rotation, and their retries succeed.
        let why =
            format!("{failure}: the node lacks the value's key; retry if the keys were just rotated. If not, {remedy}");
        ServiceError::Internal { why, outcome: Outcome::Unknown }
    })
}
