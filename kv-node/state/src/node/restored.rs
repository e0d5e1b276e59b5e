//! Ends the positions of the history that a restore of the cluster's disks has undone (ADR 0127).
//!
//! A member that starts without its start history is *marked* as restored. The catalog's leader, if it is marked, starts
//! a new generation of every keyspace. A marked node clears its mark once it has that catalog.
//!
//! Invariants:
//! - a marked node runs no controller, and neither issues nor accepts a position, an etcd revision, or a cursor of a scan
//!   that is not stale;
//! - the mark is durable, and is cleared only after the new generations are, so a crash at most repeats the change;
//! - an unmarked voter of the catalog that accepts this node proves that no change is due. Either the change was made,
//!   or the cluster's history was never undone.
//!
//! Not here: storing the mark (`identity::starts`); the catalog edit (kv-node-planner, `keyspaces::restored`).

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{join_all, ready};
use kv_node_base::log;
use kv_node_base::refusals::not_ready;
use kv_node_base::time::now_ms;
use kv_node_planner::edits::keyspaces::start_generations;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, SYSTEM_SHARD};
use kv_proto::pb::admin::v1::{GetNodeStatusRequest, NodeStatus};
use tokio::time::{Instant, sleep};

use super::shared::NodeShared;
use crate::cluster::editor::{EditOptions, ForwardError};
use crate::router::voters;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long the catalog edit waits for this node to lead again.
const EDIT_TIMEOUT: Duration = Duration::from_secs(1);

/// What a marked node does next.
#[derive(Debug, PartialEq, Eq)]
enum NextStep {
    /// Start the new generations.
    Edit,
    /// Clear the mark once this node has this version of the catalog.
    AwaitCatalog(u64),
    /// Clear the mark, because the catalog's leader runs an earlier release, which will never make the change.
    GiveUp,
    Wait,
}

impl NodeShared {
    /// Fails while this node's catalog may have the generations of a history that a restore has undone.
    #[inline]
    pub fn check_not_restored(&self) -> Result<(), ServiceError> {
        if self.restore_mark.is_set() { Err(waiting_for_generations()) } else { Ok(()) }
    }
}

#[cold]
fn waiting_for_generations() -> ServiceError {
    let why = "its data directory was restored, and it waits for the catalog's leader to invalidate earlier positions";
    not_ready(why, POLL_INTERVAL)
}

/// Returns once this node is not marked as restored.
pub(super) async fn clear_mark(shared: &Arc<NodeShared>) {
    if !shared.restore_mark.is_set() {
        return;
    }
    log::info!("the data directory has no start history, so it counts as restored from a copy");
    let version = loop {
        let statuses = voter_statuses(shared).await;
        let leader = shared.host.replica(SYSTEM_SHARD).and_then(|replica| Some(replica.leader()?.node));
        match next_step(shared.node(), leader.or_else(|| shared.locator.known_leader(SYSTEM_SHARD)), &statuses) {
            NextStep::Edit => match edit_catalog(shared).await {
                Ok(version) => {
                    log::info!("the cluster was restored from its disks: all watches must start again");
                    break version;
                }
                Err(error) => log::debug!(%error, "cannot start new generations yet"),
            },
            NextStep::AwaitCatalog(version) => break version,
            NextStep::GiveUp => {
                log::warn!(
                    "the catalog's leader runs an earlier release, so positions from before a restore of the disks stay \
                     valid: upgrade all nodes, stop them, remove starts.json from each, and start them"
                );
                break 0;
            }
            NextStep::Wait => {}
        }
        sleep(POLL_INTERVAL).await;
    };
    // The view has only catalogs that the node has saved.
    while shared.view.load().version() < version {
        sleep(POLL_INTERVAL).await;
    }
    shared.restore_mark.clear().await;
}

/// Returns the statuses of the catalog's other voters that respond.
async fn voter_statuses(shared: &NodeShared) -> Vec<NodeStatus> {
    let view = shared.view.load_full();
    let transport = shared.host.context().transport();
    let all: Vec<NodeId> = view.shard(SYSTEM_SHARD).map(|catalog| voters(catalog).collect()).unwrap_or_default();
    let others = all.into_iter().filter(|node| *node != shared.node() && transport.alive(*node));
    let asked = GetNodeStatusRequest { brief: true, without_sizes: true };
    join_all(others.map(|node| shared.peers.status(node, asked))).await.into_iter().flatten().collect()
}

fn next_step(own: NodeId, leader: Option<NodeId>, statuses: &[NodeStatus]) -> NextStep {
    // A node that still has its start history refuses this one, and may be restored next.
    let accepts = |status: &&NodeStatus| status.peers.iter().any(|peer| peer.node_id == own.0 && peer.connected);
    let mut accepting = statuses.iter().filter(accepts);
    if let Some(unmarked) = accepting.clone().find(|status| status.is_restored == Some(false)) {
        NextStep::AwaitCatalog(unmarked.catalog_version)
    } else if leader == Some(own) {
        NextStep::Edit
    } else if accepting.any(|status| Some(NodeId(status.node_id)) == leader && status.is_restored.is_none()) {
        NextStep::GiveUp
    } else {
        NextStep::Wait
    }
}

/// Starts the new generations if this node leads the catalog, and returns the catalog version that has them.
async fn edit_catalog(shared: &NodeShared) -> Result<u64, ServiceError> {
    let options = EditOptions { may_forward: false, until: Instant::now() + EDIT_TIMEOUT, is_dry: false };
    let edit = shared.editor.run_at_leader(
        &shared.view,
        options,
        |records| Ok((start_generations(records, now_ms()), ())),
        |_| ready(Err(ForwardError::Failed(waiting_for_generations()))).boxed(),
    );
    edit.await.map(|((), version)| version)
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::PeerStatus;

    use super::*;

    /// The step of node 1, if node 2 is the only other voter that responds.
    fn step(leader: u64, is_restored: Option<bool>, connected: bool) -> NextStep {
        let peers = vec![PeerStatus { node_id: 1, connected, ..PeerStatus::default() }];
        let status = NodeStatus { node_id: 2, is_restored, peers, catalog_version: 7, ..NodeStatus::default() };
        next_step(NodeId(1), Some(NodeId(leader)), &[status])
    }

    #[test]
    fn only_a_marked_leader_without_an_unmarked_peer_starts_generations() {
        assert_eq!([step(1, Some(true), true), step(1, None, true)], [NextStep::Edit, NextStep::Edit]);
        assert_eq!(step(2, Some(true), true), NextStep::Wait);
        for leader in [1, 2, 3] {
            assert_eq!(step(leader, Some(false), true), NextStep::AwaitCatalog(7));
        }
    }

    #[test]
    fn a_node_that_refuses_this_one_does_not_clear_its_mark() {
        assert_eq!([step(2, Some(false), false), step(2, None, false)], [NextStep::Wait, NextStep::Wait]);
    }

    #[test]
    fn a_leader_of_an_earlier_release_is_not_waited_for() {
        assert_eq!([step(2, None, true), step(3, None, true)], [NextStep::GiveUp, NextStep::Wait]);
    }
}
