//! Activates a pending feature level (the cluster version that gates new formats) after a rolling upgrade. No I/O.
//!
//! Invariants: a level becomes active only once every member has persisted it, so none can return with a build that
//! does not support it. A level that all have persisted is activated even if the catalog lost it in
//! `kv-node unsafe-recover-shard`.
//!
//! Not here: the operator's request to finish an upgrade (`edits::levels`).

use kv_node_catalog::change::Change;
use kv_node_catalog::records::Record;
use kv_node_catalog::view::is_member;
use kv_proto::levels::BY_ITSELF;

use super::cluster_state::ClusterState;
use super::observed::Levels;
use super::step::{Step, catalog};
use crate::edits::levels::of_cluster;

impl ClusterState<'_> {
    /// Returns the next step towards a higher feature level, if one is due.
    pub(super) fn raise_level(&self) -> Option<Step> {
        let mut cluster = self.records.cluster.clone()?;
        let (level, next) = of_cluster(&cluster);
        let known = self.lowest(|levels| levels.known)?;
        let noted = self.lowest(|levels| levels.noted)?;
        let why = if noted > level {
            cluster.feature_level = noted;
            format!("all nodes have persisted feature level {noted}: it is now active")
        } else if next < BY_ITSELF && known >= BY_ITSELF {
            cluster.next_feature_level = BY_ITSELF;
            format!("all nodes support feature level {BY_ITSELF}: it is now pending")
        } else {
            return None;
        };
        let mut change = Change::default();
        change.put(Record::Cluster(cluster));
        catalog(change, &why)
    }

    /// Returns the minimum over all members; `None` if any is unreachable.
    fn lowest(&self, of: impl Fn(&Levels) -> u32) -> Option<u32> {
        let members = self.records.nodes.values().filter(|node| is_member(node));
        let levels = members.map(|node| self.observed.levels.get(&node.node_id).map(&of));
        levels.collect::<Option<Vec<_>>>()?.into_iter().min()
    }
}
