//! The rules about who can do what: clusters that are open, and certificates that end.

use std::time::Duration;

use super::{Finding, Picture, Severity, finding};
use crate::human;

/// Replacing a certificate may take somebody else's time.
const SOON: Duration = Duration::from_secs(20 * 24 * 3600);
const AT_ONCE: Duration = Duration::from_secs(7 * 24 * 3600);

pub(super) fn findings(picture: &Picture<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let statuses = || picture.nodes.iter().filter_map(|(id, (_, status))| Some((*id, (*status)?)));
    let open: Vec<u64> = statuses().filter(|(_, status)| status.is_open).map(|(id, _)| id).collect();
    if !open.is_empty() {
        let what = format!("whoever reaches {} over the network may do everything", picture.names(&open));
        let found = finding(Severity::Note, "cluster-open", "cluster", what);
        findings.push(found.help("close the cluster without a pause", "docs/security.md; kvctl security status"));
    }
    for (id, status) in statuses().filter(|(_, status)| status.certificate_expires_ms != 0) {
        let left = Duration::from_millis(status.certificate_expires_ms.saturating_sub(picture.facts.now_ms));
        let severity = match left {
            left if left < AT_ONCE => Severity::Critical,
            left if left < SOON => Severity::Warning,
            _ => continue,
        };
        let when = if left.is_zero() { "has expired".to_owned() } else { format!("ends in {}", human::duration(left)) };
        let what =
            format!("the certificate that {} shows clients {when}; other nodes do not go by it", picture.name(id));
        findings.push(
            finding(severity, "certificate-expires", String::new(), what).of_nodes(&[id]).help(
                "replace the files that tls_cert and tls_key name; the node reads them by itself",
                "kvctl doctor",
            ),
        );
    }
    findings
}
