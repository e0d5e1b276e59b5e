//! The rule about nodes that are too far apart for their election timeouts, as they measured and judged it themselves.
//!
//! Not here: nodes that do not reach each other at all (nodes).

use std::collections::BTreeSet;
use std::time::Duration;

use super::{Finding, Picture, Severity, finding};
use crate::human;

/// One finding for each pair, with the longer way and the advice that goes with it.
pub(super) fn findings(picture: &Picture<'_>) -> Vec<Finding> {
    let mut ways: Vec<(u64, [u64; 2], &str)> = Vec::new();
    for (&id, (_, status)) in &picture.nodes {
        let peers = status.iter().flat_map(|status| &status.peers);
        let far = peers.filter(|peer| !peer.too_far.is_empty() && picture.is_alive(peer.node_id));
        ways.extend(
            far.map(|peer| (peer.round_trip_us, [id.min(peer.node_id), id.max(peer.node_id)], peer.too_far.as_str())),
        );
    }
    ways.sort_unstable_by(|one, other| other.cmp(one));
    let mut named = BTreeSet::new();
    ways.retain(|(_, pair, _)| named.insert(*pair));
    let told = ways.into_iter().map(|(round_trip, [one, other], why)| {
        let way = human::duration(Duration::from_micros(round_trip));
        let one_name = picture.name(one);
        let other_name = picture.name(other);
        let what = format!("a message from {one_name} to {other_name} and back takes {way}: {why}");
        finding(Severity::Warning, "nodes-far-apart", format!("nodes {one} and {other}"), what)
            .help("see how far each of its peers is", format!("kvctl node status {one}"))
    });
    told.collect()
}
