//! Decides which events of removed and lost nodes an audit query or a verification lacks. Does no I/O.

use std::cmp::Reverse;

use kv_proto::pb::access::v1::{AuditCopy, AuditGap, NodeAudit};
use kv_proto::pb::admin::v1::{Node, NodeState};

/// Returns whether a node is no longer asked for its own log.
pub(super) fn has_left(node: &Node) -> bool {
    matches!(node.state(), NodeState::Removed | NodeState::Lost)
}

/// Returns a gap for each former node of which `copies` has no complete copy.
pub(super) fn gaps(nodes: &[Node], copies: &[AuditCopy]) -> Vec<AuditGap> {
    let gap = |node: &Node| {
        let own = copies.iter().filter(|copy| copy.node_id == node.node_id);
        let (is_complete, since_ms) = own.map(|copy| (copy.is_complete, copy.copied_ms)).max().unwrap_or_default();
        (!is_complete).then_some(AuditGap { node_id: node.node_id, since_ms })
    };
    nodes.iter().filter(|node| has_left(node)).filter_map(gap).collect()
}

/// Reduces the verdicts on the copies of a log to one: that of a damaged copy, or else of the longest.
pub(super) fn one_per_node(mut verdicts: Vec<NodeAudit>) -> Vec<NodeAudit> {
    verdicts.sort_by_key(|verdict| (verdict.node_id, verdict.wrong.is_empty(), Reverse(verdict.lines)));
    verdicts.dedup_by_key(|verdict| verdict.node_id);
    verdicts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_former_node_has_a_gap_after_its_newest_copy_unless_one_is_complete() {
        let nodes = [(1, NodeState::Drained), (2, NodeState::Lost), (3, NodeState::Removed), (4, NodeState::Removed)]
            .map(|(node_id, state)| Node { node_id, state: state.into(), ..Node::default() });
        let copies = [(3, 70, false), (3, 50, false), (4, 90, false), (4, 80, true)]
            .map(|(node_id, copied_ms, is_complete)| AuditCopy { node_id, copied_ms, is_complete });
        let expected = [AuditGap { node_id: 2, since_ms: 0 }, AuditGap { node_id: 3, since_ms: 70 }];
        assert_eq!(gaps(&nodes, &copies), expected);
    }
}
