//! Routing decisions: finds the shard for a request, and decides whether this node serves, forwards, holds or rejects
//! the request. Does no I/O.
//!
//! Invariants:
//! - decisions depend only on the arguments;
//! - a request that has been forwarded [`HOPS_MAX`] times is never forwarded again;
//! - a request is forwarded only to a node that is up;
//! - requests for the system keyspace are rejected;
//! - a name is resolved once, into a [`Space`]. Later steps only confirm that it still means that keyspace (ADR 0121).
//!
//! Not here: carrying out the decision (`serve`, `cluster::locator`); stateless validation (`requests::validate`).

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kv_node_base::refusals::{not_ready, refused};
use kv_node_catalog::view::{layout, serves};
use kv_node_catalog::{CatalogView, Leaders, ShardInfo};
use kv_proto::errors::ServiceError;
use kv_proto::ids::{Epoch, KeyspaceId, NodeId, SYSTEM_KEYSPACE, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::keys::{self, Layout};
use kv_proto::limits::HOPS_MAX;
use kv_proto::pb::admin::v1::{Keyspace, ReplicaRole};
use kv_proto::pb::v1::{KeyspaceIdentity, RequestHeader, RouteHint, WrongNode};

/// Retry delay while a shard has no leader. Elections end within a second, and faster retries only add load.
pub const NO_LEADER_RETRY: Duration = Duration::from_millis(100);

/// The keyspace that a request's name meant on admission. No other keyspace may serve the request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// The keyspace's id.
    pub id: KeyspaceId,
    /// Distinguishes the keyspaces that have had this id. A forced recovery does not change it.
    pub first_generation: u64,
    /// The generation to which watch positions belong.
    pub generation: u64,
    /// The version of the catalog in which the name was resolved or last confirmed.
    pub catalog_version: u64,
    /// The id of the keyspace's tenant, or 0.
    pub tenant_id: u64,
    /// Whether keys are stored in key order or by hash slot.
    pub layout: Layout,
    /// Whether overwritten versions are kept.
    pub keeps_history: bool,
    /// Whether it is an etcd keyspace.
    pub is_etcd: bool,
    /// Whether it holds the rows of a Redis database under another name.
    pub is_redis_copy: bool,
    /// The owner of its memory and work on a node; see [`tenant_of`].
    pub tenant: u32,
}

/// Identifies a keyspace's tenant by an even number or, if it has none, the keyspace itself by an odd one.
#[must_use]
#[inline]
pub fn tenant_of(keyspace: &Keyspace) -> u32 {
    if keyspace.tenant_id == 0 { keyspace.keyspace_id << 1 | 1 } else { (keyspace.tenant_id as u32) << 1 }
}

impl Space {
    /// Describes a keyspace of the catalog `view`.
    #[must_use]
    #[inline]
    pub fn of(keyspace: &Keyspace, view: &CatalogView) -> Self {
        Self {
            id: KeyspaceId(keyspace.keyspace_id),
            first_generation: keyspace.lasting_identity().generation,
            generation: keyspace.identity().generation,
            catalog_version: view.version(),
            tenant_id: keyspace.tenant_id,
            layout: layout(keyspace),
            keeps_history: keyspace.retention_seconds > 0,
            is_etcd: keyspace.etcd.is_some(),
            is_redis_copy: keyspace.is_redis_copy,
            tenant: tenant_of(keyspace),
        }
    }

    /// Returns the identity that requests for this keyspace carry to other nodes.
    #[must_use]
    #[inline]
    pub fn identity(&self) -> KeyspaceIdentity {
        KeyspaceIdentity { id: self.id.0, generation: self.first_generation }
    }

    /// Converts a user key to its stored form.
    #[must_use]
    #[inline]
    pub fn encode(&self, key: &[u8]) -> Bytes {
        keys::encode(self.id, self.layout, key)
    }

    /// Encodes the range of a batch's condition. `position` is the condition's index, for the error message.
    pub fn range(&self, start: &[u8], before: &[u8], position: impl Display) -> Result<KeyRange, ServiceError> {
        keys::range(self.id, self.layout, start, before).ok_or_else(|| {
            let why = "spans hash slots: in a hash keyspace both bounds must share one hash tag, as in \
                 `{user1}:` and `{user1};`";
            ServiceError::invalid(format!("conditions[{position}].no_others_before"), why)
        })
    }

    /// Converts the user keys of a batch to their stored form.
    #[must_use]
    pub fn encode_all<'k>(&self, batch: impl Iterator<Item = &'k Bytes> + Clone) -> Vec<Bytes> {
        keys::encode_all(self.id, self.layout, batch)
    }
}

