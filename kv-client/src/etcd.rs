//! Reads the revisions of an etcd keyspace over the native port.

use bytes::Bytes;
use kv_proto::pb::etcd::shard::call::Kind as CallKind;
use kv_proto::pb::v1::EtcdRequest;
use kv_proto::pb::v1::pipeline_call::Request;

use crate::data::Consistency;
use crate::error::Result;
use crate::execute::{Kind, Operation, Target};
use crate::keyspace::Keyspace;
use crate::requests::response;
use crate::service_error::ServiceError;

/// The revisions that the clients of an etcd keyspace can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct EtcdRevisions {
    /// The revision of the last change. A new keyspace has revision 1.
    pub current: i64,
    /// The oldest readable revision, if there was a compaction.
    pub compacted: Option<i64>,
}

/// Asks the keyspace's leader for its revisions. Returns `None` if the leader refuses etcd clients: in an ordinary
/// keyspace, in a standby, and during a restore or import.
///
/// # Errors
/// If the request fails.
pub async fn etcd_revisions(keyspace: &Keyspace) -> Result<Option<EtcdRevisions>> {
    let scope = &keyspace.0;
    let message = |header| {
        Request::Etcd(EtcdRequest { header: Some(header), call: Some(Box::new(CallKind::Status(false).into())) })
    };
    let first_key = Bytes::from_static(&[0]);
    let operation = Operation {
        target: Target::Key(&first_key),
        kind: Kind::reading(Consistency::default()),
        deadline: scope.deadline(None),
        message: &message,
    };
    let answer = match scope.execute(operation).await {
        Err(error) if matches!(error.service(), Some(ServiceError::Refused { .. })) => return Ok(None),
        answer => answer?,
    };
    let reply = response!(answer.response, Etcd)?.reply.unwrap_or_default();
    Ok(Some(EtcdRevisions { current: reply.revision, compacted: (reply.compacted >= 0).then_some(reply.compacted) }))
}
