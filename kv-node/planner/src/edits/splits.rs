//! The catalog edit that validates a split point and starts splitting a shard in two.
//!
//! Invariants: a hash keyspace is split only between hash slots, so that keys with the same hash tag stay together.
//!
//! Not here: executing the split (`cluster::controller::split`).

use bytes::Bytes;
use kv_node_base::refusals::refused;
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, Records};
use kv_node_catalog::view::layout;
use kv_proto::errors::ServiceError;
use kv_proto::ids::{KeyspaceId, SYSTEM_KEYSPACE, ShardId};
use kv_proto::keys::{self, Layout};
use kv_proto::levels::SPLITS;
use kv_proto::limits::KEY_BYTES_MAX;
use kv_proto::pb::admin::v1::{Action, ActionKind, Keyspace, Shard, SplitShardRequest};
use kv_proto::slot::Slot;

use super::actions::{Caller, idle_shard, start};
use super::require_level;

/// Starts splitting a shard at a user key. `reason` is empty unless the split is automatic.
pub fn split(
    records: &Records,
    request: &SplitShardRequest,
    reason: &str,
    now_ms: u64,
) -> Result<(Change, Action), ServiceError> {
    let mut edited = require_level(records, SPLITS, "splits")?;
    let caller = Caller { now_ms, epoch: request.epoch, force: &[] };
    let shard = idle_shard(records, request.shard_id, &caller)?;
    let id = shard.shard_id;
    let keyspace = records.keyspaces.get(&shard.keyspace_id).filter(|_| shard.keyspace_id != SYSTEM_KEYSPACE.0);
    let keyspace = keyspace.ok_or_else(|| refused(format!("shard {id} holds the catalog and cannot be split")))?;
    if keyspace.etcd.is_some() {
        return Err(refused(format!(
            "shard {id} holds the etcd keyspace {:?} and cannot be split: create further etcd keyspaces to spread the \
             load",
            keyspace.name
        )));
    }
    if request.at.is_empty() {
        return Err(refused(format!("shard {id} has too few keys to choose a split point: pass `--at KEY`")));
    }
    if request.at.len() > KEY_BYTES_MAX {
        return Err(ServiceError::invalid(
            "at",
            format!("is {} bytes long; at most {KEY_BYTES_MAX}", request.at.len()),
        ));
    }
    let split_key = split_key(records, shard, keyspace, &request.at)?;
    let new_shard_id = edited.next_shard_id;
    edited.next_shard_id += 1;
    let mut with_id = Change::default();
    with_id.put(Record::Cluster(edited));
    let records = with_id.applied_to(records, kv_proto::timestamp::Timestamp(0));
    let kind = ActionKind::Split.into();
    let action = Action { kind, split_key, new_shard_id, reason: reason.to_owned(), ..Default::default() };
    let (mut change, action) = start(&records, shard, action, &caller)?;
    // Nodes derive the halves' epoch from the shard's. This write fails changes that were planned for the idle shard.
    change.put(Record::Shard(shard.clone()));
    Ok((change, action))
}

/// Decodes a shard's encoded split key into a user key; empty if it does not decode.
pub fn at(records: &Records, shard: u64, encoded: &Bytes) -> Result<Bytes, ServiceError> {
    let shard = records.shards.get(&shard).ok_or(ServiceError::ShardNotFound { shard: ShardId(shard) })?;
    let layout = records.keyspaces.get(&shard.keyspace_id).map_or(Layout::Range, layout);
    Ok(keys::decode(layout, encoded).unwrap_or_default())
}

/// Returns the encoded start key of the new shard.
fn split_key(records: &Records, shard: &Shard, keyspace: &Keyspace, at: &Bytes) -> Result<Bytes, ServiceError> {
    let space = KeyspaceId(keyspace.keyspace_id);
    let layout = layout(keyspace);
    let encoded = keys::encode(space, layout, at);
    let holds = |shard: &&Shard, key: &Bytes| *key >= shard.start && (shard.end.is_empty() || *key < shard.end);
    if !holds(&shard, &encoded) {
        let is_holder = |other: &&Shard| other.keyspace_id == keyspace.keyspace_id && holds(other, &encoded);
        let holder = records.shards.values().find(is_holder).map_or(0, |holder| holder.shard_id);
        return Err(ServiceError::invalid(
            "at",
            format!("is a key of shard {holder}, not of shard {}", shard.shard_id),
        ));
    }
    let begins = match layout {
        Layout::Range => Some(encoded),
        Layout::Hash => {
            let slot = Slot::of(at);
            let first = |slot| keys::encode_at(space, Some(slot), b"");
            // If the key is in the shard's first slot, split at the next slot.
            Some(first(slot)).filter(|key| *key > shard.start).or_else(|| Slot::new(slot.get() + 1).map(first))
        }
    };
    let begins = begins.filter(|key| *key > shard.start && holds(&shard, key));
    begins.ok_or_else(|| {
        let id = ShardId(shard.shard_id);
        let why = match layout {
            Layout::Range => format!("shard {id} begins with this key already"),
            Layout::Hash => format!("shard {id} has only this key's hash slot: keys of one hash tag stay together"),
        };
        refused(why)
    })
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::Cluster;
    use kv_proto::timestamp::Timestamp;

    use super::*;

    #[test]
    fn a_change_that_was_planned_for_the_idle_shard_does_not_apply_during_its_split() {
        let shard = Shard { shard_id: 2, keyspace_id: 2, epoch: 1, ..Shard::default() };
        let cluster = Cluster { feature_level: SPLITS, next_shard_id: 3, ..Cluster::default() };
        let mut idle = Records::default();
        idle.insert(Record::Cluster(cluster), Timestamp(1));
        idle.insert(Record::Keyspace(Keyspace { keyspace_id: 2, ..Keyspace::default() }), Timestamp(1));
        idle.insert(Record::Shard(shard.clone()), Timestamp(1));
        let mut planned = Change::default();
        planned.put(Record::Shard(Shard { epoch: 2, ..shard }));

        let request = SplitShardRequest { shard_id: 2, at: "m".into(), epoch: 0 };
        let (started, _) = split(&idle, &request, "", 0).unwrap();
        assert_ne!(planned.conditions(&idle), planned.conditions(&started.applied_to(&idle, Timestamp(2))));
    }
}
