//! Catalog edits for the life cycle of a node: join, drain, undrain, update and remove.
//!
//! Invariants: a node is marked lost only if every shard keeps a majority without it, and is readmitted if a shard needs
//! it after all. Only its removal is final, once no shard names it.
//!
//! Not here: which shards need a node (`survival`).

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use kv_node_base::refusals::{not_ready, refused, refused_unless_forced};
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, RecordKey, Records, runs};
use kv_proto::errors::{ServiceError, Violation};
use kv_proto::levels::{FIRST, SPLITS};
use kv_proto::pb::admin::v1::{Action, ActionState, Node, NodeState, Shard, UpdateNodeRequest};
use kv_proto::pb::raft::v1::JoinRequest;
use kv_proto::phrases::JOIN_REFUSED;
use kv_proto::placement::{WEIGHT_MAX, zone_error};

pub use super::actions::ended;
use super::actions::{self, Caller};
use super::membership::after_action;
pub use super::node_records::state_name;
use super::node_records::{find, is_present};
use super::survival::{DependentShard, Responders, dependent_shard};
use super::voters::{active_nodes, reduced_voters};
use super::{
    BY_DRAIN, FORCE_NOT_DRAINED, FORCE_QUORUM, check_force, cluster, forced, levels, replica_on, require_level,
    voter_nodes,
};
use crate::placement::PlacementCounts;

/// Retry hint for a new node that waits until no shard needs the member at its address.
const JOIN_RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// Admits a new node, or updates the address of a member, which is recognized by its instance id. A new node at a
/// member's address replaces that member, whose data is presumed gone and which is marked lost. The new node must wait
/// while a shard needs that member. A lost node is readmitted only while a shard needs it.
///
/// The request's zone and weight are ignored until the cluster's feature level supports them.
pub fn join(
    records: &Records,
    request: &JoinRequest,
    token_number: &Bytes,
    responders: &Responders,
    now_ms: u64,
) -> Result<(Change, Node), ServiceError> {
    let mut cluster = cluster(records)?;
    if !request.cluster_id.is_empty() && request.cluster_id != cluster.cluster_id {
        return Err(ServiceError::ClusterMismatch { ours: cluster.cluster_id, theirs: request.cluster_id.clone() });
    }
    if request.instance_id.len() != 16 {
        return Err(ServiceError::invalid("instance_id", "must be 16 bytes"));
    }
    if request.address.is_empty() {
        return Err(ServiceError::invalid("address", "must be the node's advertised address"));
    }
    let known = request.known_feature_level.max(FIRST);
    let (level, needed) = levels::of_cluster(&cluster);
    if known < needed {
        let why = format!(
            "the node's build supports feature levels up to {known}, but the cluster needs {needed}: start a \
             newer build"
        );
        return Err(refused(why));
    }
    check_token_unused(records.nodes.values(), token_number, &request.instance_id)?;
    let mut change = Change::default();
    let known = records.nodes.values().find(|node| node.instance_id == request.instance_id);
    let node = match known {
        Some(node) if node.state() == NodeState::Removed => {
            let why = format!(
                "node {} is removed, and no shard has a replica on it: start it with a new data directory",
                node.node_id
            );
            return Err(refused(why));
        }
        Some(node) => {
            let is_lost = node.state() == NodeState::Lost;
            let node = if is_lost { readmit(records, node, responders, now_ms, &mut change)? } else { node.clone() };
            Node {
                moved_ms: if node.address == request.address { node.moved_ms } else { now_ms },
                address: request.address.clone(),
                http_address: request.http_address.clone(),
                version: request.version.clone(),
                ..node
            }
        }
        None => {
            let node_id = cluster.next_node_id;
            cluster.next_node_id += 1;
            change.put(Record::Cluster(cluster));
            Node {
                node_id,
                address: request.address.clone(),
                http_address: request.http_address.clone(),
                state: NodeState::Active.into(),
                instance_id: request.instance_id.clone(),
                version: request.version.clone(),
                joined_ms: now_ms,
                token_number: token_number.clone(),
                ..Node::default()
            }
        }
    };
    let node = if level >= SPLITS { with_placement(node, request.zone.as_deref(), request.weight)? } else { node };
    if known != Some(&node) {
        change.put(Record::Node(node.clone()));
    }
    if let Some(other) = replaced(records, request) {
        let other = give_up(records, other, responders, &mut change).map_err(|shard| {
            let Node { node_id, address, .. } = other;
            let why = format!(
                "{JOIN_REFUSED}: this data directory is new, but node {node_id} at {address} is still needed: {shard}. \
                 Start this node with the data directory of node {node_id}; check that its volume is mounted. If that \
                 data is permanently lost, {}",
                shard.remedy()
            );
            not_ready(why, JOIN_RETRY_BACKOFF)
        })?;
        change.put(Record::Node(other));
    }
    Ok((change, node))
}

