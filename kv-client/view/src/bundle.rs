//! The support bundle of `kvctl debug bundle` and the console: one JSON document about a cluster's state.
//!
//! Invariants:
//! - the bundle has no credentials, keys or values. It is built from selected documents, never from raw responses;
//! - a part that could not be collected is listed under `missing`, and does not fail the bundle.
//!
//! Not here: collecting the parts (kvctl, kv-web).

use kv_proto::levels::of_catalog;
use kv_proto::pb::admin::v1::{
    Action, Catalog, GetActivityRequest, GetActivityResponse, Keyspace, KeyspaceListing, ListClusterEventsRequest,
    ListClusterEventsResponse, ListRequestsRequest, ListRequestsResponse, ListSettingsResponse,
};
use serde_json::{Value, json};

use crate::access::mode_name;
use crate::actions::ActionView;
use crate::activity::{ActivityView, ClusterEventView, RequestView};
use crate::assessment::Assessment;
use crate::doctor::{DiagnosisView, Facts, diagnose};
use crate::document::FORMAT;
use crate::human;
use crate::keyspaces::KeyspaceView;
use crate::loads::BalanceView;
use crate::schedules::ScheduleView;
use crate::settings::SettingView;
use crate::shards::{Kinds, RangeView, ShardView, kinds};

/// The request for [`Sources::events`].
pub const EVENTS: ListClusterEventsRequest = ListClusterEventsRequest { limit: 1000, only_own: false };
/// The request for [`Sources::activity`].
pub const ACTIVITY: GetActivityRequest =
    GetActivityRequest { window_seconds: 3600, keyspace: String::new(), own_until_ms: 0 };
/// The request for [`Sources::slow_requests`].
pub const SLOW_REQUESTS: ListRequestsRequest =
    ListRequestsRequest { limit: 100, recent: false, id: String::new(), only_own: false };

/// The collected responses. An error is the reason why a part is missing.
pub struct Sources {
    /// The source of the cluster's ID, feature level and security mode.
    pub catalog: Catalog,
    /// Nodes, keyspaces, shards, actions and schedules.
    pub facts: Facts,
    /// Recent events.
    pub events: Result<ListClusterEventsResponse, String>,
    /// The traffic of the last hour.
    pub activity: Result<GetActivityResponse, String>,
    /// The slowest requests of the last hour.
    pub slow_requests: Result<ListRequestsResponse, String>,
    /// The parts that each node reports only about itself.
    pub reports: Vec<NodeReport>,
}

/// One node's settings and metrics.
pub struct NodeReport {
    /// The node's ID.
    pub node: u64,
    /// The effective settings. Secrets are configured as file paths, so no setting contains one.
    pub settings: Result<ListSettingsResponse, String>,
    /// The text of `/metrics`.
    pub metrics: Result<String, String>,
}

/// A finished support bundle.
pub struct Bundle {
    /// A file name that contains the time of collection.
    pub file_name: String,
    /// The indented JSON document.
    pub content: String,
    /// The parts that could not be collected, each with its reason.
    pub missing: Vec<String>,
}

/// Builds the bundle.
#[must_use]
pub fn build(sources: Sources) -> Bundle {
    let Sources { catalog, mut facts, events, activity, slow_requests, reports } = sources;
    // The controller of an older build can name a split key after the colon.
    if let Some(balance) = &mut facts.balance
        && let Some(colon) = balance.waiting.find(':')
    {
        balance.waiting.truncate(colon);
    }
    let kinds = kinds(&facts.keyspaces);
    let assessment = Assessment::of(&facts.nodes, &facts.shards);
    let mut missing = facts.unanswered.clone();
    let events = part("events", events, &mut missing).events;
    let activity = part("activity", activity, &mut missing);
    let slow_requests = part("slow requests", slow_requests, &mut missing).requests;
    let reports: Vec<_> = reports.into_iter().map(|report| node_report(report, &mut missing)).collect();
    let (feature_level, next_feature_level) = of_catalog(catalog.feature_level, catalog.next_feature_level);
    let mut document = json!({
        "format": FORMAT,
        "created_ms": facts.now_ms,
        "cluster_id": catalog.cluster_id,
        "feature_level": feature_level,
        "next_feature_level": next_feature_level,
        "security": mode_name(catalog.security()),
        "doctor": DiagnosisView::of(&diagnose(&facts)),
        "nodes": facts.nodes.iter().map(|listing| assessment.node_view(listing, false)).collect::<Vec<_>>(),
        "keyspaces": facts.keyspaces.iter().map(|keyspace| keyspace_view(keyspace, &catalog)).collect::<Vec<_>>(),
        "shards": facts.shards.iter().map(|listing| shard_without_keys(assessment.shard_view(listing, &kinds))).collect::<Vec<_>>(),
        "actions": facts.actions.iter().map(|action| action_without_keys(action, &kinds)).collect::<Vec<_>>(),
        "balance": facts.balance.as_ref().map(BalanceView::of),
        "backup_schedules": facts.schedules.iter()
            .map(|schedule| ScheduleView::of(schedule, &facts.keyspaces, &facts.tenants))
            .collect::<Vec<_>>(),
        "events": events.iter().map(ClusterEventView::of).collect::<Vec<_>>(),
        "activity": ActivityView::of(&activity),
        "slow_requests": slow_requests.iter().map(RequestView::of).collect::<Vec<_>>(),
        "reports": reports,
        "missing": missing,
    });
    redact_urls(&mut document);
    let time = human::datetime(facts.now_ms).replace(['-', ':'], "");
    Bundle { file_name: format!("kv-bundle-{time}.json"), content: format!("{document:#}\n"), missing }
}

