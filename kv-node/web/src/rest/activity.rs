//! REST routes for observing traffic: slow requests, busy shards, hot keys and the audit log.

use std::sync::Arc;

use kv_proto::pb::access::v1::{QueryAuditRequest, VerifyAuditRequest};
use kv_proto::pb::admin::v1 as pb;
use kv_view::access::AuditView;
use kv_view::activity::{ActivityView, ClusterEventView, ExplanationView, RequestView};
use kv_view::advise::AdviceReport;
use kv_view::audit::{AuditGapView, is_intact};
use kv_view::gather::Source as _;
use kv_view::loads::ShardLoadView;
use serde_json::{Value, json};

use super::fields;
use super::route::{NoInput, RestResult, Route, inputs, outputs, route};
use crate::call::Call;

pub(super) fn routes() -> Vec<Route> {
    vec![
        route("GET /v1/requests", list_requests, "ListRequests", "List the slowest requests of the last hour"),
        route("GET /v1/requests/{id}", explain, "Explain", "Explain a request's latency"),
        route("GET /v1/activity", get_activity, "GetActivity", "Show requests over time, and a heat map"),
        route("GET /v1/events", list_events, "ListClusterEvents", "List recent events of the cluster"),
        route("GET /v1/advice", advise, "GetQueryStats", "Find costly queries and suggest remedies"),
        route("GET /v1/loads", list_loads, "ListLoads", "List the busiest shards with their hot keys"),
        route("GET /v1/audit", query_audit, "QueryAudit", "Search the audit log"),
        route("POST /v1/audit/verify", verify_audit, "VerifyAudit", "Verify the integrity of the audit logs"),
    ]
}

inputs! {
    struct Slowest {
        /// The maximum number of requests to return. Defaults to 20 if 0; at most 1,000.
        #[serde(default)]
        limit: u32,
        /// List the most recent requests instead of the slowest.
        #[serde(default)]
        recent: bool,
    }
    struct RequestPath {
        /// The request ID, from the X-Request-Id header or from GET /v1/requests.
        id: String,
    }
    struct Window {
        /// The time span to report. Defaults to ten minutes if 0; at most one day.
        #[serde(default)]
        window_seconds: u32,
        /// The keyspace for which to return a heat map.
        #[serde(default)]
        keyspace: String,
    }
    struct AdviceWindow {
        /// The time span to examine. Defaults to ten minutes if 0, which is also the maximum.
        #[serde(default)]
        window_seconds: u32,
    }
    struct Newest {
        /// The maximum number of events to return. Defaults to 20 if 0; at most 1,000.
        #[serde(default)]
        limit: u32,
    }
    struct Busiest {
        #[serde(default)]
        keyspace: String,
        #[serde(default)]
        limit: u32,
    }
    struct Query {
        #[serde(default)]
        since_ms: u64,
        #[serde(default)]
        until_ms: u64,
        /// Return only events whose user, call or subject contains this text. In double quotes, it matches whole words.
        #[serde(default)]
        text: String,
        #[serde(default)]
        keyspace: String,
        key: Option<String>,
        key_base64: Option<String>,
        #[serde(default)]
        limit: u32,
    }
}

outputs! {
    struct Requests { requests: Vec<RequestView>, unreached_nodes: Vec<u64> }
    struct ClusterEvents { events: Vec<ClusterEventView>, unreached_nodes: Vec<u64> }
    struct Loads { shards: Vec<ShardLoadView> }
    struct AuditEvents { events: Vec<Value>, unreached_nodes: Vec<u64>, gaps: Vec<AuditGapView> }
    struct AuditVerdict { intact: bool, nodes: Vec<AuditView>, unreached_nodes: Vec<u64>, gaps: Vec<AuditGapView> }
}

async fn list_requests(call: Arc<Call>, Slowest { limit, recent }: Slowest) -> RestResult<Requests> {
    let listed = call.ask(pb::ListRequestsRequest { limit, recent, ..Default::default() }).await?;
    Ok(Requests {
        requests: listed.requests.iter().map(RequestView::of).collect(),
        unreached_nodes: listed.unreached_node_ids,
    })
}

async fn explain(call: Arc<Call>, RequestPath { id }: RequestPath) -> RestResult<ExplanationView> {
    Ok(ExplanationView::of(&call.ask(pb::ExplainRequest { id }).await?))
}

async fn get_activity(call: Arc<Call>, Window { window_seconds, keyspace }: Window) -> RestResult<ActivityView> {
    Ok(ActivityView::of(&call.ask(pb::GetActivityRequest { window_seconds, keyspace, own_until_ms: 0 }).await?))
}

async fn list_events(call: Arc<Call>, Newest { limit }: Newest) -> RestResult<ClusterEvents> {
    let listed = call.ask(pb::ListClusterEventsRequest { limit, only_own: false }).await?;
    Ok(ClusterEvents {
        events: listed.events.iter().map(ClusterEventView::of).collect(),
        unreached_nodes: listed.unreached_node_ids,
    })
}

async fn advise(call: Arc<Call>, AdviceWindow { window_seconds }: AdviceWindow) -> RestResult<AdviceReport> {
    let stats = call.ask(pb::GetQueryStatsRequest { window_seconds, only_own: false }).await?;
    Ok(AdviceReport::with_merges(&stats, call.balance()).await)
}

async fn list_loads(call: Arc<Call>, Busiest { keyspace, limit }: Busiest) -> RestResult<Loads> {
    Ok(Loads {
        shards: call
            .ask(pb::ListLoadsRequest { keyspace, limit })
            .await?
            .shards
            .iter()
            .map(ShardLoadView::of)
            .collect(),
    })
}

async fn query_audit(call: Arc<Call>, input: Query) -> RestResult<AuditEvents> {
    let Query { since_ms, until_ms, text, keyspace, key, key_base64, limit } = input;
    let key = fields::bytes("key", key, key_base64)?.unwrap_or_default();
    let found =
        call.ask(QueryAuditRequest { since_ms, until_ms, text, keyspace, key, limit, ..Default::default() }).await?;
    let events =
        found.lines.iter().map(|line| serde_json::from_str(line).unwrap_or_else(|_| json!({ "changed": line })));
    let gaps = found.gaps.iter().map(AuditGapView::of).collect();
    Ok(AuditEvents { gaps, events: events.collect(), unreached_nodes: found.unreached_node_ids })
}

async fn verify_audit(call: Arc<Call>, _: NoInput) -> RestResult<AuditVerdict> {
    let found = call.ask(VerifyAuditRequest::default()).await?;
    let intact = is_intact(&found);
    let nodes = found.nodes.iter().map(AuditView::of).collect();
    let gaps = found.gaps.iter().map(AuditGapView::of).collect();
    Ok(AuditVerdict { intact, nodes, gaps, unreached_nodes: found.unreached_node_ids })
}