/// Fails if another instance has joined with the token of this number, which is empty without a token.
pub fn check_token_unused<'n>(
    mut nodes: impl Iterator<Item = &'n Node>,
    token_number: &[u8],
    instance_id: &[u8],
) -> Result<(), ServiceError> {
    let user = nodes.find(|node| !token_number.is_empty() && *node.token_number == *token_number);
    let Some(other) = user.filter(|node| *node.instance_id != *instance_id) else { return Ok(()) };
    Err(refused(format!(
        "the join token was already used by node {}: create another with `kvctl node token`",
        other.node_id
    )))
}

/// Returns the node marked lost, unless a shard needs it: that shard can recover as long as the node can return.
fn give_up(
    records: &Records,
    node: &Node,
    responders: &Responders,
    change: &mut Change,
) -> Result<Node, DependentShard> {
    if let Some(shard) = dependent_shard(records, node.node_id, responders) {
        return Err(shard);
    }
    // Two nodes that are given up at the same time must not count on each other.
    for other in records.nodes.values().filter(|other| is_present(other)) {
        change.watch(RecordKey::Node(other.node_id));
    }
    Ok(Node { state: NodeState::Lost.into(), ..node.clone() })
}

/// Returns a lost node as an active one, if a shard needs it. Its replicas are still members of their Raft groups, and
/// have forgotten nothing, so the groups see only a long outage.
fn readmit(
    records: &Records,
    node: &Node,
    responders: &Responders,
    now_ms: u64,
    change: &mut Change,
) -> Result<Node, ServiceError> {
    let id = node.node_id;
    if dependent_shard(records, id, responders).is_none() {
        let why = format!("node {id} is lost, and no shard needs it now: keep its data directory until it is removed");
        return Err(refused(why));
    }
    // These moves may aim at the node that replaced it, which has just given the address back.
    cancel_departures(records, id, "the node has returned", now_ms, change);
    // `moved_ms` makes it the latest node at its address again.
    Ok(Node { state: NodeState::Active.into(), moved_ms: now_ms, drain_forced: false, ..node.clone() })
}

/// Returns an active node whose learner can succeed the voter on `from`.
#[must_use]
pub fn spare_learner(records: &Records, shard: &Shard, from: u64) -> Option<u64> {
    let is_active = |node: &u64| records.nodes.get(node).is_some_and(|node| node.state() == NodeState::Active);
    let learners = super::learner_nodes(shard);
    learners.iter().copied().find(is_active).filter(|_| !learners.contains(&from))
}

/// Cancels the running actions that take replicas off a node.
fn cancel_departures(records: &Records, node_id: u64, why: &str, now_ms: u64, change: &mut Change) {
    for action in records.actions.values().filter(|action| runs(action) && action.from_node_id == node_id) {
        change.put(Record::Action(ended(action, ActionState::Cancelled, why, now_ms)));
    }
}

/// Returns the member that a joining node replaces: the latest one at the same address, if the joining node has a new
/// data directory. An existing member replaces none, since it has only moved to a reused address.
#[must_use]
pub fn replaced<'a>(records: &'a Records, request: &JoinRequest) -> Option<&'a Node> {
    if records.nodes.values().any(|node| node.instance_id == request.instance_id) {
        return None;
    }
    let there = records.nodes.values().filter(|other| other.address == request.address && is_present(other));
    there.max_by_key(|other| other.moved_ms.max(other.joined_ms))
}

