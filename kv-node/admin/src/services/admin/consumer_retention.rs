//! Turns a keyspace's retention on for its first consumer group, with the node's own permissions (ADR 0142).
//!
//! Invariants: the catalog's leader decides whether the keyspace still qualifies, so an operator's setting stands even if
//! this node has not seen it.
//!
//! Not here: recognizing the creation of a group (kv-node-serving, `consumer_groups`).

use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use kv_node_base::refusals::not_ready;
use kv_node_catalog::ShardInfo;
use kv_node_state::cluster::locator::LeaderSearch;
use kv_node_state::cluster::peers::timed;
use kv_node_state::router::RoutePlan;
use kv_node_state::security::audit::actor::Actor;
use kv_proto::consumer_retention::CONSUMER_RETENTION_SECONDS;
use kv_proto::errors::ServiceError;
use kv_proto::ids::KeyspaceId;
use kv_proto::pb::admin::v1::admin_service_server::AdminService as _;
use kv_proto::pb::admin::v1::{Keyspace, UpdateKeyspaceRequest};
use kv_proto::pb::raft::v1::replica_step_request::Step;
use kv_proto::pb::raft::v1::{ReplicaStepRequest, ReportStep};
use kv_proto::pb::v1::RequestHeader;
use tokio::time::{Instant, sleep, timeout_at};

use super::AdminApi;

/// The pause before the shards that keep no history yet are asked again.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Maximum number of shards that are asked concurrently.
const SHARDS_AT_ONCE: usize = 32;

impl AdminApi {
    /// See [`kv_node_state::node::administration::Administration::retain_for_consumers`]. Every error is retryable, and
    /// says that the client's own request was not applied.
    pub(crate) async fn retain_for_consumers(
        &self,
        keyspace: &Keyspace,
        actor: Actor,
        until: Instant,
    ) -> Result<(), ServiceError> {
        let unready = |cause: &str| {
            let name = &keyspace.name;
            not_ready(format!("keyspace {name:?} needs a retention for its consumer group, but {cause}"), POLL_INTERVAL)
        };
        let id = KeyspaceId(keyspace.keyspace_id);
        if keyspace.has_never_had_retention() {
            let update = UpdateKeyspaceRequest {
                name: keyspace.name.clone(),
                retention_seconds: Some(CONSUMER_RETENTION_SECONDS),
                is_for_consumers: true,
                ..UpdateKeyspaceRequest::default()
            };
            let within = until.saturating_duration_since(Instant::now());
            let mut request = timed(update.bound_to(Some(keyspace.identity())), within);
            request.extensions_mut().insert(actor);
            let updated = self.update_keyspace(request).await;
            let updated = updated.map_err(|status| unready(&format!("setting it failed: {}", status.message())))?;
            let epoch = updated.into_inner().keyspace.map_or(0, |updated| updated.epoch);
            if self.shared.view.load().keyspace_by_id(id).is_none_or(|known| known.epoch < epoch) {
                return Err(unready("this node's catalog does not show it yet"));
            }
        }
        let waited = timeout_at(until, self.await_history(id, until)).await;
        waited.map_err(|_| unready("not all of its shards have confirmed it"))
    }

    /// Waits until all shards have applied the keyspace's retention, if it has one.
    async fn await_history(&self, keyspace: KeyspaceId, until: Instant) {
        loop {
            let view = self.shared.view.load_full();
            if view.keyspace_by_id(keyspace).is_none_or(|known| known.retention_seconds == 0) {
                return;
            }
            let asked = stream::iter(view.shards_of(keyspace)).map(|shard| self.keeps_history(shard, until));
            let answers: Vec<Option<bool>> = asked.buffer_unordered(SHARDS_AT_ONCE).collect().await;
            if answers.iter().all(|answer| *answer == Some(true)) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Asks a shard's leader whether it has applied a retention. Returns `None` if no leader answers.
    async fn keeps_history(&self, shard: Arc<ShardInfo>, until: Instant) -> Option<bool> {
        let mut search = LeaderSearch::new(until, Vec::new());
        loop {
            let node = match self.shared.locator.route(&mut search, &RequestHeader::default(), &shard, 0).await {
                RoutePlan::Serve => self.shared.node(),
                RoutePlan::Forward { node, .. } => node,
                RoutePlan::Hold(_) | RoutePlan::Refuse(_) => return None,
            };
            let request = ReplicaStepRequest {
                cluster_id: self.shared.cluster_id().to_owned(),
                shard_id: shard.id().0,
                planned_epoch: shard.descriptor.epoch,
                step: Some(Step::Report(ReportStep {})),
            };
            let within = until.saturating_duration_since(Instant::now());
            let report = tokio::select! {
                report = self.shared.peers.replica_step(node, request, within) => report,
                () = self.shared.locator.superseded(shard.id(), node, || true) => return None,
            };
            match report {
                // A leader of an older build does not say, and cannot be waited for.
                Ok(report) => return Some(report.leader?.retention_ms != Some(0)),
                Err(ServiceError::Conflict { .. } | ServiceError::ShardNotFound { .. }) => return None,
                Err(_) => search.tried.push(node),
            }
        }
    }
}
