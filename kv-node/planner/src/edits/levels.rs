//! Finishes a rolling upgrade by raising the feature level, the cluster version that gates new formats.
//!
//! This takes two phases. First every node persists the next level in its data directory, which older builds then
//! refuse to open. Once all nodes have done so, the level becomes active.
//!
//! Not here: the second phase (`cluster::controller::levels`), the features of each level (`kv_proto::levels`).

use kv_node_base::refusals::refused;
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, Records};
use kv_proto::errors::ServiceError;
use kv_proto::levels::of_catalog;
use kv_proto::pb::admin::v1::Cluster;
use kv_proto::words;

use super::cluster;
use super::node_records::is_present;

/// Returns the active and the pending feature level; see [`of_catalog`].
#[must_use]
pub fn of_cluster(cluster: &Cluster) -> (u32, u32) {
    of_catalog(cluster.feature_level, cluster.next_feature_level)
}

/// Starts raising the level to the newest that any node supports, provided that all do. `known` returns a node's newest
/// supported level, or `None` if the node is unreachable.
pub fn finish(records: &Records, known: impl Fn(u64) -> Option<u32>) -> Result<(Change, Cluster), ServiceError> {
    let mut cluster = cluster(records)?;
    let mut levels = Vec::new();
    for node in records.nodes.values().filter(|node| is_present(node)) {
        let id = node.node_id;
        let silent =
            || format!("node {id} is unreachable and might return with an earlier build: start it or remove it");
        levels.push((id, known(id).ok_or_else(|| refused(silent()))?));
    }
    let newest = levels.iter().map(|(_, known)| *known).max().unwrap_or_default();
    let behind: Vec<u64> = levels.iter().filter(|(_, known)| *known < newest).map(|(id, _)| *id).collect();
    if !behind.is_empty() {
        let why =
            format!("{} must be upgraded first: other nodes support feature level {newest}", words::nodes(&behind));
        return Err(refused(why));
    }
    let mut change = Change::default();
    if newest > of_cluster(&cluster).1 {
        cluster.next_feature_level = newest;
        change.put(Record::Cluster(cluster.clone()));
    }
    Ok((change, cluster))
}
