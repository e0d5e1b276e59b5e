//! A test client for the admin service of one node.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kv_proto::pb::admin::v1 as pb;
use kv_proto::pb::admin::v1::admin_service_client::AdminServiceClient;
use kv_tier::limit;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::clients::raw;
use crate::wait;

/// The number of merge attempts. A merge can fail while a shard is busy with transactions.
const MERGE_TRIES: u32 = 5;

/// The time limit for an action. Moving a small shard takes far less, even on a busy two-core machine.
const ACTION_TIMEOUT: Duration = Duration::from_secs(60);

/// A node's timeout for a change whose request specifies none.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// Wraps the request for a change that must succeed. In the gate its timeout is longer than the node's default.
pub fn with_change_timeout<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(limit(CHANGE_TIMEOUT));
    request
}

/// A connection to one node's admin service.
#[derive(Clone, Debug)]
pub struct Admin {
    service: AdminServiceClient<Channel>,
}

impl Admin {
    /// Connects to the node at this address.
    pub async fn to(address: &str) -> Result<Self> {
        Ok(Self { service: raw::admin(address).await? })
    }

    /// The generated client, for calls that have no method here.
    pub fn service(&mut self) -> &mut AdminServiceClient<Channel> {
        &mut self.service
    }

    /// The node's own status.
    pub async fn node_status(&mut self) -> Result<pb::NodeStatus> {
        let response = self.service.get_node_status(pb::GetNodeStatusRequest::default()).await?;
        response.into_inner().status.context("the response has no status")
    }

    /// Makes the node's catalog include every earlier change, even one whose caller got no response. Undraining an
    /// active node changes nothing, but the node updates its catalog to the result of that edit.
    pub async fn catch_up(&mut self, active_node: u64) -> Result<()> {
        self.service.undrain_node(with_change_timeout(pb::UndrainNodeRequest { node_id: active_node })).await?;
        Ok(())
    }

    /// The node's copy of the catalog.
    pub async fn catalog(&mut self) -> Result<pb::Catalog> {
        let response = self.service.get_catalog(pb::GetCatalogRequest {}).await?;
        response.into_inner().catalog.context("the response has no catalog")
    }

    /// All nodes.
    pub async fn nodes(&mut self) -> Result<Vec<pb::NodeListing>> {
        Ok(self.service.list_nodes(pb::ListNodesRequest {}).await?.into_inner().nodes)
    }

    /// The record of one node.
    pub async fn node(&mut self, node: u64) -> Result<pb::Node> {
        let nodes = self.catalog().await?.nodes;
        nodes.into_iter().find(|entry| entry.node_id == node).with_context(|| format!("no node {node}"))
    }

    /// The shards of a keyspace, or of all keyspaces if the name is empty.
    pub async fn shards(&mut self, keyspace: &str) -> Result<Vec<pb::ShardListing>> {
        let request = pb::ListShardsRequest { keyspace: keyspace.to_owned(), shard_id: 0 };
        Ok(self.service.list_shards(request).await?.into_inner().shards)
    }

    /// The ids of a keyspace's shards, in the order of their keys.
    pub async fn shard_ids(&mut self, keyspace: &str) -> Result<Vec<u64>> {
        let shards = self.shards(keyspace).await?.into_iter().filter_map(|listing| listing.shard);
        Ok(shards.map(|shard| shard.shard_id).collect())
    }

    /// The id of the shard that holds a keyspace's lowest keys.
    pub async fn first_shard(&mut self, keyspace: &str) -> Result<u64> {
        self.shard_ids(keyspace).await?.first().copied().with_context(|| format!("keyspace {keyspace} has no shard"))
    }

    /// Splits a shard at a key, or in the middle of its data if `at` is empty, and waits until the catalog shows the
    /// split.
    pub async fn split_and_wait(&mut self, shard: u64, at: &str) -> Result<pb::Action> {
        let request = pb::SplitShardRequest { shard_id: shard, at: at.to_owned().into(), epoch: 0 };
        let send = || {
            let (mut service, request) = (self.service.clone(), request.clone());
            async move { service.split_shard(with_change_timeout(request)).await }
        };
        let action = once_idle(send).await?.into_inner().action.context("the response has no action")?;
        self.await_action(Some(action.clone())).await?;
        Ok(action)
    }

    /// Merges the next shard into this one, and waits for the merge. Like an operator, it retries a merge that fails
    /// because of cross-shard transactions.
    pub async fn merge_and_wait(&mut self, shard: u64) -> Result<()> {
        let mut tries = 1;
        loop {
            let request = pb::MergeShardsRequest { shard_id: shard, epoch: 0 };
            let send = || {
                let mut service = self.service.clone();
                async move { service.merge_shards(with_change_timeout(request)).await }
            };
            let action = once_idle(send).await?.into_inner().action;
            match self.await_action(action).await {
                Err(error) if tries < MERGE_TRIES && error.to_string().contains("transactions over several shards") => {
                    tries += 1
                }
                joined => return joined,
            }
        }
    }

    /// Moves a replica, and waits for the move.
    pub async fn move_and_wait(&mut self, request: pb::MoveReplicaRequest) -> Result<()> {
        let action = self.service.move_replica(with_change_timeout(request)).await?.into_inner().action;
        self.await_action(action).await.with_context(|| format!("{request:?}"))
    }

    /// One shard with its replicas.
    pub async fn shard(&mut self, shard: u64) -> Result<pb::ShardListing> {
        let request = pb::ListShardsRequest { keyspace: String::new(), shard_id: shard };
        let mut shards = self.service.list_shards(request).await?.into_inner().shards;
        shards.pop().with_context(|| format!("no shard {shard}"))
    }