/// The local replica's view of its shard's leadership.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalLeadership {
    /// Whether the local replica is the leader.
    pub leads: bool,
    /// The leader's node, if known.
    pub leader: Option<NodeId>,
}

/// The state of a peer, as this node's Raft transport sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Liveness {
    /// It is connected and sends heartbeats.
    Up,
    /// Its heartbeats have recently stopped, or this node has just started or stalled.
    Silent,
    /// Its connections have recently closed and cannot be reopened, or it is out of service and can be replaced.
    Suspected,
    /// It has not been heard for longer than an election takes, or this node cannot connect to it. If it still leads,
    /// other nodes probably reach it.
    Down,
}

/// The inputs of a routing decision that change between the attempts of a request.
#[derive(Clone, Copy)]
pub struct Observations<'a> {
    /// The view of the local replica, if there is one.
    pub hosted: Option<LocalLeadership>,
    /// The nodes that have failed to serve the request.
    pub tried: &'a [NodeId],
    /// Returns a node's state. It is not called for a request that is served locally.
    pub liveness: &'a dyn Fn(NodeId) -> Liveness,
}

/// The replicas that may serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaRequirement {
    /// Only the leader.
    Leader,
    /// Any replica.
    Any,
}

/// The routing decision for a request.
#[derive(Clone, Debug, PartialEq)]
pub enum RoutePlan {
    /// Serve it from the local replica.
    Serve,
    /// Forward it to another node.
    Forward {
        /// The target node.
        node: NodeId,
        /// The target node's address.
        address: String,
    },
    /// Hold it until a leader is known, and reject it with this error if that takes too long.
    Hold(ServiceError),
    /// Reject it with this error.
    Refuse(ServiceError),
}

/// The cluster state on which routing decisions are based.
#[derive(Clone, Copy)]
pub struct RoutingState<'a> {
    /// The catalog.
    pub view: &'a CatalogView,
    /// The last known leader of each shard.
    pub leaders: &'a Leaders,
    /// This node.
    pub node: NodeId,
}

