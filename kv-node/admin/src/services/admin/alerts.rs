//! `kv.admin.v1.AlertService`: configures and tests the alert webhook, and receives the sending node's heartbeats.
//!
//! Not here: diagnosis and delivery (`webhook`).

use std::time::{Duration, Instant};

use kv_node_base::refusals::refused;
use kv_node_base::time::now_ms;
use kv_node_catalog::Records;
use kv_node_planner::edits::webhook;
use kv_proto::pb::admin::v1::alert_service_server::AlertService;
use kv_proto::pb::admin::v1::{
    DeleteAlertWebhookRequest, DeleteAlertWebhookResponse, ExchangeAlertsRequest, ExchangeAlertsResponse,
    GetAlertWebhookRequest, GetAlertWebhookResponse, SetAlertWebhookRequest, SetAlertWebhookResponse,
    TestAlertWebhookRequest, TestAlertWebhookResponse,
};
use tonic::{Request, Response, Status};

use super::AdminApi;
use super::at_leader::{refuse_dry, until};

/// A test ends this long before the client's deadline, so that the client learns why it failed.
const TEST_MARGIN: Duration = Duration::from_millis(250);

#[tonic::async_trait]
impl AlertService for AdminApi {
    async fn set_alert_webhook(
        &self,
        request: Request<SetAlertWebhookRequest>,
    ) -> Result<Response<SetAlertWebhookResponse>, Status> {
        let decide = |records: &Records, message: &SetAlertWebhookRequest| {
            Ok((webhook::set(records, message, now_ms())?, SetAlertWebhookResponse {}))
        };
        self.commit_change(request, decide).await
    }

    async fn delete_alert_webhook(
        &self,
        request: Request<DeleteAlertWebhookRequest>,
    ) -> Result<Response<DeleteAlertWebhookResponse>, Status> {
        let decide = |records: &Records, _: &DeleteAlertWebhookRequest| {
            let change = webhook::delete(records)?;
            let existed = !change.is_empty();
            Ok((change, DeleteAlertWebhookResponse { existed }))
        };
        self.commit_change(request, decide).await
    }

    async fn get_alert_webhook(
        &self,
        _: Request<GetAlertWebhookRequest>,
    ) -> Result<Response<GetAlertWebhookResponse>, Status> {
        let view = self.shared.view.load();
        let Some(configured) = &view.catalog().alert_webhook else {
            return Ok(Response::new(GetAlertWebhookResponse::default()));
        };
        let state = self.shared.alerts.lock();
        Ok(Response::new(GetAlertWebhookResponse {
            origin: webhook::origin(&configured.url).unwrap_or_default(),
            has_token: !configured.token.is_empty(),
            has_ca_certificates: !configured.ca_certificates.is_empty(),
            hold_seconds: configured.hold_seconds,
            sender_node_id: state.sender,
            failure: state.failure.clone(),
            alerts: state.ledger.list().alerts.into_iter().filter(|alert| !alert.is_resolved_sent).collect(),
        }))
    }

    async fn test_alert_webhook(
        &self,
        request: Request<TestAlertWebhookRequest>,
    ) -> Result<Response<TestAlertWebhookResponse>, Status> {
        refuse_dry(&request)?;
        let configured = self.shared.view.load().catalog().alert_webhook.clone();
        let configured = configured.ok_or_else(|| refused("no webhook is set: run `kvctl webhook set` first"))?;
        let node_id = self.shared.node().0;
        let until = until(&request) - TEST_MARGIN;
        #[cfg(not(feature = "sim"))]
        crate::webhook::delivery::send_test(&self.shared, &configured, until)
            .await
            .map_err(|why| refused(format!("node {node_id} could not deliver the test alert: {why}")))?;
        // Simulated nodes have no HTTP client.
        #[cfg(feature = "sim")]
        let _ = (configured, until);
        Ok(Response::new(TestAlertWebhookResponse { node_id }))
    }

    async fn exchange_alerts(
        &self,
        request: Request<ExchangeAlertsRequest>,
    ) -> Result<Response<ExchangeAlertsResponse>, Status> {
        let heartbeat = request.into_inner();
        if heartbeat.cluster_id != self.shared.cluster_id() {
            return Err(refused("the alerts belong to another cluster").into());
        }
        let mut state = self.shared.alerts.lock();
        state.hear(self.shared.node().0, heartbeat, Instant::now(), now_ms());
        Ok(Response::new(ExchangeAlertsResponse { alerts: Some(state.ledger.list()) }))
    }
}