    /// Waits until the shard has a leader, and returns the leader's node id.
    pub async fn leader(&mut self, shard: u64) -> Result<u64> {
        let admin = self.clone();
        wait::until(&format!("shard {shard} to have a leader"), ACTION_TIMEOUT, || {
            let mut admin = admin.clone();
            async move {
                let listing = admin.shard(shard).await?;
                let leader = listing.replicas.iter().find(|replica| replica.role == "leader");
                leader.map(|replica| replica.node_id).with_context(|| format!("shard {shard} has no leader"))
            }
        })
        .await
    }

    /// Requests a leader transfer of every shard to one node. Errors are ignored, because the node may refuse or crash.
    pub async fn lead_all(&mut self, node: u64) {
        for listing in self.shards("").await.unwrap_or_default() {
            let shard_id = listing.shard.map_or(0, |shard| shard.shard_id);
            let request = pb::TransferLeaderRequest { shard_id, to_node_id: node, epoch: 0 };
            let _ = self.service.transfer_leader(request).await;
        }
    }

    /// Requests a leader transfer of every shard to its preferred leader in the catalog. Refusals are ignored.
    pub async fn lead_as_placed(&mut self) -> Result<()> {
        for shard in self.catalog().await?.shards {
            let is_preferred = |replica: &&pb::Replica| replica.replica_id == shard.preferred_leader_replica_id;
            let Some(preferred) = shard.replicas.iter().find(is_preferred) else { continue };
            let request =
                pb::TransferLeaderRequest { shard_id: shard.shard_id, to_node_id: preferred.node_id, epoch: 0 };
            let _ = self.service.transfer_leader(request).await;
        }
        Ok(())
    }

    /// Creates a keyspace and waits until it serves.
    pub async fn create_keyspace(&mut self, request: pb::CreateKeyspaceRequest) -> Result<()> {
        let name = request.name.clone();
        self.service.create_keyspace(with_change_timeout(request)).await?;
        let admin = self.clone();
        wait::until(&format!("keyspace {name} to be ready"), ACTION_TIMEOUT, || {
            let (mut admin, name) = (admin.clone(), name.clone());
            async move {
                let keyspaces = admin.catalog().await?.keyspaces;
                let keyspace = keyspaces
                    .into_iter()
                    .find(|keyspace| keyspace.name == name)
                    .context("the catalog does not list it")?;
                ensure!(keyspace.state() == pb::KeyspaceState::Ready, "it is {:?}", keyspace.state());
                let shards = admin.shards(&name).await?;
                ensure!(!shards.is_empty(), "it has no shards");
                let led = |shard: &pb::ShardListing| shard.replicas.iter().any(|replica| replica.role == "leader");
                ensure!(shards.iter().all(led), "not every shard has a leader");
                Ok(())
            }
        })
        .await
    }

    /// Waits until an action has ended, and fails unless it succeeded.
    pub async fn await_action(&mut self, action: Option<pb::Action>) -> Result<()> {
        let id = action.context("the response has no action")?.action_id;
        let admin = self.clone();
        let ended = wait::until(&format!("action {id} to end"), ACTION_TIMEOUT, || {
            let mut admin = admin.clone();
            async move {
                let request = pb::ListActionsRequest { running: false };
                let actions = admin.service.list_actions(request).await?.into_inner().actions;
                let action = actions.into_iter().find(|action| action.action_id == id).context("not listed")?;
                ensure!(action.state() != pb::ActionState::Running, "{} ({} %)", action.progress, action.percent);
                Ok(action)
            }
        })
        .await?;
        if ended.state() != pb::ActionState::Done {
            bail!("action {id} ended {:?}: {}", ended.state(), ended.progress);
        }
        Ok(())
    }
}

/// Repeats a request while it is refused because another action runs on its shard, such as a move of the balancer.
async fn once_idle<T, F: Future<Output = Result<T, Status>>>(send: impl Fn() -> F) -> Result<T> {
    let response = wait::until("the shard's running action to end", ACTION_TIMEOUT + limit(CHANGE_TIMEOUT), || async {
        match send().await {
            Err(status) if status.message().contains("is running on shard") => Err(status.into()),
            response => Ok(response),
        }
    });
    Ok(response.await??)
}

/// Every move of a replica to a node without one, in a cluster whose nodes have the ids 1 to `nodes`.
pub(crate) fn possible_moves(shards: &[pb::Shard], nodes: u64) -> Vec<pb::MoveReplicaRequest> {
    let mut moves = Vec::new();
    for shard in shards.iter().filter(|shard| !shard.creating) {
        let holders: Vec<u64> = shard.replicas.iter().map(|replica| replica.node_id).collect();
        for to_node_id in (1..=nodes).filter(|node| !holders.contains(node)) {
            for &from_node_id in &holders {
                moves.push(pb::MoveReplicaRequest { shard_id: shard.shard_id, from_node_id, to_node_id, epoch: 0 });
            }
        }
    }
    moves
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{Replica, Shard};

    use super::*;

    #[test]
    fn any_replica_of_a_started_shard_can_move_to_any_node_without_one() {
        let replicas = [1, 2, 4].map(|node_id| Replica { node_id, ..Replica::default() }).to_vec();
        let started = Shard { shard_id: 7, replicas, ..Shard::default() };
        let shards = [Shard { shard_id: 8, creating: true, ..started.clone() }, started];
        let moves = possible_moves(&shards, 5);
        let moves: Vec<_> = moves.iter().map(|each| (each.shard_id, each.from_node_id, each.to_node_id)).collect();
        assert_eq!(moves, [(7, 1, 3), (7, 2, 3), (7, 4, 3), (7, 1, 5), (7, 2, 5), (7, 4, 5)]);
    }
}
