//! When the cluster's feature level rises. Pure.
//!
//! Invariants: a level is in force only once every member has noted it for good, so that none can come back with a build that
//! does not know it; what all have noted is in force, also if the catalog forgot it (`kv-node unsafe-recover-shard`).
//!
//! Not here: what a person asks for (catalog, edits, levels).

use kv_proto::levels::BY_ITSELF;

use super::observed::Levels;
use super::picture::Picture;
use super::step::{Step, catalog};
use crate::catalog::change::Change;
use crate::catalog::edits::levels::of_cluster;
use crate::catalog::records::Record;
use crate::catalog::view::is_member;

impl Picture<'_> {
    /// The next step on the way to a higher level, if one is due.
    pub(super) fn raise_level(&self) -> Option<Step> {
        let mut cluster = self.records.cluster.clone()?;
        let (level, next) = of_cluster(&cluster);
        let (known, noted) = (self.lowest(|levels| levels.known)?, self.lowest(|levels| levels.noted)?);
        let why = if noted > level {
            cluster.feature_level = noted;
            format!("all nodes have noted feature level {noted}: it is in force")
        } else if next < BY_ITSELF && known >= BY_ITSELF {
            cluster.next_feature_level = BY_ITSELF;
            format!("all nodes know feature level {BY_ITSELF}: they note it")
        } else {
            return None;
        };
        let mut change = Change::default();
        change.put(Record::Cluster(cluster));
        catalog(change, &why)
    }

    /// Over all members; None unless each answers.
    fn lowest(&self, of: impl Fn(&Levels) -> u32) -> Option<u32> {
        let members = self.records.nodes.values().filter(|node| is_member(node));
        let levels = members.map(|node| self.observed.levels.get(&node.node_id).map(&of));
        levels.collect::<Option<Vec<_>>>()?.into_iter().min()
    }
}
