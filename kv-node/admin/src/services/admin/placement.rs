//! Handlers for data placement: splitting and merging shards, node zones and weights, and inspecting or pausing the
//! balancer.
//!
//! Not here: carrying out these changes (`cluster::controller`).

use bytes::Bytes;
use kv_node_base::time::now_ms;
use kv_node_catalog::view::layout;
use kv_node_catalog::{Change, Records};
use kv_node_planner::controller::outlook::outlook;
use kv_node_planner::edits::{balance, merges, nodes, splits};
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::keys::{self, Layout};
use kv_proto::pb::admin::v1::{
    GetBalanceRequest, GetBalanceResponse, ListLoadsRequest, ListLoadsResponse, MergeShardsRequest,
    MergeShardsResponse, SetBalanceRequest, SetBalanceResponse, SplitShardRequest, SplitShardResponse,
    UpdateNodeRequest, UpdateNodeResponse,
};
use kv_proto::pb::raft::v1::replica_step_request::Step;
use kv_proto::pb::raft::v1::{FindSplitKeyStep, ReplicaStepRequest};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::at_leader::until;
use super::{AdminApi, gather, loads};

type RpcResult<T> = Result<Response<T>, Status>;

impl AdminApi {
    pub(super) async fn split(&self, mut request: Request<SplitShardRequest>) -> RpcResult<SplitShardResponse> {
        if request.get_ref().at.is_empty() {
            let found = self.middle(ShardId(request.get_ref().shard_id), until(&request)).await;
            let found = self.audit_refusal(&request, found).await;
            request.get_mut().at = found.map_err(|error| self.explained(error))?;
        }
        let decide = |records: &Records, message: &SplitShardRequest| {
            let (change, action) = splits::split(records, message, "", now_ms())?;
            Ok((change, SplitShardResponse { action: Some(action) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    pub(super) async fn merge(&self, request: Request<MergeShardsRequest>) -> RpcResult<MergeShardsResponse> {
        let decide = |records: &Records, message: &MergeShardsRequest| {
            let (change, action) = merges::merge(records, message, "", now_ms())?;
            Ok((change, MergeShardsResponse { action: Some(action) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    /// Returns the user key that divides a shard's data in half, or an empty key if there is none.
    async fn middle(&self, shard: ShardId, until: Instant) -> Result<Bytes, ServiceError> {
        let view = self.shared().view.load_full();
        let info = view.shard(shard).ok_or(ServiceError::ShardNotFound { shard })?;
        let (leader, _) = gather::leader(self.shared(), shard, until).await?;
        let request = ReplicaStepRequest {
            cluster_id: self.shared().cluster_id().to_owned(),
            shard_id: shard.0,
            planned_epoch: info.descriptor.epoch,
            step: Some(Step::FindSplitKey(FindSplitKeyStep { by_load: false })),
        };
        let within = until.saturating_duration_since(Instant::now());
        let found = self.shared().peers.replica_step(NodeId(leader), request, within).await?.split_key;
        let layout = view.keyspace_by_id(info.keyspace()).map_or(Layout::Range, layout);
        Ok(keys::decode(layout, &found).unwrap_or_default())
    }

    pub(super) async fn node_updated(&self, request: Request<UpdateNodeRequest>) -> RpcResult<UpdateNodeResponse> {
        let decide = |records: &Records, message: &UpdateNodeRequest| {
            let (change, node) = nodes::update(records, message)?;
            Ok((change, UpdateNodeResponse { node: Some(node) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    pub(super) async fn loads(&self, request: Request<ListLoadsRequest>) -> RpcResult<ListLoadsResponse> {
        let permissions = self.permissions(&request)?;
        let shards = loads::list(&self.shared, request.get_ref(), &permissions).await;
        Ok(Response::new(ListLoadsResponse { shards: shards.map_err(|error| self.explained(error))? }))
    }

    pub(super) async fn balance(&self, request: Request<GetBalanceRequest>) -> RpcResult<GetBalanceResponse> {
        let observation = &self.shared().observation;
        let decide = |records: &Records, _: &GetBalanceRequest| {
            // The report plans all remaining moves, which takes long in a large cluster.
            let observed = observation.load_full();
            Ok((Change::default(), kv_raft::blocking::off_async_threads(|| outlook(records, observed.as_deref()))))
        };
        self.dry_run(request, decide).await
    }

    pub(super) async fn balance_set(&self, request: Request<SetBalanceRequest>) -> RpcResult<SetBalanceResponse> {
        let decide = |records: &Records, message: &SetBalanceRequest| {
            Ok((balance::pause(records, message.paused)?, SetBalanceResponse { paused: message.paused }))
        };
        self.commit_or_dry_run(request, decide).await
    }
}
