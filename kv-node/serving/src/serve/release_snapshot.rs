//! Releases a snapshot in every shard of its keyspace. A release is idempotent, so it needs no transaction or session.
//!
//! Invariants: splits and merges copy pins, so a release succeeds only after a round in which every shard still owned
//! the range that it was routed for.
//!
//! Not here: the request to one shard (`requests::release_snapshot`).

use std::time::Duration;

use futures::future::join_all;
use kv_node_state::errors::range_changed;
use kv_node_state::router::{Space, no_shard};
use kv_proto::errors::ServiceError;
use kv_proto::levels::SNAPSHOT_RELEASE;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{KeptRange, ReleaseSnapshotRequest, RequestHeader};
use tokio::time::{Instant, sleep};

use super::Server;
use crate::requests::{local, validate};

/// The pause between rounds, while this node's catalog catches up with a split or merge.
const CATALOG_LAG_BACKOFF: Duration = Duration::from_millis(50);

impl Server {
    pub(super) async fn release_snapshot(
        &self,
        release: &ReleaseSnapshotRequest,
        space: &Space,
        deadline: Instant,
    ) -> Result<Response, ServiceError> {
        loop {
            let parts = self.parts_of_release(release, space)?;
            let mut calls = Vec::with_capacity(parts.len());
            for part in &parts {
                // Boxed, because the call is recursive.
                calls.push(Box::pin(self.execute(part, space, deadline)));
            }
            // A shard that fails must not cancel the release in the others.
            let responses: Result<Vec<_>, _> = join_all(calls).await.into_iter().collect();
            match responses {
                Ok(mut responses) => return responses.pop().ok_or_else(no_shard),
                Err(ServiceError::StaleRoute { .. } | ServiceError::ShardNotFound { .. }) => {}
                Err(error) => return Err(error),
            }
            if Instant::now() + CATALOG_LAG_BACKOFF >= deadline {
                return Err(range_changed());
            }
            sleep(CATALOG_LAG_BACKOFF).await;
        }
    }

    fn parts_of_release(&self, release: &ReleaseSnapshotRequest, space: &Space) -> Result<Vec<Request>, ServiceError> {
        let view = self.shared.view.load_full();
        local::check_level(&self.shared, &view, SNAPSHOT_RELEASE)?;
        let header = validate::header_of(&release.header);
        let space = self.shared.routing(&view).confirm(space, header)?;
        let shards = view.shards_of(space.id);
        let parts = shards.iter().map(|shard| {
            let header =
                RequestHeader { shard_id: shard.id().0, trace: header.trace.clone(), ..RequestHeader::default() };
            let kept = KeptRange { start: shard.range.start().clone(), end: shard.range.end().clone() };
            Request::ReleaseSnapshot(ReleaseSnapshotRequest { header: Some(header), kept: Some(kept), ..*release })
        });
        Ok(parts.collect())
    }
}
