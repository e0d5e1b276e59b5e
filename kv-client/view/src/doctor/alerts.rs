//! Converts findings to the alerts of the webhook.
//!
//! Invariant: an alert's identity (problem, subject and severity) stays the same while its cause lasts. A finding
//! about several nodes therefore becomes one alert per node, and all findings of one problem about shards become one
//! alert, because shards join and leave such a finding. Only an outage of the catalog has an alert of its own.
//!
//! Not here: when an alert fires and ends (kv-node, `observe::alerts`).

use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::admin::v1::Alert;

use super::{Finding, Severity};
use crate::text::shorten;

const DESCRIPTION_CHARS_MAX: usize = 800;
const REMEDY_CHARS_MAX: usize = 300;

/// Returns the alerts for all findings except notes, in the order of the findings. Their times are not set.
#[must_use]
pub fn of(findings: &[Finding]) -> Vec<Alert> {
    let mut alerts: Vec<Alert> = Vec::new();
    for finding in findings.iter().filter(|finding| finding.severity < Severity::Note) {
        let severity = finding.severity.name();
        for subject in subjects(finding) {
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
                subject,
                severity: severity.to_owned(),
                description: shorten(&finding.what, DESCRIPTION_CHARS_MAX),
                remedy: shorten(&remedy.unwrap_or_default(), REMEDY_CHARS_MAX),
                ..Alert::default()
            });
        }
    }
    alerts
}

fn subjects(finding: &Finding) -> Vec<String> {
    if !finding.nodes.is_empty() {
        return finding.nodes.iter().map(|node| format!("node {node}")).collect();
    }
    let Some(("shard" | "shards", ids)) = finding.subject.split_once(' ') else { return vec![finding.subject.clone()] };
    // The ids are in ascending order, and the catalog has the lowest.
    let first = ids.split(|character: char| !character.is_ascii_digit()).next().unwrap_or_default();
    if !finding.is_outage() || first != SYSTEM_SHARD.0.to_string() {
        return vec!["shards".to_owned()];
    }
    let others = (first != ids).then_some("shards");
    ["catalog"].into_iter().chain(others).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::super::finding;
    use super::*;
    use crate::human;

    fn identities(findings: &[Finding]) -> Vec<String> {
        of(findings).iter().map(|alert| format!("{} {}", alert.problem, alert.subject)).collect()
    }

    #[test]
    fn an_alert_keeps_its_identity_when_the_affected_shards_and_nodes_change() {
        let outage = |ids: &[u64]| finding(Severity::Critical, "no-quorum", human::shards(ids), "down");
        assert_eq!(identities(&[outage(&[7])]), ["no-quorum shards"]);
        assert_eq!(identities(&[outage(&[10, 11, 12]), outage(&[2, 5])]), ["no-quorum shards"]);
        assert_eq!(of(&[outage(&[10]), outage(&[2])])[0].description, "down; down");
        assert_eq!(identities(&[outage(&[1])]), ["no-quorum catalog"]);
        assert_eq!(identities(&[outage(&[1, 2, 3, 4, 5])]), ["no-quorum catalog", "no-quorum shards"]);
        let full = finding(Severity::Critical, "disk-full", "", "full").of_nodes(&[1, 3]);
        let note = finding(Severity::Note, "balance-paused", "cluster", "paused");
        assert_eq!(identities(&[full, note]), ["disk-full node 1", "disk-full node 3"]);
    }
}
