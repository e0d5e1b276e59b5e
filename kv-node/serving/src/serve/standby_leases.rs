//! Ends the leases of a standby etcd keyspace when a kvctl that does not replicate leases writes to it.
//!
//! Up to release e55afe38, kvctl deletes each leased key that it replicates or rolls back, and leaves the lease. After a
//! takeover, the holder of a lock would renew that lease while another client takes the lock. Such a kvctl can also
//! complete the takeover, so only nodes can prevent this.
//!
//! Invariants: the leases are deleted before the batch is applied, and under its conditions. Their keys are deleted once
//! the keyspace opens, like those of any lease that has ended.
//!
//! Not here: the same rule in a promotion by this release (kv-mirror, `standby`).

use bytes::Bytes;
use kv_node_state::errors::internal;
use kv_node_state::router::Space;
use kv_proto::bookmark::{KEY, MAGIC, StoredState, is_reserved};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::LEASE_PREFIX;
use kv_proto::levels::ETCD_COPIES;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::write_operation::Operation;
use kv_proto::pb::v1::{BatchWriteRequest, DeleteOperation, KeyValue, RequestHeader, ScanRequest, WriteOperation};
use prost::Message as _;
use tokio::time::Instant;

use super::{AdmittedRequest, RequestFuture, Server};
use crate::requests;

/// The number of leases that one batch deletes.
const PAGE_LEASES: i32 = 1000;

/// Returns the request if it is a replicated batch that may separate a lease from its keys: its bookmark does not claim
/// to copy leases, and it changes keys or describes an inconsistent copy.
fn batch_without_leases(request: &Request) -> Option<&BatchWriteRequest> {
    let Request::BatchWrite(batch) = request else { return None };
    if requests::header(request).link == 0 {
        return None;
    }
    let operations = || batch.operations.iter().filter_map(|operation| operation.operation.as_ref());
    let bookmark = operations().find_map(|operation| {
        if let Operation::Put(put) = operation {
            put.value.strip_prefix(MAGIC).filter(|_| put.key == KEY)
        } else {
            None
        }
    });
    let state = StoredState::decode(bookmark?).ok().filter(|state| !state.copies_leases)?;
    let changes_keys = operations().any(|operation| match operation {
        Operation::Put(put) => !is_reserved(&put.key),
        Operation::Delete(delete) => !is_reserved(&delete.key),
        Operation::Expire(_) | Operation::Add(_) => true,
    });
    (changes_keys || state.is_torn || state.compared.is_some()).then_some(batch)
}

impl Server {
    /// Returns whether the leases of an etcd keyspace must end before this request.
    pub(super) fn must_end_leases(&self, request: &Request) -> bool {
        batch_without_leases(request).is_some() && self.shared.host.context().level() >= ETCD_COPIES
    }

    /// Returns a future that ends the leases, and then serves the request.
    #[cold]
    pub(super) fn end_leases_first(&self, call: AdmittedRequest) -> RequestFuture<'_> {
        Box::pin(async move {
            if let Request::BatchWrite(batch) = &*call.request
                && let Err(error) = self.delete_leases(batch, &call.admission.space, call.admission.deadline).await
            {
                return self.failed(&call, error);
            }
            self.dispatch(call, Vec::new()).await
        })
    }

    /// Deletes nothing if a condition of `batch` fails.
    async fn delete_leases(
        &self,
        batch: &BatchWriteRequest,
        space: &Space,
        deadline: Instant,
    ) -> Result<(), ServiceError> {
        let own = requests::validate::header_of(&batch.header);
        let header = RequestHeader { keyspace: own.keyspace.clone(), shard_id: own.shard_id, ..Default::default() };
        let mut scan = ScanRequest {
            header: Some(header.clone()),
            prefix: Bytes::from_static(LEASE_PREFIX.as_bytes()),
            page_size: PAGE_LEASES,
            ..ScanRequest::default()
        };
        let delete =
            |lease: KeyValue| WriteOperation { operation: Some(Operation::Delete(DeleteOperation { key: lease.key })) };
        loop {
            let Response::Scan(page) = self.execute(&Request::Scan(scan.clone()), space, deadline).await? else {
                return Err(internal("a scan had a response of another kind", Outcome::NotApplied));
            };
            let operations: Vec<_> = page.entries.into_iter().filter(KeyValue::is_lease).map(delete).collect();
            if !operations.is_empty() {
                let deletion = BatchWriteRequest {
                    header: Some(RequestHeader { link: own.link, ..header.clone() }),
                    conditions: batch.conditions.clone(),
                    operations,
                };
                self.execute(&Request::BatchWrite(deletion), space, deadline).await?;
            }
            if page.cursor.is_empty() {
                return Ok(());
            }
            scan.cursor = page.cursor;
        }
    }
}
