//! Completes the deletion of a keyspace.
//!
//! A node with an outdated catalog may still lead the shard of an etcd keyspace that a restore has replaced (ADR 0103).
//! That shard is therefore frozen through its own log before the pause of its successor ends.
//!
//! Invariants: a pause ends early only after the freeze has committed; a shard that cannot be frozen is erased all the same.
//!
//! Not here: the swap that starts the pause (`edits::keyspaces`).

use kv_node_catalog::records::{Record, Records};
use kv_node_catalog::view::serves;
use kv_proto::pb::admin::v1::{EtcdKeyspace, Keyspace};
use kv_proto::staging::PAUSE_TIMEOUT_MS;

use super::observed::Observed;
use super::step::{GroupCheck, GroupCondition, Step, catalog};
use crate::edits::keyspaces;

/// A shard without a known leader is erased this long before the pause expires. Its leader may only be cut off from the
/// controller, and loses its quorum when the other nodes destroy their replicas.
const DESTRUCTION_MARGIN_MS: u64 = PAUSE_TIMEOUT_MS / 2;

/// Returns the next step for a keyspace that is being deleted, or `None` while its shard may still elect a leader.
pub(super) fn next(records: &Records, observed: &Observed, deleted: &Keyspace) -> Option<Step> {
    let mut change = keyspaces::erase(records, deleted.keyspace_id);
    let why = format!("erases keyspace {}", deleted.name);
    let Some((successor, etcd)) = paused_successor(records, deleted, observed.now_ms) else {
        return catalog(change, &why);
    };
    let shard = records.shards.values().find(|shard| shard.keyspace_id == deleted.keyspace_id);
    let Some((shard, group)) = shard.and_then(|shard| Some((shard, observed.groups.get(&shard.shard_id)?))) else {
        return catalog(change, &why).filter(|_| observed.now_ms + DESTRUCTION_MARGIN_MS >= etcd.paused_until_ms);
    };
    let etcd = Some(EtcdKeyspace { paused_until_ms: 0, ..etcd });
    change.put(Record::Keyspace(Keyspace { etcd, epoch: successor.epoch + 1, ..successor.clone() }));
    let check = GroupCheck::new(shard, group, GroupCondition::Frozen);
    Some(Step::Catalog { change, why: format!("{why}, and opens keyspace {}", successor.name), check: Some(check) })
}

/// Returns the keyspace that has replaced a deleted one, while its etcd requests wait.
fn paused_successor<'r>(records: &'r Records, deleted: &Keyspace, now_ms: u64) -> Option<(&'r Keyspace, EtcdKeyspace)> {
    let is_successor =
        |other: &&Keyspace| other.store_id() == deleted.store_id() && serves(other) && !other.is_staging();
    let successor = records.keyspaces.values().find(is_successor).filter(|_| !deleted.is_staging())?;
    Some((successor, successor.etcd.filter(|etcd| now_ms < etcd.paused_until_ms)?))
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{KeyspaceState, Shard};
    use kv_proto::timestamp::Timestamp;

    use super::*;
    use crate::controller::observed::Group;

    const DELETED_ID: u32 = 2;
    const SUCCESSOR_ID: u32 = 3;
    const SHARD_ID: u64 = 7;

    /// Plans at a time after a swap. Returns the step's precondition, and the end of the pause after the step.
    fn plan(deleted: EtcdKeyspace, has_leader: bool, now_ms: u64) -> Option<(Option<GroupCondition>, u64)> {
        let paused =
            EtcdKeyspace { original_keyspace_id: DELETED_ID, paused_until_ms: PAUSE_TIMEOUT_MS, ..Default::default() };
        let mut records = Records::default();
        for (keyspace_id, state, etcd) in
            [(DELETED_ID, KeyspaceState::Deleting, deleted), (SUCCESSOR_ID, KeyspaceState::Ready, paused)]
        {
            let keyspace = Keyspace { keyspace_id, state: state.into(), etcd: Some(etcd), ..Keyspace::default() };
            records.keyspaces.insert(keyspace_id, keyspace);
        }
        records.shards.insert(SHARD_ID, Shard { shard_id: SHARD_ID, keyspace_id: DELETED_ID, ..Shard::default() });
        let groups = has_leader.then(|| (SHARD_ID, Group::default())).into_iter().collect();
        let observed = Observed { now_ms, groups, ..Observed::default() };
        let step = next(&records, &observed, &records.keyspaces[&DELETED_ID])?;
        let Step::Catalog { change, check, .. } = step else { panic!("unexpected step: {step}") };
        let after = change.applied_to(&records, Timestamp(1));
        assert!(after.shards.is_empty() && !after.keyspaces.contains_key(&DELETED_ID));
        Some((check.map(|check| check.condition), after.keyspaces[&SUCCESSOR_ID].etcd.unwrap().paused_until_ms))
    }

    #[test]
    fn only_the_freeze_of_the_replaced_shard_ends_a_pause_early() {
        let replaced = EtcdKeyspace::default();
        let only_erases = Some((None, PAUSE_TIMEOUT_MS));
        assert_eq!(plan(replaced, true, PAUSE_TIMEOUT_MS - 1), Some((Some(GroupCondition::Frozen), 0)));
        assert_eq!(plan(replaced, true, PAUSE_TIMEOUT_MS), only_erases);
        assert_eq!(plan(replaced, false, 0), None);
        assert_eq!(plan(replaced, false, PAUSE_TIMEOUT_MS - DESTRUCTION_MARGIN_MS), only_erases);
        let staging = EtcdKeyspace { replaces_keyspace_id: SUCCESSOR_ID, ..replaced };
        assert_eq!(plan(staging, true, 0), only_erases);
    }
}
