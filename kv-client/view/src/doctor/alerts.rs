//! Converts findings to the alerts of the webhook.
//!
//! Invariants:
//! - an alert's identity (problem, subject and severity) stays the same while its cause lasts. A finding about several
//!   nodes therefore becomes one alert per node, and all findings of one problem about shards become one alert, because
//!   shards join and leave such a finding. Only an outage of the catalog has an alert of its own;
//! - an alert describes only its own subject.
//!
//! Not here: when an alert fires and ends (kv-node, `observe::alerts`).

use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::admin::v1::Alert;

use super::{Finding, Severity, tenants};
use crate::text::shorten;

const DESCRIPTION_CHARS_MAX: usize = 800;
const REMEDY_CHARS_MAX: usize = 300;

/// Returns the alerts for all findings except notes, in the order of the findings. Their times are not set.
#[must_use]
pub fn of(findings: &[Finding]) -> Vec<Alert> {
    let mut alerts: Vec<Alert> = Vec::new();
    for finding in findings.iter().filter(|finding| finding.severity < Severity::Note).flat_map(Finding::split) {
        let severity = finding.severity.name();
        let subject = subject(finding);
        let is_same = |alert: &&mut Alert| {
            alert.problem == finding.problem && alert.subject == subject && alert.severity == severity
        };
        if let Some(alert) = alerts.iter_mut().find(is_same) {
            let both = format!("{}; {}", alert.description, finding.what);
            alert.description = shorten(&both, DESCRIPTION_CHARS_MAX);
            continue;
        }
        let remedy = finding.help.first().map(|help| format!("{}: {}", help.when, help.command));
        alerts.push(Alert {
            problem: finding.problem.to_owned(),
            subject: subject.to_owned(),
            severity: severity.to_owned(),
            description: shorten(&finding.what, DESCRIPTION_CHARS_MAX),
            remedy: shorten(&remedy.unwrap_or_default(), REMEDY_CHARS_MAX),
            ..Alert::default()
        });
    }
    alerts
}

fn subject(finding: &Finding) -> &str {
    match finding.subject.split_once(' ') {
        Some(("shard", id)) if finding.is_outage() && id.parse() == Ok(SYSTEM_SHARD.0) => "catalog",
        Some(("shard" | "shards", _)) => "shards",
        _ if finding.problem == tenants::KEY_NOT_EXPORTED => "tenants",
        _ => &finding.subject,
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::access::v1::Tenant;

    use super::super::tests::{healthy, kill, status};
    use super::super::{diagnose, finding};
    use super::*;
    use crate::human;

    fn identities(findings: &[Finding]) -> Vec<String> {
        of(findings).iter().map(|alert| format!("{} {}", alert.problem, alert.subject)).collect()
    }

    #[test]
    fn an_alert_keeps_its_identity_when_the_affected_shards_change() {
        let outage = |ids: &[u64]| finding(Severity::Critical, "no-quorum", human::shards(ids), "down");
        assert_eq!(identities(&[outage(&[7])]), ["no-quorum shards"]);
        assert_eq!(identities(&[outage(&[10, 11, 12]), outage(&[2, 5])]), ["no-quorum shards"]);
        assert_eq!(of(&[outage(&[10]), outage(&[2])])[0].description, "down; down");
        let note = finding(Severity::Note, "balance-paused", "cluster", "paused");
        assert_eq!(identities(&[outage(&[1]), note]), ["no-quorum catalog"]);
    }

    #[test]
    fn an_alert_keeps_its_identity_when_another_tenant_has_unexported_keys() {
        let mut facts = healthy();
        for name in ["acme", "shop"] {
            facts.tenants.push(Tenant { name: name.into(), is_backed_up: true, ..Tenant::default() });
            assert_eq!(identities(&diagnose(&facts)), ["tenant-key-not-exported tenants"]);
        }
    }

    #[test]
    fn the_alert_and_the_json_of_a_node_describe_only_that_node() {
        let mut facts = healthy();
        for node in [1, 3] {
            status(&mut facts, node).disk_free_bytes = 300 << 20;
            status(&mut facts, node).may_lead = false;
        }
        let findings = diagnose(&facts);
        assert_eq!(findings.len(), 2, "each cause is one finding");
        let expected = ["disk-low node 1", "disk-low node 3", "may-not-lead node 1", "may-not-lead node 3"];
        assert_eq!(identities(&findings), expected);
        let alerts = of(&findings);
        assert!(
            alerts[1].remedy.ends_with("df -h /data/3") && alerts[3].remedy.ends_with("node status 3"),
            "{alerts:?}"
        );
        for (alert, view) in alerts.iter().zip(findings.iter().flat_map(Finding::views)) {
            assert!(alert.description.starts_with(&alert.subject), "{alert:?}");
            assert_eq!(alert.description.matches("node ").count(), 1, "{alert:?}");
            let json = serde_json::json!(view);
            assert!(json["subject"] == alert.subject && json["what"] == alert.description, "{json}");
        }
    }

    #[test]
    fn the_alerts_of_the_catalog_and_of_the_other_shards_describe_their_own_outage() {
        let mut facts = healthy();
        facts.shards[0].shard.as_mut().unwrap().shard_id = SYSTEM_SHARD.0;
        kill(&mut facts, 2);
        kill(&mut facts, 3);
        let findings = diagnose(&facts);
        assert_eq!(identities(&findings)[..2], ["no-quorum catalog", "no-quorum shards"]);
        let alerts = of(&findings);
        assert!(alerts[0].description.starts_with("shard 1 of"), "{alerts:?}");
        assert!(alerts[1].description.starts_with("shards 3 to 7 of") && !alerts[1].description.contains("catalog"));
    }
}
