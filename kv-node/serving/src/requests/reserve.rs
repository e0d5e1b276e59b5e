//! Decides which writes a nearly full disk still accepts: those that free space, and the snapshots of backups.
//!
//! Most writes are classified by their content. The others carry the header field `uses_disk_reserve`, which only nodes
//! set: for a Redis command that rewrites a value in order to shrink it, and for the writes that promote a standby.
//!
//! An etcd deletion of a range or a lease first reserves the space for its old versions on all replicas.
//!
//! Not here: measuring the disk (`node::disk`); compacting after deletions (`node::rewrites`).

use kv_node_base::refusals::refused;
use kv_node_state::admission::DiskUse;
use kv_node_state::errors;
use kv_proto::bookmark::{KEY, ROLLBACK_SUFFIX};
use kv_proto::errors::ServiceError;
use kv_proto::ids::NodeId;
use kv_proto::levels::ETCD_LARGE_DELETIONS;
use kv_proto::pb::etcd::etcdserverpb::TxnRequest;
use kv_proto::pb::etcd::shard;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{BatchWriteRequest, PutOperation};
use kv_raft::blocking::off_async_threads;
use kv_raft::disk_space::account::{SMALL_DELETION_BYTES_MAX, Shortage};
use kv_raft::replica::DiskPromise;
use tokio::time::timeout_at;

use super::copies::copied_values;
use super::local::Call;
use super::{header, header_mut, kind};

/// Sets `uses_disk_reserve` in a client's request that unblocks a standby.
#[inline]
pub fn mark(request: &mut Request, may_manage: impl FnOnce() -> bool) {
    if header(request).link != 0
        && matches!(&*request, Request::BatchWrite(batch) if unblocks_standby(batch, may_manage))
    {
        header_mut(request).uses_disk_reserve = true;
    }
}

/// Every batch of a replication stores the bookmark. Returns whether a batch stores nothing else, or is part of an
/// administrator's rollback, whose size the undo log bounds.
fn unblocks_standby(batch: &BatchWriteRequest, may_manage: impl FnOnce() -> bool) -> bool {
    if batch.operations.iter().any(|one| one.as_add().is_some()) {
        return false;
    }
    let mut puts = batch.operations.iter().filter_map(|one| match &one.operation {
        Some(Operation::Put(put)) => Some(put),
        Some(Operation::Delete(_) | Operation::Expire(_) | Operation::Add(_)) | None => None,
    });
    let is_rollback = |put: &PutOperation| put.key == KEY && put.value.ends_with(ROLLBACK_SUFFIX);
    puts.clone().all(|put| put.key == KEY) || (puts.any(is_rollback) && may_manage())
}

/// Fails if the leader's disk is too full for a write, or those of the followers that it needs.
pub fn check_disk_space(call: &Call<'_>, request: &Request) -> Result<(), ServiceError> {
    let admitted = call.shared.admission.admit_write(|| disk_use(call, request));
    admitted.or_else(|refused| if call.shared.is_handing_over(call.replica) { Ok(()) } else { Err(refused) })?;
    call.shared.check_commits(call.shard)
}

/// Returns the etcd call of a request that deletes ranges or revokes a lease, and so may copy many values.
#[must_use]
pub fn bulk_deletion(request: &Request) -> Option<&shard::Call> {
    let Request::Etcd(etcd) = request else { return None };
    etcd.call.as_deref().filter(|call| match &call.kind {
        Some(shard::call::Kind::Txn(txn)) => txn.all_deleted_ranges().next().is_some(),
        kind => matches!(kind, Some(shard::call::Kind::Revoke(_))),
    })
}

