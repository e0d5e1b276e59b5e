//! JSON documents for the alert webhook. They contain neither its URL nor its token.

use kv_proto::pb::admin::v1::{Alert, GetAlertWebhookResponse};

use crate::document::document;

document! {
    /// The webhook to which the cluster sends its alerts.
    WebhookView(found: &GetAlertWebhookResponse) {
        /// The scheme, host and port of the URL, or null if there is no webhook.
        origin: Option<String> = Some(found.origin.clone()).filter(|origin| !origin.is_empty()),
        has_token: bool = found.has_token,
        has_ca_certificates: bool = found.has_ca_certificates,
        /// How long a finding must last before its alert fires, and be gone before the alert is resolved.
        hold_seconds: u32 = found.hold_seconds,
        /// The node that sends the notifications, or null while none does.
        sender: Option<u64> = Some(found.sender_node_id).filter(|node| *node != 0),
        /// Why the last delivery failed, or null if it succeeded.
        failure: Option<String> = Some(found.failure.clone()).filter(|failure| !failure.is_empty()),
        /// The alerts that fire, or whose resolution has not been delivered.
        alerts: Vec<AlertView> = found.alerts.iter().map(AlertView::of).collect(),
    }

    /// One occurrence of a finding.
    AlertView(alert: &Alert) {
        problem: String = alert.problem.clone(),
        subject: String = alert.subject.clone(),
        /// critical or warning.
        severity: String = alert.severity.clone(),
        /// firing or resolved.
        status: &'static str = if alert.ends_ms == 0 { "firing" } else { "resolved" },
        /// Whether the receiver has accepted the notification of this status.
        delivered: bool = if alert.ends_ms == 0 { alert.is_firing_sent } else { alert.is_resolved_sent },
        starts_ms: u64 = alert.starts_ms,
        description: String = alert.description.clone(),
    }
}
