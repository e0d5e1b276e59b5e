//! Deltas between catalog versions, so that nodes exchange only the metadata records that changed. No I/O.
//!
//! Invariants: applying a delta either reproduces the sender's catalog, as verified by a checksum, or fails.
//!
//! Not here: fetching deltas (`node::follow`), holding the node's catalog (`current`).

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use kv_proto::pb::access::v1::{Role, Tenant, User};
use kv_proto::pb::admin::v1::{Action, BackupSchedule, Catalog, Keyspace, Node, Shard};
use kv_proto::pb::raft::v1::CatalogDifference;
use prost::Message as _;

use super::records::RecordKey;

/// Record changes to remember: more than a node misses between two fetches, and at most 100 KiB.
const CHANGES_MAX: usize = 4096;

/// A catalog with its encoding, which is used to store and compare it.
pub(super) struct EncodedCatalog {
    pub(super) catalog: Catalog,
    pub(super) bytes: Vec<u8>,
    /// CRC32C of the bytes.
    pub(super) checksum: u32,
}

impl EncodedCatalog {
    pub(super) fn new(catalog: Catalog) -> Self {
        let bytes = catalog.encode_to_vec();
        Self { checksum: crc32c::crc32c(&bytes), catalog, bytes }
    }
}

/// The keys of recently changed records, and the checksum of the resulting catalog.
pub(super) struct ChangeHistory {
    /// All changes after this version are listed.
    since: u64,
    /// Oldest first, each with the version at which this node saw the change, which may be later than its commit.
    changed: VecDeque<(u64, RecordKey)>,
    checksum: u32,
}

impl ChangeHistory {
    /// Starts an empty history at this version.
    pub(super) fn none(version: u64, checksum: u32) -> Self {
        Self { since: version, changed: VecDeque::new(), checksum }
    }

    /// Records the keys in which a new version differs from the previous one.
    pub(super) fn note(&mut self, version: u64, changed: Vec<RecordKey>, checksum: u32) {
        self.checksum = checksum;
        self.changed.extend(changed.into_iter().map(|key| (version, key)));
        while self.changed.len() > CHANGES_MAX {
            self.since = self.changed.pop_front().map_or(version, |(version, _)| version);
        }
    }

    /// Returns the delta from `version` to `newest`, or `None` if the history no longer reaches back that far.
    pub(super) fn since(&self, version: u64, newest: &Catalog) -> Option<CatalogDifference> {
        if version < self.since {
            return None;
        }
        let later = self.changed.iter().rev().take_while(|(learnt, _)| *learnt > version);
        let mut keys: BTreeSet<RecordKey> = later.map(|(_, key)| *key).collect();
        let changed = Catalog {
            format: newest.format,
            cluster_id: newest.cluster_id.clone(),
            version: newest.version,
            nodes: take(&mut keys, &newest.nodes),
            keyspaces: take(&mut keys, &newest.keyspaces),
            shards: take(&mut keys, &newest.shards),
            actions: take(&mut keys, &newest.actions),
            next_shard_id: newest.next_shard_id,
            feature_level: newest.feature_level,
            next_feature_level: newest.next_feature_level,
            security: newest.security,
            settings: newest.settings.clone(),
            storage_key_generation: newest.storage_key_generation,
            alert_webhook: newest.alert_webhook.clone(),
            has_only_named_join_tokens: newest.has_only_named_join_tokens,
            users: take(&mut keys, &newest.users),
            roles: take(&mut keys, &newest.roles),
            tenants: take(&mut keys, &newest.tenants),
            backup_schedules: take(&mut keys, &newest.backup_schedules),
        };
        let removed = keys.into_iter().map(RecordKey::encode).collect();
        Some(CatalogDifference { since_version: version, changed: Some(changed), removed, checksum: self.checksum })
    }
}

