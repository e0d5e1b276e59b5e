//! Makes writes wait for flow control at their leader, before they are proposed.
//!
//! Only changes of keys are paced. Resolving a transaction or pinning a snapshot releases or protects resources, and
//! a lease could expire while its renewal waits for the turn of a large write.
//!
//! Not here: the rates and the order of waiting writes (`kv_raft::flow`).

use std::time::Duration;

use kv_proto::errors::ServiceError;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_raft::flow::WriteClass;
use kv_raft::replica::PacedWrite;
use tokio::time::Instant;

use super::{LocalTarget, Server};
use crate::requests;
use crate::requests::copies::copied_values;
use crate::requests::validate::session_tag;

/// The delay before a client repeats a write that has waited in vain.
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// Larger writes do not wait while the request budget is half full, so that reads and small writes are still admitted.
const SMALL_WRITE_BYTES: u64 = 4 << 10;

/// Returns whether a write must pass [`Server::pace`].
pub(super) fn is_paced(target: &LocalTarget, request: &Request) -> bool {
    target.replica.is_paced(class(request)) && target.properties.changes_keys && !target.properties.is_single_renewal
}

fn class(request: &Request) -> WriteClass {
    if requests::header(request).maintenance { WriteClass::Bulk } else { WriteClass::Regular }
}

impl Server {
    /// Waits until the shard's nodes can absorb a write, for at most half of its time. The rest is for the commit.
    pub(super) async fn pace(
        &self,
        target: &LocalTarget,
        request: &Request,
        deadline: Instant,
    ) -> Result<(), ServiceError> {
        let (bytes, now) = (target.properties.cost, Instant::now());
        let may_wait = bytes <= SMALL_WRITE_BYTES || !self.shared.admission.is_half_full();
        let keeps_history = self.shared.keeps_history(&target.replica);
        let write = PacedWrite {
            class: class(request),
            client: session_tag(requests::header(request)).map(|session| session.client),
            bytes,
            copied_values: copied_values(request, target.properties, keeps_history) as u64,
            wait_until: if may_wait { now + deadline.saturating_duration_since(now) / 2 } else { now },
        };
        target.replica.pace(write).await.map_err(|node| ServiceError::Overloaded {
            queue: format!("the backlog of flushes and compactions on node {node}"),
            retry_after: RETRY_AFTER,
        })
    }
}
