//! Reads the state of an etcd keyspace over the native port.

use bytes::Bytes;
use kv_proto::pb::etcd::shard::call::Kind as CallKind;
use kv_proto::pb::etcd::shard::{Call, Reply};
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
    let reply = match keyspace.etcd_read(CallKind::Status(false).into()).await {
        Err(error) if matches!(error.service(), Some(ServiceError::Refused { .. })) => return Ok(None),
        reply => reply?,
    };
    Ok(Some(EtcdRevisions { current: reply.revision, compacted: (reply.compacted >= 0).then_some(reply.compacted) }))
}

impl Keyspace {
    /// Returns whether the keyspace serves the etcd API. Nodes of earlier releases report no keyspace as one.
    ///
    /// # Errors
    /// If no node can be reached, or the keyspace does not exist.
    #[doc(hidden)] // Public for kvctl and its libraries.
    pub async fn is_etcd(&self) -> Result<bool> {
        Ok(self.0.known_routes(self.0.deadline(None)).await?.is_etcd)
    }

    /// Makes a call that only reads to the shard of an etcd keyspace.
    ///
    /// # Errors
    /// If the request fails.
    #[doc(hidden)] // Public for kvctl and its libraries.
    pub async fn etcd_read(&self, call: Call) -> Result<Reply> {
        let message = |header| Request::Etcd(EtcdRequest { header: Some(header), call: Some(Box::new(call.clone())) });
        let first_key = Bytes::from_static(&[0]);
        let operation = Operation {
            target: Target::Key(&first_key),
            kind: Kind::reading(Consistency::default()),
            deadline: self.0.deadline(None),
            message: &message,
        };
        let answer = self.0.execute(operation).await?;
        Ok(*response!(answer.response, Etcd)?.reply.unwrap_or_default())
    }
}
