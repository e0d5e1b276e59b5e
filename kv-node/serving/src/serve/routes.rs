//! Lists the shards of a keyspace for clients that route requests themselves.

use kv_node_state::security::access::caller::{KeyScope, NamedKeyspace};
use kv_node_state::timeouts::GrpcTimeout;
use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::Verb;
use kv_proto::pb::v1::{ListRoutesRequest, ListRoutesResponse, ShardRoute};

use super::{Requester, Server};
use crate::requests::validate;

impl Server {
    /// The shards of a keyspace with their leaders.
    pub fn list_routes(
        &self,
        Requester { caller, address, .. }: &Requester,
        request: &ListRoutesRequest,
        grpc: GrpcTimeout,
    ) -> Result<ListRoutesResponse, ServiceError> {
        validate::list_routes(request, self.shared.cluster_id(), grpc)?;
        let view = self.shared.view.load();
        let permissions = self.shared.authenticate(caller, &view)?;
        let space = self.shared.routing(&view).space(validate::header_of(&request.header))?;
        let shards = view.shards_of(space.id);
        let keyspace = view.keyspace_by_id(space.id).map(|keyspace| keyspace.name.clone()).unwrap_or_default();
        let may =
            |verb| permissions.may_touch(verb, NamedKeyspace { id: space.id.0, name: &keyspace }, &KeyScope::Some);
        may(Verb::Read).or_else(|denied| may(Verb::Write).map_err(|_| denied)).inspect_err(|denied| {
            let actor = self.shared.actor(caller, *address);
            self.shared.audit_keyspace_denial(&actor, "ListRoutes", &keyspace, denied.clone());
        })?;
        let routes = shards.iter().map(|shard| {
            let route = view.route(shard, &self.shared.leaders);
            // A local replica learns of an election before the leader cache does.
            let leader = self.shared.locator.known_leader(shard.id());
            ShardRoute { leader_node_id: leader.map_or(route.leader_node_id, |leader| leader.0), ..route }
        });
        Ok(ListRoutesResponse {
            cluster_id: self.shared.cluster_id().to_owned(),
            catalog_version: view.version(),
            keyspace,
            keyspace_id: space.id.0,
            hashed: space.layout == kv_proto::keys::Layout::Hash,
            is_redis_copy: space.is_redis_copy,
            is_etcd: space.is_etcd,
            generation: Some(space.generation),
            shards: routes.collect(),
        })
    }
}
