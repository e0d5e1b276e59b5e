//! REST routes for shards, and for the long-running actions that move, split and merge them.

use std::sync::Arc;

use kv_proto::errors::ServiceError;
use kv_proto::ids::ShardId;
use kv_proto::pb::admin::v1 as pb;
use kv_view::actions::ActionView;
use kv_view::gather::Sample;
use kv_view::shards::{CheckView, Kinds, ShardView};

use super::fields;
use super::keyspaces::known;
use super::route::{Kind, RestResult, Route, inputs, outputs, route};
use crate::call::Call;
use crate::source;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route("GET /v1/shards", list_shards, "ListShards", "List shards"),
        route("GET /v1/shards/{shard}", get_shard, "ListShards", "Show a shard"),
        route("POST /v1/shards/{shard}/move", move_replica, "MoveReplica", "Move a replica to another node")
            .is(Kind::Previewed),
        route("POST /v1/shards/{shard}/split", split_shard, "SplitShard", "Split a shard in two").is(Kind::Previewed),
        route("POST /v1/shards/{shard}/merge", merge_shards, "MergeShards", "Merge a shard with the next one")
            .is(Kind::Previewed),
        route(
            "POST /v1/shards/{shard}/transfer-leader",
            transfer_leader,
            "TransferLeader",
            "Transfer leadership to another replica",
        ),
        route("POST /v1/shards/{shard}/check", check_shard, "CheckShard", "Compare the content of all replicas"),
        route("POST /v1/shards/{shard}/add-learner", add_learner, "AddLearner", "Add a replica that does not vote")
            .is(Kind::Previewed),
        route("POST /v1/shards/{shard}/promote", promote_learner, "PromoteLearner", "Make a learner a voter")
            .is(Kind::Previewed),
        route("POST /v1/shards/{shard}/change-voters", change_voters, "ChangeVoters", "Set the voters")
            .is(Kind::Previewed),
        route(
            "POST /v1/shards/{shard}/remove-replica",
            remove_replica,
            "RemoveReplica",
            "Remove the replica on a node",
        )
        .is(Kind::Previewed),
        route("GET /v1/actions", list_actions, "ListActions", "List long-running actions, newest first"),
        route("GET /v1/actions/{action}", get_action, "ListActions", "Show an action's progress"),
        route(
            "POST /v1/actions/{action}/cancel",
            cancel_action,
            "CancelAction",
            "Cancel an action before its next step",
        )
        .is(Kind::Previewed),
    ]
}

inputs! {
    struct Filter {
        #[serde(default)]
        keyspace: String,
    }
    struct ShardPath { shard: u64 }
    struct Move {
        shard: u64,
        from_node: u64,
        to_node: u64,
        /// Apply only if the shard is still at this epoch. 0 skips the check.
        #[serde(default)]
        epoch: u64,
    }
    struct Split {
        shard: u64,
        /// The first key of the new shard. By default the shard is split into halves of equal size.
        at: Option<String>,
        at_base64: Option<String>,
        #[serde(default)]
        epoch: u64,
    }
    struct Merge {
        shard: u64,
        #[serde(default)]
        epoch: u64,
    }
    struct Transfer {
        shard: u64,
        /// The node of the new leader. 0 picks the most up-to-date replica.
        #[serde(default)]
        to_node: u64,
        #[serde(default)]
        epoch: u64,
    }
    struct Replica {
        shard: u64,
        node: u64,
        #[serde(default)]
        epoch: u64,
    }
    struct Voters {
        shard: u64,
        nodes: Vec<u64>,
        #[serde(default)]
        force: Vec<String>,
        #[serde(default)]
        epoch: u64,
    }
    struct Removal {
        shard: u64,
        node: u64,
        #[serde(default)]
        force: Vec<String>,
        #[serde(default)]
        epoch: u64,
    }
    struct ActionFilter {
        #[serde(default)]
        running: bool,
    }
    struct ActionPath { action: u64 }
}

outputs! {
    struct Shards { shards: Vec<ShardView> }
    struct OneShard { shard: ShardView }
    struct Leader { shard: u64, leader_node: u64 }
    struct Actions { actions: Vec<ActionView> }
    struct OneAction { action: ActionView }
}

async fn kinds(call: &Call) -> Kinds {
    kv_view::shards::kinds(known(call).await.iter().filter_map(|listing| listing.keyspace.as_ref()))
}

async fn begun(call: &Call, action: Option<pb::Action>) -> RestResult<OneAction> {
    Ok(OneAction { action: ActionView::of(&action.unwrap_or_default(), &kinds(call).await) })
}

async fn listing(call: &Call, shard_id: u64) -> RestResult<pb::ShardListing> {
    let found = call.ask(pb::ListShardsRequest { shard_id, ..Default::default() }).await?.shards.pop();
    // In gRPC, shard ID 0 lists all shards.
    Ok(found.filter(|_| shard_id != 0).ok_or(ServiceError::ShardNotFound { shard: ShardId(shard_id) })?)
}

