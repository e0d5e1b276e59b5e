//! Records that an operator reduced a shard to fewer Raft voters than its keyspace's replication factor, so that
//! automatic repair does not add them back, or chose fewer than the default, so that `kvctl doctor` does not warn.
//!
//! Invariants: only an operator's request sets or clears this override; automatic actions leave it unchanged.

use std::collections::BTreeSet;

use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, Records};
use kv_proto::errors::ServiceError;
use kv_proto::pb::admin::v1::{Action, Shard};

use super::{BY_CHECK, BY_DRAIN, FORCE_QUORUM, REPLICAS_DEFAULT, voter_nodes};

/// Adds the new voter count to the change that starts an operator's action.
pub(super) fn set_voter_override(
    records: &Records,
    nodes: &BTreeSet<u64>,
    (mut change, action): (Change, Action),
) -> Result<(Change, Action), ServiceError> {
    note(records, action.shard_id, nodes.len(), is_forced_by_operator(&action), &mut change);
    Ok((change, action))
}

/// Resets the override to the current voter count when an operator's forced action is cancelled.
pub(super) fn reset_voter_override(records: &Records, action: &Action, change: &mut Change) {
    if let Some(shard) = records.shards.get(&action.shard_id).filter(|_| is_forced_by_operator(action)) {
        note(records, shard.shard_id, voter_nodes(shard).len(), false, change);
    }
}

/// Whether an operator, rather than a drain or repair, forced the action past the voter count check.
#[must_use]
pub fn is_forced_by_operator(action: &Action) -> bool {
    let has = |name: &str| action.forced.iter().any(|forced| forced == name);
    has(FORCE_QUORUM) && !has(BY_DRAIN) && !has(BY_CHECK)
}

fn note(records: &Records, shard_id: u64, count: usize, is_forced: bool, change: &mut Change) {
    let Some(shard) = records.shards.get(&shard_id) else { return };
    let asked = records.keyspaces.get(&shard.keyspace_id).map_or(1, |keyspace| keyspace.replicas);
    let count = u32::try_from(count).unwrap_or(u32::MAX);
    let fewer_voters = count < asked || (count < REPLICAS_DEFAULT && (is_forced || shard.fewer_voters));
    let noted = Shard { fewer_voters, voters: if fewer_voters { count } else { 0 }, ..shard.clone() };
    if noted != *shard {
        change.put(Record::Shard(noted));
    }
}