/// Applies a delta. Returns `None` if `base` is too old or the result has the wrong checksum.
pub(super) fn apply(base: &Catalog, difference: CatalogDifference) -> Option<EncodedCatalog> {
    let CatalogDifference { since_version, changed, removed, checksum } = difference;
    let changed = changed?;
    let removed = removed.iter().filter_map(RecordKey::decode).collect();
    if base.version < since_version {
        return None;
    }
    let newest = EncodedCatalog::new(Catalog {
        nodes: merge(&base.nodes, changed.nodes, &removed),
        keyspaces: merge(&base.keyspaces, changed.keyspaces, &removed),
        shards: merge(&base.shards, changed.shards, &removed),
        actions: merge(&base.actions, changed.actions, &removed),
        users: merge(&base.users, changed.users, &removed),
        roles: merge(&base.roles, changed.roles, &removed),
        tenants: merge(&base.tenants, changed.tenants, &removed),
        backup_schedules: merge(&base.backup_schedules, changed.backup_schedules, &removed),
        ..changed
    });
    (newest.checksum == checksum).then_some(newest)
}

/// Returns the keys of the records that were added, changed or removed.
pub(super) fn compare(before: &Catalog, after: &Catalog) -> Vec<RecordKey> {
    [
        differing(&before.nodes, &after.nodes),
        differing(&before.keyspaces, &after.keyspaces),
        differing(&before.shards, &after.shards),
        differing(&before.actions, &after.actions),
        differing(&before.users, &after.users),
        differing(&before.roles, &after.roles),
        differing(&before.tenants, &after.tenants),
        differing(&before.backup_schedules, &after.backup_schedules),
    ]
    .concat()
}

/// A record type that a catalog lists in key order.
trait Listed: Clone + PartialEq {
    fn key(&self) -> RecordKey;
}

macro_rules! listed {
    ($($record:ident by $id:ident),*) => {
        $(impl Listed for $record {
            fn key(&self) -> RecordKey {
                RecordKey::$record(self.$id)
            }
        })*
    };
}

listed!(Node by node_id, Keyspace by keyspace_id, Shard by shard_id, Action by action_id);
listed!(User by user_id, Role by role_id, Tenant by tenant_id, BackupSchedule by schedule_id);

fn differing<T: Listed>(before: &[T], after: &[T]) -> Vec<RecordKey> {
    let mut rest = positions(before.iter().map(Listed::key).collect());
    let is_new = |record: &&T| rest.remove(&record.key()).and_then(|at| before.get(at)) != Some(*record);
    let mut keys: Vec<RecordKey> = after.iter().filter(is_new).map(Listed::key).collect();
    keys.extend(rest.into_keys());
    keys
}

/// Returns the records whose key is in `keys`, and removes those keys from the set.
fn take<T: Listed>(keys: &mut BTreeSet<RecordKey>, records: &[T]) -> Vec<T> {
    records.iter().filter(|record| keys.remove(&record.key())).cloned().collect()
}

fn merge<T: Listed>(base: &[T], changed: Vec<T>, removed: &BTreeSet<RecordKey>) -> Vec<T> {
    let records: Vec<&T> = base.iter().filter(|record| !removed.contains(&record.key())).chain(&changed).collect();
    let latest = positions(records.iter().map(|record| record.key()).collect());
    latest.into_values().filter_map(|at| records.get(at).copied().cloned()).collect()
}