/// Returns a collected part, or records why it is empty.
fn part<T: Default>(name: &str, collected: Result<T, String>, missing: &mut Vec<String>) -> T {
    collected.inspect_err(|why| missing.push(format!("{name}: {why}"))).unwrap_or_default()
}

fn node_report(NodeReport { node, settings, metrics }: NodeReport, missing: &mut Vec<String>) -> Value {
    let settings = part(&format!("settings of node {node}"), settings, missing).settings;
    let metrics = part(&format!("metrics of node {node}"), metrics, missing);
    json!({
        "node": node,
        "settings": settings.iter().map(SettingView::of).collect::<Vec<_>>(),
        "metrics": metrics.lines().collect::<Vec<_>>(),
    })
}

fn keyspace_view(keyspace: &Keyspace, catalog: &Catalog) -> KeyspaceView {
    let shards = catalog.shards.iter().filter(|shard| shard.keyspace_id == keyspace.keyspace_id).count();
    KeyspaceView::of(&KeyspaceListing { keyspace: Some(keyspace.clone()), shards: shards as u32 })
}

/// The bounds of a range keyspace's shards are users' keys.
fn shard_without_keys(mut shard: ShardView) -> ShardView {
    shard.range = RangeView { start: None, start_base64: None, end: None, end_base64: None, ..shard.range };
    shard
}

fn action_without_keys(action: &Action, kinds: &Kinds) -> ActionView {
    ActionView { split_key: None, split_key_base64: None, ..ActionView::of(action, kinds) }
}

/// Hides the user information and query of URLs, which settings and the errors of object stores may contain.
fn redact_urls(value: &mut Value) {
    match value {
        Value::String(text) if text.contains("://") => {
            *text = text.split(' ').map(redact_url).collect::<Vec<_>>().join(" ")
        }
        Value::Array(items) => items.iter_mut().for_each(redact_urls),
        Value::Object(fields) => fields.values_mut().for_each(redact_urls),
        Value::String(_) | Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

fn redact_url(word: &str) -> String {
    let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
    let (rest, query) = match rest.split_once('?') {
        // The question mark may be part of a password.
        Some((_, query)) if query.contains('@') => ("", "(hidden)"),
        Some((rest, _)) => (rest, "?(hidden)"),
        None => (rest, ""),
    };
    let (user, rest) = rest.rsplit_once('@').map_or(("", rest), |(_, rest)| ("(hidden)@", rest));
    format!("{scheme}://{user}{rest}{query}")
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::GetBalanceResponse;

    use super::*;

    #[test]
    fn the_key_of_a_pending_split_is_omitted() {
        let waiting = "another step has priority: shard 2 epoch 1 at node 1: split off shard 3 at private".to_owned();
        let Bundle { content, .. } = build(Sources {
            catalog: Catalog::default(),
            facts: Facts { balance: Some(GetBalanceResponse { waiting, ..Default::default() }), ..Facts::default() },
            events: Err(String::new()),
            activity: Err(String::new()),
            slow_requests: Err(String::new()),
            reports: Vec::new(),
        });
        assert!(content.contains("another step has priority") && !content.contains("private"), "{content}");
    }

    #[test]
    fn credentials_in_urls_are_hidden() {
        let mut document = json!({ "a": ["PUT https://id:se/c@ret@host/b?token=x failed", "s3://b/p"] });
        redact_urls(&mut document);
        assert_eq!(document, json!({ "a": ["PUT https://(hidden)@host/b?(hidden) failed", "s3://b/p"] }));
        assert_eq!(redact_url("https://id:se?cret@host"), "https://(hidden)");
    }
}
