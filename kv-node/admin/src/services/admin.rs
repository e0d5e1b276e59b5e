//! `kv.admin.v1.AdminService`: manages nodes, keyspaces, shards and replicas, and reports their status.
//!
//! Any node accepts these calls. It forwards changes to the leader of shard 1, which stores the catalog (the cluster's
//! metadata).
//!
//! Invariants: the handlers contain no policy.
//!
//! Not here: validating changes (kv-node-planner); carrying them out (`cluster::controller`).

mod first_use;
mod consumer_retention;
mod at_leader;
mod leader_transfer;
mod gather;
mod audit;
mod audit_calls;
mod audit_gaps;
mod security;
mod placement;
mod recovery;
mod backups;
mod settings;
mod alerts;
mod disk;
mod loads;
mod subjects;

use std::sync::Arc;
use std::time::Duration;

use kv_node_base::time::now_ms;
use kv_node_base::version;
use kv_node_catalog::records::runs;
use kv_node_catalog::{CatalogView, Records};
use kv_node_planner::edits::{actions, keyspaces, levels, nodes};
use kv_node_state::node::NodeShared;
use kv_node_state::node::status::node_status;
use kv_node_state::services::peer::lost;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, ShardId};
use kv_proto::pb::admin::v1::admin_service_server::AdminService;
use kv_proto::pb::admin::v1::{
    AddLearnerRequest, AddLearnerResponse, CancelActionRequest, CancelActionResponse, ChangeVotersRequest,
    ChangeVotersResponse, CheckShardRequest, CheckShardResponse, CreateBackupScheduleRequest,
    CreateBackupScheduleResponse, CreateKeyspaceRequest, CreateKeyspaceResponse, DeleteBackupScheduleRequest,
    DeleteBackupScheduleResponse, DeleteKeyspaceRequest, DeleteKeyspaceResponse, DrainNodeRequest, DrainNodeResponse,
    FinishUpgradeRequest, FinishUpgradeResponse, FullTenant, GetBackupRunRequest, GetBackupRunResponse,
    GetBalanceRequest, GetBalanceResponse, GetCatalogRequest, GetCatalogResponse, GetNodeStatusRequest,
    GetNodeStatusResponse, Keyspace, KeyspaceListing, KeyspaceState, ListActionsRequest, ListActionsResponse,
    ListBackupSchedulesRequest, ListBackupSchedulesResponse, ListKeyspacesRequest, ListKeyspacesResponse,
    ListLoadsRequest, ListLoadsResponse, ListNodesRequest, ListNodesResponse, ListShardsRequest, ListShardsResponse,
    MergeShardsRequest, MergeShardsResponse, MoveReplicaRequest, MoveReplicaResponse, NodeStatus,
    PromoteLearnerRequest, PromoteLearnerResponse, RemoveNodeRequest, RemoveNodeResponse, RemoveReplicaRequest,
    RemoveReplicaResponse, RunBackupScheduleRequest, RunBackupScheduleResponse, SetBalanceRequest, SetBalanceResponse,
    SplitShardRequest, SplitShardResponse, TransferLeaderRequest, TransferLeaderResponse, UndrainNodeRequest,
    UndrainNodeResponse, UpdateKeyspaceRequest, UpdateKeyspaceResponse, UpdateNodeRequest, UpdateNodeResponse,
};
use kv_proto::pb::raft::v1::replica_step_request::Step;
use kv_proto::pb::raft::v1::{CheckStep, ReplicaStepRequest};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

pub(super) use self::at_leader::{Decide, refuse_dry, version_of};
use self::at_leader::{needs_settings_check, until};
pub(super) use self::subjects::AuditSubject;

/// Maximum time that `CreateKeyspace` waits for the new shards to elect leaders.
const KEYSPACE_READY_TIMEOUT: Duration = Duration::from_secs(5);

/// Retry delay after an election or a lost connection. Also the margin for sending a response.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Time after which a consistency check returns partial results. Large replicas take longer.
const CHECK_WAIT: Duration = Duration::from_secs(3);

/// The implementation of `AdminService`, `SettingsService`, `DiskService` and `AlertService`.
pub struct AdminApi {
    shared: Arc<NodeShared>,
}

