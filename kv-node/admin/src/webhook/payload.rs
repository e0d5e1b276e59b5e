//! Formats a notification as version 4 of Alertmanager's webhook message. No I/O.
//!
//! Each alert is a group of its own, because receivers open and close an incident by a group's key and status.

use std::collections::BTreeMap;

use kv_node_state::observe::alerts::ledger::Notification;
use kv_proto::datetime::format_unix_millis;
use serde_json::{Value, json};

/// Go's zero time, which Alertmanager sends as the end of an alert that fires.
const NO_END: &str = "0001-01-01T00:00:00Z";

const FNV_OFFSET: u64 = 0xcbf2_9ce4_8422_2325;
const FNV_PRIME: u64 = 0x0100_0000_01b3;

/// The origin of a notification.
pub(super) struct Source<'a> {
    pub(super) cluster_id: &'a str,
    /// The sending node's HTTP address, with its scheme.
    pub(super) node_url: &'a str,
}

pub(super) fn message(source: &Source<'_>, Notification { alert, is_resolved }: &Notification) -> Value {
    let labels = BTreeMap::from([
        ("alertname", alert.problem.as_str()),
        ("cluster", source.cluster_id),
        ("severity", alert.severity.as_str()),
        ("subject", alert.subject.as_str()),
    ]);
    let annotations = json!({
        "summary": format!("{}: {}", alert.subject, alert.problem),
        "description": alert.description,
        "remedy": alert.remedy,
    });
    let status = if *is_resolved { "resolved" } else { "firing" };
    let ends_at = if *is_resolved { format_unix_millis(alert.ends_ms) } else { NO_END.to_owned() };
    let pairs: Vec<String> = labels.iter().map(|(name, value)| format!("{name}={value:?}")).collect();
    let group_key = format!("{{}}:{{{}}}", pairs.join(", "));
    json!({
        "version": "4",
        "groupKey": group_key,
        "truncatedAlerts": 0,
        "status": status,
        "receiver": "kv",
        "groupLabels": labels,
        "commonLabels": labels,
        "commonAnnotations": annotations,
        "externalURL": source.node_url,
        "alerts": [{
            "status": status,
            "labels": labels,
            "annotations": annotations,
            "startsAt": format_unix_millis(alert.starts_ms),
            "endsAt": ends_at,
            "generatorURL": format!("{}/console/alerts", source.node_url),
            "fingerprint": fingerprint(&labels),
        }],
    })
}

/// Hashes labels as Prometheus does: FNV-1a over the sorted names and values, each followed by the byte 255.
fn fingerprint(labels: &BTreeMap<&str, &str>) -> String {
    let texts = labels.iter().flat_map(|(name, value)| [name, value]);
    let bytes = texts.flat_map(|text| text.bytes().chain([u8::MAX]));
    format!("{:016x}", bytes.fold(FNV_OFFSET, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(FNV_PRIME)))
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::Alert;

    use super::*;

    #[test]
    fn the_fingerprint_equals_that_of_prometheus() {
        // A vector of `LabelsToSignature` in Prometheus's `common` library.
        let labels = BTreeMap::from([("name", "garland, briggs"), ("fear", "love is not enough")]);
        assert_eq!(fingerprint(&labels), format!("{:016x}", 5_799_056_148_416_392_346_u64));
    }

    #[test]
    fn an_alert_that_has_ended_is_first_reported_without_its_end() {
        let alert = Alert {
            problem: "disk-full".into(),
            subject: "node 2".into(),
            severity: "critical".into(),
            starts_ms: 1000,
            ends_ms: 2000,
            ..Alert::default()
        };
        let [firing, resolved] = [("http://a", false), ("http://b", true)].map(|(node_url, is_resolved)| {
            message(&Source { cluster_id: "c", node_url }, &Notification { alert: alert.clone(), is_resolved })
        });
        assert_eq!(
            firing["groupKey"],
            r#"{}:{alertname="disk-full", cluster="c", severity="critical", subject="node 2"}"#
        );
        assert_eq!([&firing["status"], &firing["alerts"][0]["endsAt"]], ["firing", NO_END]);
        assert_eq!([&resolved["status"], &resolved["alerts"][0]["endsAt"]], ["resolved", "1970-01-01T00:00:02.000Z"]);
        for same in ["/groupKey", "/alerts/0/fingerprint", "/alerts/0/startsAt"] {
            assert!(firing.pointer(same).is_some() && firing.pointer(same) == resolved.pointer(same), "{same}");
        }
    }
}
