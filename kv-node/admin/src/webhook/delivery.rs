//! Posts notifications to the receiver, and retries each until the receiver accepts it.
//!
//! Invariants: one request is in flight at a time; the ledger is the only queue, so memory is bounded.

use std::convert::Infallible;
use std::time::Duration;

use kv_backup::JsonPoster;
use kv_node_base::log;
use kv_node_base::time::now_ms;
use kv_node_state::node::NodeShared;
use kv_node_state::observe::alerts::ledger::Notification;
use kv_proto::pb::admin::v1::{Alert, AlertWebhook};
use kv_raft::blocking::spawn_blocking;
use tokio::time::{Instant, sleep};

use super::backoff::Backoff;
use super::payload::{self, Source};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a notification was not accepted.
struct DeliveryError {
    why: String,
    /// The receiver rejected this message, and may accept others.
    is_of_message: bool,
}

/// Delivers the due notifications every `interval`, and failed ones less often, until it is dropped.
pub(super) async fn run(shared: &NodeShared, webhook: &AlertWebhook, interval: Duration) -> Infallible {
    let mut backoff = Backoff::new(interval);
    loop {
        let due = shared.alerts.lock().ledger.due();
        let waiting = due.len();
        let ready = backoff.ready(due, Instant::now().into_std());
        deliver(shared, webhook, &ready, &mut backoff).await;
        let failure = backoff.failure().unwrap_or_default();
        let previous = std::mem::replace(&mut shared.alerts.lock().failure, failure.to_owned());
        if previous != failure && !failure.is_empty() {
            log::warn!(why = failure, waiting, "cannot deliver alerts to the webhook: retrying");
        }
        sleep(interval).await;
    }
}

/// Stops at a failure that may concern all messages, so a receiver that is down gets one request per interval at most.
async fn deliver(shared: &NodeShared, webhook: &AlertWebhook, ready: &[Notification], backoff: &mut Backoff) {
    let Some(first) = ready.first() else { return };
    let poster = match connect(webhook).await {
        Ok(poster) => poster,
        Err(why) => return backoff.on_failure(first, why, Instant::now().into_std()),
    };
    for notification in ready {
        match post(shared, &poster, notification, REQUEST_TIMEOUT).await {
            Ok(()) => {
                shared.alerts.lock().ledger.delivered(notification);
                backoff.on_delivery(notification);
            }
            Err(DeliveryError { why, is_of_message }) => {
                backoff.on_failure(notification, why, Instant::now().into_std());
                if !is_of_message {
                    return;
                }
            }
        }
    }
}

/// Sends a test alert and its resolution, each once.
pub(crate) async fn send_test(shared: &NodeShared, webhook: &AlertWebhook, until: Instant) -> Result<(), String> {
    let poster = connect(webhook).await?;
    let now_ms = now_ms();
    let alert = Alert {
        problem: "test".to_owned(),
        subject: "cluster".to_owned(),
        severity: "warning".to_owned(),
        description: format!("an operator tests the alert webhook from node {}", shared.node()),
        starts_ms: now_ms,
        ends_ms: now_ms,
        ..Alert::default()
    };
    for is_resolved in [false, true] {
        let timeout = until.saturating_duration_since(Instant::now()).min(REQUEST_TIMEOUT);
        let notification = Notification { alert: alert.clone(), is_resolved };
        post(shared, &poster, &notification, timeout).await.map_err(|error| error.why)?;
    }
    Ok(())
}

/// Creates a client. Notifications are rare, so no connection is kept between them.
async fn connect(webhook: &AlertWebhook) -> Result<JsonPoster, String> {
    let AlertWebhook { url, token, ca_certificates, .. } = webhook.clone();
    let authorization =
        (!token.is_empty()).then(|| if token.contains(' ') { token } else { format!("Bearer {token}") });
    let created = spawn_blocking(move || JsonPoster::new(url, authorization, &ca_certificates)).await;
    created.map_err(|error| error.to_string())?
}

async fn post(
    shared: &NodeShared,
    poster: &JsonPoster,
    notification: &Notification,
    timeout: Duration,
) -> Result<(), DeliveryError> {
    let scheme = if shared.view.load().access().is_required() { "https" } else { "http" };
    let node_url = format!("{scheme}://{}", shared.config.http_advertise);
    let body =
        payload::message(&Source { cluster_id: shared.cluster_id(), node_url: &node_url }, notification).to_string();
    match poster.post(body.into(), timeout).await {
        Ok(200..300) => Ok(()),
        Ok(status) => Err(DeliveryError {
            why: format!("the receiver responded with HTTP status {status}"),
            is_of_message: matches!(status, 400 | 409 | 413 | 422),
        }),
        Err(why) => Err(DeliveryError { why: why.to_owned(), is_of_message: false }),
    }
}
