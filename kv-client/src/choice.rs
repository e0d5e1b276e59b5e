//! Chooses the node for each attempt of a request.
//!
//! The client prefers the shard's leader. If the leader has just failed, the client tries the other replicas, which
//! learn of the new leader first. A leader that was never reachable may be healthy behind a container network or a
//! tunnel, so the client then has a connected node forward the request.
//!
//! The address of a restarted node may be dead, and connecting to it then takes the whole timeout. While another node
//! may be reachable, an attempt therefore waits only briefly for a connection, which continues in the background.
//!
//! Not here: whether to retry a failed attempt (`retry`).

use std::sync::Arc;

use kv_proto::ids::NodeId;
use kv_proto::pb::v1::WrongNode;

use crate::connection::{NodeConnection, Reachability};
use crate::data::Consistency;
use crate::routes::{ReplicaRoute, ShardRoute};
use crate::scope::Scope;

/// The kind of a request, which determines the replicas that can serve it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A write, which carries a session.
    Write,
    /// A read that only the leader can serve.
    Read,
    /// Reads from any replica.
    ReadAnywhere,
}

impl Kind {
    pub(crate) fn reading(consistency: Consistency) -> Self {
        if consistency.any_replica() { Self::ReadAnywhere } else { Self::Read }
    }
}

/// The node chosen for an attempt.
pub(crate) struct NodeChoice {
    pub(crate) connection: NodeConnection,
    /// The replica's node, or `None` if the chosen node only forwards the request.
    pub(crate) node: Option<NodeId>,
    /// Whether there is no better alternative, so that connecting may use the attempt's whole timeout.
    pub(crate) is_only: bool,
}

impl NodeChoice {
    /// Returns whether the node should redirect or forward a request that it cannot serve.
    pub(crate) fn wrong_node(&self) -> WrongNode {
        if self.node.is_some() { WrongNode::Redirect } else { WrongNode::Forward }
    }
}

/// The input from earlier attempts to the choice of a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PreviousAttempts<'a> {
    /// The node at which the previous attempt failed.
    pub(crate) avoid: Option<&'a Arc<str>>,
    /// The start of the round robin over the replicas.
    pub(crate) turn: usize,
}

impl Scope {
    pub(crate) fn choose(&self, route: &ShardRoute, kind: Kind, before: PreviousAttempts<'_>) -> Option<NodeChoice> {
        let connection = |replica: &ReplicaRoute| self.core.pool.get(&replica.address);
        let is_fresh = |replica: &&ReplicaRoute| Some(&replica.address) != before.avoid;
        let leader = route.replicas().iter().find(|replica| Some(replica.node) == route.leader());
        let leader = leader.filter(|_| kind != Kind::ReadAnywhere);
        let direct = |replica: &ReplicaRoute, is_only| NodeChoice {
            connection: connection(replica),
            node: Some(replica.node),
            is_only,
        };
        let detour = || self.detour(before);
        let live = |replica: &ReplicaRoute| match connection(replica).reachability() {
            Reachability::Up => Some(direct(replica, true)),
            Reachability::Untried => Some(direct(replica, self.is_last_resort(&replica.address))),
            Reachability::Failed | Reachability::Unreachable => None,
        };
        if let Some(choice) = leader.filter(is_fresh).and_then(live) {
            return Some(choice);
        }
        if leader.is_some_and(|leader| connection(leader).reachability() == Reachability::Unreachable)
            && let Some(choice) = detour()
        {
            return Some(choice);
        }
        let others = || {
            let replicas = route.replicas();
            let turn = replicas.iter().cycle().skip(before.turn % replicas.len().max(1)).take(replicas.len());
            turn.filter(is_fresh)
        };
        let any = || leader.filter(is_fresh).or_else(|| others().next()).or_else(|| route.replicas().first());
        others()
            .filter(|replica| replica.voter)
            .find_map(live)
            .or_else(|| others().find_map(live))
            .or_else(detour)
            .or_else(|| self.untried_endpoint(before))
            .or_else(|| any().map(|replica| direct(replica, self.is_last_resort(&replica.address))))
    }

    /// Returns whether all other nodes and endpoints are unreachable.
    fn is_last_resort(&self, address: &Arc<str>) -> bool {
        let is_unreachable = |other: &Arc<str>| self.core.pool.get(other).reachability() == Reachability::Unreachable;
        self.routes.addresses().iter().all(|other| other == address || is_unreachable(other))
    }

    /// Returns an endpoint that is not connected, but may be able to forward the request.
    fn untried_endpoint(&self, before: PreviousAttempts<'_>) -> Option<NodeChoice> {
        let endpoints = self.core.endpoints().iter().filter(|address| Some(*address) != before.avoid);
        let mut connections = endpoints.map(|address| self.core.pool.get(address));
        let connection = connections.find(|node| node.reachability() == Reachability::Untried)?;
        Some(NodeChoice { is_only: self.is_last_resort(connection.address()), connection, node: None })
    }

    /// Returns a connected node that can forward the request.
    fn detour(&self, before: PreviousAttempts<'_>) -> Option<NodeChoice> {
        let addresses = self.routes.addresses();
        let mut connections = addresses.iter().map(|address| self.core.pool.get(address));
        let is_up =
            |node: &NodeConnection| node.reachability() == Reachability::Up && Some(node.address()) != before.avoid;
        connections.find(is_up).map(|connection| NodeChoice { connection, node: None, is_only: true })
    }
}
