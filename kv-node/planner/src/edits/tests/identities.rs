//! The ids, generations and versions that tell an object from an earlier one of its name.

use kv_node_catalog::access::next_password_version;
use kv_proto::etcd::RAISE_EPOCH_MS;
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::levels::NEWEST;
use kv_proto::pb::access::v1::User;

use super::*;

#[test]
fn a_request_for_another_id_or_generation_is_refused() {
    let records = with_keyspace(NEWEST);
    let seen = records.keyspaces.values().find(|keyspace| keyspace.name == "a").unwrap().identity();
    let is_accepted = |id, generation| keyspaces::check_identity(&records, "a", id, generation).is_ok();
    assert!(is_accepted(None, None) && is_accepted(Some(seen.id), Some(seen.generation)));
    assert!(!is_accepted(Some(seen.id + 1), Some(seen.generation)));
    assert!(!is_accepted(Some(seen.id), Some(seen.generation + 1)));
}

#[test]
fn a_restore_of_the_disks_ends_cursors_routes_and_keyspace_ids() {
    const SECONDS: u32 = 1000;
    let before = with_keyspace(NEWEST);
    let change = keyspaces::start_generations(&before, RAISE_EPOCH_MS + u64::from(SECONDS) * 1000);
    let after = change.applied_to(&before, Timestamp(before.version + 1));
    for (old, new) in before.keyspaces.values().zip(after.keyspaces.values()) {
        assert!(new.lasting_identity().generation > old.identity().generation, "{}", new.name);
    }
    let shards = after.shards.values().filter(|shard| shard.shard_id != SYSTEM_SHARD.0);
    assert_eq!(shards.map(|shard| shard.epoch).min(), Some(u64::from(SECONDS)));
    assert_eq!(after.cluster.as_ref().unwrap().next_keyspace_id, SECONDS);
}

#[test]
fn a_password_version_recurs_neither_in_another_cluster_nor_in_a_count_from_one() {
    let user = User { password_hash: "hash".into(), ..User::default() };
    let [here, there] = ["here", "there"].map(|cluster_id| next_password_version(&user, cluster_id));
    assert_ne!(here, there);
    assert!(here.min(there) > u64::from(u32::MAX));
}
