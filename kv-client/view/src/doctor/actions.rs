//! Doctor rule for actions that take long, or wait for an unreachable node.

use super::{ClusterState, Finding, Severity, finding};
use crate::human;

/// An action is reported once it has run this long. Moving a large shard takes minutes.
const ACTION_SLOW_MS: u64 = 10 * 60 * 1000;

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for action in &cluster.running {
        let age_ms = cluster.facts.now_ms.saturating_sub(action.started_ms);
        let waits_for = (action.to_node_id != 0 && !cluster.is_alive(action.to_node_id)).then_some(action.to_node_id);
        let why = match waits_for {
            Some(node) => format!("waits for {}, which does not answer", cluster.name(node)),
            None if age_ms >= ACTION_SLOW_MS => {
                format!("has been running for {}", human::age(cluster.facts.now_ms, action.started_ms))
            }
            None => continue,
        };
        let id = action.action_id;
        let what = format!(
            "action {id} ({} of shard {}) {why}; it is at {} % ({})",
            crate::actions::kind_name(action.kind()),
            action.shard_id,
            action.percent,
            if action.progress.is_empty() { "no progress reported" } else { &action.progress },
        );
        let found = finding(Severity::Warning, "action-stuck", format!("action {id}"), what)
            .help("watch it", format!("kvctl action wait {id}"))
            .help("cancel it", format!("kvctl action cancel {id}"));
        findings.push(found);
    }
    findings
}
