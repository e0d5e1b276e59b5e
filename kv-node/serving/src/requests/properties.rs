//! The facts about a request that admission, pacing, the disk reserve and the statistics share. Pure.
//!
//! Not here: facts that take a pass over all keys and are rarely needed (`copies`, `adds_data`).

use kv_proto::levels::LEASE_OWNERS;
use kv_proto::limits::KEY_BYTES_MAX;
use kv_proto::pb::etcd::shard::call::Kind as CallKind;
use kv_proto::pb::v1::pipeline_call::Request;

use super::key_writes::only_renews;
use super::{counters, header, key_writes, kind};

/// Fits a renewal of the longest key, which is named by a condition and by an operation.
const RENEWAL_BYTES_MAX: u64 = 4 * KEY_BYTES_MAX as u64;

/// What a request is and costs. Computed once, and again only if the request is changed.
#[derive(Clone, Copy, Debug)]
pub struct Properties {
    /// The bytes to charge to the memory account while the request runs.
    pub cost: u64,
    /// The lowest feature level at which the request may be served.
    pub level: u32,
    /// Whether the request goes through the Raft log.
    pub is_write: bool,
    /// Whether the request introduces changes to keys. Snapshots and the resolution of prepared transactions do not, so
    /// even a read-only keyspace accepts them.
    pub changes_keys: bool,
    /// Whether the leader must compute values for the request.
    pub has_adds: bool,
    /// Whether the request is small and only renews leases or locks, through the etcd API or the native one.
    pub is_renewal: bool,
    /// Whether the request renews one lease or lock and does nothing else, as native clients do. A batch of many renewals
    /// can copy any amount of data, because any key can have a lease.
    pub is_single_renewal: bool,
}

impl Properties {
    /// Examines a request.
    #[must_use]
    #[inline]
    pub fn of(request: &Request) -> Self {
        let kind = kind(request);
        let write = kind.write();
        let cost = kind.bytes() as u64;
        let lease_level = if header(request).lease_caller.is_some() { LEASE_OWNERS } else { 0 };
        let renewals = if only_renews(request) { key_writes(request).count() } else { 0 };
        let is_etcd_renewal = matches!(request, Request::Etcd(etcd)
            if etcd.call.as_ref().is_some_and(|call| matches!(call.kind, Some(CallKind::Renew(_)))));
        Self {
            cost,
            level: kind.level().max(lease_level),
            is_write: write.is_some(),
            changes_keys: write.is_some_and(|write| write.changes_keys()),
            has_adds: write.is_some() && counters::has_adds(request),
            is_renewal: is_etcd_renewal || (renewals > 0 && cost <= RENEWAL_BYTES_MAX),
            is_single_renewal: renewals == 1,
        }
    }
}
