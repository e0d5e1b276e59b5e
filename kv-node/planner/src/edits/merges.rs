//! The catalog edit that starts merging a shard with the next shard in key order.
//!
//! Invariants: only adjacent shards of one keyspace are merged, and no other action runs on either during the merge.
//!
//! Not here: executing the merge (`cluster::controller::merge`).

use kv_node_base::refusals::refused;
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{RecordKey, Records};
use kv_proto::errors::ServiceError;
use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::levels::SPLITS;
use kv_proto::pb::admin::v1::{Action, ActionKind, MergeShardsRequest, Shard};

use super::actions::{Caller, idle_shard, start};
use super::require_level;

/// Starts merging the next shard into the requested one. `reason` is empty unless the merge is automatic.
pub fn merge(
    records: &Records,
    request: &MergeShardsRequest,
    reason: &str,
    now_ms: u64,
) -> Result<(Change, Action), ServiceError> {
    require_level(records, SPLITS, "merges")?;
    let caller = Caller { now_ms, epoch: request.epoch, force: &[] };
    let target = idle_shard(records, request.shard_id, &caller)?;
    let id = target.shard_id;
    if target.keyspace_id == SYSTEM_KEYSPACE.0 {
        return Err(refused(format!("shard {id} holds the catalog and cannot be merged")));
    }
    let source = after(records, target).ok_or_else(|| {
        refused(format!("shard {id} is the last of its keyspace: there is no next shard to merge it with"))
    })?;
    idle_shard(records, source.shard_id, &Caller { epoch: 0, ..caller })?;
    let kind = ActionKind::Merge.into();
    let merged_shard_id = source.shard_id;
    let action = Action { kind, merged_shard_id, reason: reason.to_owned(), ..Default::default() };
    let (mut change, action) = start(records, target, action, &caller)?;
    change.watch(RecordKey::Shard(merged_shard_id));
    Ok((change, action))
}

/// Returns the shard's right neighbour in its keyspace.
#[must_use]
pub fn after<'a>(records: &'a Records, shard: &Shard) -> Option<&'a Shard> {
    let follows = |other: &&Shard| other.keyspace_id == shard.keyspace_id && other.start == shard.end;
    records.shards.values().filter(|_| !shard.end.is_empty()).find(follows)
}

/// Returns the shard's left neighbour in its keyspace.
#[must_use]
pub fn before<'a>(records: &'a Records, shard: &Shard) -> Option<&'a Shard> {
    let precedes = |other: &&Shard| other.keyspace_id == shard.keyspace_id && other.end == shard.start;
    records.shards.values().filter(|other| !other.end.is_empty()).find(precedes)
}

/// Returns the descriptor with new epochs, for a shard whose range changes or may have changed. The initial range is
/// recorded, because a new replica that replays the log from its start needs it.
#[must_use]
pub fn reshaped(shard: &Shard, range_epoch: u64, now_ms: u64) -> Shard {
    let mut after = Shard { epoch: shard.epoch + 1, range_epoch, range_changed_ms: now_ms, ..shard.clone() };
    if shard.range_epoch == 0 && shard.first_start.is_none() {
        (after.first_start, after.first_end) = (Some(shard.start.clone()), Some(shard.end.clone()));
    }
    after
}
