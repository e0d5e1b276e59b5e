//! Catalog edits for the webhook to which the cluster sends its alerts.
//!
//! Invariant: no error repeats the URL or the token, because errors reach the audit log.

use axum::http::Uri;
use kv_net::tls::pem;
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, Records};
use kv_proto::errors::ServiceError;
use kv_proto::levels::ALERT_WEBHOOK;
use kv_proto::pb::admin::v1::{AlertWebhook, Cluster, SetAlertWebhookRequest};

use super::{cluster, require_level};

/// Every catalog update carries the webhook, so its fields are small.
const URL_BYTES_MAX: usize = 2048;
const TOKEN_BYTES_MAX: usize = 4096;
const CA_BYTES_MAX: usize = 16 << 10;

/// Longer than an election or the restart of a node.
const HOLD_SECONDS_DEFAULT: u32 = 30;
const HOLD_SECONDS_MAX: u32 = 3600;

/// Sets or replaces the webhook.
pub fn set(records: &Records, request: &SetAlertWebhookRequest, now_ms: u64) -> Result<Change, ServiceError> {
    let cluster = require_level(records, ALERT_WEBHOOK, "alert webhooks")?;
    check(request)?;
    let webhook_id = match &cluster.alert_webhook {
        Some(old) if old.url == request.url => old.webhook_id,
        Some(old) => now_ms.max(old.webhook_id + 1),
        None => now_ms,
    };
    let webhook = AlertWebhook {
        webhook_id,
        url: request.url.clone(),
        token: request.token.clone(),
        ca_certificates: request.ca_certificates.clone(),
        hold_seconds: if request.hold_seconds == 0 { HOLD_SECONDS_DEFAULT } else { request.hold_seconds },
    };
    Ok(replace(cluster, Some(webhook)))
}

/// Removes the webhook. The change is empty if there is none.
pub fn delete(records: &Records) -> Result<Change, ServiceError> {
    Ok(replace(cluster(records)?, None))
}

/// Returns the scheme, host and port of a valid URL.
#[must_use]
pub fn origin(url: &str) -> Option<String> {
    let uri: Uri = url.parse().ok()?;
    let scheme = uri.scheme_str().filter(|scheme| matches!(*scheme, "http" | "https"))?;
    let host = uri.host().filter(|host| !host.is_empty())?;
    let address = uri.port_u16().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
    // Anything else in the authority is a user, a password or a malformed port.
    (uri.authority()?.as_str() == address).then(|| format!("{scheme}://{address}"))
}

fn replace(cluster: Cluster, alert_webhook: Option<AlertWebhook>) -> Change {
    let mut change = Change::default();
    if cluster.alert_webhook != alert_webhook {
        change.put(Record::Cluster(Cluster { alert_webhook, ..cluster }));
    }
    change
}

fn check(request: &SetAlertWebhookRequest) -> Result<(), ServiceError> {
    let SetAlertWebhookRequest { url, token, ca_certificates, hold_seconds } = request;
    for (field, text, limit) in [
        ("url", url, URL_BYTES_MAX),
        ("token", token, TOKEN_BYTES_MAX),
        ("ca_certificates", ca_certificates, CA_BYTES_MAX),
    ] {
        if text.len() > limit {
            return Err(ServiceError::invalid(field, format!("is {} bytes; at most {limit}", text.len())));
        }
    }
    if origin(url).is_none() {
        let why = "must have the form https://HOST[:PORT]/PATH or http://..., without a user or password; for basic \
                   authentication, give the token \"Basic BASE64\"";
        return Err(ServiceError::invalid("url", why));
    }
    if token.trim() != token || !token.bytes().all(|byte| byte.is_ascii_graphic() || byte == b' ') {
        return Err(ServiceError::invalid("token", "must be printable ASCII, without a space at either end"));
    }
    if !ca_certificates.is_empty() && !pem::certificates(ca_certificates.as_bytes()).is_ok_and(|all| !all.is_empty()) {
        return Err(ServiceError::invalid("ca_certificates", "must be one or more certificates in PEM format"));
    }
    if *hold_seconds > HOLD_SECONDS_MAX {
        return Err(ServiceError::invalid("hold_seconds", format!("must be at most {HOLD_SECONDS_MAX}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_origin_omits_the_secret_parts_of_a_url() {
        assert_eq!(origin("https://example.com/hooks/secret?key=secret").as_deref(), Some("https://example.com"));
        assert_eq!(origin("http://[::1]:9000").as_deref(), Some("http://[::1]:9000"));
    }

    #[test]
    fn bad_fields_are_named_and_never_repeated() {
        let valid = || SetAlertWebhookRequest { url: "https://example.com/secret".to_owned(), ..Default::default() };
        assert!(check(&valid()).is_ok());
        let urls =
            ["", "example.com/secret", "ftp://example.com/secret", "https://u:secret@example.com", "http://a:secret/"];
        let urls = urls.map(|url| ("url", SetAlertWebhookRequest { url: url.to_owned(), ..valid() }));
        let others = [
            ("token", SetAlertWebhookRequest { token: "secret\r\nHost: b".to_owned(), ..valid() }),
            ("token", SetAlertWebhookRequest { token: "secret".repeat(1000), ..valid() }),
            ("ca_certificates", SetAlertWebhookRequest { ca_certificates: "secret".to_owned(), ..valid() }),
            ("hold_seconds", SetAlertWebhookRequest { hold_seconds: HOLD_SECONDS_MAX + 1, ..valid() }),
        ];
        for (field, request) in urls.into_iter().chain(others) {
            let error = check(&request).unwrap_err().to_string();
            assert!(error.contains(field) && !error.contains("secret"), "{error}");
        }
    }
}
