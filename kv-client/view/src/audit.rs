//! Describes what a query or a verification of the audit log lacks, for kvctl, REST and the console.

use kv_proto::datetime;
use kv_proto::pb::access::v1::{AuditGap, NodeAudit, VerifyAuditResponse};

use crate::document::document;
use crate::human;

/// Returns whether the logs of all present and former nodes were checked, and none was changed.
#[must_use]
pub fn is_intact(found: &VerifyAuditResponse) -> bool {
    found.gaps.is_empty() && found.unreached_node_ids.is_empty() && found.nodes.iter().all(|node| node.wrong.is_empty())
}

/// Says which events of a former node are missing.
#[must_use]
pub fn describe_gap(gap: &AuditGap) -> String {
    let events = match gap.since_ms {
        0 => "its events".to_owned(),
        since_ms => format!("its events after {}", datetime::format_unix_millis(since_ms)),
    };
    format!("node {} was removed or lost, and no reachable node has {events}", gap.node_id)
}

/// Returns the verdict on one node's log, and whether it is good.
#[must_use]
pub fn verdict(node: &NodeAudit, gaps: &[AuditGap]) -> (String, bool) {
    if !node.wrong.is_empty() {
        return (node.wrong.clone(), false);
    }
    if gaps.iter().any(|gap| gap.node_id == node.node_id) {
        return ("incomplete copy".to_owned(), false);
    }
    let mut text = if node.copy.is_some() { "intact (copy of a removed node's log)" } else { "intact" }.to_owned();
    if node.dropped_events > 0 {
        text += &format!(", but {} could not be recorded", human::count(node.dropped_events as usize, "event"));
    }
    (text, true)
}

document! {
    /// The events of a removed or lost node that no reachable node has.
    AuditGapView(gap: &AuditGap) {
        node: u64 = gap.node_id,
        /// Events after this time are missing. 0 if all are.
        since_ms: u64 = gap.since_ms,
    }
}
