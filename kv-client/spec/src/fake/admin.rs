//! A stub admin service for fake nodes. It only reports the cluster id and pretends to create keyspaces.

use std::pin::Pin;

use kv_client::admin::pb;
use kv_client::admin::pb::admin_service_server::AdminService;
use tonic::{Request, Response, Status};

use super::node::Node;

type Answer<'a, A> = Pin<Box<dyn Future<Output = Result<Response<A>, Status>> + Send + 'a>>;

macro_rules! calls {
    ($($name:ident($request:ident) -> $response:ident $(=> |$node:ident, $asked:ident| $answer:expr)?;)+) => {
        impl AdminService for Node {
            $(fn $name<'s, 'a>(&'s self, request: Request<pb::$request>) -> Answer<'a, pb::$response>
            where
                's: 'a,
                Self: 'a,
            {
                let answer = calls!(@ self, request $(, $node, $asked, $answer)?);
                Box::pin(std::future::ready(answer))
            })+
        }
    };
    (@ $self:ident, $request:ident) => {{
        drop($request);
        Err(Status::unimplemented("not faked"))
    }};
    (@ $self:ident, $request:ident, $node:ident, $asked:ident, $answer:expr) => {{
        let ($node, $asked) = ($self, $request.into_inner());
        Ok(Response::new($answer))
    }};
}

calls! {
    get_catalog(GetCatalogRequest) -> GetCatalogResponse;
    list_nodes(ListNodesRequest) -> ListNodesResponse;
    get_node_status(GetNodeStatusRequest) -> GetNodeStatusResponse => |node, _asked| {
        let mut inner = node.state.inner.lock();
        inner.met.insert(node.node);
        pb::GetNodeStatusResponse { cluster_id: inner.cluster.clone(), status: None }
    };
    drain_node(DrainNodeRequest) -> DrainNodeResponse;
    undrain_node(UndrainNodeRequest) -> UndrainNodeResponse;
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse;
    create_keyspace(CreateKeyspaceRequest) -> CreateKeyspaceResponse => |node, asked| {
        node.state.inner.lock().keyspaces.push(asked.name);
        pb::CreateKeyspaceResponse::default()
    };
    list_keyspaces(ListKeyspacesRequest) -> ListKeyspacesResponse;
    delete_keyspace(DeleteKeyspaceRequest) -> DeleteKeyspaceResponse;
    list_shards(ListShardsRequest) -> ListShardsResponse;
    add_learner(AddLearnerRequest) -> AddLearnerResponse;
    promote_learner(PromoteLearnerRequest) -> PromoteLearnerResponse;
    change_voters(ChangeVotersRequest) -> ChangeVotersResponse;
    remove_replica(RemoveReplicaRequest) -> RemoveReplicaResponse;
    move_replica(MoveReplicaRequest) -> MoveReplicaResponse;
    transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse;
    check_shard(CheckShardRequest) -> CheckShardResponse;
    list_actions(ListActionsRequest) -> ListActionsResponse;
    cancel_action(CancelActionRequest) -> CancelActionResponse;
}
