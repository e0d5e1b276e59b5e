//! Logs a warning when the round-trip time to a peer is too long for the Raft election timeouts.
//!
//! Invariants: a slow link is logged once after it has persisted, and once when it recovers.
//!
//! Not here: the threshold (`cluster::host::distance`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kv_node_base::log;
use kv_proto::ids::NodeId;
use kv_raft::ticks;
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use crate::cluster::host::distance::too_far;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Consecutive slow polls before a warning, so that a briefly busy machine causes none.
const SLOW_POLLS_MIN: u32 = 5;

/// Polls the round-trip times until cancelled.
pub async fn watch_distances(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let mut seen = BTreeMap::new();
    while cancel.run_until_cancelled(ticks::sleep(POLL_INTERVAL)).await.is_some() {
        for peer in shared.host.context().transport().peers() {
            let node = peer.node;
            let round_trip = peer.round_trip.unwrap_or_default();
            let problem = too_far(&shared.config, round_trip);
            match (should_log(&mut seen, node, problem.is_some()), problem) {
                (true, Some(problem)) => {
                    log::warn!(peer = %node, ?round_trip, problem, "the round-trip time to a peer is too long");
                }
                (true, None) => {
                    log::info!(peer = %node, ?round_trip, "the round-trip time to a peer is acceptable again")
                }
                (false, _) => {}
            }
        }
    }
}

/// Counts a peer's consecutive slow polls, and returns whether its state should be logged now.
fn should_log(seen: &mut BTreeMap<NodeId, u32>, node: NodeId, is_far: bool) -> bool {
    let polls = seen.entry(node).or_default();
    let before = std::mem::replace(polls, if is_far { polls.saturating_add(1) } else { 0 });
    if is_far { *polls == SLOW_POLLS_MIN } else { before >= SLOW_POLLS_MIN }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lasting_high_latency_is_logged_once_and_again_when_it_ends() {
        let mut seen = BTreeMap::new();
        let mut look = |is_far| should_log(&mut seen, NodeId(2), is_far);
        assert!(![true, true, false, false].map(&mut look).contains(&true), "it did not last");
        assert_eq!((1..=8).filter(|_| look(true)).count(), 1);
        assert!(look(false));
        assert!(!look(false));
    }
}
