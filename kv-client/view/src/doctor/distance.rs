//! Doctor rule for nodes that report a round-trip time too long for their election timeout.
//!
//! Not here: nodes that cannot reach each other at all (`nodes`).

use std::collections::BTreeSet;
use std::time::Duration;

use super::{ClusterState, Finding, Severity, finding};
use crate::human;

/// Returns one finding per pair of nodes, with the longer of the two measurements and its advice.
pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let mut round_trips: Vec<(u64, [u64; 2], &str)> = Vec::new();
    for (&id, (_, status)) in &cluster.nodes {
        let peers = status.iter().flat_map(|status| &status.peers);
        let far = peers.filter(|peer| !peer.too_far.is_empty() && cluster.is_alive(peer.node_id));
        round_trips.extend(
            far.map(|peer| (peer.round_trip_us, [id.min(peer.node_id), id.max(peer.node_id)], peer.too_far.as_str())),
        );
    }
    round_trips.sort_unstable_by(|one, other| other.cmp(one));
    let mut named = BTreeSet::new();
    round_trips.retain(|(_, pair, _)| named.insert(*pair));
    let findings = round_trips.into_iter().map(|(round_trip, [one, other], why)| {
        let latency = human::duration(Duration::from_micros(round_trip));
        let one_name = cluster.name(one);
        let other_name = cluster.name(other);
        let what = format!("a round trip from {one_name} to {other_name} takes {latency}: {why}");
        finding(Severity::Warning, "nodes-far-apart", format!("nodes {one} and {other}"), what)
            .help("see the round-trip time to each peer", format!("kvctl node status {one}"))
    });
    findings.collect()
}
