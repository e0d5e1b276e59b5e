//! Doctor rules for security: nodes that require no authentication, TLS certificates that expire soon, key files that
//! a node refuses, and gaps in encryption at rest.

use std::time::Duration;

use super::{ClusterState, Finding, Severity, finding};
use crate::human;

/// The warning comes early, because a new certificate may have to be issued by a third party.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(20 * 24 * 3600);
const EXPIRY_CRITICAL_PERIOD: Duration = Duration::from_secs(7 * 24 * 3600);

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let mut findings = encryption_findings(cluster);
    let statuses = || cluster.nodes.iter().filter_map(|(id, (_, status))| Some((*id, (*status)?)));
    let open: Vec<u64> = statuses().filter(|(_, status)| status.is_open).map(|(id, _)| id).collect();
    if !open.is_empty() {
        let what = format!(
            "authentication is not required: any client that reaches {} over the network has full access",
            cluster.names(&open)
        );
        let found = finding(Severity::Note, "cluster-open", "cluster", what);
        findings.push(
            found.help("secure the cluster without downtime, as docs/security.md describes", "kvctl security status"),
        );
    }
    for (id, status) in statuses().filter(|(_, status)| !status.key_files_problem.is_empty()) {
        let what = format!(
            "{} keeps its previous keys, and may not start again with its present files: {}",
            cluster.name(id),
            status.key_files_problem
        );
        let found = finding(Severity::Warning, "key-files-refused", String::new(), what).of_nodes(&[id]);
        findings.push(
            found.help("correct the file before the node restarts; the node reloads it automatically", "kvctl doctor"),
        );
    }
    for (id, status) in statuses().filter(|(_, status)| status.certificate_expires_ms != 0) {
        let left = Duration::from_millis(status.certificate_expires_ms.saturating_sub(cluster.facts.now_ms));
        let severity = match left {
            left if left < EXPIRY_CRITICAL_PERIOD => Severity::Critical,
            left if left < EXPIRY_WARNING_PERIOD => Severity::Warning,
            _ => continue,
        };
        let when =
            if left.is_zero() { "has expired".to_owned() } else { format!("expires in {}", human::duration(left)) };
        let what = format!(
            "the certificate that {} presents to clients {when}; connections between nodes do not use it",
            cluster.name(id)
        );
        findings.push(
            finding(severity, "certificate-expires", String::new(), what)
                .of_nodes(&[id])
                .help("replace the tls_cert and tls_key files; the node reloads them automatically", "kvctl doctor"),
        );
    }
    findings
}

fn encryption_findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let statuses = cluster.nodes.iter().filter_map(|(id, (_, status))| Some((*id, (*status)?)));
    let nodes: Vec<_> = statuses.map(|(id, status)| (id, status.encryption.clone().unwrap_or_default())).collect();
    let is_enabled = nodes.iter().any(|(_, encryption)| encryption.is_enabled);
    let mut findings = Vec::new();
    for (id, encryption) in nodes {
        let warning = |problem, what: &str| {
            finding(Severity::Warning, problem, String::new(), format!("{} {what}", cluster.name(id))).of_nodes(&[id])
        };
        if encryption.is_enabled && encryption.has_secret_in_data_dir {
            let what = "stores the cluster secret in its data directory, so a copy of the directory can be decrypted";
            let remedy = "move the secret to another disk, and restart with cluster_secret_file";
            findings.push(warning("secret-beside-data", what).help(remedy, "kvctl encryption status"));
        }
        if is_enabled && !encryption.is_enabled {
            let found = warning("encryption-partial", "does not encrypt its files, but other nodes do");
            findings.push(found.help("turn encryption on for all nodes", "kvctl settings set encrypt_at_rest=true"));
        }
        if !encryption.problem.is_empty() {
            let found = warning("encryption-stalled", &format!("cannot re-encrypt its files: {}", encryption.problem));
            findings.push(found.help("remove the cause; the node retries by itself", "kvctl encryption status"));
        }
    }
    findings
}
