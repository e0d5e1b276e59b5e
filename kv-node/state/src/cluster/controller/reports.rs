//! The nodes' latest status reports, which the controller updates incrementally: a node omits the dormant replicas that
//! it has reported before.
//!
//! Invariants:
//! - there is a report only of a node that responded to its last completed request, and it lists all of that node's
//!   replicas;
//! - a node has at most one request in flight, and delays a poll by at most [`RESPONSE_WAIT`] once it has been asked
//!   before. A late node keeps its previous report until it responds or the request times out.
//!
//! Not here: condensing the reports (`observed`); which replicas are dormant (kv-raft).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_node_base::log;
use kv_node_planner::controller::observed::{Observed, Sizes};
use kv_proto::errors::ServiceError;
use kv_proto::ids::NodeId;
use kv_proto::levels;
use kv_proto::pb::admin::v1::{GetNodeStatusRequest, NodeStatus};
use kv_proto::pb::raft::v1::{FetchStatusRequest, FetchStatusResponse};
use kv_raft::panics::{Scope, contain_future};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::cluster::peers::Peers;

/// How long a poll waits for the responses: enough for a round trip between continents.
const RESPONSE_WAIT: Duration = Duration::from_millis(400);

/// A status request to one node.
#[derive(Clone, Copy)]
struct StatusRequest {
    node: u64,
    /// The number of the poll that sent it.
    poll: u64,
    /// [`Reports::invalidations`] at that time.
    invalidations: u64,
    fetch: FetchStatusRequest,
}

/// The history of the requests to one node.
#[derive(Default)]
struct NodePolls {
    /// The poll whose request is in flight.
    pending: Option<u64>,
    /// The poll of the last completed request.
    completed: Option<u64>,
    /// When the node last reported its shards' sizes.
    measured: Option<Instant>,
}

/// The latest report of each responding node.
#[derive(Default)]
pub(super) struct Reports {
    /// By node id.
    pub(super) statuses: BTreeMap<u64, NodeStatus>,
    /// The size of each shard, as a leader has last reported it.
    pub(super) sizes: Sizes,
    /// The version of each node's listing of its replicas.
    versions: BTreeMap<u64, u64>,
    invalidations: u64,
    polls: u64,
    nodes: BTreeMap<u64, NodePolls>,
    requests: JoinSet<(StatusRequest, Option<FetchStatusResponse>)>,
}

impl Reports {
    /// Makes the next request to each node fetch all replicas.
    pub(super) fn invalidate(&mut self) {
        self.versions.clear();
        self.invalidations += 1;
    }

    /// Abandons the requests in flight.
    pub(super) async fn stop(mut self) {
        self.requests.shutdown().await;
    }

    pub(super) fn next_poll(&self) -> u64 {
        self.polls + 1
    }

    /// Returns whether the node has no report from before this poll.
    pub(super) fn is_current(&self, node: u64, poll: u64) -> bool {
        !self.statuses.contains_key(&node) || self.nodes.get(&node).is_some_and(|known| known.completed >= Some(poll))
    }

    /// Polls the members. Those whose sizes are older than `size_age_max` report them, with all their replicas.
    pub(super) async fn poll(&mut self, peers: &Peers, members: &BTreeSet<u64>, size_age_max: Duration) {
        let ask = |node, fetch, is_incremental| fetch_status(peers.clone(), NodeId(node), fetch, is_incremental);
        self.poll_with(members, size_age_max, ask).await;
    }

