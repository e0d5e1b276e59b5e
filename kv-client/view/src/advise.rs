//! Advice on queries: the document of `kvctl advise`, derived from the nodes' query statistics.
//!
//! Invariants: sentences contain no control characters, whatever the keys; the document always says what was examined.
//!
//! Not here: the thresholds (`rules`); the wording of one piece of advice (`wording`); the cluster's health (`doctor`).

mod merges;
mod wording;
mod rules;

use std::time::Duration;

use kv_proto::pb::admin::v1::{GetBalanceResponse, GetQueryStatsResponse, QueryGroup, QueryKind};

pub use self::rules::{Finding, Rule};
use crate::document::document;
use crate::human;
use crate::text::{binary, utf8};

/// A total from fewer than four samples is not put into words: a single request can count as 64.
const ESTIMATE_MIN: u64 = 256;

document! {
    /// Advice on the recent requests of applications.
    AdviceReport(stats: &GetQueryStatsResponse) {
        /// By rule, and costliest first.
        advice: Vec<AdviceView> = rules::findings(stats).iter().map(AdviceView::of).collect(),
        /// The requests that were examined, in words.
        examined: String = examined(stats),
        /// The requests that could not be examined, in words.
        gaps: Vec<String> = gaps(stats),
        window_seconds: u32 = stats.window_seconds,
        /// Estimated by sampling.
        requests: u64 = requests(stats),
        nodes: Vec<u64> = stats.node_ids.clone(),
        unreached_nodes: Vec<u64> = stats.unreached_node_ids.clone(),
        /// Nodes whose build keeps no query statistics.
        older_nodes: Vec<u64> = stats.older_node_ids.clone(),
    }

    /// One costly pattern of requests, with its evidence and remedies.
    AdviceView(finding: &Finding<'_>) where group = finding.group; {
        /// wasteful-scan, large-value, conflicts, cross-shard-batch, hot-key or redis-shards.
        rule: String = finding.rule.name().to_owned(),
        keyspace: String = group.keyspace.clone(),
        what: String = wording::evidence(finding),
        remedies: Vec<String> = wording::remedies(finding).iter().map(ToString::to_string).collect(),
        /// Each page of a scan counts. For hot-key and redis-shards, an estimate.
        requests: u64 = group.requests,
        /// The time since the last such request, rounded down to ten seconds.
        idle_seconds: u32 = group.idle_seconds,
        /// Up to three of the clients.
        clients: Vec<String> = group.clients.clone(),
        /// Whether the key and pattern are omitted because the caller may not read them.
        key_hidden: bool = group.hidden,
    }.optional {
        /// Up to 128 bytes of the key or prefix of the costliest request.
        key: String = utf8(&group.key).filter(|key| !key.is_empty()),
        key_base64: String = binary(&group.key),
        pattern: String = utf8(&group.pattern).filter(|pattern| !pattern.is_empty()),
        pattern_base64: String = binary(&group.pattern),
        keys_examined: u64 = only_for(QueryKind::Scan, group, group.cost),
        keys_returned: u64 = only_for(QueryKind::Scan, group, group.returned),
        largest_bytes: u64 = only_for(QueryKind::LargeValue, group, group.cost_max),
        /// A hot key's share of its keyspace's requests, from 0 to 1.
        share: f64 = only_for(QueryKind::Key, group, finding.share()),
    }
}

impl AdviceReport {
    /// Builds the report with the advice on merges. `balance` is awaited only if a merge could be advised, and yields
    /// `None` if the controller does not respond.
    pub async fn with_merges(
        stats: &GetQueryStatsResponse,
        balance: impl Future<Output = Option<GetBalanceResponse>>,
    ) -> Self {
        let mut report = Self::of(stats);
        if merges::candidates(stats).next().is_none() {
            return report;
        }
        // A controller that has not polled the nodes yet lists none.
        match balance.await.filter(|balance| !balance.nodes.is_empty()) {
            Some(balance) => {
                report.advice.extend(balance.merge_suggestions.iter().filter_map(|merge| merges::advice(stats, merge)));
            }
            None => report.gaps.push("the shards of Redis databases (no report from the controller)".to_owned()),
        }
        report
    }
}

fn only_for<T>(kind: QueryKind, group: &QueryGroup, value: T) -> Option<T> {
    (group.kind() == kind).then_some(value)
}

fn requests(stats: &GetQueryStatsResponse) -> u64 {
    stats.keyspaces.iter().map(|traffic| traffic.requests).fold(0, u64::saturating_add)
}

fn examined(stats: &GetQueryStatsResponse) -> String {
    let window = kv_proto::duration::format(Duration::from_secs(stats.window_seconds.into()));
    // The total is sampled, whereas every costly request is counted. A request can belong to several groups.
    let costly = stats.groups.iter().filter(|group| group.kind() != QueryKind::Key);
    let counted = costly.map(|group| group.requests).max().unwrap_or(0);
    let traffic = match requests(stats) {
        0..ESTIMATE_MIN if counted == 0 => "too few requests to count, as only 1 in 64 is sampled".to_owned(),
        estimate if estimate < ESTIMATE_MIN.max(counted) => {
            format!("at least {} {}", human::grouped(counted), if counted == 1 { "request" } else { "requests" })
        }
        estimate => format!(
            "about {} requests in {}",
            human::grouped(estimate),
            human::count(stats.keyspaces.len(), "keyspace")
        ),
    };
    format!("the last {window} on {}: {traffic}", human::count(stats.node_ids.len(), "node"))
}

fn gaps(stats: &GetQueryStatsResponse) -> Vec<String> {
    let causes = [
        (&stats.unreached_node_ids, "(no response)"),
        (&stats.older_node_ids, "(older build without query statistics)"),
        (&stats.started_node_ids, "before the last start"),
    ];
    let gaps = causes.into_iter().filter(|(nodes, _)| !nodes.is_empty());
    gaps.map(|(nodes, cause)| format!("requests to {} {cause}", human::nodes(nodes))).collect()
}

#[cfg(test)]
mod tests;
