//! The doctor rule for keys that the catalog assigns to a shard whose Raft group does not hold them. A merge of release
//! 0.1.1 or earlier could leave that behind.
//!
//! Not here: shards that hold their keys on too few disks (`voters`).

use std::collections::BTreeSet;

use kv_proto::pb::admin::v1::ShardListing;

use super::{ClusterState, Finding, Severity, finding};
use crate::shards::leader_of;

const RESTORE: &str = "kvctl backup restore TARGET --only NAME --rename NAME=restored";

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let facts = &cluster.facts;
    // An outdated catalog lacks the latest splits.
    let statuses = facts.nodes.iter().filter_map(|node| node.status.as_ref());
    if statuses.map(|status| status.catalog_version).collect::<BTreeSet<_>>().len() > 1 {
        return Vec::new();
    }
    let lost = facts.shards.iter().filter_map(narrower_than_catalog).filter(|id| {
        // The catalog learns of a split a moment after the group.
        let has_lasted = facts.earlier.iter().any(|old| narrower_than_catalog(old) == Some(*id));
        !cluster.has_running_action(*id) && has_lasted
    });
    let report = |id| {
        let what = format!("shard {id} lacks the last part of its key range, so requests for those keys fail");
        finding(Severity::Critical, "range-lost", format!("shard {id}"), what)
            .help("find the shard's keyspace", format!("kvctl shard describe {id}"))
            .help("restore that keyspace from a backup, under another name", RESTORE.to_owned())
    };
    lost.map(report).collect()
}

/// Returns the shard's id if its leader has applied every range change of the catalog, and still ends earlier.
fn narrower_than_catalog(listing: &ShardListing) -> Option<u64> {
    let shard = listing.shard.as_ref()?;
    let leader = leader_of(listing).filter(|leader| leader.range_epoch >= shard.range_epoch)?;
    let ends_earlier = !leader.range_end.is_empty() && (shard.end.is_empty() || leader.range_end < shard.end);
    ends_earlier.then_some(shard.shard_id)
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{Action, ActionState};

    use super::super::Facts;
    use super::super::tests::{NOW, healthy, names, status};

    fn with_ends(in_catalog: (&'static str, u64), in_group: (&'static str, u64)) -> Facts {
        let mut facts = healthy();
        let listing = &mut facts.shards[1];
        let shard = listing.shard.as_mut().unwrap();
        (shard.end, shard.range_epoch) = (in_catalog.0.into(), in_catalog.1);
        for status in &mut listing.replicas {
            (status.range_end, status.range_epoch) = (in_group.0.into(), in_group.1);
        }
        facts.earlier = facts.shards.clone();
        facts
    }

    #[test]
    fn a_range_is_lost_if_the_group_ends_earlier_and_no_change_is_under_way() {
        let is_reported = |facts: &Facts| names(facts).iter().any(|name| name == "critical range-lost shard 3");
        assert!(!is_reported(&with_ends(("z", 2), ("m", 1))), "the leader has not applied a merge");
        assert!(!is_reported(&with_ends(("m", 1), ("z", 2))), "the catalog has not recorded a merge");
        let mut facts = with_ends(("z", 0), ("m", 1));
        assert!(is_reported(&facts));
        for earlier in [Vec::new(), healthy().shards] {
            assert!(!is_reported(&Facts { earlier, ..with_ends(("z", 0), ("m", 1)) }), "a split may be new");
        }
        status(&mut facts, 1).catalog_version += 1;
        assert!(!is_reported(&facts), "the catalog may be outdated");
        let mut facts = with_ends(("z", 0), ("m", 1));
        let state = ActionState::Running.into();
        facts.actions = vec![Action { shard_id: 3, state, started_ms: NOW, ..Default::default() }];
        assert!(!is_reported(&facts));
    }
}
