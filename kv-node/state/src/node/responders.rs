//! Asks the members for the state of their replicas, before the cluster gives up a node or readmits one.
//!
//! Not here: the decision (`edits::survival` in kv-node-planner).

use futures::future::join_all;
use kv_node_planner::edits::survival::Responders;
use kv_proto::ids::NodeId;
use kv_proto::pb::admin::v1::{GetNodeStatusRequest, NodeState, NodeStatus};
use kv_proto::pb::raft::v1::JoinRequest;

use super::shared::NodeShared;

/// Returns the members that this node has heard from recently. One of them may have stopped since.
fn heard(shared: &NodeShared) -> Vec<u64> {
    let transport = shared.host.context().transport();
    shared.view.load().members().map(|node| node.node_id).filter(|node| transport.alive(NodeId(*node))).collect()
}

/// Returns the status of the members that respond now. Silent members are not asked, because waiting for them would use
/// up the caller's time.
pub async fn statuses(shared: &NodeShared) -> Vec<NodeStatus> {
    let request = GetNodeStatusRequest { without_sizes: true, ..Default::default() };
    let queries = heard(shared).into_iter().map(|node| shared.peers.status(NodeId(node), request));
    join_all(queries).await.into_iter().flatten().collect()
}

/// Returns the evidence for giving up `node`. That node counts as responding while it is heard, even if its status
/// is late.
pub async fn for_removal(shared: &NodeShared, node: u64) -> Responders {
    let mut responders = Responders::reporting(statuses(shared).await);
    if heard(shared).contains(&node) {
        responders.add(node);
    }
    responders
}

/// Returns the evidence for a join. The members are asked only if the join would replace a member or readmit a lost node.
pub async fn for_join(shared: &NodeShared, request: &JoinRequest) -> Responders {
    let view = shared.view.load_full();
    let needs_reports = match view.catalog().nodes.iter().find(|node| node.instance_id == request.instance_id) {
        Some(node) => node.state() == NodeState::Lost,
        None => view.members().any(|node| node.address == request.address),
    };
    if needs_reports { Responders::reporting(statuses(shared).await) } else { Responders::default() }
}
