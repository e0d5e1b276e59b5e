//! `kv.admin.v1.DiskService`: gathers the disk usage of nodes, and starts and follows their compactions.
//!
//! Invariants: no call needs a quorum or free disk space. Every selected node appears in the response, as a report or
//! as missing.
//!
//! Not here: measuring a node (`node::disk_usage`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kv_node_base::refusals::refused;
use kv_node_state::cluster::peers::STATUS_TIMEOUT;
use kv_node_state::node::disk_usage;
use kv_node_state::services::peer::lost;
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::NodeId;
use kv_proto::pb::admin::v1::disk_service_server::DiskService;
use kv_proto::pb::admin::v1::{
    CompactRequest, CompactResponse, GetCompactionRequest, GetCompactionResponse, GetDiskUsageRequest,
    GetDiskUsageResponse, MissingNode, NodeCompaction,
};
use kv_proto::rpc::Rpc;
use tokio::time::Instant;
use tonic::{Code, Request, Response, Status};

use super::{AdminApi, refuse_dry, until};

type RpcResult<T> = Result<Response<T>, Status>;

impl AdminApi {
    /// Calls the selected members, or all if none is selected. Calls no node if one of them is not a member.
    async fn ask_selected<M: Rpc>(
        &self,
        selected: &[u64],
        within: Duration,
        message: fn(Vec<u64>) -> M,
    ) -> Result<(Vec<M::Response>, Vec<MissingNode>), ServiceError> {
        let mut nodes: BTreeSet<u64> = self.shared.view.load().members().map(|node| node.node_id).collect();
        if let Some(unknown) = selected.iter().find(|node| !nodes.contains(*node)) {
            return Err(ServiceError::NotFound { what: "node".into(), name: unknown.to_string() });
        }
        nodes.retain(|node| selected.is_empty() || selected.contains(node));
        let peers = &self.shared.peers;
        let ask = |node: u64| async move {
            let call = peers.request(NodeId(node), message(vec![node]), within);
            match tokio::time::timeout(within, call).await {
                Ok(result) => result.map_err(|error| missing_node(node, Some(error))),
                Err(_) => Err(missing_node(node, None)),
            }
        };
        let mut responses = Vec::new();
        let mut missing = Vec::new();
        for result in join_all(nodes.into_iter().map(ask)).await {
            match result {
                Ok(response) => responses.push(response),
                Err(node) => missing.push(node),
            }
        }
        Ok((responses, missing))
    }

    /// Refuses a call that was meant for a node whose address this node has taken over.
    fn check_selected(&self, selected: &[u64]) -> Result<(), ServiceError> {
        let own = self.shared.node().0;
        if selected.iter().all(|node| *node == own) {
            return Ok(());
        }
        Err(refused(format!("node {own} received a call for another node")))
    }

    async fn start_compaction(&self, request: &CompactRequest) -> Result<CompactResponse, ServiceError> {
        if request.only_own {
            self.check_selected(&request.node_ids)?;
            let requested = self.shared.rewrites.request_compaction();
            let own = NodeCompaction { requested, ..disk_usage::compaction(&self.shared) };
            return Ok(CompactResponse { nodes: vec![own], missing: Vec::new() });
        }
        let (responses, missing) = self
            .ask_selected(&request.node_ids, STATUS_TIMEOUT, |node_ids| CompactRequest { node_ids, only_own: true })
            .await?;
        Ok(CompactResponse { nodes: responses.into_iter().flat_map(|response| response.nodes).collect(), missing })
    }
}

/// Describes a node whose call has failed, or has timed out if there is no error.
fn missing_node(node_id: u64, error: Option<ServiceError>) -> MissingNode {
    let is_older = matches!(error, Some(ServiceError::Foreign { code: Code::Unimplemented, .. }));
    let reason = match error {
        _ if is_older => "it runs an older build, and needs an upgrade".to_owned(),
        None | Some(ServiceError::Foreign { .. }) => "it did not respond within the timeout".to_owned(),
        Some(ServiceError::NotReady { .. }) => "it is unreachable or still starting".to_owned(),
        Some(error) => error.to_string(),
    };
    MissingNode { node_id, is_older, reason }
}

#[tonic::async_trait]
impl DiskService for AdminApi {
    async fn get_disk_usage(&self, request: Request<GetDiskUsageRequest>) -> RpcResult<GetDiskUsageResponse> {
        // A node samples its files, so it gets most of the caller's time.
        let within = until(&request).saturating_duration_since(Instant::now()) * 4 / 5;
        let GetDiskUsageRequest { node_ids, only_own } = request.into_inner();
        if only_own {
            self.check_selected(&node_ids)?;
            let shared = Arc::clone(&self.shared);
            let measured = kv_raft::blocking::spawn_blocking(move || disk_usage::measure(&shared)).await;
            let own = measured.map_err(|error| lost(&error))?.map_err(|error| ServiceError::Internal {
                why: format!("cannot measure the data directory: {error}"),
                outcome: Outcome::NotApplied,
            })?;
            return Ok(Response::new(GetDiskUsageResponse { nodes: vec![own], missing: Vec::new() }));
        }
        let (responses, missing) =
            self.ask_selected(&node_ids, within, |node_ids| GetDiskUsageRequest { node_ids, only_own: true }).await?;
        let nodes = responses.into_iter().flat_map(|response| response.nodes).collect();
        Ok(Response::new(GetDiskUsageResponse { nodes, missing }))
    }

    async fn compact(&self, request: Request<CompactRequest>) -> RpcResult<CompactResponse> {
        refuse_dry(&request)?;
        let audited = self.begin_change(self.change_event(&request)).await?;
        let started = self.start_compaction(request.get_ref()).await;
        audited.finish(started.as_ref().err()).await;
        Ok(Response::new(started?))
    }

    async fn get_compaction(&self, request: Request<GetCompactionRequest>) -> RpcResult<GetCompactionResponse> {
        let GetCompactionRequest { node_ids, only_own } = request.into_inner();
        if only_own {
            self.check_selected(&node_ids)?;
            let nodes = vec![disk_usage::compaction(&self.shared)];
            return Ok(Response::new(GetCompactionResponse { nodes, missing: Vec::new() }));
        }
        let (responses, missing) = self
            .ask_selected(&node_ids, STATUS_TIMEOUT, |node_ids| GetCompactionRequest { node_ids, only_own: true })
            .await?;
        let nodes = responses.into_iter().flat_map(|response| response.nodes).collect();
        Ok(Response::new(GetCompactionResponse { nodes, missing }))
    }
}
