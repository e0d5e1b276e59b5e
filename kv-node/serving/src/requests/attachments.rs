//! Finds the leases that must be alive for a write to take over existing keys.
//!
//! Not here: reading those leases (`serve::attachments`); deciding whether a key is taken over (kv-raft,
//! `state_machine::leases`).

use std::collections::BTreeSet;

use kv_proto::errors::ServiceError;
use kv_proto::ids::LeaseId;
use kv_proto::levels::LEASE_GUARDS;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;

use super::key_writes::{KeyWrite, KeyWrites};
use super::local::Call;
use super::{header, key_writes, kind};

/// Returns the leases that a write attaches keys to, except those that it guards or creates. A restore, an import or a
/// replication has none, because it may copy a key before its lease.
#[must_use]
pub fn leases_to_check(call: &Call<'_>, request: &Request) -> Vec<LeaseId> {
    if header(request).link != 0 || header(request).maintenance || call.shared.host.context().level() < LEASE_GUARDS {
        return Vec::new();
    }
    let mut leases;
    if let Request::Participate(part) = request {
        leases = attached(KeyWrites::branches(&part.operations, &part.otherwise).all());
        part.guarded_leases.iter().for_each(|lease| _ = leases.remove(&LeaseId(*lease)));
    } else {
        leases = attached(key_writes(request));
        guarded_leases(request).for_each(|lease| _ = leases.remove(&lease));
    }
    leases.into_iter().collect()
}

/// Returns the leases that a batch requires to exist, or creates.
pub(super) fn guarded_leases(request: &Request) -> impl Iterator<Item = LeaseId> {
    let conditions = kind(request).batch().into_iter().flat_map(|writes| writes.conditions);
    let required = conditions
        .filter(|condition| !matches!(condition.expected, Some(Expected::Exists(false) | Expected::NoOthersBefore(_))));
    let created = key_writes(request).filter(|write| write.value_bytes.is_some()).map(|put| put.key);
    required.map(|condition| &condition.key).chain(created).filter_map(|key| LeaseId::of_key(key))
}

/// Returns the leases that these writes attach keys to.
pub(super) fn attached<'r>(writes: impl Iterator<Item = KeyWrite<'r>>) -> BTreeSet<LeaseId> {
    writes.filter_map(|write| if let When::LeaseId(id) = write.when? { Some(LeaseId(*id)) } else { None }).collect()
}

/// The error of a write that would take over a key for a lease that has ended.
pub(super) fn ended(lease: LeaseId) -> ServiceError {
    let why =
        format!("names lease {lease}, which has ended, so the write would delete an existing key: grant a new lease");
    ServiceError::invalid("lease_id", why)
}