/// Starts draining a node. Refused if no other node can host one of its replicas, unless forced: then the shard
/// continues with fewer replicas. A running drain can be forced later.
pub fn drain(
    records: &Records,
    node_id: u64,
    force: &[String],
    now_ms: u64,
) -> Result<(Change, Node, Vec<Action>), ServiceError> {
    check_force(force, &[FORCE_QUORUM])?;
    let known = find(records, node_id)?;
    let of_node = |action: &&Action| runs(action) && action.from_node_id == node_id;
    let running = || records.actions.values().filter(of_node).cloned().collect();
    let mut actions: Vec<Action> = match known.state() {
        NodeState::Active => Vec::new(),
        NodeState::Draining if forced(force, FORCE_QUORUM) && !known.drain_forced => running(),
        NodeState::Draining | NodeState::Drained => return Ok((Change::default(), known.clone(), running())),
        NodeState::Lost | NodeState::Removed | NodeState::Unspecified => {
            let why = format!("node {node_id} is {}: only an active node can be drained", state_name(known));
            return Err(refused(why));
        }
    };
    let mut node = Node { state: NodeState::Draining.into(), drain_forced: false, ..known.clone() };
    let mut change = Change::default();
    change.put(Record::Node(node.clone()));
    let after = change.applied_to(records, kv_proto::timestamp::Timestamp(0));
    let targets = PlacementCounts::of(&after);
    let mut cluster = cluster(records)?;
    let busy: BTreeSet<u64> = records.actions.values().filter(|action| runs(action)).map(|it| it.shard_id).collect();
    let holds_node = |shard: &Shard| replica_on(shard, node_id).is_some();
    for before in records.shards.values().filter(|shard| holds_node(shard) || busy.contains(&shard.shard_id)) {
        // During a move, a shard occupies one node more than it needs. Another drain may count on the move's source.
        let shard = &after_action(records, before);
        if !holds_node(before) && !holds_node(shard) {
            continue;
        }
        let Some(from) = unplaced_node(&after, &targets, shard, node_id) else { continue };
        let id = shard.shard_id;
        if shard.replicas.len() == 1 {
            let why = format!("shard {id} has its only replica on node {from} and no other active node can take it");
            return Err(refused(why));
        }
        if !forced(force, FORCE_QUORUM) {
            let why = format!(
                "no active node can take over the replica of shard {id} from node {from}, so the shard \
                 would have fewer replicas than its keyspace requires: add a node first"
            );
            return Err(refused_unless_forced(why, FORCE_QUORUM));
        }
        node.drain_forced = true;
        // Otherwise the controller removes the replica later. It first replaces other nodes, which may be down.
        let leaves_alone =
            shard.replicas.iter().all(|on| (on.node_id == node_id) == awaits_targets(&after, on.node_id));
        if from == node_id && leaves_alone && !busy.contains(&id) && has_voter_elsewhere(shard, node_id) {
            let force = [FORCE_QUORUM.to_owned(), BY_DRAIN.to_owned()];
            let caller = Caller { now_ms, epoch: 0, force: &force };
            let action = actions::removal(shard, node_id, cluster.next_action_id, &caller);
            cluster.next_action_id += 1;
            change.put(Record::Action(action.clone())).put(Record::Cluster(cluster.clone()));
            actions::watch(&mut change, &action);
            actions.push(action);
        }
    }
    change.put(Record::Node(node.clone()));
    Ok((change, node, actions))
}

fn awaits_targets(records: &Records, node_id: u64) -> bool {
    records.nodes.get(&node_id).is_some_and(Node::awaits_targets)
}

/// Returns a departing node whose replica of a shard no node can take. Each needs a target of its own, and `newest`
/// chooses last.
fn unplaced_node(records: &Records, targets: &PlacementCounts, shard: &Shard, newest: u64) -> Option<u64> {
    let mut taken: BTreeSet<u64> = shard.replicas.iter().map(|replica| replica.node_id).collect();
    let mut departing: Vec<u64> = taken.iter().copied().filter(|node| awaits_targets(records, *node)).collect();
    departing.sort_by_key(|node| *node == newest);
    let has_surplus = reduced_voters(records, shard).is_some_and(|voters| voters <= active_nodes(records));
    let mut rest = shard.clone();
    let mut unplaced = None;
    for from in departing.into_iter().filter(|node| !(has_surplus && voter_nodes(shard).contains(node))) {
        if let Some(learner) = spare_learner(records, &rest, from) {
            rest.replicas.retain(|replica| replica.node_id != learner);
        } else if let Some(target) = targets.any_free(&taken, &BTreeSet::new()) {
            taken.insert(target);
        } else {
            unplaced = Some(from);
        }
    }
    unplaced
}

/// Whether a shard keeps a voter if its replica on this node is removed.
fn has_voter_elsewhere(shard: &Shard, node_id: u64) -> bool {
    voter_nodes(shard).iter().any(|voter| *voter != node_id)
}

