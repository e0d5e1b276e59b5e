//! Registers each renewal at its shard's leader on arrival, so that no lease ends because its renewal waited or failed.
//!
//! Not here: the renewals' exemption from rate limits (`lease_use`); timing the leases (kv-raft, `replica::leases`).

use kv_proto::ids::LeaseId;
use kv_proto::pb::etcd::shard::call::Kind as CallKind;
use kv_proto::pb::v1::condition::Expected;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::{Condition, EtcdRequest, WriteOperation};
use kv_raft::data_engine::PendingRenewal;
use tokio::time::Instant;

use super::key_writes::KeyWrite;
use super::local::Call;
use super::{Keys, header};

/// Holds the leases of a request that does nothing but renew them.
#[inline]
pub fn hold(call: &Call<'_>, request: &Request, keys: &Keys) {
    let hold = |key: &[u8], limited_to| {
        let timeout = call.deadline.saturating_duration_since(Instant::now());
        call.replica.hold_lease(PendingRenewal { key, limited_to, timeout });
    };
    let hold_batch = |conditions: &[Condition], operations| {
        if only_renews(conditions, operations) {
            let caller = header(request).lease_caller.as_ref().filter(|caller| !caller.own.is_empty());
            keys.iter().skip(conditions.len()).for_each(|key| hold(key, caller.map(|caller| caller.user)));
        }
    };
    if let Request::BatchWrite(batch) = request {
        hold_batch(&batch.conditions, &batch.operations);
    } else if let Request::Participate(part) = request {
        hold_batch(&part.conditions, &part.operations);
    } else if let Request::Etcd(EtcdRequest { call: Some(etcd), .. }) = request
        && let Some(CallKind::Renew(id)) = etcd.kind
    {
        hold(&call.space.encode(&LeaseId(id.cast_unsigned()).key()), etcd.own_leases_only.then_some(etcd.user));
    }
}

/// A renewal with any other condition may be refused, and then must have no effect.
fn only_renews(conditions: &[Condition], operations: &[WriteOperation]) -> bool {
    let is_renewal = |write: KeyWrite<'_>| write.is_lease() && write.value_bytes.is_none();
    !operations.is_empty()
        && operations.iter().all(|operation| KeyWrite::of(operation).is_some_and(is_renewal))
        && conditions.iter().all(|condition| condition.expected == Some(Expected::Exists(true)))
}
