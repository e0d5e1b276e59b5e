//! Prepares a request for forwarding to another node, and learns from its refusals.
//!
//! Invariants: the session is unchanged, so a write that is sent twice is applied once; each hop reduces the timeout
//! and increments the hop count.
//!
//! Not here: choosing the target (`router`); the connection (kv-client).

use kv_node_catalog::{LeaderRecord, ShardInfo};
use kv_node_state::router::{LocalLeadership, ReplicaRequirement, RoutePlan, RoutingState};
use kv_proto::errors::{Outcome, ServiceError};
use kv_proto::ids::NodeId;
use kv_proto::pb::v1::RequestHeader;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_raft::replica::Replica;
use tokio::time::Instant;

use super::Server;
use crate::requests;

impl Server {
    /// Routes an operation to the shard's leader, excluding the nodes in `tried`.
    #[must_use]
    pub fn leader_of(&self, shard: &ShardInfo, tried: &[NodeId]) -> RoutePlan {
        let own = self.shared.host.replica(shard.id()).as_deref().map(hosted);
        self.shared.routing(&self.shared.view.load()).plan(
            &RequestHeader::default(),
            shard,
            ReplicaRequirement::Leader,
            own,
            tried,
        )
    }

    /// Routes a request, excluding the nodes in `tried`. An etcd call also avoids nodes that send no heartbeats: its
    /// frontend retries a refusal, whereas a silent node would take all its time.
    #[inline]
    pub(super) fn plan(
        &self,
        routing: &RoutingState<'_>,
        request: &Request,
        shard: &ShardInfo,
        hosted: Option<LocalLeadership>,
        tried: &[NodeId],
    ) -> RoutePlan {
        let plan = routing.plan(requests::header(request), shard, requests::need(request), hosted, tried);
        if let (Request::Etcd(_), RoutePlan::Forward { node, .. }) = (request, &plan)
            && !self.shared.host.context().transport().alive(*node)
            // A removed node gets no heartbeats at all.
            && routing.view.members().any(|member| member.node_id == routing.node.0)
        {
            return self.plan(routing, request, shard, hosted, &[tried, &[*node]].concat());
        }
        plan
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
pub(super) fn moved(error: &ServiceError) -> bool {
    error.outcome() == Outcome::NotApplied
        && matches!(error, ServiceError::NotLeader { .. } | ServiceError::NoLeader { .. })
}

#[inline]
pub(super) fn hosted(replica: &Replica) -> LocalLeadership {
    let leader = replica.leader();
    let leads = leader.is_some_and(|leader| leader.replica == replica.replica());
    LocalLeadership { leads, leader: leader.map(|leader| leader.node) }
}

/// Updates a request's header for the next hop within `cluster`.
#[must_use]
pub(super) fn onward(mut request: Request, cluster: String, deadline: Instant) -> Request {
    let header = requests::header_mut(&mut request);
    header.cluster_id = cluster;
    header.hops += 1;
    let left = deadline.saturating_duration_since(Instant::now()).as_millis();
    header.timeout_ms = u32::try_from(left).unwrap_or(u32::MAX).max(1);
    request
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_proto::pb::v1::{PutRequest, RequestHeader, Session};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_forwarded_request_keeps_its_session_and_has_less_time() {
        let session = Session { client_id: vec![1; 16].into(), sequence: 9, lowest_unfinished: 8 };
        let header = RequestHeader { timeout_ms: 60_000, session: Some(session.clone()), ..Default::default() };
        let put = Request::Put(PutRequest { header: Some(header), ..Default::default() });
        let onward = onward(put, "ours".to_owned(), Instant::now() + Duration::from_secs(5));
        let Request::Put(PutRequest { header: Some(header), .. }) = onward else { panic!("it is a put") };
        assert_eq!((header.hops, header.session, &*header.cluster_id), (1, Some(session), "ours"));
        assert!((4000..=5000).contains(&header.timeout_ms));
    }
}
