//! Reads the leases of a write that would take over existing keys, at the leader of those keys.
//!
//! Not here: which leases are read (`requests::attachments`); deleting the keys of ended leases (`leases`).

use futures::future::{BoxFuture, try_join_all};
use kv_node_state::errors::range_changed;
use kv_proto::errors::ServiceError;
use kv_proto::ids::LeaseId;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{GetRequest, RequestHeader};
use kv_raft::command::LeaseStatus;

use super::Server;
use crate::requests::local::Call;

/// Leases that are read concurrently for one write.
const CONCURRENT_READS: usize = 64;

impl Server {
    /// Returns whether the leases of a write are alive.
    pub(super) async fn lease_status(&self, call: &Call<'_>, leases: &[LeaseId]) -> Result<LeaseStatus, ServiceError> {
        let confirmed = call.replica.last_commit();
        for leases in leases.chunks(CONCURRENT_READS) {
            let reads: Vec<_> = leases.iter().map(|lease| self.lease_exists(call, *lease)).collect();
            let exist = try_join_all(reads).await?;
            if let Some((lease, _)) = leases.iter().zip(exist).find(|(_, exists)| !exists) {
                return Ok(LeaseStatus::Ended(*lease));
            }
        }
        Ok(LeaseStatus::AliveAfter(confirmed))
    }

    /// Boxed, because executing a request may lead here.
    fn lease_exists<'s>(&'s self, call: &'s Call<'_>, lease: LeaseId) -> BoxFuture<'s, Result<bool, ServiceError>> {
        Box::pin(async move {
            let keyspace = call.catalog.keyspace_by_id(call.space.id).ok_or_else(range_changed)?;
            let header = RequestHeader { keyspace: keyspace.name.clone(), ..RequestHeader::default() };
            let request = Request::Get(GetRequest { header: Some(header), key: lease.key(), read: None });
            let response = self.execute(&request, &call.space, call.deadline).await?;
            Ok(matches!(response, Response::Get(get) if get.entry.is_some()))
        })
    }
}
