//! Says aloud which nodes are too far away for the election timeouts.
//!
//! Invariants: a distance is told once, when it has lasted, and again when it is gone.
//!
//! Not here: how far is too far (host, distance).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kv_proto::ids::NodeId;
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use crate::cluster::host::distance::too_far;

/// Between looks.
const LOOK: Duration = Duration::from_secs(1);

/// A distance is told after so many looks in a row: a machine that is busy for seconds is not far away.
const LASTS: u32 = 5;

/// Looks until cancelled.
pub async fn watch_distances(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let mut seen = BTreeMap::new();
    while cancel.run_until_cancelled(tokio::time::sleep(LOOK)).await.is_some() {
        for peer in shared.host.context().transport().peers() {
            let (node, round_trip) = (peer.node, peer.round_trip.unwrap_or_default());
            let problem = too_far(&shared.config, round_trip);
            match (told(&mut seen, node, problem.is_some()), problem) {
                (true, Some(problem)) => {
                    tracing::warn!(peer = %node, ?round_trip, problem, "the way to a node and back is too long");
                }
                (true, None) => tracing::info!(peer = %node, ?round_trip, "the way to a node is short enough again"),
                (false, _) => {}
            }
        }
    }
}

/// Whether what is seen of a node is to be told now; counts how often it was seen.
fn told(seen: &mut BTreeMap<NodeId, u32>, node: NodeId, is_far: bool) -> bool {
    let looks = seen.entry(node).or_default();
    let before = std::mem::replace(looks, if is_far { looks.saturating_add(1) } else { 0 });
    if is_far { *looks == LASTS } else { before >= LASTS }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_distance_is_told_once_when_it_has_lasted_and_when_it_is_gone() {
        let mut seen = BTreeMap::new();
        let mut look = |is_far| told(&mut seen, NodeId(2), is_far);
        assert!(![true, true, false, false].map(&mut look).contains(&true), "it did not last");
        assert_eq!((1..=8).filter(|_| look(true)).count(), 1);
        assert!(look(false));
        assert!(!look(false));
    }
}
