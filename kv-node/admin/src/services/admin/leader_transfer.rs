//! Makes a shard's leader hand over to another replica, for `TransferLeader`. The catalog is not changed.

use std::collections::BTreeSet;

use kv_node_base::refusals::refused;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_proto::pb::admin::v1::TransferLeaderRequest;
use kv_proto::pb::raft::v1::replica_step_request::Step;
use kv_proto::pb::raft::v1::{ReplicaStepRequest, TransferLeaderStep};
use tokio::time::Instant;

use super::{AdminApi, RETRY_DELAY, gather};

impl AdminApi {
    /// Returns the node of the new leader.
    pub(super) async fn transfer(&self, message: &TransferLeaderRequest, until: Instant) -> Result<u64, ServiceError> {
        let shard = ShardId(message.shard_id);
        let info = self.shared.view.load().shard(shard).cloned().ok_or(ServiceError::ShardNotFound { shard })?;
        let to = match message.to_node_id {
            0 => self.best_successor(shard, until).await?,
            node => {
                let name = format!("of shard {shard} on node {node}");
                let missing = || ServiceError::NotFound { what: "replica".into(), name };
                info.replica_on(NodeId(node)).ok_or_else(missing)?
            }
        };
        let target = info.descriptor.replicas.iter().find(|replica| replica.replica_id == to.0);
        let (leader, _) = gather::leader(&self.shared, shard, until).await?;
        let request = ReplicaStepRequest {
            cluster_id: self.shared.cluster_id().to_owned(),
            shard_id: shard.0,
            planned_epoch: if message.epoch == 0 { info.descriptor.epoch } else { message.epoch },
            step: Some(Step::TransferLeader(TransferLeaderStep { replica_id: to.0 })),
        };
        let within = until.saturating_duration_since(Instant::now());
        match self.shared.peers.replica_step(NodeId(leader), request, within).await {
            Err(ServiceError::Foreign { .. }) => Err(ServiceError::OutcomeUnknown { shard, retry_after: RETRY_DELAY }),
            Err(error) => Err(error),
            Ok(_) => Ok(target.map_or(0, |replica| replica.node_id)),
        }
    }

    async fn best_successor(&self, shard: ShardId, until: Instant) -> Result<ReplicaId, ServiceError> {
        let (_, status) = gather::leader(&self.shared, shard, until).await?;
        let voters: BTreeSet<u64> = status.voter_replica_ids.iter().copied().collect();
        let successors = status.followers.iter().filter(|follower| voters.contains(&follower.replica_id));
        let successor =
            successors.max_by_key(|follower| follower.matched_index).map(|follower| ReplicaId(follower.replica_id));
        let why = format!("shard {shard} has no other voter");
        successor.ok_or(refused(why))
    }
}