async fn list_shards(call: Arc<Call>, Filter { keyspace }: Filter) -> RestResult<Shards> {
    let mut sample = source::sample(&call, pb::ListShardsRequest { keyspace, shard_id: 0 }).await?;
    sample.shards.sort_by_key(|listing| listing.shard.as_ref().map(|shard| shard.start.clone()));
    Ok(Shards { shards: views(&sample) })
}

async fn get_shard(call: Arc<Call>, ShardPath { shard }: ShardPath) -> RestResult<OneShard> {
    let sample = source::sample(&call, pb::ListShardsRequest { shard_id: shard, ..Default::default() }).await?;
    let found = views(&sample).into_iter().find(|view| view.shard == shard);
    Ok(OneShard { shard: found.ok_or(ServiceError::ShardNotFound { shard: ShardId(shard) })? })
}

fn views(sample: &Sample) -> Vec<ShardView> {
    let assessment = sample.assess();
    let kinds = kv_view::shards::kinds(&sample.catalog.keyspaces);
    sample.shards.iter().map(|listing| assessment.shard_view(listing, &kinds)).collect()
}

async fn check_shard(call: Arc<Call>, ShardPath { shard }: ShardPath) -> RestResult<CheckView> {
    let record = listing(&call, shard).await?.shard.unwrap_or_default();
    Ok(CheckView::of(&record, &call.ask(pb::CheckShardRequest { shard_id: shard, index: 0 }).await?))
}

async fn transfer_leader(call: Arc<Call>, Transfer { shard, to_node, epoch }: Transfer) -> RestResult<Leader> {
    let done = call.change(pb::TransferLeaderRequest { shard_id: shard, to_node_id: to_node, epoch }).await?;
    Ok(Leader { shard, leader_node: done.leader_node_id })
}

async fn move_replica(call: Arc<Call>, Move { shard, from_node, to_node, epoch }: Move) -> RestResult<OneAction> {
    let request = pb::MoveReplicaRequest { shard_id: shard, from_node_id: from_node, to_node_id: to_node, epoch };
    begun(&call, call.change(request).await?.action).await
}

async fn split_shard(call: Arc<Call>, Split { shard, at, at_base64, epoch }: Split) -> RestResult<OneAction> {
    let request =
        pb::SplitShardRequest { shard_id: shard, at: fields::bytes("at", at, at_base64)?.unwrap_or_default(), epoch };
    begun(&call, call.change(request).await?.action).await
}

async fn merge_shards(call: Arc<Call>, Merge { shard, epoch }: Merge) -> RestResult<OneAction> {
    let request = pb::MergeShardsRequest { shard_id: shard, epoch };
    begun(&call, call.change(request).await?.action).await
}

async fn add_learner(call: Arc<Call>, Replica { shard, node, epoch }: Replica) -> RestResult<OneAction> {
    let request = pb::AddLearnerRequest { shard_id: shard, node_id: node, epoch };
    begun(&call, call.change(request).await?.action).await
}

async fn promote_learner(call: Arc<Call>, Replica { shard, node, epoch }: Replica) -> RestResult<OneAction> {
    let request = pb::PromoteLearnerRequest { shard_id: shard, node_id: node, epoch };
    begun(&call, call.change(request).await?.action).await
}

async fn change_voters(call: Arc<Call>, Voters { shard, nodes, force, epoch }: Voters) -> RestResult<OneAction> {
    let request = pb::ChangeVotersRequest { shard_id: shard, node_ids: nodes, force, epoch };
    begun(&call, call.change(request).await?.action).await
}

async fn remove_replica(call: Arc<Call>, Removal { shard, node, force, epoch }: Removal) -> RestResult<OneAction> {
    let request = pb::RemoveReplicaRequest { shard_id: shard, node_id: node, force, epoch };
    begun(&call, call.change(request).await?.action).await
}

async fn cancel_action(call: Arc<Call>, ActionPath { action }: ActionPath) -> RestResult<OneAction> {
    let request = pb::CancelActionRequest { action_id: action };
    begun(&call, call.change(request).await?.action).await
}

async fn list_actions(call: Arc<Call>, ActionFilter { running }: ActionFilter) -> RestResult<Actions> {
    let actions = call.ask(pb::ListActionsRequest { running }).await?.actions;
    let kinds = kinds(&call).await;
    Ok(Actions { actions: actions.iter().rev().map(|action| ActionView::of(action, &kinds)).collect() })
}

async fn get_action(call: Arc<Call>, ActionPath { action }: ActionPath) -> RestResult<OneAction> {
    let found =
        list_actions(call, ActionFilter { running: false }).await?.actions.into_iter().find(|one| one.action == action);
    Ok(OneAction {
        action: found.ok_or_else(|| ServiceError::NotFound { what: "action".to_owned(), name: action.to_string() })?,
    })
}