impl RoutingState<'_> {
    /// Resolves the keyspace that a header names. Fails if the header has the identity of another keyspace.
    #[inline]
    pub fn space(&self, header: &RequestHeader) -> Result<Space, ServiceError> {
        let shard = self.named_shard(header)?;
        let name = header.keyspace.as_str();
        let keyspace = match (name, shard) {
            ("", Some(shard)) => self.view.keyspace_by_id(shard.keyspace()),
            ("", None) => self.view.keyspace("default"),
            (name, _) => self.view.keyspace(name),
        };
        let keyspace = keyspace.filter(|keyspace| serves(keyspace));
        let id = keyspace.map(|keyspace| KeyspaceId(keyspace.keyspace_id));
        let of_system = shard.is_some_and(|shard| shard.keyspace() == SYSTEM_KEYSPACE);
        if name == "system" || id == Some(SYSTEM_KEYSPACE) || of_system {
            let why = "the keyspace \"system\" is read and changed through kv.admin.v1 only".to_owned();
            return Err(refused(why));
        }
        let (Some(keyspace), Some(id)) = (keyspace, id) else {
            if self.view.version() == 0 {
                let why = "it has not loaded the catalog yet".to_owned();
                return Err(not_ready(why, NO_LEADER_RETRY));
            }
            let name = if name.is_empty() { "default" } else { name };
            return Err(ServiceError::KeyspaceNotFound { name: name.to_owned() });
        };
        // A relayed watch names the current generation.
        let is_other =
            |admitted: KeyspaceIdentity| admitted != keyspace.lasting_identity() && admitted != keyspace.identity();
        if header.keyspace_identity.is_some_and(is_other) {
            return Err(replaced());
        }
        if let Some(shard) = shard
            && shard.keyspace() != id
        {
            // The sender and this node are on different sides of a keyspace's replacement.
            if self.view.keyspace_by_id(shard.keyspace()).is_some_and(|other| other.store_id() == keyspace.store_id()) {
                return Err(ServiceError::ShardNotFound { shard: shard.id() });
            }
            let why = format!("{} is not a shard of keyspace {:?}", shard.id(), keyspace.name);
            return Err(ServiceError::invalid("header.shard_id", why));
        }
        Ok(Space::of(keyspace, self.view))
    }

    /// Returns the current settings of the keyspace to which `header` was resolved. Fails if its name now means
    /// another.
    #[inline]
    pub fn confirm(&self, space: &Space, header: &RequestHeader) -> Result<Space, ServiceError> {
        if space.catalog_version == self.view.version() {
            return Ok(*space);
        }
        let current = self.space(header)?;
        if current.identity() == space.identity() { Ok(current) } else { Err(replaced()) }
    }

    fn named_shard(&self, header: &RequestHeader) -> Result<Option<&Arc<ShardInfo>>, ServiceError> {
        let id = ShardId(header.shard_id);
        match self.view.shard(id) {
            _ if header.shard_id == 0 => Ok(None),
            Some(shard) => Ok(Some(shard)),
            None => Err(ServiceError::ShardNotFound { shard: id }),
        }
    }

    /// Returns the shard of an encoded key. Fails if the shard or epoch in the header is stale.
    #[inline]
    pub fn shard_of(&self, header: &RequestHeader, encoded: &[u8]) -> Result<&Arc<ShardInfo>, ServiceError> {
        let holder = self.view.shard_of_key(encoded);
        let Some(named) = self.named_shard(header)? else {
            let holder = holder.ok_or_else(no_shard)?;
            return self.current(header, holder);
        };
        if !named.range.contains(encoded) {
            let holder = holder.map(|holder| self.view.route(holder, self.leaders));
            let hint =
                RouteHint { shard: Some(self.view.route(named, self.leaders)), current: holder.into_iter().collect() };
            return Err(ServiceError::StaleRoute { hint: Box::new(hint) });
        }
        self.current(header, named)
    }

    /// Returns the shard that a header names, as in a single-shard scan.
    pub fn shard_by_id(&self, header: &RequestHeader) -> Result<Option<&Arc<ShardInfo>>, ServiceError> {
        self.named_shard(header)?.map(|shard| self.current(header, shard)).transpose()
    }

    /// Checks the header's epoch. A newer epoch is rejected too, because this node does not know that version's key
    /// range.
    fn current<'s>(
        &self,
        header: &RequestHeader,
        shard: &'s Arc<ShardInfo>,
    ) -> Result<&'s Arc<ShardInfo>, ServiceError> {
        if header.epoch == 0 || Epoch(header.epoch) == shard.epoch() {
            return Ok(shard);
        }
        let current = self.view.shards_in(&shard.range);
        let current = current.iter().map(|shard| self.view.route(shard, self.leaders)).collect();
        let hint = RouteHint { shard: Some(self.view.route(shard, self.leaders)), current };
        Err(ServiceError::StaleRoute { hint: Box::new(hint) })
    }

    /// Returns the shard that owns all keys of a batch, or fails with `CrossShard`.
    pub fn shard_of_all(&self, header: &RequestHeader, encoded: &[Bytes]) -> Result<&Arc<ShardInfo>, ServiceError> {
        let first = encoded.first().ok_or_else(|| ServiceError::invalid("operations", "is empty"))?;
        let shard = self.shard_of(header, first)?;
        match encoded.iter().find(|key| !shard.range.contains(key)) {
            None => Ok(shard),
            Some(other) => {
                let second = self.view.shard_of_key(other).map_or(ShardId(0), |other| other.id());
                Err(ServiceError::CrossShard { first: shard.id(), second })
            }
        }
    }

    /// Decides how to handle a request for `shard`.
    #[must_use]
    #[inline]
    pub fn plan(
        &self,
        header: &RequestHeader,
        shard: &ShardInfo,
        need: ReplicaRequirement,
        seen: Observations<'_>,
    ) -> RoutePlan {
        let may_serve = seen.hosted.is_some_and(|hosted| hosted.leads || need == ReplicaRequirement::Any);
        if may_serve && !seen.tried.contains(&self.node) {
            return RoutePlan::Serve;
        }
        let heard = || self.leaders.leader(shard.id()).map(|leader| leader.node);
        let leader = seen.hosted.and_then(|hosted| hosted.leader).or_else(heard);
        let leader = leader.filter(|leader| *leader != self.node && !seen.tried.contains(leader));
        if header.wrong_node == i32::from(WrongNode::Redirect) || header.hops >= HOPS_MAX {
            self.plan_redirect(shard, leader, seen)
        } else {
            self.plan_forward(shard, leader, need, header.hops, seen)
        }
    }

    /// Names the leader, unless an election is about to replace it. The client may reach a node that this one cannot.
    fn plan_redirect(&self, shard: &ShardInfo, leader: Option<NodeId>, seen: Observations<'_>) -> RoutePlan {
        let is_settled = matches!(leader.map(seen.liveness), Some(Liveness::Up | Liveness::Down));
        if is_settled || !has_quorum(shard, |node| (seen.liveness)(node) == Liveness::Up) {
            RoutePlan::Refuse(self.not_leader(shard, leader))
        } else if seen.hosted.is_some() {
            RoutePlan::Hold(self.not_leader(shard, leader))
        } else {
            RoutePlan::Refuse(self.not_leader(shard, None))
        }
    }

    fn plan_forward(
        &self,
        shard: &ShardInfo,
        leader: Option<NodeId>,
        need: ReplicaRequirement,
        hops: u32,
        seen: Observations<'_>,
    ) -> RoutePlan {
        let state = leader.map(seen.liveness);
        if state == Some(Liveness::Up)
            && let Some(plan) = leader.and_then(|leader| self.forward_to(leader))
        {
            return plan;
        }
        // A leader that has not been replaced by now may be cut off from this node alone. A read that the local replica
        // has refused may find its data on another follower.
        let may_find_more = state == Some(Liveness::Down) || need == ReplicaRequirement::Any;
        let needs_relay = seen.hosted.is_none() || (may_find_more && hops == 0);
        if needs_relay && let Some(plan) = self.guess(shard, seen) {
            return plan;
        }
        // All peers briefly seem silent after this node has started or stalled.
        let may_be_led = state.map_or(seen.hosted.is_none(), |state| state == Liveness::Silent);
        let worst = if may_be_led { Liveness::Silent } else { Liveness::Up };
        if has_quorum(shard, |node| (seen.liveness)(node) <= worst) {
            RoutePlan::Hold(no_leader(shard))
        } else {
            RoutePlan::Refuse(no_leader(shard))
        }
    }

    /// Forwards to a node with a replica, which is better informed about the leader. Tries the preferred leader first.
    fn guess(&self, shard: &ShardInfo, seen: Observations<'_>) -> Option<RoutePlan> {
        let preferred = shard.descriptor.preferred_leader_replica_id;
        let mut replicas: Vec<_> = shard.descriptor.replicas.iter().collect();
        replicas.sort_by_key(|replica| replica.replica_id != preferred);
        let nodes = replicas.into_iter().map(|replica| NodeId(replica.node_id));
        nodes
            .filter(|node| *node != self.node && !seen.tried.contains(node) && (seen.liveness)(*node) == Liveness::Up)
            .find_map(|node| self.forward_to(node))
    }

    fn forward_to(&self, node: NodeId) -> Option<RoutePlan> {
        Some(RoutePlan::Forward { node, address: self.view.address(node)?.to_owned() })
    }

    /// Returns the error that redirects the client to the shard's leader.
    #[must_use]
    pub fn not_leader(&self, shard: &ShardInfo, leader: Option<NodeId>) -> ServiceError {
        let mut route = self.view.route(shard, self.leaders);
        route.leader_node_id = leader.map_or(0, |leader| leader.0);
        ServiceError::NotLeader { hint: Box::new(RouteHint { shard: Some(route), current: vec![] }) }
    }

    /// Returns whether the keyspace has a shard at or after the encoded key `from`, in which a scan could continue.
    #[must_use]
    pub fn holds_more(&self, space: &Space, from: &Bytes) -> bool {
        let rest = KeyRange::new(from.clone(), keys::keyspace_range(space.id).end().clone());
        rest.is_some_and(|rest| !from.is_empty() && !self.view.shards_in(&rest).is_empty())
    }
}

