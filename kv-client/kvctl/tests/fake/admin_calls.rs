//! The fake node's implementation of the admin service.

use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1 as admin;
use kv_proto::pb::admin::v1::admin_service_server::AdminService;
use tonic::{Request, Response, Status};

use super::{Fake, SHARD};

macro_rules! admin {
    ($($name:ident($request:ident) -> $response:ident = |$fake:ident, $input:ident| $answer:expr;)+) => {
        #[tonic::async_trait]
        impl AdminService for Fake {
            $(async fn $name(&self, request: Request<admin::$request>) -> Result<Response<admin::$response>, Status> {
                self.note_call(stringify!($name), &request);
                let ($fake, $input) = (self, request.into_inner());
                let answer: Result<admin::$response, ServiceError> = $answer;
                Ok(Response::new(answer?))
            })+
        }
    };
}

fn refused<T>() -> Result<T, ServiceError> {
    Err(ServiceError::Refused { why: "one voter would be left".into(), force: "quorum".into() })
}

admin! {
    get_catalog(GetCatalogRequest) -> GetCatalogResponse = |fake, _input| {
        let version = fake.state.lock().unwrap().administration.catalog_version;
        let catalog = admin::Catalog {
            cluster_id: "fake".into(),
            version,
            nodes: vec![fake.node()],
            keyspaces: vec![fake.keyspace("default")],
            shards: vec![fake.shard()],
            feature_level: fake.state.lock().unwrap().administration.feature_level,
            ..admin::Catalog::default()
        };
        let catalog = fake.lists().map_or(catalog, |lists| lists.catalog);
        Ok(admin::GetCatalogResponse { catalog: Some(catalog), ..Default::default() })
    };
    list_nodes(ListNodesRequest) -> ListNodesResponse = |fake, _input| {
        let status = Some(fake.listed_status());
        let listing = admin::NodeListing { node: Some(fake.node()), status, ..Default::default() };
        Ok(admin::ListNodesResponse { nodes: fake.lists().map_or(vec![listing], |lists| lists.nodes) })
    };
    get_node_status(GetNodeStatusRequest) -> GetNodeStatusResponse = |fake, _input| {
        Ok(admin::GetNodeStatusResponse { cluster_id: "fake".into(), status: Some(fake.status()) })
    };
    drain_node(DrainNodeRequest) -> DrainNodeResponse = |_fake, _input| refused();
    undrain_node(UndrainNodeRequest) -> UndrainNodeResponse = |fake, _input| {
        Ok(admin::UndrainNodeResponse { node: Some(fake.node()) })
    };
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse = |_fake, input| {
        Err(ServiceError::NotFound { what: "node".into(), name: input.node_id.to_string() })
    };
    finish_upgrade(FinishUpgradeRequest) -> FinishUpgradeResponse = |_fake, _input| {
        Ok(admin::FinishUpgradeResponse { feature_level: 2, next_feature_level: 2 })
    };
    create_keyspace(CreateKeyspaceRequest) -> CreateKeyspaceResponse = |fake, input| {
        fake.add_keyspace(&input.name);
        Ok(admin::CreateKeyspaceResponse { keyspace: Some(fake.keyspace(&input.name)) })
    };
    list_keyspaces(ListKeyspacesRequest) -> ListKeyspacesResponse = |fake, _input| {
        let names = std::iter::once("default".to_owned()).chain(fake.keyspaces());
        let listing = |name: String| {
            let mut keyspace = fake.keyspace(&name);
            keyspace.keyspace_id += u32::from(fake.is_recreated());
            admin::KeyspaceListing { keyspace: Some(keyspace), shards: 1 }
        };
        Ok(admin::ListKeyspacesResponse { keyspaces: names.map(listing).collect() })
    };
    update_keyspace(UpdateKeyspaceRequest) -> UpdateKeyspaceResponse = |fake, input| {
        let keyspace = admin::Keyspace {
            split: input.split,
            split_bytes: input.split_bytes.unwrap_or_default(),
            leader_zones: input.leader_zones.unwrap_or_default().zones,
            ..fake.keyspace(&input.name)
        };
        Ok(admin::UpdateKeyspaceResponse { keyspace: Some(keyspace) })
    };
    delete_keyspace(DeleteKeyspaceRequest) -> DeleteKeyspaceResponse = |fake, input| {
        let mut state = fake.state.lock().unwrap();
        if !state.keyspaces.remove(&input.name) {
            return Err(ServiceError::KeyspaceNotFound { name: input.name }.into());
        }
        state.data.clear();
        Ok(admin::DeleteKeyspaceResponse { keyspace: Some(fake.keyspace(&input.name)) })
    };
    list_shards(ListShardsRequest) -> ListShardsResponse = |fake, _input| {
        let listing =
            admin::ShardListing { shard: Some(fake.shard()), keyspace: "default".into(), replicas: vec![fake.replica()] };
        Ok(admin::ListShardsResponse { shards: fake.lists().map_or(vec![listing], |lists| lists.shards) })
    };
    add_learner(AddLearnerRequest) -> AddLearnerResponse = |fake, _input| {
        Ok(admin::AddLearnerResponse { action: Some(fake.begin(admin::ActionKind::AddLearner, false)) })
    };
    promote_learner(PromoteLearnerRequest) -> PromoteLearnerResponse = |fake, _input| {
        Ok(admin::PromoteLearnerResponse { action: Some(fake.begin(admin::ActionKind::Promote, true)) })
    };
    change_voters(ChangeVotersRequest) -> ChangeVotersResponse = |_fake, _input| refused();
    remove_replica(RemoveReplicaRequest) -> RemoveReplicaResponse = |_fake, _input| refused();
    move_replica(MoveReplicaRequest) -> MoveReplicaResponse = |fake, _input| {
        Ok(admin::MoveReplicaResponse { action: Some(fake.begin(admin::ActionKind::MoveReplica, false)) })
    };
    transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse = |_fake, _input| {
        Ok(admin::TransferLeaderResponse { leader_node_id: 1 })
    };
    check_shard(CheckShardRequest) -> CheckShardResponse = |_fake, _input| {
        Ok(admin::CheckShardResponse { index: 9, equal_replica_ids: vec![1, 2, 3], ..Default::default() })
    };
    split_shard(SplitShardRequest) -> SplitShardResponse = |fake, input| {
        Ok(admin::SplitShardResponse { action: Some(fake.begin_split(&input.at)) })
    };
    merge_shards(MergeShardsRequest) -> MergeShardsResponse = |fake, _input| {
        Ok(admin::MergeShardsResponse { action: Some(fake.begin_merge()) })
    };
    update_node(UpdateNodeRequest) -> UpdateNodeResponse = |fake, input| {
        let node = admin::Node { zone: input.zone.unwrap_or_default(), weight: input.weight.unwrap_or_default(), ..fake.node() };
        Ok(admin::UpdateNodeResponse { node: Some(node) })
    };
    list_loads(ListLoadsRequest) -> ListLoadsResponse = |_fake, input| {
        let load = admin::ReplicaLoad { writes: 1204.0, reads: 41_210.0, bytes: 9.5e6, cores: 1.31, cores_long: 1.2 };
        let shard = admin::ShardLoad {
            shard_id: SHARD,
            keyspace: "default".into(),
            leader_node_id: 1,
            load: Some(load),
            data_bytes: 3 << 20,
            keys: vec![admin::KeyLoad { key: "user:1".into(), share: 0.71 }],
            advice: "one key takes 71 % of shard 4; read it with bounded staleness or spread it over several keys".into(),
        };
        let is_asked_for = ["", "default"].contains(&input.keyspace.as_str());
        Ok(admin::ListLoadsResponse { shards: is_asked_for.then_some(shard).into_iter().collect() })
    };
    get_balance(GetBalanceRequest) -> GetBalanceResponse = |fake, _input| {
        let load = admin::NodeLoad { node_id: 1, r#use: 0.33, cores_used: 1.31, cores: 4, ..Default::default() };
        let paused = fake.state.lock().unwrap().administration.is_paused;
        Ok(admin::GetBalanceResponse { paused, nodes: vec![load], ..Default::default() })
    };
    set_balance(SetBalanceRequest) -> SetBalanceResponse = |fake, input| {
        fake.state.lock().unwrap().administration.is_paused = input.paused;
        Ok(admin::SetBalanceResponse { paused: input.paused })
    };
    list_backup_schedules(ListBackupSchedulesRequest) -> ListBackupSchedulesResponse = |_fake, _input| {
        Ok(admin::ListBackupSchedulesResponse::default())
    };
    create_backup_schedule(CreateBackupScheduleRequest) -> CreateBackupScheduleResponse = |_fake, input| {
        Ok(admin::CreateBackupScheduleResponse { schedule: input.schedule })
    };
    delete_backup_schedule(DeleteBackupScheduleRequest) -> DeleteBackupScheduleResponse = |_fake, input| {
        Err(ServiceError::NotFound { what: "schedule".into(), name: input.name })
    };
    run_backup_schedule(RunBackupScheduleRequest) -> RunBackupScheduleResponse = |_fake, input| {
        Err(ServiceError::NotFound { what: "schedule".into(), name: input.name })
    };
    get_backup_run(GetBackupRunRequest) -> GetBackupRunResponse = |_fake, input| {
        Err(ServiceError::NotFound { what: "schedule".into(), name: input.name })
    };
    list_actions(ListActionsRequest) -> ListActionsResponse = |fake, _input| {
        let mut state = fake.state.lock().unwrap();
        let actions = Some(state.action.clone()).filter(|action| action.action_id > 0).into_iter().collect();
        state.action.percent += 50;
        if state.action.percent >= 100 {
            let fails = state.action.progress.contains("gone");
            state.action.state = if fails { admin::ActionState::Failed } else { admin::ActionState::Done }.into();
        }
        Ok(admin::ListActionsResponse { actions })
    };
    cancel_action(CancelActionRequest) -> CancelActionResponse = |_fake, input| {
        Err(ServiceError::NotFound { what: "action".into(), name: input.action_id.to_string() })
    };
}
