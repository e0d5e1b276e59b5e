//! Converts conditions, expiries and entries between the wire format and the log format, and gives their sizes and
//! feature levels.
//!
//! Not here: whole batches (`writes`); validation (`validate`).

use bytes::Bytes;
use kv_proto::ids::LeaseId;
use kv_proto::levels::{ACCESS, EXPIRY, FIRST, LEASES, REDIS_FENCES, TRANSACTIONS};
use kv_proto::limits::EXPIRES_MS_MAX;
use kv_proto::pb::v1::condition::Expected as WireExpected;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::{Condition as WireCondition, Expiry as WireExpiry, KeyValue};
use kv_proto::timestamp::Timestamp;
use kv_raft::clock::Clock;
use kv_raft::command::{Condition, Expected, Expiry, Lifetime, Operation, Versioned};

pub(super) fn condition<'k>(wire: &'k WireCondition, key: &'k [u8]) -> Option<Condition<'k>> {
    let expected = match wire.expected.as_ref()? {
        WireExpected::Value(value) => Expected::Value(value),
        WireExpected::SealedAs(marks) => Expected::EncryptedAs(marks),
        WireExpected::CommitTimestamp(at) => Expected::WrittenAt(Timestamp(*at)),
        WireExpected::Exists(exists) => Expected::Exists(*exists),
        WireExpected::AbsenceVersion(version) => Expected::StillAbsent { version: *version, checked_at: None },
        WireExpected::AbsentUntilMs(ms) => Expected::AbsentUntil(Timestamp::from_millis((*ms).min(EXPIRES_MS_MAX))),
        // These conditions apply to a range, not to one key.
        WireExpected::NoOthersBefore(_) | WireExpected::NoOtherHeads(_) => return None,
    };
    Some(Condition { key, expected })
}

/// Bytes of a condition's key and value.
pub(super) fn condition_bytes(condition: &WireCondition) -> usize {
    let value = match &condition.expected {
        Some(WireExpected::Value(value) | WireExpected::NoOthersBefore(value) | WireExpected::SealedAs(value)) => {
            value.len()
        }
        // A batch is checked for its size before its range is divided among the shards, so the bounds do not count.
        Some(WireExpected::NoOtherHeads(_)) => 0,
        Some(
            WireExpected::CommitTimestamp(_)
            | WireExpected::Exists(_)
            | WireExpected::AbsenceVersion(_)
            | WireExpected::AbsentUntilMs(_),
        )
        | None => 0,
    };
    condition.key.len() + value
}

pub(super) fn key_value(
    key: Bytes,
    Versioned { commit, value, ends, revisions }: Versioned,
    clock: &Clock,
) -> KeyValue {
    let lease_id = if let Lifetime::With(lease) = ends { lease.0 } else { 0 };
    let expires_ms = ends.at().map_or(0, Timestamp::millis);
    let lease_owner = ends.lease_owner();
    KeyValue {
        key,
        value,
        commit_timestamp: commit.0,
        lease_owner,
        ttl_ms: ends.at().map(|expires| ttl_ms(expires, clock)),
        lease_id,
        expires_ms,
        etcd: revisions.to_pb(),
    }
}

/// Returns the remaining TTL by the node's clock. It is at least 1 ms, because the key has not expired in the log yet.
fn ttl_ms(expires: Timestamp, clock: &Clock) -> u64 {
    expires.millis().saturating_sub(clock.millis_or_wall()).max(1)
}

/// Converts an expiry from the wire format to the log format. Returns `None` if it is absent or empty.
pub(super) fn expiry(wire: Option<&WireExpiry>) -> Option<Expiry> {
    Some(match wire?.when.as_ref()? {
        When::AfterMs(ms) => Expiry::After(*ms),
        When::AtMs(ms) => Expiry::At(*ms),
        When::LeaseMs(ms) => Expiry::Lease(*ms),
        When::LeaseId(id) => Expiry::With(LeaseId(*id)),
    })
}

/// Returns the minimum feature level for a condition.
pub(super) fn level_of_condition(condition: &WireCondition) -> u32 {
    match &condition.expected {
        Some(WireExpected::SealedAs(_)) => ACCESS,
        Some(WireExpected::NoOthersBefore(_)) => TRANSACTIONS,
        Some(WireExpected::AbsenceVersion(_) | WireExpected::AbsentUntilMs(_) | WireExpected::NoOtherHeads(_)) => {
            REDIS_FENCES
        }
        Some(WireExpected::Value(_) | WireExpected::CommitTimestamp(_) | WireExpected::Exists(_)) | None => FIRST,
    }
}

/// Returns the minimum feature level for an expiry.
pub(super) fn level_of(wire: Option<&WireExpiry>) -> u32 {
    match wire.map(|wire| &wire.when) {
        None => FIRST,
        Some(Some(When::LeaseMs(_) | When::LeaseId(_))) => LEASES,
        Some(Some(When::AfterMs(_) | When::AtMs(_)) | None) => EXPIRY,
    }
}

pub(super) fn put<'k>(key: &'k [u8], value: &'k [u8], wire: Option<&WireExpiry>) -> Operation<'k> {
    match expiry(wire) {
        None => Operation::Put { key, value },
        Some(expiry) => Operation::PutUntil { key, value, expiry },
    }
}

pub(super) fn entry_bytes(entry: &KeyValue) -> usize {
    entry.key.len() + entry.value.len()
}
