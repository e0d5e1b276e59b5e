//! The nodes' latest status reports, which the controller updates incrementally: a node omits the dormant replicas that
//! it has reported before.
//!
//! Invariants: there is a report only of a node that responded to the last poll, and it lists all of that node's
//! replicas.
//!
//! Not here: condensing the reports (`observed`); which replicas are dormant (kv-raft).

use std::collections::BTreeMap;

use futures::StreamExt as _;
use futures::stream;
use kv_node_base::log;
use kv_proto::errors::ServiceError;
use kv_proto::ids::NodeId;
use kv_proto::levels;
use kv_proto::pb::admin::v1::{GetNodeStatusRequest, NodeStatus};
use kv_proto::pb::raft::v1::{FetchStatusRequest, FetchStatusResponse};

use crate::cluster::peers::Peers;

/// Maximum number of concurrent status requests.
const NODES_AT_ONCE: usize = 32;

/// The reports of the last poll.
#[derive(Default)]
pub(super) struct Reports {
    /// By node id.
    pub(super) statuses: BTreeMap<u64, NodeStatus>,
    /// The version of each node's listing of its replicas.
    versions: BTreeMap<u64, u64>,
}

impl Reports {
    /// Makes the next poll fetch all replicas.
    pub(super) fn invalidate(&mut self) {
        self.versions.clear();
    }

    /// Polls the nodes. A poll with sizes fetches all replicas.
    pub(super) async fn poll(&mut self, peers: &Peers, nodes: Vec<u64>, without_sizes: bool) {
        if !without_sizes {
            self.invalidate();
        }
        let known = &*self;
        let ask = |node: u64| async move { (node, known.ask(peers, node, without_sizes).await) };
        let answers: Vec<_> = stream::iter(nodes).map(ask).buffer_unordered(NODES_AT_ONCE).collect().await;
        let responses = answers.into_iter().filter_map(|(node, answer)| {
            let response = answer.inspect_err(|error| log::debug!(node, %error, "status request failed"));
            Some((node, response.ok()?))
        });
        self.update(responses);
    }

    async fn ask(&self, peers: &Peers, node: u64, without_sizes: bool) -> Result<FetchStatusResponse, ServiceError> {
        if self.reports_incrementally(node) {
            let have_replicas_version = self.versions.get(&node).copied().unwrap_or(0);
            return peers.fetch_status(NodeId(node), FetchStatusRequest { without_sizes, have_replicas_version }).await;
        }
        let status = peers.status(NodeId(node), GetNodeStatusRequest { brief: false, without_sizes }).await?;
        Ok(FetchStatusResponse { status: Some(status), replicas_version: 0 })
    }

    /// Returns whether a node is known to have `FetchStatus`. The releases that lack it support only lower feature
    /// levels; their version numbers do not differ from this one.
    fn reports_incrementally(&self, node: u64) -> bool {
        self.statuses.get(&node).is_some_and(|status| status.known_feature_level >= levels::KEPT_TENANT_KEYS)
    }

    fn update(&mut self, responses: impl IntoIterator<Item = (u64, FetchStatusResponse)>) {
        let mut before = std::mem::take(self);
        for (node, FetchStatusResponse { status, replicas_version }) in responses {
            let mut status = status.unwrap_or_default();
            let is_partial = replicas_version != 0 && before.versions.get(&node) == Some(&replicas_version);
            if is_partial && let Some(earlier) = before.statuses.remove(&node) {
                for replica in std::mem::replace(&mut status.replicas, earlier.replicas) {
                    // Nodes list their replicas in shard order.
                    let index = status.replicas.partition_point(|known| known.shard_id < replica.shard_id);
                    match status.replicas.get_mut(index) {
                        Some(known) if known.shard_id == replica.shard_id => *known = replica,
                        Some(_) | None => status.replicas.insert(index, replica),
                    }
                }
            }
            self.statuses.insert(node, status);
            self.versions.insert(node, replicas_version);
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::ReplicaStatus;

    use super::*;

    /// Updates the reports with node 1's replicas, as (shard, term), and returns all that are then known.
    fn update(reports: &mut Reports, replicas_version: u64, replicas: &[(u64, u64)]) -> Vec<(u64, u64)> {
        let replica = |&(shard_id, term): &(u64, u64)| ReplicaStatus { shard_id, term, ..Default::default() };
        let status = NodeStatus { replicas: replicas.iter().map(replica).collect(), ..Default::default() };
        reports.update([(1, FetchStatusResponse { status: Some(status), replicas_version })]);
        reports.statuses[&1].replicas.iter().map(|replica| (replica.shard_id, replica.term)).collect()
    }

    #[test]
    fn a_report_with_the_known_version_updates_the_replicas_and_any_other_replaces_them() {
        let mut reports = Reports::default();
        update(&mut reports, 7, &[(1, 1), (3, 1), (5, 1)]);
        assert_eq!(update(&mut reports, 7, &[]), [(1, 1), (3, 1), (5, 1)]);
        assert_eq!(update(&mut reports, 7, &[(2, 1), (3, 2), (6, 1)]), [(1, 1), (2, 1), (3, 2), (5, 1), (6, 1)]);
        assert_eq!(update(&mut reports, 8, &[(1, 1), (2, 1)]), [(1, 1), (2, 1)]);
        reports.invalidate();
        assert_eq!(update(&mut reports, 8, &[(2, 1)]), [(2, 1)]);
    }

    #[test]
    fn an_earlier_release_with_the_same_version_number_is_asked_for_its_whole_status() {
        let mut reports = Reports::default();
        let response = |known_feature_level| {
            let status = NodeStatus {
                version: kv_node_base::version::current().to_owned(),
                known_feature_level,
                ..Default::default()
            };
            FetchStatusResponse { status: Some(status), replicas_version: 0 }
        };
        reports.update([(1, response(15)), (2, response(levels::NEWEST))]);
        assert_eq!([1, 2, 3].map(|node| reports.reports_incrementally(node)), [false, true, false]);
    }

    #[test]
    fn reports_without_a_version_are_complete_and_a_silent_node_has_no_report() {
        let mut reports = Reports::default();
        update(&mut reports, 0, &[(1, 1), (2, 1)]);
        assert_eq!(update(&mut reports, 0, &[(2, 1)]), [(2, 1)]);
        update(&mut reports, 7, &[(2, 1)]);
        reports.update([]);
        assert!(reports.statuses.is_empty() && reports.versions.is_empty());
    }
}