/// Returns the last position of each key. A map of the records themselves would be compiled once for each kind.
fn positions(keys: Vec<RecordKey>) -> BTreeMap<RecordKey, usize> {
    let mut positions = BTreeMap::new();
    positions.extend(keys.into_iter().zip(0..));
    positions
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// For each of some ids what its record says; None: there is none.
    type Texts = Vec<Option<u8>>;

    fn records<T>(texts: &Texts, record: impl Fn(u32, String) -> T) -> Vec<T> {
        (1..).zip(texts).filter_map(|(id, text)| Some(record(id, text.as_ref()?.to_string()))).collect()
    }

    /// A field that is forgotten here does not compile, and a kind of record that a difference forgets fails.
    fn catalog(texts: &[Texts], counters: u32) -> Catalog {
        let [nodes, keyspaces, shards, actions, users, roles, tenants, schedules] = texts else {
            unreachable!("one of each kind")
        };
        Catalog {
            settings: vec![Default::default()],
            format: counters,
            storage_key_generation: counters.into(),
            alert_webhook: Some(Default::default()),
            has_only_named_join_tokens: true,
            cluster_id: counters.to_string(),
            version: 0,
            nodes: records(nodes, |id, address| Node { node_id: id.into(), address, ..Default::default() }),
            keyspaces: records(keyspaces, |id, name| Keyspace { keyspace_id: id, name, ..Default::default() }),
            shards: records(shards, |id, end| Shard { shard_id: id.into(), end: end.into(), ..Default::default() }),
            actions: records(actions, |id, reason| Action { action_id: id.into(), reason, ..Default::default() }),
            next_shard_id: counters.into(),
            feature_level: counters,
            next_feature_level: counters,
            security: i32::from(counters > 1),
            users: records(users, |id, name| User { user_id: id.into(), name, ..Default::default() }),
            roles: records(roles, |id, name| Role { role_id: id.into(), name, ..Default::default() }),
            tenants: records(tenants, |id, name| Tenant { tenant_id: id.into(), name, ..Default::default() }),
            backup_schedules: records(schedules, |id, name| BackupSchedule {
                schedule_id: id.into(),
                name,
                ..Default::default()
            }),
        }
    }

    fn any_catalog() -> impl Strategy<Value = Catalog> {
        let texts = vec(vec(proptest::option::of(0..3_u8), 5), 8);
        (texts, 0..3_u32).prop_map(|(texts, counters)| catalog(&texts, counters))
    }

    proptest! {
        #[test]
        fn applying_the_difference_to_an_earlier_catalog_yields_the_newest(
            // Each with whether the node that tells what changed has seen it.
            mut catalogs in vec((any_catalog(), any::<bool>()), 2..8),
        ) {
            (1..).zip(&mut catalogs).for_each(|(version, (catalog, _))| catalog.version = version);
            let (first, newest) = (&catalogs[0].0, &catalogs[catalogs.len() - 1].0);
            let (mut changes, mut known) = (ChangeHistory::none(first.version, 0), first);
            for (catalog, is_seen) in &catalogs[1..] {
                if *is_seen || catalog == newest {
                    changes.note(catalog.version, compare(known, catalog), EncodedCatalog::new(catalog.clone()).checksum);
                    known = catalog;
                }
            }
            for (base, is_seen) in &catalogs {
                let difference = changes.since(base.version, newest).unwrap();
                let made = apply(base, difference).map(|made| made.catalog);
                // What changed and changed back between two looks of the node is in the base alone.
                if *is_seen || base == first || made.is_some() {
                    prop_assert_eq!(made.as_ref(), Some(newest));
                }
            }
        }

        #[test]
        fn a_difference_applied_to_another_catalog_yields_the_right_one_or_fails(
            [before, newest, mut other] in [any_catalog(), any_catalog(), any_catalog()],
        ) {
            let mut changes = ChangeHistory::none(0, 0);
            changes.note(1, compare(&before, &newest), EncodedCatalog::new(newest.clone()).checksum);
            let difference = changes.since(0, &newest).unwrap();
            if let Some(made) = apply(&other, difference.clone()) {
                prop_assert_eq!(&made.catalog, &newest);
            }
            other.nodes = vec![Node { node_id: 99, ..Default::default() }];
            prop_assert!(apply(&other, difference).is_none());
        }
    }

    #[test]
    fn no_partial_difference_is_returned_once_changes_are_evicted() {
        let mut changes = ChangeHistory::none(1, 0);
        let shards = |count: usize| (1..).map(RecordKey::Shard).take(count).collect::<Vec<_>>();
        changes.note(2, shards(2), 0);
        changes.note(3, shards(CHANGES_MAX - 1), 0);
        let is_told = |since: u64| changes.since(since, &Catalog::default()).is_some();
        assert_eq!([1, 2, 3].map(is_told), [false, true, true]);
    }
}
