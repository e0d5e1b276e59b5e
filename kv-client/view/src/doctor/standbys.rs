//! Doctor rule for standby keyspaces that lag behind their primary cluster.

use super::{ClusterState, Finding, Severity, Standby, finding};
use crate::human;

/// With the default interval a checkpoint is stored at least every ten seconds, and another process takes over after
/// twelve.
pub const BEHIND_MS: u64 = 60_000;

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    match &cluster.facts.standbys {
        None => Vec::new(),
        Some(Ok(standbys)) => standbys.iter().filter_map(|standby| behind(standby, cluster.facts.now_ms)).collect(),
        Some(Err(why)) => {
            let what = format!("the replication lag of standby keyspaces is unknown: {why}");
            let found = finding(Severity::Note, "standby-unknown", "cluster", what);
            vec![found.help("check as a user who may read them", "kvctl replicate status")]
        }
    }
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
