//! The number of Raft voters that a shard should have: its keyspace's replication factor, or an operator's override.
//!
//! An override records that an operator reduced a shard to fewer voters than the factor, so that automatic repair does
//! not add them back, or chose fewer than the default, so that `kvctl doctor` does not warn.
//!
//! Invariants: only an operator's request sets or clears an override; automatic actions leave it unchanged.
//!
//! Not here: adding and removing the voters (`controller::repair`, `controller::surplus`).

use std::collections::BTreeSet;

use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, Records};
use kv_proto::errors::ServiceError;
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::admin::v1::{Action, KeyspaceState, NodeState, Shard};

use super::{BY_CHECK, BY_DRAIN, FORCE_QUORUM, REPLICAS_DEFAULT, voter_nodes};

/// From this many active nodes on, two may well fail together, and the catalog has [`LARGE_CATALOG_VOTERS`].
const LARGE_CLUSTER_NODES: usize = 9;
const LARGE_CATALOG_VOTERS: u32 = 5;

/// Returns a shard's replication factor. Every repair needs the catalog, so its factor rises to that of the safest
/// keyspace, as far as the active nodes allow.
#[must_use]
pub fn replication_factor(records: &Records, shard: &Shard) -> u32 {
    let own = records.keyspaces.get(&shard.keyspace_id).map_or(1, |keyspace| keyspace.replicas);
    if shard.shard_id != SYSTEM_SHARD.0 {
        return own;
    }
    let nodes = active_nodes(records);
    let keyspaces = records.keyspaces.values().filter(|keyspace| keyspace.state() != KeyspaceState::Deleting);
    let least = if nodes >= LARGE_CLUSTER_NODES { LARGE_CATALOG_VOTERS } else { own };
    let safest = keyspaces.map(|keyspace| keyspace.replicas).fold(least, u32::max);
    safest.min(u32::try_from(odd_at_most(nodes)).unwrap_or(u32::MAX)).max(own)
}

/// Returns the number of voters to which the controller reduces a shard, if it has more.
///
/// An operator may have added voters on purpose. So they are removed only after an update of the keyspace's replicas,
/// or from a catalog that has more voters than the cluster has active nodes.
#[must_use]
pub fn reduced_voters(records: &Records, shard: &Shard) -> Option<usize> {
    let limit = if shard.shard_id == SYSTEM_SHARD.0 {
        let nodes = active_nodes(records);
        let fits = nodes >= voter_nodes(shard).len();
        (!fits).then(|| odd_at_most(nodes).max(replication_factor(records, shard) as usize))?
    } else {
        (shard.voters != 0 && !shard.fewer_voters).then_some(shard.voters as usize)?
    };
    (voter_nodes(shard).len() > limit).then_some(limit)
}

/// Returns the largest odd number of voters that these nodes can hold, and at least 1.
#[must_use]
pub fn odd_at_most(nodes: usize) -> usize {
    nodes.saturating_sub(1) / 2 * 2 + 1
}

pub(super) fn active_nodes(records: &Records) -> usize {
    records.nodes.values().filter(|node| node.state() == NodeState::Active).count()
}

/// Adds the new voter count to the change that starts an operator's action.
pub(super) fn set_voter_override(
    records: &Records,
    nodes: &BTreeSet<u64>,
    (mut change, action): (Change, Action),
) -> Result<(Change, Action), ServiceError> {
    let is_forced = is_forced_by_operator(&action);
    update_shard(records, action.shard_id, &mut change, |shard| with_override(records, shard, nodes.len(), is_forced));
    Ok((change, action))
}

/// Returns the descriptor after an action was cancelled or has failed. An operator's forced action then no longer
/// overrides the number of voters.
pub(crate) fn after_abort(records: &Records, action: &Action, shard: &Shard) -> Shard {
    if is_forced_by_operator(action) {
        with_override(records, shard, voter_nodes(shard).len(), false)
    } else {
        shard.clone()
    }
}

/// Whether an operator, rather than a drain or repair, forced the action past the voter count check.
#[must_use]
pub fn is_forced_by_operator(action: &Action) -> bool {
    let has = |name: &str| action.forced.iter().any(|forced| forced == name);
    has(FORCE_QUORUM) && !has(BY_DRAIN) && !has(BY_CHECK)
}

/// Adds a shard's new descriptor to a change, if it differs.
pub(super) fn update_shard(records: &Records, shard_id: u64, change: &mut Change, update: impl Fn(&Shard) -> Shard) {
    let Some(shard) = records.shards.get(&shard_id) else { return };
    let updated = update(shard);
    if updated != *shard {
        change.put(Record::Shard(updated));
    }
}

fn with_override(records: &Records, shard: &Shard, count: usize, is_forced: bool) -> Shard {
    let asked = replication_factor(records, shard);
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    let fewer_voters = count < asked || (count < REPLICAS_DEFAULT && (is_forced || shard.fewer_voters));
    Shard { fewer_voters, voters: if fewer_voters { count } else { 0 }, ..shard.clone() }
}
