//! The edit that follows a restore of the cluster's disks, after which clients may remember changes that no longer exist.
//!
//! Not here: detecting the restore (kv-node-state, `node::restored`).

use kv_node_catalog::change::Change;
use kv_node_catalog::lineage;
use kv_node_catalog::records::{Record, Records};
use kv_proto::etcd::RAISE_EPOCH_MS;
use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::pb::admin::v1::Shard;

use super::etcd::{is_closed_by_link, raise_generation};

/// Leaves room for keyspace ids even if the clock is decades ahead.
const COUNTER_FLOOR_MAX: u64 = 1 << 30;

/// Returns a number above the keyspace ids and shard epochs of any undone history, in which they have grown by less than
/// one per second on average.
fn counter_floor(now_ms: u64) -> u64 {
    (now_ms.saturating_sub(RAISE_EPOCH_MS) / 1000).min(COUNTER_FLOOR_MAX)
}

/// Invalidates the positions and cursors of all keyspaces, the revisions of etcd keyspaces, and the routes of clients.
/// Later keyspaces get ids that the undone history has not used.
#[must_use]
pub fn start_generations(records: &Records, now_ms: u64) -> Change {
    let mut change = Change::default();
    if !lineage::is_enabled(records) {
        return change;
    }
    for mut keyspace in records.keyspaces.values().cloned() {
        lineage::start_generation(&mut keyspace, now_ms);
        // Unlike a forced recovery, a restore ends cursors too, which name the first generation.
        keyspace.lineage.get_or_insert_default().first_generation = None;
        // A closed keyspace raises its revisions when it opens.
        let is_closed = is_closed_by_link(&keyspace);
        if let Some(etcd) = keyspace.etcd.as_mut().filter(|etcd| !is_closed && !etcd.is_restoring) {
            raise_generation(etcd, now_ms);
        }
        keyspace.epoch += 1;
        change.put(Record::Keyspace(keyspace));
    }
    let floor = counter_floor(now_ms);
    // A client keeps a cached route until it receives one with a higher epoch.
    for shard in records.shards.values().filter(|shard| shard.shard_id != SYSTEM_SHARD.0) {
        change.put(Record::Shard(Shard { epoch: floor.max(shard.epoch + 1), ..shard.clone() }));
    }
    // Archives, backups and mirrors know a keyspace by its id.
    if let Some(mut cluster) = records.cluster.clone() {
        cluster.next_keyspace_id = cluster.next_keyspace_id.max(floor as u32);
        change.put(Record::Cluster(cluster));
    }
    change
}
