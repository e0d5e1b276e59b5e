//! Which node an attempt goes to.
//!
//! The leader, if it can be reached. A leader that just failed is about to be replaced, which the other replicas know
//! first. A leader that was never reached may well be alive behind a name or a network that is not ours, as those of
//! containers and tunnels are: then whoever is connected sends the request on.
//!
//! Not here: what to do about a failed attempt (retry).

use std::sync::Arc;

use kv_proto::ids::NodeId;
use kv_proto::pb::v1::WrongNode;

use crate::connection::{NodeConnection, Standing};
use crate::data::Consistency;
use crate::routes::{ReplicaRoute, ShardRoute};
use crate::scope::Scope;

/// What a request does there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// Changes something; under a session.
    Write,
    /// Reads what only the leader knows.
    Read,
    /// Reads from any replica.
    ReadAnywhere,
}

impl Kind {
    pub(crate) fn reading(consistency: Consistency) -> Self {
        if consistency.any_replica() { Self::ReadAnywhere } else { Self::Read }
    }
}

/// Where an attempt goes.
pub(crate) struct Choice {
    pub(crate) connection: NodeConnection,
    /// The replica's node; None if it only sends the request on.
    pub(crate) node: Option<NodeId>,
    /// Whether connecting may take all the time there is.
    pub(crate) is_only: bool,
}

impl Choice {
    /// What the node does if it does not serve the shard.
    pub(crate) fn wrong_node(&self) -> WrongNode {
        if self.node.is_some() { WrongNode::Redirect } else { WrongNode::Forward }
    }
}

/// What the attempts before tell.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Before<'a> {
    /// Did not serve the last one.
    pub(crate) avoid: Option<&'a Arc<str>>,
    /// Where the turn through the replicas begins.
    pub(crate) turn: usize,
}

impl Scope {
    pub(crate) fn choose(&self, route: &ShardRoute, kind: Kind, before: Before<'_>) -> Option<Choice> {
        let connection = |replica: &ReplicaRoute| self.core.pool.get(&replica.address);
        let is_fresh = |replica: &&ReplicaRoute| Some(&replica.address) != before.avoid;
        let leader = route.replicas().iter().find(|replica| Some(replica.node) == route.leader());
        let leader = leader.filter(|_| kind != Kind::ReadAnywhere);
        let direct = |replica: &ReplicaRoute, is_only| Choice {
            connection: connection(replica),
            node: Some(replica.node),
            is_only,
        };
        let detour = || self.detour(before);
        let live = |replica: &ReplicaRoute| match connection(replica).standing() {
            Standing::Up => Some(direct(replica, true)),
            Standing::Untried => Some(direct(replica, detour().is_none())),
            Standing::Failed | Standing::Beyond => None,
        };
        if let Some(choice) = leader.filter(is_fresh).and_then(live) {
            return Some(choice);
        }
        if leader.is_some_and(|leader| connection(leader).standing() == Standing::Beyond)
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
            .or_else(|| any().map(|replica| direct(replica, true)))
    }

    /// A connected node that sends on what it does not serve.
    fn detour(&self, before: Before<'_>) -> Option<Choice> {
        let addresses = self.routes.addresses();
        let mut connections = addresses.iter().map(|address| self.core.pool.get(address));
        let is_up = |node: &NodeConnection| node.standing() == Standing::Up && Some(node.address()) != before.avoid;
        connections.find(is_up).map(|connection| Choice { connection, node: None, is_only: true })
    }
}