/// Reserves the disk space for the old versions of a [`bulk_deletion`] on all replicas, or refuses it.
pub async fn reserve_deletion<'a>(call: &Call<'a>, deletion: &shard::Call) -> Result<DiskPromise<'a>, ServiceError> {
    let context = call.shared.host.context();
    let is_large = deletion.is_large_deletion && context.level() >= ETCD_LARGE_DELETIONS;
    let mut has_waited = false;
    loop {
        let estimate = off_async_threads(|| context.data().call_disk_bytes(call.shard.id(), deletion, is_large));
        let bytes = estimate.map_err(|error| errors::data(error, call.shard, 0))?;
        let (node, shortage) = match call.replica.reserve_disk(bytes).await {
            Ok(promise) => return Ok(promise),
            Err(refusal) => refusal,
        };
        // The space may be claimed by an earlier attempt of this deletion, which the shard is still applying.
        if has_waited || timeout_at(call.deadline, call.replica.wait_log_applied()).await.is_err() {
            return Err(lack_of_space(node, shortage));
        }
        has_waited = true;
    }
}

/// Returns the space that a large deletion needs. Refuses it if a live replica's heartbeats report less, because memory
/// nodes and releases up to 0.1.1 refuse no reservation.
pub(super) fn check_large_deletion(call: &Call<'_>, txn: &TxnRequest) -> Result<u64, ServiceError> {
    let context = call.shared.host.context();
    let bytes = off_async_threads(|| context.data().deletion_disk_bytes(call.shard.id(), txn));
    if bytes <= SMALL_DELETION_BYTES_MAX {
        return Ok(bytes);
    }
    let needed = bytes + call.shared.disk_free_min();
    for node in call.shard.descriptor.replicas.iter().map(|replica| NodeId(replica.node_id)) {
        if let Some(available) = context.transport().free_bytes_below(node, needed) {
            return Err(lack_of_space(node, Shortage { needed, available }));
        }
    }
    Ok(bytes)
}

fn lack_of_space(node: NodeId, Shortage { needed, available }: Shortage) -> ServiceError {
    refused(format!(
        "the deleted values stay in the history until the retention has passed, which needs {} MiB of free disk space, \
         and node {node} has {} MiB beside other deletions: delete smaller ranges, one at a time, or grow the disk",
        needed >> 20,
        available >> 20
    ))
}

fn disk_use(call: &Call<'_>, request: &Request) -> DiskUse {
    let Some(keyspace) = call.catalog.keyspace_by_id(call.space.id) else { return DiskUse::Adds };
    let stores_values = kind(request).write().is_some_and(|write| write.stores_values(&keyspace.name));
    let keeps_history = call.shared.keeps_history(call.replica);
    let uses_reserve = header(request).uses_disk_reserve;
    if stores_values && !uses_reserve {
        DiskUse::Adds
    } else if (keeps_history || !uses_reserve) && copied_values(request, call.properties, keeps_history) > 0 {
        DiskUse::Copies
    } else {
        DiskUse::Frees
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use kv_proto::pb::v1::{RequestHeader, WriteOperation};

    use super::*;

    /// Marks a batch of puts in which the client has claimed the reserve.
    fn is_marked(link: u64, puts: &[(&'static [u8], &'static [u8])], may_manage: bool) -> bool {
        let put = |&(key, value): &(&'static [u8], &'static [u8])| {
            let put = PutOperation {
                key: Bytes::from_static(key),
                value: Bytes::from_static(value),
                expiry: None,
                etcd: None,
            };
            WriteOperation { operation: Some(Operation::Put(put)) }
        };
        let mut request = Request::BatchWrite(BatchWriteRequest {
            header: Some(RequestHeader { link, uses_disk_reserve: true, ..RequestHeader::default() }),
            operations: puts.iter().map(put).collect(),
            conditions: Vec::new(),
        });
        crate::requests::Origin::Client.clear_privileged(&mut request);
        mark(&mut request, || may_manage);
        header(&request).uses_disk_reserve
    }

    #[test]
    fn only_a_bookmark_and_an_administrators_rollback_use_the_reserve() {
        assert!(is_marked(1, &[(KEY, b"state")], false));
        assert!(!is_marked(0, &[(KEY, b"state")], true));
        assert!(!is_marked(1, &[(b"a", b"1"), (KEY, b"state")], true));
        assert!(is_marked(1, &[(b"a", b"1"), (KEY, ROLLBACK_SUFFIX)], true));
        assert!(!is_marked(1, &[(b"a", b"1"), (KEY, ROLLBACK_SUFFIX)], false));
    }
}
