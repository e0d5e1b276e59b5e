//! The edit that follows a restore of the cluster's disks, after which clients may remember changes that no longer exist.
//!
//! Not here: detecting the restore (kv-node-state, `node::restored`).

use kv_node_catalog::change::Change;
use kv_node_catalog::lineage;
use kv_node_catalog::records::{Record, Records};

use super::etcd::{is_closed_by_link, raise_generation};

/// Invalidates the positions and cursors of all keyspaces, and the revisions of etcd keyspaces.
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
    change
}
