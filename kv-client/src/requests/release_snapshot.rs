//! Releases a pinned snapshot before it expires.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::pb::v1 as pb;
use kv_proto::pb::v1::pipeline_call::Request;

use crate::error::Result;
use crate::execute::{Kind, Operation, Target};
use crate::scope::Scope;

/// Releases a snapshot, so that the cluster can delete the old versions that it holds. Other snapshots stay readable.
/// Succeeds if the snapshot has already expired or been released. Requires feature level 22.
#[derive(Clone, Debug)]
#[must_use = "a request does nothing before it is awaited"]
pub struct ReleaseSnapshot {
    scope: Arc<Scope>,
    /// `None` releases the snapshots of all users.
    pin_id: Option<u64>,
    timeout: Option<Duration>,
}

impl ReleaseSnapshot {
    pub(crate) fn new(scope: &Arc<Scope>, pin_id: Option<u64>) -> Self {
        Self { scope: scope.clone(), pin_id, timeout: None }
    }

    async fn run(self) -> Result<()> {
        let pin_id = self.pin_id.unwrap_or_default();
        let all = self.pin_id.is_none();
        let message = |header| {
            Request::ReleaseSnapshot(pb::ReleaseSnapshotRequest {
                header: Some(header),
                pin_id,
                all,
                user: 0,
                kept: None,
            })
        };
        // Any node can coordinate a release.
        let anywhere = Bytes::new();
        let operation = Operation {
            target: Target::Key(&anywhere),
            kind: Kind::Write,
            deadline: self.scope.deadline(self.timeout),
            message: &message,
        };
        let answer = self.scope.execute(operation).await?;
        super::response!(answer.response, ReleaseSnapshot)?;
        Ok(())
    }
}

super::request!(ReleaseSnapshot -> ());