/// Returns the nodes of a shard's voters.
pub(crate) fn voters(shard: &ShardInfo) -> impl Iterator<Item = NodeId> {
    let voters = shard.descriptor.replicas.iter().filter(|replica| replica.role() != ReplicaRole::Learner);
    voters.map(|replica| NodeId(replica.node_id))
}

/// Returns whether `counts` selects a majority of a shard's voters.
pub(crate) fn has_quorum(shard: &ShardInfo, counts: impl Fn(NodeId) -> bool) -> bool {
    voters(shard).filter(|node| counts(*node)).count() * 2 > voters(shard).count()
}

/// Returns the error for a shard that currently has no leader.
#[must_use]
pub fn no_leader(shard: &ShardInfo) -> ServiceError {
    ServiceError::NoLeader { shard: shard.id(), retry_after: NO_LEADER_RETRY }
}

/// Returns the error for a request that was admitted for another keyspace of its name. Its retry is admitted again.
#[must_use]
#[cold]
pub fn replaced() -> ServiceError {
    not_ready("the keyspace was created again, restored or recovered while the request ran: retry", NO_LEADER_RETRY)
}

/// Returns the retryable error for a key whose shard is not in the catalog yet.
#[must_use]
pub fn no_shard() -> ServiceError {
    creating("the shards of the keyspace are being created")
}

/// Returns the retryable error for a shard or keyspace that is still being created.
#[must_use]
pub fn creating(why: &str) -> ServiceError {
    not_ready(why, NO_LEADER_RETRY)
}

#[cfg(test)]
mod tests;
