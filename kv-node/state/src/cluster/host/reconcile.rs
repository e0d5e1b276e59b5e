//! Compares the replicas that the catalog assigns to this node with those it has, and lists which to create or destroy.
//!
//! Not here: executing the steps, or any other I/O (`host`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_node_catalog::{CatalogView, ShardInfo};
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::pb::admin::v1::Keyspace;
use kv_raft::data_engine::ReplicaRecord;
use kv_raft::replica::{InitialGroup, ReplicaSpec};

/// One replica to create or destroy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HostStep {
    /// Creates a replica that the catalog assigns to this node.
    Create(ReplicaSpec),
    /// Destroys a replica that was removed from the catalog.
    Destroy {
        /// The replica's shard.
        shard: ShardId,
        /// The replica's id.
        replica: ReplicaId,
    },
}

/// Returns the steps of one pass. If a shard's old replica must be destroyed, its new one is created in the next pass.
/// `logged` lists the children of split entries that local replicas have logged and not applied.
#[must_use]
pub fn plan(
    view: &CatalogView,
    node: NodeId,
    held: &BTreeMap<ShardId, ReplicaId>,
    stored: &[ReplicaRecord],
    logged: &BTreeSet<ShardId>,
) -> Vec<HostStep> {
    if view.version() == 0 {
        return Vec::new();
    }
    let destroy = held.iter().filter(|(shard, replica)| is_dropped(view, **shard, **replica));
    let destroy = destroy.map(|(shard, replica)| HostStep::Destroy { shard: *shard, replica: *replica });
    let wanted = view.shards().filter_map(|info| Some((info, info.replica_on(node)?)));
    // An overlapping stored range means that this node has yet to apply a split, which will create the replica. The
    // ranges do not overlap yet if a merge precedes that split in the log.
    let is_stored = |info: &ShardInfo| {
        logged.contains(&info.id())
            || stored.iter().any(|record| record.shard == info.id() || record.range.intersection(&info.range).is_some())
    };
    let create = wanted.filter(|(info, _)| !held.contains_key(&info.id()) && !is_stored(info));
    let create = create.map(|(info, replica)| {
        let first = |keyspace: &Keyspace| keyspace.first_retention_seconds.unwrap_or(keyspace.retention_seconds);
        let retention = view.keyspace_by_id(info.keyspace()).map_or(0, first);
        let (range, range_epoch) = first_range(info);
        HostStep::Create(ReplicaSpec {
            shard: info.id(),
            replica,
            range,
            range_epoch,
            retention: Duration::from_secs(retention),
            counts_revisions: view.keyspace_by_id(info.keyspace()).is_some_and(|keyspace| keyspace.etcd.is_some()),
            initialize: initial_group(info),
        })
    });
    destroy.chain(create).collect()
}

/// Returns a new replica's initial range and range epoch. It may replay the log from the start, and must then apply
/// each entry exactly as the other replicas did.
fn first_range(info: &ShardInfo) -> (KeyRange, u64) {
    let start = info.descriptor.first_start.as_ref().unwrap_or(info.range.start());
    let first = info.descriptor.first_end.as_ref().and_then(|end| KeyRange::new(start.clone(), end.clone()));
    first.map_or_else(|| (info.range.clone(), info.descriptor.range_epoch), |first| (first, 0))
}

/// Returns the members of a shard's Raft group, until it has elected its first leader.
#[must_use]
pub fn initial_group(info: &ShardInfo) -> Option<InitialGroup> {
    let descriptor = &info.descriptor;
    let voters = descriptor.replicas.iter().map(|voter| (ReplicaId(voter.replica_id), NodeId(voter.node_id)));
    let first_leader = ReplicaId(descriptor.preferred_leader_replica_id);
    descriptor.creating.then(|| InitialGroup { voters: voters.collect(), first_leader })
}

