//! Finds the leases that must be alive for a write to take over existing keys. Pure.
//!
//! Not here: reading those leases (`serve::attachments`); deciding whether a key is taken over (kv-raft,
//! `state_machine::leases`).

use std::collections::BTreeSet;

use kv_proto::errors::ServiceError;
use kv_proto::ids::LeaseId;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_raft::command::Operation;

use super::key_writes::{KeyWrite, KeyWrites};
use super::{header, key_writes, kind};

/// Returns whether a write belongs to a restore, an import or a replication, which may copy a key before its lease.
pub(super) fn is_copy(request: &Request, operations: &[Operation<'_>]) -> bool {
    header(request).link != 0 || header(request).maintenance || matches!(operations.last(), Some(Operation::Etcd(_)))
}

/// Returns the leases that a write attaches keys to, except those that it guards or writes itself.
#[must_use]
pub fn unguarded_leases(request: &Request) -> BTreeSet<LeaseId> {
    if let Request::Participate(part) = request {
        let mut leases = attached(KeyWrites::branches(&part.operations, &part.otherwise).all());
        part.guarded_leases.iter().for_each(|lease| _ = leases.remove(&LeaseId(*lease)));
        return leases;
    }
    let mut leases = attached(key_writes(request));
    guarded_leases(request).for_each(|lease| _ = leases.remove(&lease));
    leases
}

/// Returns the leases whose own keys a batch has conditions on, or writes. Such a batch decides for itself what happens
/// if the lease is missing.
pub(super) fn guarded_leases(request: &Request) -> impl Iterator<Item = LeaseId> {
    let batch = kind(request).batch().into_iter();
    batch.flat_map(|writes| writes.keys()).filter_map(|key| LeaseId::of_key(key))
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
