//! REST routes that list, update, drain and remove nodes, and create join tokens.

use std::sync::Arc;

use kv_proto::errors::ServiceError;
use kv_proto::pb::access::v1::CreateNodeTokenRequest;
use kv_proto::pb::admin::v1 as pb;
use kv_view::assessment::Assessment;
use kv_view::nodes::{NodeRecordView, NodeStatusView, NodeView};

use super::route::{Kind, NoInput, RestResult, Route, inputs, outputs, route};
use crate::call::Call;
use crate::problem::invalid;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route("GET /v1/node", get_own_node, "GetNodeStatus", "Show this node"),
        route("GET /v1/nodes", list_nodes, "ListNodes", "List nodes"),
        route("GET /v1/nodes/{node}", get_node, "ListNodes", "Show a node with its replicas"),
        route("PATCH /v1/nodes/{node}", update_node, "UpdateNode", "Set a node's zone and weight").is(Kind::Previewed),
        route("DELETE /v1/nodes/{node}", remove_node, "RemoveNode", "Remove a drained or dead node")
            .is(Kind::Previewed),
        route("POST /v1/nodes/{node}/drain", drain_node, "DrainNode", "Start moving all replicas off a node")
            .is(Kind::Previewed),
        route("POST /v1/nodes/{node}/undrain", undrain_node, "UndrainNode", "Cancel a drain").is(Kind::Previewed),
        route("POST /v1/node-tokens", create_node_token, "CreateNodeToken", "Create a join token for one new node"),
    ]
}

inputs! {
    struct NodePath { node: u64 }
    struct Forced {
        node: u64,
        /// Safety checks to skip, as named in the error that refused the request.
        #[serde(default)]
        force: Vec<String>,
    }
    struct Update {
        node: u64,
        zone: Option<String>,
        /// The node's capacity relative to a node of weight 1, from 0.01 to 100.
        weight: Option<f64>,
    }
    struct Validity {
        /// How long the token is valid. Defaults to one hour if 0.
        #[serde(default)]
        valid_seconds: u64,
    }
}

outputs! {
    struct OwnNode { cluster_id: String, node: u64, status: NodeStatusView }
    struct Nodes { nodes: Vec<NodeView> }
    struct OneNode { node: NodeRecordView }
    struct NodeToken { token: String, expires_ms: u64 }
}

fn one(node: Option<pb::Node>) -> OneNode {
    OneNode { node: NodeRecordView::of(&node.unwrap_or_default()) }
}

async fn get_own_node(call: Arc<Call>, _: NoInput) -> RestResult<OwnNode> {
    let response = call.ask(pb::GetNodeStatusRequest::default()).await?;
    let status = response.status.unwrap_or_default();
    Ok(OwnNode { cluster_id: response.cluster_id, node: status.node_id, status: NodeStatusView::of(&status) })
}

async fn list_nodes(call: Arc<Call>, _: NoInput) -> RestResult<Nodes> {
    let nodes = call.ask(pb::ListNodesRequest {}).await?.nodes;
    let assessment = Assessment::of(&nodes, &[]);
    Ok(Nodes { nodes: nodes.iter().map(|node| assessment.node_view(node, false)).collect() })
}

async fn get_node(call: Arc<Call>, NodePath { node }: NodePath) -> RestResult<Nodes> {
    let nodes = call.ask(pb::ListNodesRequest {}).await?.nodes;
    let found = nodes.iter().find(|listing| listing.node.as_ref().is_some_and(|record| record.node_id == node));
    let found = found.ok_or_else(|| ServiceError::NotFound { what: "node".to_owned(), name: node.to_string() })?;
    Ok(Nodes { nodes: vec![Assessment::of(&nodes, &[]).node_view(found, true)] })
}

async fn update_node(call: Arc<Call>, Update { node, zone, weight }: Update) -> RestResult<OneNode> {
    if weight.is_some_and(|weight| !(0.01..=100.0).contains(&weight)) {
        return Err(invalid("weight", "must be between 0.01 and 100"));
    }
    let weight = weight.map(|weight| (weight * 100.0).round() as u32);
    Ok(one(call.change(pb::UpdateNodeRequest { node_id: node, zone, weight }).await?.node))
}

async fn remove_node(call: Arc<Call>, Forced { node, force }: Forced) -> RestResult<OneNode> {
    Ok(one(call.change(pb::RemoveNodeRequest { node_id: node, force }).await?.node))
}

async fn drain_node(call: Arc<Call>, Forced { node, force }: Forced) -> RestResult<OneNode> {
    Ok(one(call.change(pb::DrainNodeRequest { node_id: node, force }).await?.node))
}

async fn undrain_node(call: Arc<Call>, NodePath { node }: NodePath) -> RestResult<OneNode> {
    Ok(one(call.change(pb::UndrainNodeRequest { node_id: node }).await?.node))
}

async fn create_node_token(call: Arc<Call>, Validity { valid_seconds }: Validity) -> RestResult<NodeToken> {
    let made = call.change(CreateNodeTokenRequest { valid_seconds }).await?;
    Ok(NodeToken { token: made.token, expires_ms: made.expires_ms })
}