/// Cancels a drain: the node accepts replicas again, and moves away from it are cancelled before their next step.
pub fn undrain(records: &Records, node_id: u64, now_ms: u64) -> Result<(Change, Node), ServiceError> {
    let mut node = find(records, node_id)?.clone();
    let mut change = Change::default();
    match node.state() {
        NodeState::Active => return Ok((change, node)),
        NodeState::Draining | NodeState::Drained => node.set_state(NodeState::Active),
        NodeState::Lost | NodeState::Removed | NodeState::Unspecified => {
            return Err(refused(format!("node {node_id} is {}: it cannot be undrained", state_name(&node))));
        }
    }
    node.drain_forced = false;
    change.put(Record::Node(node.clone()));
    cancel_departures(records, node_id, "the drain was cancelled", now_ms, &mut change);
    Ok((change, node))
}

/// Removes a node that hosts no replicas. Forcing the removal of a dead node marks it lost, so that its replicas are
/// replaced first.
pub fn remove(
    records: &Records,
    node_id: u64,
    force: &[String],
    responders: &Responders,
) -> Result<(Change, Node), ServiceError> {
    check_force(force, &[FORCE_NOT_DRAINED])?;
    let mut node = find(records, node_id)?.clone();
    let mut change = Change::default();
    let holds: Vec<u64> = holds(records, node_id);
    match node.state() {
        NodeState::Removed => return Ok((change, node)),
        NodeState::Drained | NodeState::Lost if holds.is_empty() => node.set_state(NodeState::Removed),
        NodeState::Lost => {
            let why = format!("node {node_id} is lost and {} of its replicas are still being replaced", holds.len());
            return Err(refused(why));
        }
        NodeState::Active | NodeState::Draining | NodeState::Drained | NodeState::Unspecified => {
            if !forced(force, FORCE_NOT_DRAINED) {
                let why = format!(
                    "node {node_id} is {} in the catalog and holds {} replicas: drain it first",
                    state_name(&node),
                    holds.len()
                );
                return Err(refused_unless_forced(why, FORCE_NOT_DRAINED));
            }
            if responders.contains(node_id) {
                return Err(refused(format!(
                    "node {node_id} was reachable just now: drain it or, if it is permanently down, try \
                         again in a few seconds"
                )));
            }
            node = give_up(records, &node, responders, &mut change).map_err(|shard| {
                refused(format!("{shard}; if the node's data is permanently lost, {}", shard.remedy()))
            })?;
        }
    }
    change.put(Record::Node(node.clone()));
    Ok((change, node))
}

/// Sets a node's zone and placement weight.
pub fn update(records: &Records, request: &UpdateNodeRequest) -> Result<(Change, Node), ServiceError> {
    require_level(records, SPLITS, "zones and weights")?;
    let known = find(records, request.node_id)?;
    let node = with_placement(known.clone(), request.zone.as_deref(), request.weight)?;
    if !is_present(known) {
        return Err(refused(format!("node {} is {}", known.node_id, state_name(known))));
    }
    let mut change = Change::default();
    if node != *known {
        change.put(Record::Node(node.clone()));
    }
    Ok((change, node))
}

/// Validates a zone and a weight, and returns the node with those that are given.
fn with_placement(mut node: Node, zone: Option<&str>, weight: Option<u32>) -> Result<Node, ServiceError> {
    let mut violations = Vec::new();
    let mut add_violation = |field: &str, description| violations.push(Violation { field: field.into(), description });
    if let Some(why) = zone.and_then(zone_error) {
        add_violation("zone", why);
    }
    if weight.is_some_and(|weight| !(1..=WEIGHT_MAX).contains(&weight)) {
        add_violation("weight", format!("must be 1 to {WEIGHT_MAX}; the default is 100"));
    }
    if !violations.is_empty() {
        return Err(ServiceError::Invalid { violations });
    }
    if let Some(zone) = zone {
        zone.clone_into(&mut node.zone);
    }
    node.weight = weight.unwrap_or(node.weight);
    Ok(node)
}

/// Returns the shards with a replica on a node.
#[must_use]
pub fn holds(records: &Records, node_id: u64) -> Vec<u64> {
    let shards = records.shards.values().filter(|shard| replica_on(shard, node_id).is_some());
    shards.map(|shard| shard.shard_id).collect()
}
