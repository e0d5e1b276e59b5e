//! Forwards a request to another node, and learns from its refusals.
//!
//! Invariants: the session is unchanged, so a write that is sent twice is applied once; each hop reduces the timeout
//! and increments the hop count; the request carries the identity of its keyspace, which the other node compares; dropping
//! the call cancels it at that node.
//!
//! Not here: choosing the target (`router`); the connection (kv-client).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kv_node_catalog::{LeaderRecord, ShardInfo};
use kv_node_state::errors;
use kv_node_state::router::{Space, no_leader};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::NodeId;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::pipeline_reply::Response;
use kv_proto::pb::v1::{KeyspaceIdentity, RequestHeader};
use tokio::time::Instant;

use super::Server;
use super::memory::response_memory_bytes;
use super::response_limit::ResponseLimit;
use crate::requests;

/// The node to which a request is forwarded.
pub(super) struct RemoteTarget {
    pub(super) shard: Arc<ShardInfo>,
    pub(super) node: NodeId,
    pub(super) address: String,
    pub(super) space: Space,
    pub(super) is_write: bool,
}

/// Why a forwarded request failed.
pub(super) enum ForwardFailure {
    /// The node does not lead or has failed, and the request can safely be routed again.
    Reroute(Outcome),
    /// An error to return to the client.
    Final(ServiceError),
}

impl Server {
    /// Sends a request to another node, and waits until that node responds or is superseded as the leader.
    pub(super) async fn forward(
        &self,
        target: &RemoteTarget,
        request: &Request,
        limit: &mut ResponseLimit<'_>,
        deadline: Instant,
    ) -> Result<Response, ForwardFailure> {
        let RemoteTarget { shard, node, address, space, is_write } = target;
        let tenant = space.tenant;
        let began = Instant::now();
        let is_write = *is_write;
        let has_session = requests::header(request).session.is_some();
        let may_be_applied = AtomicBool::new(false);
        let expected = self.response_sizes.of(tenant, requests::position(request));
        // A long poll would keep a reservation while nothing happens.
        let bytes_max = limit.reserve(if requests::etcd::is_long_poll(request) { 0 } else { expected.bytes() });
        // The connection asks for the message only once it is open.
        let message = |cluster| {
            may_be_applied.store(is_write, Ordering::Relaxed);
            onward(request.clone(), cluster, space.identity(), bytes_max, deadline)
        };
        let may_resend = || has_session || !may_be_applied.load(Ordering::Relaxed);
        let connection = self.shared.peers.request_connection(address);
        let answer = tokio::select! {
            biased;
            answer = connection.call_for_tenant(tenant, self.shared.cluster_id(), message, deadline) => Some(answer),
            () = self.shared.locator.superseded(shard.id(), *node, may_resend) => None,
        };
        let elapsed = began.elapsed();
        self.metrics.forward.observe(elapsed.as_secs_f64());
        let has_responded = matches!(&answer, Some(Err(failure)) if failure.service().is_some());
        let error = match answer {
            Some(Ok(response)) => {
                expected.record(response_memory_bytes(&response));
                return Ok(response);
            }
            Some(Err(failure)) => errors::forward(failure, shard, is_write),
            None if may_be_applied.load(Ordering::Relaxed) => errors::outcome_unknown(shard.id()),
            None => no_leader(shard),
        };
        // The request may now be held until its shard has a leader.
        limit.release();
        self.learn(shard, *node, &error);
        let is_safe = moved(&error) || (has_session && matches!(error, ServiceError::OutcomeUnknown { .. }));
        // Otherwise each replica in turn would hold the request.
        let was_held = has_responded && elapsed >= self.shared.locator.hold_timeout();
        if is_safe && !was_held && Instant::now() < deadline {
            Err(ForwardFailure::Reroute(error.outcome()))
        } else {
            Err(ForwardFailure::Final(error))
        }
    }

    /// Returns whether to forward a request that the local replica rejected.
    pub(super) fn may_move(&self, error: &ServiceError, header: &RequestHeader) -> bool {
        let redirects = header.wrong_node == i32::from(kv_proto::pb::v1::WrongNode::Redirect);
        !redirects && moved(error)
    }

    /// Updates the leader cache from the error that node `asked` returned.
    pub fn learn(&self, shard: &ShardInfo, asked: NodeId, error: &ServiceError) {
        let (ServiceError::NotLeader { .. } | ServiceError::NoLeader { .. }) = error else { return };
        self.shared.leaders.forget(shard.id(), asked);
        let hinted = error.route_hint().and_then(|hint| hint.shard.as_ref()).map(|route| NodeId(route.leader_node_id));
        if let Some(node) = hinted.filter(|node| node.0 != 0 && *node != asked) {
            self.shared.leaders.learn(shard.id(), LeaderRecord { term: 0, node });
        }
    }
}

/// Returns whether the request was not applied and another node may be the leader.
fn moved(error: &ServiceError) -> bool {
    error.outcome() == Outcome::NotApplied
        && matches!(error, ServiceError::NotLeader { .. } | ServiceError::NoLeader { .. })
}

/// Updates a request's header for the next hop within `cluster`.
#[must_use]
fn onward(
    mut request: Request,
    cluster: String,
    keyspace: KeyspaceIdentity,
    response_bytes_max: u32,
    deadline: Instant,
) -> Request {
    // A step names its shard, and must also end its transaction at a node that knows another generation.
    let is_step = matches!(request, Request::Participate(_));
    let header = requests::header_mut(&mut request);
    header.cluster_id = cluster;
    header.keyspace_identity = (!is_step).then_some(keyspace);
    header.hops += 1;
    header.response_bytes_max = response_bytes_max;
    let left = deadline.saturating_duration_since(Instant::now()).as_millis();
    header.timeout_ms = u32::try_from(left).unwrap_or(u32::MAX).max(1);
    request
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_proto::pb::v1::{ParticipateRequest, PutRequest, RequestHeader, Session};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_forwarded_request_keeps_its_session_and_has_less_time() {
        let session = Session { client_id: vec![1; 16].into(), sequence: 9, lowest_unfinished: 8 };
        let header = RequestHeader { timeout_ms: 60_000, session: Some(session.clone()), ..Default::default() };
        let put = Request::Put(PutRequest { header: Some(header), ..Default::default() });
        let keyspace = KeyspaceIdentity { id: 2, generation: 7 };
        let onward = onward(put, "ours".to_owned(), keyspace, 0, Instant::now() + Duration::from_secs(5));
        let Request::Put(PutRequest { header: Some(header), .. }) = onward else { panic!("it is a put") };
        assert_eq!((header.hops, header.session, &*header.cluster_id), (1, Some(session), "ours"));
        assert_eq!(header.keyspace_identity, Some(keyspace));
        assert!((4000..=5000).contains(&header.timeout_ms));
    }

    #[tokio::test]
    async fn a_forwarded_step_of_a_transaction_names_no_keyspace_identity() {
        let step = Request::Participate(ParticipateRequest::default());
        let step = onward(step, "ours".to_owned(), KeyspaceIdentity { id: 2, generation: 7 }, 0, Instant::now());
        assert_eq!(requests::header(&step).keyspace_identity, None);
    }
}