    async fn poll_with<F: Future<Output = Result<FetchStatusResponse, ServiceError>> + Send + 'static>(
        &mut self,
        members: &BTreeSet<u64>,
        size_age_max: Duration,
        ask: impl Fn(u64, FetchStatusRequest, bool) -> F,
    ) {
        self.polls += 1;
        while let Some(Ok((request, response))) = self.requests.try_join_next() {
            self.update(request, response);
        }
        for &node in members {
            let Some(request) = self.begin(node, size_age_max) else { continue };
            let asked = ask(node, request.fetch, self.reports_incrementally(node));
            self.requests.spawn(async move {
                let Ok(answer) = contain_future(Scope::Job, asked).await else { return (request, None) };
                (request, answer.inspect_err(|error| log::debug!(node, %error, "status request failed")).ok())
            });
        }
        let until = Instant::now() + RESPONSE_WAIT;
        let poll = Some(self.polls);
        while self.nodes.values().any(|known| known.pending == poll) {
            // Without any report, the planner would take a node that was never asked for unreachable.
            let is_first = self.nodes.values().any(|known| known.completed.is_none());
            let next = self.requests.join_next();
            let joined = if is_first { next.await } else { timeout_at(until, next).await.ok().flatten() };
            let Some(Ok((request, response))) = joined else { break };
            self.update(request, response);
        }
        self.statuses.retain(|node, _| members.contains(node));
        self.versions.retain(|node, _| members.contains(node));
        self.nodes.retain(|node, known| members.contains(node) || known.pending.is_some());
    }

    /// Returns the next request to a node, unless one is in flight.
    fn begin(&mut self, node: u64, size_age_max: Duration) -> Option<StatusRequest> {
        let known = self.nodes.entry(node).or_default();
        if known.pending.is_some() {
            return None;
        }
        known.pending = Some(self.polls);
        let without_sizes = known.measured.is_some_and(|measured| measured.elapsed() < size_age_max);
        let have_replicas_version = self.versions.get(&node).copied().filter(|_| without_sizes).unwrap_or(0);
        let fetch = FetchStatusRequest { without_sizes, have_replicas_version };
        Some(StatusRequest { node, poll: self.polls, invalidations: self.invalidations, fetch })
    }

    /// Returns whether a node is known to have `FetchStatus`. The releases that lack it support only lower feature
    /// levels; their version numbers do not differ from this one.
    fn reports_incrementally(&self, node: u64) -> bool {
        self.statuses.get(&node).is_some_and(|status| status.known_feature_level >= levels::KEPT_TENANT_KEYS)
    }

    fn update(&mut self, request: StatusRequest, response: Option<FetchStatusResponse>) {
        let StatusRequest { node, poll, invalidations, fetch } = request;
        let known = self.nodes.entry(node).or_default();
        known.pending = None;
        known.completed = Some(poll);
        let earlier = self.statuses.remove(&node);
        self.versions.remove(&node);
        let Some(FetchStatusResponse { status, replicas_version }) = response else { return };
        let mut status = status.unwrap_or_default();
        let is_partial = replicas_version != 0 && replicas_version == fetch.have_replicas_version;
        if is_partial && let Some(earlier) = earlier {
            for replica in std::mem::replace(&mut status.replicas, earlier.replicas) {
                // Nodes list their replicas in shard order.
                let index = status.replicas.partition_point(|listed| listed.shard_id < replica.shard_id);
                match status.replicas.get_mut(index) {
                    Some(listed) if listed.shard_id == replica.shard_id => *listed = replica,
                    Some(_) | None => status.replicas.insert(index, replica),
                }
            }
        }
        let report = BTreeMap::from([(node, status)]);
        if !fetch.without_sizes {
            known.measured = Some(Instant::now());
            self.sizes.extend(Observed::new(0, &report).sizes());
        }
        self.statuses.extend(report);
        if invalidations == self.invalidations {
            self.versions.insert(node, replicas_version);
        }
    }
}

async fn fetch_status(
    peers: Peers,
    node: NodeId,
    request: FetchStatusRequest,
    is_incremental: bool,
) -> Result<FetchStatusResponse, ServiceError> {
    if is_incremental {
        return peers.fetch_status(node, request).await;
    }
    let status =
        peers.status(node, GetNodeStatusRequest { brief: false, without_sizes: request.without_sizes }).await?;
    Ok(FetchStatusResponse { status: Some(status), replicas_version: 0 })
}

