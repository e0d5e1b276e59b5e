//! Doctor rule for standby keyspaces that lag behind their primary cluster.
//!
//! Not here: measuring the lag (kv-node-admin, `standbys`).

use kv_proto::pb::admin::v1::{Keyspace, LinkRole};

use super::{ClusterState, Finding, Severity, Standby, finding};
use crate::human;

/// With the default interval a checkpoint is stored at least every ten seconds, and another process takes over after
/// twelve. The alert rules for Prometheus use the same value.
pub const BEHIND_MS: u64 = 60_000;

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let facts = cluster.facts;
    let read = facts.standbys.as_ref().and_then(|read| read.as_ref().ok());
    let mut findings = Vec::new();
    let mut is_any_unknown = false;
    for keyspace in facts.keyspaces.iter().filter(|keyspace| is_standby(keyspace) && !facts.is_erased(keyspace)) {
        let direct = read.and_then(|standbys| standbys.iter().find(|standby| standby.name == keyspace.name));
        match direct.cloned().or_else(|| reported(cluster, keyspace)) {
            Some(standby) => findings.extend(behind(&standby, facts.now_ms)),
            None => is_any_unknown = true,
        }
    }
    if is_any_unknown && let Some(Err(why)) = &facts.standbys {
        let what = format!("the replication lag of standby keyspaces is unknown: {why}");
        let found = finding(Severity::Note, "standby-unknown", "cluster", what);
        findings.push(found.help("check as a user who may read them", "kvctl replicate status"));
    }
    findings
}

/// Returns whether a keyspace replicates a keyspace of another cluster.
pub fn is_standby(keyspace: &Keyspace) -> bool {
    keyspace.link.as_ref().is_some_and(|link| matches!(link.role(), LinkRole::Follows | LinkRole::Merges))
}

/// Returns the newest report of the nodes. Two report a standby briefly after a leader transfer.
fn reported(cluster: &ClusterState<'_>, keyspace: &Keyspace) -> Option<Standby> {
    let reports = cluster.nodes.values().filter_map(|(_, status)| *status).flat_map(|status| &status.standbys);
    let reached_ms = reports.filter(|report| report.keyspace == keyspace.name).map(|report| report.reached_ms).max()?;
    Some(Standby { name: keyspace.name.clone(), address: keyspace.link.as_ref()?.address.clone(), reached_ms })
}

fn behind(standby: &Standby, now_ms: u64) -> Option<Finding> {
    let Standby { name, address, reached_ms } = standby;
    let lack = match *reached_ms {
        Some(at) if now_ms.saturating_sub(at) <= BEHIND_MS => return None,
        Some(at) => format!("lacks the changes of the last {}", human::age(now_ms, at)),
        None => "has received no data yet".to_owned(),
    };
    let what = format!("keyspace {name} replicates the cluster at {address} and {lack}");
    let found = finding(Severity::Warning, "standby-behind", format!("keyspace {name}"), what);
    // No start command is suggested: with different options, it could delete data that was written to the standby.
    Some(found.help("check that `replicate run` is running and reaches both clusters, then", "kvctl replicate status"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_that_is_far_behind_or_empty_is_named() {
        let said = |reached_ms| {
            behind(&Standby { name: "orders".into(), address: "a1:7001".into(), reached_ms }, 400_000)
                .map(|found| found.what)
        };
        assert_eq!(said(Some(390_000)), None);
        assert!(said(Some(100_000)).unwrap().ends_with("at a1:7001 and lacks the changes of the last 5m 0s"));
        assert!(said(None).unwrap().ends_with("has received no data yet"));
    }
}
