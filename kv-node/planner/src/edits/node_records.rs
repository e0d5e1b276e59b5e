//! Finds and describes the record of a node, for the edits of nodes, actions and feature levels.

use kv_node_catalog::records::Records;
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{Node, NodeState};

pub(super) fn find(records: &Records, node_id: u64) -> Result<&Node, ServiceError> {
    let missing = || ServiceError::NotFound { what: "node".into(), name: node_id.to_string() };
    records.nodes.get(&node_id).ok_or_else(missing)
}

/// Whether the node is neither lost nor removed.
pub(super) fn is_present(node: &Node) -> bool {
    kv_node_catalog::view::is_member(node)
}

/// Returns the node's state for use in messages.
#[must_use]
pub fn state_name(node: &Node) -> &'static str {
    match node.state() {
        NodeState::Active => "active",
        NodeState::Draining => "draining",
        NodeState::Drained => "drained",
        NodeState::Removed => "removed",
        NodeState::Lost => "lost",
        NodeState::Unspecified => "in an unknown state",
    }
}
