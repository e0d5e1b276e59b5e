//! Delays the removal of a node until the catalog shows what `kv-node unsafe-recover-shard` did.
//!
//! A recovery changes only the Raft group. Until the controller has updated the catalog, a recovered shard seems to
//! need its lost voters for a quorum, and their removal would be refused.
//!
//! Not here: updating the catalog (`cluster::controller`); the rules for a removal (kv-node-planner).

use kv_node_base::refusals::not_ready;
use kv_node_catalog::{CatalogView, ShardInfo};
use kv_node_planner::edits::survival::Responders;
use kv_node_planner::edits::voter_nodes;
use kv_node_state::node::responders;
use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::pb::admin::v1::RemoveNodeRequest;
use tokio::time::Instant;

use super::{AdminApi, RETRY_DELAY};

impl AdminApi {
    /// Returns the evidence for a removal, which only a forced one needs.
    pub(super) async fn responders_for_removal(
        &self,
        request: &RemoveNodeRequest,
        until: Instant,
    ) -> Result<Responders, ServiceError> {
        if request.force.is_empty() {
            return Ok(Responders::default());
        }
        self.await_recorded_recoveries(request.node_id, until).await?;
        Ok(responders::for_removal(&self.shared, request.node_id).await)
    }

    /// Waits while the catalog wrongly shows that a recovered shard needs `node` for a quorum.
    async fn await_recorded_recoveries(&self, node: u64, until: Instant) -> Result<(), ServiceError> {
        let needs_node = |shard: &ShardInfo| {
            let voters = voter_nodes(&shard.descriptor);
            voters.contains(&node) && voters.iter().filter(|voter| self.is_alive(**voter)).count() * 2 <= voters.len()
        };
        if self.is_alive(node) || !self.shared.view.load().shards().any(|shard| needs_node(shard)) {
            return Ok(());
        }
        let recovered = self.shards_with_a_sole_voter().await;
        let outdated = |view: &CatalogView| {
            recovered.iter().copied().find(|id| view.shard(*id).is_some_and(|shard| needs_node(shard)))
        };
        let within = until.saturating_duration_since(Instant::now()).saturating_sub(RETRY_DELAY);
        self.wait(within, |view| outdated(view).is_none()).await;
        let Some(shard) = outdated(&self.shared.view.load()) else { return Ok(()) };
        let why = format!("the catalog does not show yet that shard {shard} was recovered: try again in a few seconds");
        Err(not_ready(why, RETRY_DELAY))
    }

    /// Returns the shards of which a reachable replica is the only voter.
    async fn shards_with_a_sole_voter(&self) -> Vec<ShardId> {
        let replicas = responders::statuses(&self.shared).await.into_iter().flat_map(|status| status.replicas);
        let sole_voters = replicas.filter(|replica| replica.voter_replica_ids == [replica.replica_id]);
        sole_voters.map(|replica| ShardId(replica.shard_id)).collect()
    }
}
