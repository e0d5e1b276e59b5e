//! Doctor rule for nodes whose `election_timeout_max` differs.
//!
//! That setting is also the length of a leader's lease, and the time for which a restarted follower grants no vote. A
//! follower with a shorter value can elect a new leader while the old one still serves lease reads.
//!
//! Not here: timeouts that are too short for the network (`distance`).

use std::collections::BTreeMap;

use kv_proto::ids::SYSTEM_KEYSPACE;

use super::{ClusterState, Finding, Severity, finding};
use crate::human;

/// Compares the nodes that report the setting. The finding is only a note if every keyspace has fast failover, whose
/// lease reads do not depend on the setting.
pub(super) fn finding_of(cluster: &ClusterState<'_>) -> Option<Finding> {
    let mut nodes_by_ms: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    for (&id, &(_, status)) in &cluster.nodes {
        if let Some(ms) = status.map(|status| status.election_timeout_max_ms).filter(|ms| *ms > 0) {
            nodes_by_ms.entry(ms).or_default().push(id);
        }
    }
    let longest_ms = *nodes_by_ms.keys().next_back().filter(|_| nodes_by_ms.len() > 1)?;
    let values: Vec<_> = nodes_by_ms.iter().map(|(ms, ids)| format!("{ms}ms on {}", human::nodes(ids))).collect();
    let mut keyspaces = cluster.facts.keyspaces.iter().filter(|keyspace| keyspace.keyspace_id != SYSTEM_KEYSPACE.0);
    let (severity, effect) = if keyspaces.all(|keyspace| keyspace.fast_failover) {
        (Severity::Note, "lease reads would be unsafe in a keyspace without fast failover")
    } else {
        (Severity::Warning, "lease reads may return stale values in the keyspaces without fast failover")
    };
    let what = format!("election_timeout_max differs between nodes ({}): {effect}", values.join("; "));
    Some(finding(severity, "election-timeouts-differ", "cluster", what).help(
        "give all nodes the same value, and restart the changed ones one at a time",
        format!("export KV_ELECTION_TIMEOUT_MAX={longest_ms}ms"),
    ))
}

#[cfg(test)]
mod tests {
    use super::super::tests::{healthy, status, text};
    use super::super::{Facts, diagnose};
    use super::*;

    #[test]
    fn unequal_election_timeouts_are_a_warning_unless_every_keyspace_has_fast_failover() {
        let severities = |facts: &Facts| diagnose(facts).iter().map(|found| found.severity).collect::<Vec<_>>();
        let mut facts = healthy();
        status(&mut facts, 1).election_timeout_max_ms = 450;
        status(&mut facts, 2).election_timeout_max_ms = 450;
        assert!(severities(&facts).is_empty(), "an older node reports no value");

        status(&mut facts, 3).election_timeout_max_ms = 1000;
        let (what, commands) = text(&facts, "election-timeouts-differ");
        assert!(what.contains("450ms on nodes 1") && what.contains("1000ms on node 3"), "{what}");
        assert_eq!(commands, ["export KV_ELECTION_TIMEOUT_MAX=1000ms"]);
        assert_eq!(severities(&facts), [Severity::Warning]);
        facts.keyspaces[0].fast_failover = true;
        assert_eq!(severities(&facts), [Severity::Note]);
    }
}