/// Whether the catalog knew the replica and has dropped it since.
fn is_dropped(view: &CatalogView, shard: ShardId, replica: ReplicaId) -> bool {
    match view.shard(shard) {
        Some(info) => {
            let names = info.descriptor.replicas.iter().any(|known| known.replica_id == replica.0);
            !names && replica.0 < info.descriptor.next_replica_id
        }
        // The shard was deleted, unless the view predates it. Views never go back, but a node that lost its cache file
        // starts with the first catalog it receives. The system shard exists before any view.
        None => view.is_gone(shard),
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::ExtentId;
    use kv_proto::pb::admin::v1::{Action, ActionState, Catalog, Replica, Shard};
    use kv_proto::timestamp::Timestamp;

    use super::*;

    fn plan(
        view: &CatalogView,
        node: NodeId,
        held: &BTreeMap<ShardId, ReplicaId>,
        stored: &[ReplicaRecord],
    ) -> Vec<HostStep> {
        super::plan(view, node, held, stored, &BTreeSet::new())
    }

    fn view(replicas: &[(u64, u64)], next_replica_id: u64, creating: bool) -> CatalogView {
        let replica =
            |(replica_id, node_id): &(u64, u64)| Replica { replica_id: *replica_id, node_id: *node_id, role: 1 };
        let shard = Shard {
            shard_id: 5,
            epoch: 3,
            start: "a".into(),
            end: "b".into(),
            replicas: replicas.iter().map(replica).collect(),
            next_replica_id,
            preferred_leader_replica_id: 2,
            creating,
            ..Default::default()
        };
        CatalogView::new(Catalog {
            format: 1,
            version: 1,
            shards: vec![shard],
            next_shard_id: 10,
            ..Default::default()
        })
        .unwrap()
    }

    fn held(shard: u64, replica: u64) -> BTreeMap<ShardId, ReplicaId> {
        BTreeMap::from([(ShardId(shard), ReplicaId(replica))])
    }

    #[test]
    fn every_replica_bootstraps_the_same_group_and_only_during_creation() {
        for (node, creating, begins) in [(2, true, true), (1, true, true), (2, false, false)] {
            let steps = plan(&view(&[(1, 1), (2, 2), (3, 3)], 4, creating), NodeId(node), &BTreeMap::new(), &[]);
            let [HostStep::Create(spec)] = steps.as_slice() else { unreachable!("{steps:?}") };
            let group = spec.initialize.as_ref().map(|group| (group.voters.len(), group.first_leader));
            assert_eq!(group, begins.then_some((3, ReplicaId(2))));
            assert_eq!(spec.range, KeyRange::new("a", "b").unwrap());
        }
    }

    #[test]
    fn a_replica_that_the_catalog_dropped_is_destroyed_and_none_before() {
        let dropped = [HostStep::Destroy { shard: ShardId(5), replica: ReplicaId(3) }];
        assert_eq!(plan(&view(&[(1, 1)], 4, false), NodeId(3), &held(5, 3), &[]), dropped);
        assert_eq!(
            plan(&view(&[(1, 1)], 3, false), NodeId(3), &held(5, 3), &[]),
            [],
            "the view is older than the replica"
        );
        assert_eq!(plan(&view(&[(1, 1), (3, 3)], 4, false), NodeId(3), &held(5, 3), &[]), []);
    }

    #[test]
    fn replicas_of_deleted_shards_go_but_never_the_catalogs_own() {
        let gone = [HostStep::Destroy { shard: ShardId(9), replica: ReplicaId(1) }];
        assert_eq!(plan(&view(&[], 1, false), NodeId(1), &held(9, 1), &[]), gone);
        assert_eq!(plan(&view(&[], 1, false), NodeId(1), &held(10, 1), &[]), [], "the view is older than the shard");
        assert_eq!(plan(&view(&[], 1, false), NodeId(1), &held(1, 1), &[]), []);
        assert_eq!(plan(&CatalogView::default(), NodeId(1), &held(9, 1), &[]), []);
    }

    #[test]
    fn a_new_replica_starts_with_the_initial_range_of_the_log() {
        let mut catalog = view(&[(1, 1)], 2, false).catalog().clone();
        let shard = catalog.shards.first_mut().unwrap();
        (shard.range_epoch, shard.first_end) = (3, Some("x".into()));
        let steps = |catalog| plan(&CatalogView::new(catalog).unwrap(), NodeId(1), &BTreeMap::new(), &[]);
        let begins = |steps: Vec<HostStep>| match steps.as_slice() {
            [HostStep::Create(spec)] => Some((spec.range.clone(), spec.range_epoch)),
            _ => None,
        };
        assert_eq!(begins(steps(catalog.clone())), Some((KeyRange::new("a", "x").unwrap(), 0)));
        catalog.shards.first_mut().unwrap().first_end = None;
        assert_eq!(
            begins(steps(catalog)),
            Some((KeyRange::new("a", "b").unwrap(), 3)),
            "it was born of another, and comes by a snapshot"
        );
    }

    #[test]
    fn a_replica_that_a_pending_split_creates_is_neither_created_nor_destroyed() {
        let record = |shard: u64, range: KeyRange| ReplicaRecord {
            counts_revisions: false,
            shard: ShardId(shard),
            replica: ReplicaId(1),
            extent: ExtentId(1),
            range,
            frozen: false,
            range_epoch: 0,
            split_origin: None,
            retention: Duration::ZERO,
            applied: None,
            last_commit: Timestamp(0),
            safepoint: Timestamp(0),
        };
        let wanted = view(&[(1, 1)], 2, false);
        let steps = |stored: &[ReplicaRecord]| plan(&wanted, NodeId(1), &BTreeMap::new(), stored).len();
        assert_eq!(steps(&[record(4, KeyRange::new("b", "c").unwrap())]), 1);
        assert_eq!(
            steps(&[record(4, KeyRange::new("", "c").unwrap())]),
            0,
            "the shard that it is cut off has not applied that"
        );
        assert_eq!(steps(&[record(5, KeyRange::new("a", "b").unwrap())]), 0, "it is there, and starts");

        let mut catalog = view(&[], 1, false).catalog().clone();
        catalog.shards.clear();
        catalog.actions = vec![Action { new_shard_id: 9, state: ActionState::Running.into(), ..Default::default() }];
        let splitting = CatalogView::new(catalog.clone()).unwrap();
        assert_eq!(plan(&splitting, NodeId(1), &held(9, 1), &[]), []);
        catalog.actions.clear();
        assert_eq!(plan(&CatalogView::new(catalog).unwrap(), NodeId(1), &held(9, 1), &[]).len(), 1);
    }

    #[test]
    fn no_empty_replica_takes_the_place_of_a_child_whose_split_is_in_the_log() {
        let steps =
            |child| super::plan(&view(&[(1, 1)], 2, false), NodeId(1), &BTreeMap::new(), &[], &[ShardId(child)].into());
        assert_eq!([steps(5).len(), steps(6).len()], [0, 1]);
    }

    #[test]
    fn a_new_replica_waits_until_the_old_one_is_destroyed() {
        let steps = plan(&view(&[(1, 1), (4, 3)], 5, false), NodeId(3), &held(5, 3), &[]);
        assert_eq!(steps, [HostStep::Destroy { shard: ShardId(5), replica: ReplicaId(3) }]);
    }
}
