//! Serves the support bundle as a download. Settings and Prometheus metrics are those of this node.
//!
//! Not here: the bundle's content (kv-view's `bundle`).

use std::time::Duration;

use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Response};
use kv_proto::pb::admin::v1::{GetCatalogRequest, ListSettingsRequest};
use kv_view::bundle::{ACTIVITY, EVENTS, NodeReport, SLOW_REQUESTS, Sources, build};

use crate::call::Call;
use crate::problem::Problem;
use crate::summary::Summary;

/// Additional time for the calls that wait for unreachable nodes.
const COLLECTION_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn download(mut call: Call) -> Result<Response, Problem> {
    call.deadline += COLLECTION_TIMEOUT;
    // This call checks the observe permission, which the metrics need too.
    let catalog = call.ask(GetCatalogRequest {}).await?.catalog.unwrap_or_default();
    let settings = call.ask(ListSettingsRequest {}).await?;
    let (summary, events, activity, slow_requests, metrics) = tokio::join!(
        Summary::take(&call, None),
        call.ask(EVENTS),
        call.ask(ACTIVITY),
        call.ask(SLOW_REQUESTS),
        call.shared.node.metrics()
    );
    let why = |problem: Problem| problem.0.detail;
    let bundle = build(Sources {
        catalog,
        facts: summary?.facts,
        events: events.map_err(why),
        activity: activity.map_err(why),
        slow_requests: slow_requests.map_err(why),
        reports: vec![NodeReport { node: settings.node_id, settings: Ok(settings), metrics }],
    });
    let disposition = format!("attachment; filename=\"{}\"", bundle.file_name);
    let headers = [(CONTENT_TYPE, "application/json".to_owned()), (CONTENT_DISPOSITION, disposition)];
    Ok((headers, bundle.content).into_response())
}
