//! Queries the live status of all nodes in parallel, and joins it with the catalog's node and shard records.
//!
//! Invariants: unreachable nodes together cost one timeout, and are reported as down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream;
use kv_node_catalog::view::is_member;
use kv_node_catalog::{CatalogView, ShardInfo};
use kv_node_state::node::NodeShared;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{KeyspaceId, NodeId, ShardId};
use kv_proto::pb::admin::v1::{
    GetNodeStatusRequest, ListShardsRequest, NodeListing, NodeStatus, ReplicaStatus, ShardListing,
};
use tokio::time::Instant;

/// Maximum number of nodes queried concurrently.
pub(super) const CONCURRENT_QUERIES: usize = 64;

/// Poll interval while a shard has no leader.
const LEADER_POLL_INTERVAL: Duration = Duration::from_millis(200);

type NodeStatuses = BTreeMap<u64, Result<NodeStatus, ServiceError>>;

/// Returns every node in the catalog with the status that it reports.
pub(super) async fn nodes(shared: &Arc<NodeShared>) -> Vec<NodeListing> {
    let view = shared.view.load_full();
    let mut answers = ask(shared, &view, GetNodeStatusRequest::default()).await;
    let listing = |node: &kv_proto::pb::admin::v1::Node| {
        let (status, unreachable_reason) = match answers.remove(&node.node_id) {
            Some(Ok(status)) => (Some(status), String::new()),
            Some(Err(ServiceError::NotReady { why, .. })) => (None, why),
            Some(Err(error)) => (None, error.to_string()),
            None => (None, "it is not a member any more".to_owned()),
        };
        NodeListing { node: Some(node.clone()), status, unreachable_reason }
    };
    view.catalog().nodes.iter().map(listing).collect()
}

/// Returns the requested shards with the status that each replica reports.
pub(super) async fn shards(
    shared: &Arc<NodeShared>,
    request: &ListShardsRequest,
) -> Result<Vec<ShardListing>, ServiceError> {
    let view = shared.view.load_full();
    let wanted = select(&view, request)?;
    let answers = ask(shared, &view, GetNodeStatusRequest::default()).await;
    let mut held: BTreeMap<(u64, u64), &ReplicaStatus> = BTreeMap::new();
    for status in answers.values().flatten().flat_map(|status| &status.replicas) {
        held.insert((status.shard_id, status.replica_id), status);
    }
    let listing = |info: Arc<ShardInfo>| {
        let shard = info.descriptor.clone();
        let replicas = shard.replicas.iter().map(|replica| {
            let down = || ReplicaStatus {
                shard_id: shard.shard_id,
                replica_id: replica.replica_id,
                node_id: replica.node_id,
                role: "down".to_owned(),
                ..Default::default()
            };
            held.get(&(shard.shard_id, replica.replica_id)).map_or_else(down, |status| (*status).clone())
        });
        let replicas = replicas.collect();
        let keyspace = view.keyspace_by_id(info.keyspace()).map_or_else(String::new, |keyspace| keyspace.name.clone());
        ShardListing { replicas, shard: Some(shard), keyspace }
    };
    Ok(wanted.into_iter().map(listing).collect())
}

/// Returns the node that leads a shard, and its replica's status. Waits for an election up to `until`.
pub(super) async fn leader(
    shared: &Arc<NodeShared>,
    shard: ShardId,
    until: Instant,
) -> Result<(u64, ReplicaStatus), ServiceError> {
    loop {
        let missing = || ServiceError::NoLeader { shard, retry_after: LEADER_POLL_INTERVAL };
        let view = shared.view.load_full();
        let asked = GetNodeStatusRequest { without_sizes: true, ..Default::default() };
        let answers = tokio::time::timeout_at(until, ask(shared, &view, asked)).await.map_err(|_| missing())?;
        let replicas = answers.values().flatten().flat_map(|status| &status.replicas);
        let leads =
            |status: &&ReplicaStatus| status.shard_id == shard.0 && status.role == "leader" && !status.no_quorum;
        if let Some(leader) = replicas.filter(leads).max_by_key(|status| status.term) {
            return Ok((leader.node_id, leader.clone()));
        }
        if Instant::now() + LEADER_POLL_INTERVAL > until {
            return Err(missing());
        }
        tokio::time::sleep(LEADER_POLL_INTERVAL).await;
    }
}

fn select(view: &CatalogView, request: &ListShardsRequest) -> Result<Vec<Arc<ShardInfo>>, ServiceError> {
    let mut wanted: Vec<Arc<ShardInfo>> = if request.keyspace.is_empty() {
        view.shards().cloned().collect()
    } else {
        let name = &request.keyspace;
        let missing = || ServiceError::KeyspaceNotFound { name: name.clone() };
        view.shards_of(KeyspaceId(view.keyspace(name).ok_or_else(missing)?.keyspace_id))
    };
    if request.shard_id != 0 {
        wanted.retain(|info| info.id().0 == request.shard_id);
        if wanted.is_empty() {
            return Err(ServiceError::ShardNotFound { shard: ShardId(request.shard_id) });
        }
    }
    Ok(wanted)
}

async fn ask(shared: &Arc<NodeShared>, view: &CatalogView, asked: GetNodeStatusRequest) -> NodeStatuses {
    let members: Vec<u64> =
        view.catalog().nodes.iter().filter(|node| is_member(node)).map(|node| node.node_id).collect();
    let ask = |node: u64| async move { (node, shared.peers.status(NodeId(node), asked).await) };
    stream::iter(members).map(ask).buffer_unordered(CONCURRENT_QUERIES).collect().await
}