impl AdminApi {
    /// Creates the service for this node.
    #[must_use]
    pub fn new(shared: Arc<NodeShared>) -> Self {
        Self { shared }
    }

    /// Returns the state that the node's services share.
    #[must_use]
    pub fn shared(&self) -> &Arc<NodeShared> {
        &self.shared
    }

    /// The tenants that have used up their space quota. An erased tenant takes no writes anyway, and is left out.
    fn full_tenants(&self, view: &CatalogView) -> Vec<FullTenant> {
        let quotas = &self.shared.quotas;
        let now = std::time::Instant::now();
        let full = view.policies().tenants().filter(|tenant| !tenant.is_erased && quotas.is_full(tenant, now));
        full.map(|tenant| FullTenant {
            name: tenant.name.clone(),
            quota_bytes: tenant.bytes,
            used_bytes: quotas.bytes(tenant.tenant_id, now),
        })
        .collect()
    }

    /// Converts an error to a gRPC status, adding the cause that this node can see.
    fn explained(&self, error: ServiceError) -> Status {
        self.shared.explain(error, None).into()
    }

    fn is_alive(&self, node: u64) -> bool {
        self.shared.host.context().transport().alive(NodeId(node))
    }

    /// Waits at most `within` for the catalog view to satisfy `done`.
    async fn wait(&self, within: Duration, done: impl Fn(&CatalogView) -> bool) {
        let mut version = self.shared.current.watch();
        let waited = async { while !done(&self.shared.view.load()) && version.changed().await.is_ok() {} };
        // After a timeout, the caller reports the current state.
        let _ = tokio::time::timeout(within, waited).await;
    }