#[cfg(test)]
mod tests {
    use kv_node_base::refusals::refused;
    use kv_proto::pb::admin::v1::ReplicaStatus;

    use super::*;
    use crate::cluster::peers::STATUS_TIMEOUT;

    const HOUR: Duration = Duration::from_secs(3600);

    fn respond(reports: &mut Reports, node: u64, response: Option<FetchStatusResponse>) {
        let request = reports.begin(node, HOUR).unwrap();
        reports.update(request, response);
    }

    /// Updates the reports with node 1's replicas, as (shard, term), and returns all that are then known.
    fn update(reports: &mut Reports, replicas_version: u64, replicas: &[(u64, u64)]) -> Vec<(u64, u64)> {
        let replica = |&(shard_id, term): &(u64, u64)| ReplicaStatus { shard_id, term, ..Default::default() };
        let status = NodeStatus { replicas: replicas.iter().map(replica).collect(), ..Default::default() };
        respond(reports, 1, Some(FetchStatusResponse { status: Some(status), replicas_version }));
        reports.statuses[&1].replicas.iter().map(|replica| (replica.shard_id, replica.term)).collect()
    }

    /// Polls nodes 1 and 2, and returns how long that took. Each leads the shard with its id. Node 2 responds after
    /// `delay`, or times out.
    async fn poll(reports: &mut Reports, delay: Duration) -> Duration {
        let ask = |node: u64, fetch: FetchStatusRequest, _| async move {
            if node == 2 {
                tokio::time::timeout(STATUS_TIMEOUT, tokio::time::sleep(delay))
                    .await
                    .map_err(|_| refused("timeout"))?;
            }
            let data_bytes = if fetch.without_sizes { 0 } else { 4096 };
            let replica = ReplicaStatus { shard_id: node, role: "leader".into(), data_bytes, ..Default::default() };
            let status = NodeStatus { replicas: vec![replica], ..Default::default() };
            Ok::<_, ServiceError>(FetchStatusResponse { status: Some(status), replicas_version: 0 })
        };
        let begun = Instant::now();
        reports.poll_with(&BTreeSet::from([1, 2]), HOUR, ask).await;
        begun.elapsed()
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_hangs_delays_one_poll_briefly_and_keeps_its_report_until_the_timeout() {
        let mut reports = Reports::default();
        let slow = Duration::from_secs(1);
        assert_eq!(poll(&mut reports, slow).await, slow, "the first response is awaited");
        assert_eq!(poll(&mut reports, HOUR).await, RESPONSE_WAIT);
        assert_eq!(poll(&mut reports, HOUR).await, Duration::ZERO);
        assert_eq!([1, 2].map(|node| reports.is_current(node, 3)), [true, false]);
        assert_eq!(reports.sizes, Sizes::from([(1, (0, 4096)), (2, (0, 4096))]));
        tokio::time::sleep(STATUS_TIMEOUT).await;
        assert_eq!(poll(&mut reports, HOUR).await, RESPONSE_WAIT);
        assert!(reports.statuses.keys().eq(&[1]) && reports.is_current(2, 4));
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
        respond(&mut reports, 1, Some(response(15)));
        respond(&mut reports, 2, Some(response(levels::NEWEST)));
        assert_eq!([1, 2, 3].map(|node| reports.reports_incrementally(node)), [false, true, false]);
    }

    #[test]
    fn reports_without_a_version_are_complete_and_a_silent_node_has_no_report() {
        let mut reports = Reports::default();
        update(&mut reports, 0, &[(1, 1), (2, 1)]);
        assert_eq!(update(&mut reports, 0, &[(2, 1)]), [(2, 1)]);
        update(&mut reports, 7, &[(2, 1)]);
        respond(&mut reports, 1, None);
        assert!(reports.statuses.is_empty() && reports.versions.is_empty());
    }
}
