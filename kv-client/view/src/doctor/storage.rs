//! Doctor rules for a disk that does not keep up with the writes: slow syncs, and compactions that fall behind.
//!
//! Not here: disk space (`disks`); a disk that hangs (`sickness`).

use kv_proto::levels::CALLER_RATE_LIMITS;
use kv_proto::pb::admin::v1::{StorageStatus, UnfitCause};

use super::{ClusterState, Finding, Severity, drain, finding};
use crate::assessment::Sickness;
use crate::human;

/// A write waits for one or two syncs, and a healthy disk needs a few milliseconds for each.
const SLOW_SYNC_US: u64 = 250_000;

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (&id, &(_, status)) in &cluster.nodes {
        let storage = status.and_then(|status| status.storage.as_ref());
        let behind = storage.and_then(|storage| compaction_behind(cluster, id, storage));
        let found = slow_disk(cluster, id, storage).into_iter().chain(behind);
        findings.extend(found.map(|found| found.of_nodes(&[id])));
    }
    findings
}

fn slow_disk(cluster: &ClusterState<'_>, id: u64, storage: Option<&StorageStatus>) -> Option<Finding> {
    let name = cluster.name(id);
    let what = match cluster.assessment.node(id).sickness() {
        Some(sickness @ Sickness::Unfit(unfitness)) if unfitness.cause() == UnfitCause::SlowDisk => {
            let time = human::micros(unfitness.sync_ms.saturating_mul(1000));
            Some(format!("{name} is sick: {} ({time} per sync), so it leads no shards", sickness.description()))
        }
        _ if cluster.assessment.hung_nodes.contains(&id) => None,
        _ => storage.filter(|storage| storage.log_sync_us >= SLOW_SYNC_US).map(|storage| {
            let time = human::micros(storage.log_sync_us);
            format!("the disk of {name} takes {time} to sync the log, which delays the writes that need this node")
        }),
    };
    what.map(|what| {
        finding(Severity::Warning, "disk-slow", "", what)
            .help("on its machine, look for throttling or another user of the disk", "iostat -x 1")
            .help_all(drain::steps(cluster, id, "or"))
    })
}

fn compaction_behind(cluster: &ClusterState<'_>, id: u64, storage: &StorageStatus) -> Option<Finding> {
    let (severity, problem) = if storage.is_stalled {
        (Severity::Critical, "writes-stalled")
    } else if storage.paced_bytes_per_second > 0 {
        (Severity::Warning, "writes-paced")
    } else if storage.bulk_bytes_per_second > 0 {
        (Severity::Note, "writes-paced")
    } else {
        return None;
    };
    // A rate limit applies only to authenticated clients.
    let can_limit = cluster.has_level(CALLER_RATE_LIMITS) && cluster.status(id).is_some_and(|status| status.is_secured);
    let name = cluster.name(id);
    let what = format!("the flushes or compactions of {name} are behind: {}", crate::nodes::compactions(storage));
    let found = finding(severity, problem, "", what)
        .help("this ends by itself after a bulk load; otherwise find the busiest shards", "kvctl shard top")
        .help_if(can_limit, "limit a client that writes too much", "kvctl user update NAME --ops N")
        .help("if the load is normal, see what the cluster lacks", "kvctl capacity");
    Some(found)
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{Node, NodeListing, NodeStatus};

    use super::super::tests::{healthy, status, text};
    use super::super::{Facts, diagnose};
    use super::*;

    fn found(storage: Option<StorageStatus>) -> Vec<String> {
        let node = Node { node_id: 2, address: "b:1".to_owned(), ..Node::default() };
        let status = NodeStatus { node_id: 2, storage, ..NodeStatus::default() };
        let listing = NodeListing { node: Some(node), status: Some(status), ..NodeListing::default() };
        let findings = diagnose(&Facts { nodes: vec![listing], ..Facts::default() }).into_iter();
        let own = findings.filter(|found| found.problem == "disk-slow" || found.problem.starts_with("writes-"));
        own.map(|found| format!("{} {} {}: {}", found.severity.name(), found.problem, found.subject, found.what))
            .collect()
    }

    #[test]
    fn a_node_that_keeps_up_or_reports_nothing_has_no_finding() {
        let busy = StorageStatus {
            log_sync_us: SLOW_SYNC_US - 1,
            level0_files: 6,
            compaction_debt_bytes: 1 << 30,
            ..Default::default()
        };
        assert!(found(None).is_empty() && found(Some(busy)).is_empty());
    }

    #[test]
    fn a_rate_limit_is_suggested_only_to_a_cluster_that_has_them() {
        let is_suggested = |is_secured, level| {
            let mut facts = healthy();
            for node in 1..=3 {
                status(&mut facts, node).is_secured = is_secured;
                status(&mut facts, node).noted_feature_level = level;
            }
            status(&mut facts, 1).storage = Some(StorageStatus { is_stalled: true, ..Default::default() });
            text(&facts, "writes-stalled").1.iter().any(|command| command.contains("--ops"))
        };
        assert!(is_suggested(true, CALLER_RATE_LIMITS));
        assert!(!is_suggested(false, CALLER_RATE_LIMITS) && !is_suggested(true, CALLER_RATE_LIMITS - 1));
    }

    #[test]
    fn slow_syncs_pacing_and_stalls_are_reported() {
        let slow = StorageStatus { log_sync_us: 500_000, ..Default::default() };
        let bulk = StorageStatus { level0_files: 14, bulk_bytes_per_second: 1 << 20, ..Default::default() };
        let paced = StorageStatus { paced_bytes_per_second: 2 << 20, ..bulk };
        let stalled = StorageStatus { is_stalled: true, ..paced };
        for (storage, start, part) in [
            (slow, "warning disk-slow node 2", "takes 500ms to sync"),
            (bulk, "note writes-paced node 2", "14 files in level 0; only bulk writes are paced to 1"),
            (paced, "warning writes-paced node 2", "; writes are paced to 2"),
            (stalled, "critical writes-stalled node 2", "RocksDB delays or stops"),
        ] {
            let found = found(Some(storage));
            assert!(matches!(&found[..], [only] if only.starts_with(start) && only.contains(part)), "{found:?}");
        }
    }
}