    async fn created(
        &self,
        request: Request<CreateKeyspaceRequest>,
    ) -> Result<Response<CreateKeyspaceResponse>, Status> {
        if needs_settings_check(&request) {
            let checked = keyspaces::check_request(&self.shared.view.load(), request.get_ref());
            self.audit_refusal(&request, checked).await?;
        }
        let decide = |records: &Records, message: &CreateKeyspaceRequest| {
            let (change, keyspace) = keyspaces::create(records, message, |node| self.is_alive(node), now_ms())?;
            Ok((change, CreateKeyspaceResponse { keyspace: Some(keyspace) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    async fn check(&self, message: &CheckShardRequest, until: Instant) -> Result<CheckShardResponse, ServiceError> {
        let shard = ShardId(message.shard_id);
        let info = self.shared.view.load().shard(shard).cloned().ok_or(ServiceError::ShardNotFound { shard })?;
        let (leader, _) = gather::leader(&self.shared, shard, until).await?;
        let within = until.saturating_duration_since(Instant::now());
        let wait = CHECK_WAIT.min(within.saturating_sub(RETRY_DELAY));
        let request = ReplicaStepRequest {
            cluster_id: self.shared.cluster_id().to_owned(),
            shard_id: shard.0,
            planned_epoch: info.descriptor.epoch,
            step: Some(Step::Check(CheckStep {
                wait_ms: u32::try_from(wait.as_millis()).unwrap_or(u32::MAX),
                index: message.index,
            })),
        };
        let response = self.shared.peers.replica_step(NodeId(leader), request, within).await?;
        Ok(response.check.unwrap_or_default())
    }
}

#[tonic::async_trait]
impl AdminService for AdminApi {
    async fn get_catalog(&self, _: Request<GetCatalogRequest>) -> Result<Response<GetCatalogResponse>, Status> {
        let view = self.shared.view.load();
        let mut catalog = view.catalog().clone();
        // Credential hashes and the webhook's secrets are shared only between nodes.
        (catalog.users, catalog.roles, catalog.alert_webhook) = Default::default();
        let deleted_tenants = catalog.tenants.extract_if(.., |tenant| tenant.is_deleted).collect();
        Ok(Response::new(GetCatalogResponse {
            catalog: Some(catalog),
            full_tenants: self.full_tenants(&view),
            deleted_tenants,
        }))
    }

    async fn list_nodes(&self, _: Request<ListNodesRequest>) -> Result<Response<ListNodesResponse>, Status> {
        Ok(Response::new(ListNodesResponse { nodes: gather::nodes(&self.shared).await }))
    }

    async fn get_node_status(
        &self,
        request: Request<GetNodeStatusRequest>,
    ) -> Result<Response<GetNodeStatusResponse>, Status> {
        let shared = Arc::clone(&self.shared);
        let asked = *request.get_ref();
        if !self.may_observe(&request)? {
            let status = Some(NodeStatus {
                node_id: shared.node().0,
                version: version::current().to_owned(),
                ..Default::default()
            });
            return Ok(Response::new(GetNodeStatusResponse { cluster_id: shared.cluster_id().to_owned(), status }));
        }
        let status = kv_raft::blocking::spawn_blocking(move || node_status(&shared, asked)).await;
        let status = Some(status.map_err(|error| lost(&error))?);
        let cluster_id = self.shared.cluster_id().to_owned();
        Ok(Response::new(GetNodeStatusResponse { cluster_id, status }))
    }

    async fn drain_node(&self, request: Request<DrainNodeRequest>) -> Result<Response<DrainNodeResponse>, Status> {
        let decide = |records: &Records, message: &DrainNodeRequest| {
            let (change, node, actions) = nodes::drain(records, message.node_id, &message.force, now_ms())?;
            Ok((change, DrainNodeResponse { node: Some(node), actions }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    async fn undrain_node(
        &self,
        request: Request<UndrainNodeRequest>,
    ) -> Result<Response<UndrainNodeResponse>, Status> {
        let decide = |records: &Records, message: &UndrainNodeRequest| {
            let (change, node) = nodes::undrain(records, message.node_id, now_ms())?;
            Ok((change, UndrainNodeResponse { node: Some(node) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    async fn remove_node(&self, request: Request<RemoveNodeRequest>) -> Result<Response<RemoveNodeResponse>, Status> {
        let responders = self.responders_for_removal(request.get_ref(), until(&request)).await;
        let responders = self.audit_refusal(&request, responders).await?;
        let decide = |records: &Records, message: &RemoveNodeRequest| {
            let (change, node) = nodes::remove(records, message.node_id, &message.force, &responders)?;
            Ok((change, RemoveNodeResponse { node: Some(node), ..Default::default() }))
        };
        self.remove_keeping_audit_log(request, decide).await
    }

    async fn finish_upgrade(
        &self,
        request: Request<FinishUpgradeRequest>,
    ) -> Result<Response<FinishUpgradeResponse>, Status> {
        let known = |node| self.shared.host.context().transport().known_level(NodeId(node));
        let decide = |records: &Records, _: &FinishUpgradeRequest| {
            let (change, cluster) = levels::finish(records, known)?;
            let (feature_level, next_feature_level) = levels::of_cluster(&cluster);
            Ok((change, FinishUpgradeResponse { feature_level, next_feature_level }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    async fn create_keyspace(
        &self,
        request: Request<CreateKeyspaceRequest>,
    ) -> Result<Response<CreateKeyspaceResponse>, Status> {
        let until = until(&request);
        let mut response = self.created(request).await?;
        if version_of(&response) == 0 {
            // Nothing was created.
            return Ok(response);
        }
        let Some(created) = &mut response.get_mut().keyspace else { return Ok(response) };
        let id = kv_proto::ids::KeyspaceId(created.keyspace_id);
        let is_ready = |view: &CatalogView| {
            view.keyspace_by_id(id).is_some_and(|keyspace| keyspace.state() != KeyspaceState::Creating)
        };
        self.wait(KEYSPACE_READY_TIMEOUT.min(until.saturating_duration_since(Instant::now())), is_ready).await;
        if let Some(keyspace) = self.shared.view.load().keyspace_by_id(id) {
            created.clone_from(keyspace);
        }
        Ok(response)
    }

    async fn list_keyspaces(
        &self,
        _: Request<ListKeyspacesRequest>,
    ) -> Result<Response<ListKeyspacesResponse>, Status> {
        let view = self.shared.view.load();
        let listing = |keyspace: &Keyspace| {
            let shards = view.shards_of(kv_proto::ids::KeyspaceId(keyspace.keyspace_id)).len();
            KeyspaceListing { keyspace: Some(keyspace.clone()), shards: u32::try_from(shards).unwrap_or(u32::MAX) }
        };
        let keyspaces = view.catalog().keyspaces.iter().map(listing).collect();
        Ok(Response::new(ListKeyspacesResponse { keyspaces }))
    }

    async fn delete_keyspace(
        &self,
        request: Request<DeleteKeyspaceRequest>,
    ) -> Result<Response<DeleteKeyspaceResponse>, Status> {
        let decide = |records: &Records, message: &DeleteKeyspaceRequest| {
            keyspaces::check_identity(records, &message.name, message.keyspace_id, message.generation)?;
            let (change, keyspace) = keyspaces::delete(records, &message.name)?;
            Ok((change, DeleteKeyspaceResponse { keyspace: Some(keyspace) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    async fn update_keyspace(
        &self,
        request: Request<UpdateKeyspaceRequest>,
    ) -> Result<Response<UpdateKeyspaceResponse>, Status> {
        if needs_settings_check(&request) {
            let view = self.shared.view.load_full();
            let update = request.get_ref();
            let checked = keyspaces::check_update(view.keyspace(&update.name), update)
                .and_then(|()| keyspaces::check_fast_failover(&view, update.fast_failover))
                .and_then(|()| keyspaces::check_added_tenant(&view, update.tenant.as_deref()));
            self.audit_refusal(&request, checked).await?;
        }
        let decide = |records: &Records, message: &UpdateKeyspaceRequest| {
            keyspaces::check_identity(records, &message.name, message.keyspace_id, message.generation)?;
            let changes = UpdateKeyspaceRequest { keyspace_id: None, generation: None, ..message.clone() };
            let (change, keyspace) = keyspaces::update(records, &changes, now_ms())?;
            Ok((change, UpdateKeyspaceResponse { keyspace: Some(keyspace) }))
        };
        if request.get_ref().pause_for_keyspace_id.is_some() {
            return self.commit_fence(request, decide).await;
        }
        self.commit_or_dry_run(request, decide).await
    }

    async fn list_shards(&self, request: Request<ListShardsRequest>) -> Result<Response<ListShardsResponse>, Status> {
        let shards = gather::shards(&self.shared, request.get_ref()).await?;
        Ok(Response::new(ListShardsResponse { shards }))
    }

    async fn add_learner(&self, request: Request<AddLearnerRequest>) -> Result<Response<AddLearnerResponse>, Status> {
        let decide = |records: &Records, message: &AddLearnerRequest| {
            let (change, action) = actions::add_learner(records, message, now_ms())?;
            Ok((change, AddLearnerResponse { action: Some(action) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    async fn promote_learner(
        &self,
        request: Request<PromoteLearnerRequest>,
    ) -> Result<Response<PromoteLearnerResponse>, Status> {
        let decide = |records: &Records, message: &PromoteLearnerRequest| {
            let (change, action) = actions::promote(records, message, now_ms())?;
            Ok((change, PromoteLearnerResponse { action: Some(action) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    async fn change_voters(
        &self,
        request: Request<ChangeVotersRequest>,
    ) -> Result<Response<ChangeVotersResponse>, Status> {
        let decide = |records: &Records, message: &ChangeVotersRequest| {
            let (change, action) = actions::change_voters(records, message, now_ms())?;
            Ok((change, ChangeVotersResponse { action: Some(action) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    async fn remove_replica(
        &self,
        request: Request<RemoveReplicaRequest>,
    ) -> Result<Response<RemoveReplicaResponse>, Status> {
        let decide = |records: &Records, message: &RemoveReplicaRequest| {
            let (change, action) = actions::remove_replica(records, message, now_ms())?;
            Ok((change, RemoveReplicaResponse { action: Some(action) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    async fn move_replica(
        &self,
        request: Request<MoveReplicaRequest>,
    ) -> Result<Response<MoveReplicaResponse>, Status> {
        let decide = |records: &Records, message: &MoveReplicaRequest| {
            let (change, action) = actions::move_replica(records, message, now_ms())?;
            Ok((change, MoveReplicaResponse { action: Some(action) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        refuse_dry(&request)?;
        let until = until(&request);
        let audited = self.begin_change(self.change_event(&request)).await?;
        let transferred = self.transfer(request.get_ref(), until).await;
        audited.finish(transferred.as_ref().err()).await;
        let leader_node_id = transferred.map_err(|error| self.explained(error))?;
        Ok(Response::new(TransferLeaderResponse { leader_node_id }))
    }

    async fn check_shard(&self, request: Request<CheckShardRequest>) -> Result<Response<CheckShardResponse>, Status> {
        refuse_dry(&request)?;
        let checked = self.check(request.get_ref(), until(&request)).await;
        checked.map(Response::new).map_err(|error| self.explained(error))
    }

    async fn list_backup_schedules(
        &self,
        request: Request<ListBackupSchedulesRequest>,
    ) -> Result<Response<ListBackupSchedulesResponse>, Status> {
        Ok(Response::new(self.schedules(request.get_ref())))
    }

    async fn create_backup_schedule(
        &self,
        request: Request<CreateBackupScheduleRequest>,
    ) -> Result<Response<CreateBackupScheduleResponse>, Status> {
        self.schedule(request).await
    }

    async fn delete_backup_schedule(
        &self,
        request: Request<DeleteBackupScheduleRequest>,
    ) -> Result<Response<DeleteBackupScheduleResponse>, Status> {
        self.unschedule(request).await
    }

    async fn run_backup_schedule(
        &self,
        request: Request<RunBackupScheduleRequest>,
    ) -> Result<Response<RunBackupScheduleResponse>, Status> {
        self.request_backup(request).await
    }

    async fn get_backup_run(
        &self,
        request: Request<GetBackupRunRequest>,
    ) -> Result<Response<GetBackupRunResponse>, Status> {
        self.backup_run(request).await
    }

    async fn list_actions(
        &self,
        request: Request<ListActionsRequest>,
    ) -> Result<Response<ListActionsResponse>, Status> {
        // Callers poll this list until an action ends, which the outdated catalog of a sick node would never show.
        if self.shared.host.context().transport().fitness(self.shared.node()).is_out_of_service() {
            let why = "this node is sick, and its list of actions may be outdated: ask another node";
            return Err(kv_node_base::refusals::not_ready(why, RETRY_DELAY).into());
        }
        let only_running = request.get_ref().running;
        let view = self.shared.view.load();
        let actions = view.catalog().actions.iter().filter(|action| !only_running || runs(action)).cloned().collect();
        Ok(Response::new(ListActionsResponse { actions }))
    }

    async fn cancel_action(
        &self,
        request: Request<CancelActionRequest>,
    ) -> Result<Response<CancelActionResponse>, Status> {
        let decide = |records: &Records, message: &CancelActionRequest| {
            let (change, action) = actions::cancel(records, message.action_id, now_ms())?;
            Ok((change, CancelActionResponse { action: Some(action) }))
        };
        self.commit_or_dry_run(request, decide).await
    }

    async fn split_shard(&self, request: Request<SplitShardRequest>) -> Result<Response<SplitShardResponse>, Status> {
        self.split(request).await
    }

    async fn merge_shards(
        &self,
        request: Request<MergeShardsRequest>,
    ) -> Result<Response<MergeShardsResponse>, Status> {
        self.merge(request).await
    }

    async fn update_node(&self, request: Request<UpdateNodeRequest>) -> Result<Response<UpdateNodeResponse>, Status> {
        self.node_updated(request).await
    }

    async fn list_loads(&self, request: Request<ListLoadsRequest>) -> Result<Response<ListLoadsResponse>, Status> {
        self.loads(request).await
    }

    async fn get_balance(&self, request: Request<GetBalanceRequest>) -> Result<Response<GetBalanceResponse>, Status> {
        self.balance(request).await
    }

    async fn set_balance(&self, request: Request<SetBalanceRequest>) -> Result<Response<SetBalanceResponse>, Status> {
        self.balance_set(request).await
    }
}
