//! REST routes for the webhook to which the cluster sends its alerts.

use std::sync::Arc;

use kv_proto::pb::admin::v1 as pb;
use kv_view::webhook::WebhookView;

use crate::call::Call;
use crate::rest::route::{NoInput, RestResult, Route, inputs, outputs, route};

pub(super) fn routes() -> Vec<Route> {
    vec![
        route("GET /v1/webhook", get_webhook, "GetAlertWebhook", "Show the alert webhook and its alerts"),
        route("PUT /v1/webhook", set_webhook, "SetAlertWebhook", "Send alerts to a webhook"),
        route("DELETE /v1/webhook", delete_webhook, "DeleteAlertWebhook", "Stop sending alerts"),
        route("POST /v1/webhook/test", test_webhook, "TestAlertWebhook", "Send a test alert"),
    ]
}

inputs! {
    struct NewWebhook {
        /// A receiver of Alertmanager's webhook format.
        url: String,
        /// A bearer token, or the whole Authorization header if it contains a space.
        #[serde(default)]
        token: String,
        /// CA certificates in PEM format, trusted in addition to the system's.
        #[serde(default)]
        ca_certificates: String,
        /// How long a finding must last before its alert fires, and be gone before it is resolved. 0 means 30.
        #[serde(default)]
        hold_seconds: u32,
    }
}

outputs! {
    struct DeletedWebhook { existed: bool }
    struct TestedWebhook { node: u64 }
}

async fn get_webhook(call: Arc<Call>, _: NoInput) -> RestResult<WebhookView> {
    Ok(WebhookView::of(&call.ask(pb::GetAlertWebhookRequest {}).await?))
}

async fn set_webhook(call: Arc<Call>, input: NewWebhook) -> RestResult<WebhookView> {
    let NewWebhook { url, token, ca_certificates, hold_seconds } = input;
    call.change(pb::SetAlertWebhookRequest { url, token, ca_certificates, hold_seconds }).await?;
    get_webhook(call, NoInput {}).await
}

async fn delete_webhook(call: Arc<Call>, _: NoInput) -> RestResult<DeletedWebhook> {
    Ok(DeletedWebhook { existed: call.change(pb::DeleteAlertWebhookRequest {}).await?.existed })
}

async fn test_webhook(call: Arc<Call>, _: NoInput) -> RestResult<TestedWebhook> {
    Ok(TestedWebhook { node: call.change(pb::TestAlertWebhookRequest {}).await?.node_id })
}
