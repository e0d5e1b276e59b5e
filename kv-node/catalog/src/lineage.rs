//! Tracks the events after which a watcher cannot resume from an earlier position (like an etcd revision) in a
//! keyspace. This record is the keyspace's lineage. No I/O.
//!
//! | event | generation | positions that name no generation | predecessor |
//! |---|---|---|---|
//! | creation | set | refused if older | |
//! | forced recovery of a shard, or restore of the cluster's disks | raised | refused if older | |
//! | restore or takeover from another cluster | kept | refused if older, unless the keyspace may have issued them | set |
//!
//! Invariant: no lineage is written below feature level [`LINEAGE`], because earlier builds would drop it.
//!
//! Not here: checking a position against the lineage (`watch/marker`).

use kv_proto::levels::{FIRST_GENERATIONS, LINEAGE, of_catalog};
use kv_proto::pb::admin::v1::{Keyspace, KeyspaceLineage, KeyspaceLink, LinkRole};

use super::records::Records;

/// The id of every keyspace named `default`, even if another keyspace is created first. No other id is used twice.
pub const DEFAULT_KEYSPACE_ID: u32 = 2;

/// Whether the cluster's feature level permits lineages.
#[must_use]
pub fn is_enabled(records: &Records) -> bool {
    has_level(records, LINEAGE)
}

fn has_level(records: &Records, level: u32) -> bool {
    records.cluster.as_ref().is_some_and(|cluster| of_catalog(cluster.feature_level, 0).0 >= level)
}

/// Invalidates all positions of a keyspace that has lost writes, but keeps its identity for requests.
pub fn recover(keyspace: &mut Keyspace, records: &Records, now_ms: u64) {
    let first = keyspace.lasting_identity().generation;
    start_generation(keyspace, now_ms);
    keyspace.lineage.get_or_insert_default().first_generation = has_level(records, FIRST_GENERATIONS).then_some(first);
}

/// Invalidates all positions of the keyspace.
///
/// The generation is a time rather than a count, because a recovered catalog may assign a keyspace ID for a second
/// time.
pub fn start_generation(keyspace: &mut Keyspace, now_ms: u64) {
    let lineage = keyspace.lineage.get_or_insert_default();
    lineage.generation = now_ms.max(lineage.generation.saturating_add(1));
    lineage.unmarked_since_ms = now_ms;
}

/// Records that the keyspace replaces the one of another cluster. Its own positions stay valid.
pub fn succeed(keyspace: &mut Keyspace, predecessor_cluster_id: &str, now_ms: u64) {
    let lineage = keyspace.lineage.get_or_insert_default();
    predecessor_cluster_id.clone_into(&mut lineage.predecessor_cluster_id);
    // A keyspace of generation 0 is older than markers, so unmarked positions may be its own.
    if lineage.generation != 0 {
        lineage.unmarked_since_ms = now_ms;
    }
}

/// Updates the lineage after the keyspace's link, which was `before`, may have changed.
pub fn follow_link(keyspace: &mut Keyspace, before: Option<&KeyspaceLink>, now_ms: u64) {
    let Some(link) = keyspace.link.clone().filter(|link| before.map(KeyspaceLink::role) != Some(link.role())) else {
        return;
    };
    match link.role() {
        LinkRole::TookOver => succeed(keyspace, &link.cluster_id, now_ms),
        // The other cluster serves its clients again.
        LinkRole::Follows | LinkRole::Merges | LinkRole::HandedOver => {
            if let Some(KeyspaceLineage { predecessor_cluster_id, .. }) = &mut keyspace.lineage {
                predecessor_cluster_id.clear();
            }
        }
        LinkRole::Unspecified => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lineage(keyspace: &Keyspace) -> (u64, u64, &str) {
        let lineage = keyspace.lineage.as_ref().unwrap();
        (lineage.generation, lineage.unmarked_since_ms, &lineage.predecessor_cluster_id)
    }

    fn relink(keyspace: &mut Keyspace, role: LinkRole, now_ms: u64) {
        let link = KeyspaceLink { role: role.into(), cluster_id: "other".into(), ..KeyspaceLink::default() };
        let before = keyspace.link.replace(link);
        follow_link(keyspace, before.as_ref(), now_ms);
    }

    #[test]
    fn a_generation_rises_even_if_the_clock_went_back() {
        let mut keyspace = Keyspace::default();
        start_generation(&mut keyspace, 500);
        start_generation(&mut keyspace, 100);
        assert_eq!(lineage(&keyspace), (501, 100, ""));
    }

    #[test]
    fn recoveries_keep_the_lasting_identity_once_all_nodes_can_store_it() {
        for (feature_level, lasting) in [(FIRST_GENERATIONS, 0), (FIRST_GENERATIONS - 1, 200)] {
            let cluster = Some(kv_proto::pb::admin::v1::Cluster { feature_level, ..Default::default() });
            let records = Records { cluster, ..Records::default() };
            let mut keyspace = Keyspace::default();
            recover(&mut keyspace, &records, 100);
            recover(&mut keyspace, &records, 200);
            assert_eq!((keyspace.identity().generation, keyspace.lasting_identity().generation), (200, lasting));
        }
    }

    #[test]
    fn a_takeover_keeps_the_generation_and_a_switch_back_clears_the_predecessor() {
        let mut keyspace = Keyspace::default();
        start_generation(&mut keyspace, 100);
        relink(&mut keyspace, LinkRole::Follows, 200);
        relink(&mut keyspace, LinkRole::TookOver, 300);
        relink(&mut keyspace, LinkRole::TookOver, 400);
        assert_eq!(lineage(&keyspace), (100, 300, "other"));
        relink(&mut keyspace, LinkRole::HandedOver, 500);
        assert_eq!(lineage(&keyspace), (100, 300, ""));
    }

    #[test]
    fn an_upgraded_keyspace_keeps_its_unmarked_positions_after_a_takeover() {
        let mut keyspace = Keyspace::default();
        relink(&mut keyspace, LinkRole::TookOver, 300);
        assert_eq!(lineage(&keyspace), (0, 0, "other"));
    }
}
