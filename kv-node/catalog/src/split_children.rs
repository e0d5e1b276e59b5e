//! Overlays the catalog view with shards that were just split off. A node's replicas apply a split before the catalog
//! records it, and the node must route requests correctly in between.
//!
//! Invariants: a shard's ID and epoch name the same range on all nodes, because an older client's scan continues at the
//! end of its own route; once the catalog's range epoch of the parent is at least that of the split, the catalog alone
//! applies.
//!
//! Not here: performing a split (`cluster::controller::split`, kv-raft).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::pb::admin::v1::{Action, Catalog, Shard};

use super::records::runs;
use super::shard_info::ShardInfo;

/// A shard that was created by a split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitChild {
    /// The new shard.
    pub shard: ShardId,
    /// The shard that was split.
    pub parent: ShardId,
    /// The encoded start of the child: the split key, until a merge moves the boundary.
    pub start: Bytes,
    /// The range epoch of both shards after the split.
    pub range_epoch: u64,
}

impl SplitChild {
    /// Returns the parent and the child after a split at `key`; `None` if the catalog has this or a later range change.
    fn halves(&self, key: &Bytes, shards: &BTreeMap<ShardId, Arc<ShardInfo>>) -> Option<[ShardInfo; 2]> {
        let parent = shards.get(&self.parent).filter(|parent| parent.descriptor.range_epoch < self.range_epoch)?;
        if shards.contains_key(&self.shard) {
            return None;
        }
        let left = KeyRange::new(parent.range.start().clone(), key.clone())?;
        let right = KeyRange::new(key.clone(), parent.range.end().clone())?;
        let half = |id: ShardId, range: KeyRange| {
            let start = range.start().clone();
            let end = range.end().clone();
            // The epochs that the catalog will record.
            let epoch = parent.descriptor.epoch + 1;
            let range_epoch = self.range_epoch;
            let descriptor = Shard { shard_id: id.0, start, end, epoch, range_epoch, ..parent.descriptor.clone() };
            ShardInfo { descriptor, range }
        };
        Some([half(self.parent, left), half(self.shard, right)])
    }

    /// Returns whether the catalog has yet to record the split.
    fn is_pending(&self, catalog: &Catalog) -> bool {
        let is_unsplit = |shard: &Shard| shard.shard_id == self.parent.0 && shard.range_epoch < self.range_epoch;
        self.shard.0 >= catalog.next_shard_id || catalog.shards.iter().any(is_unsplit)
    }
}

/// Returns the running action of the catalog that splits off this shard.
pub(super) fn action_of(catalog: &Catalog, child: ShardId) -> Option<&Action> {
    catalog.actions.iter().find(|action| action.new_shard_id == child.0 && runs(action))
}

/// Applies the splits to `shards`, and drops from the list those that the catalog has recorded.
///
/// A split waits in the list until the catalog has its action, during which the parent's epoch does not change. An older
/// catalog would yield an epoch that a newer one has given to the undivided range. The `lost` splits do not wait, because
/// a forced recovery has discarded their actions, and the catalog must not hide their children's keys forever.
pub(super) fn show(
    catalog: &Catalog,
    split_children: &mut Vec<SplitChild>,
    lost: &[SplitChild],
    shards: &mut BTreeMap<ShardId, Arc<ShardInfo>>,
) {
    split_children.retain(|child| child.is_pending(catalog));
    // A child may have been split again, so apply the splits in order.
    split_children.sort_by_key(|child| child.range_epoch);
    for child in split_children.iter() {
        let planned = action_of(catalog, child.shard).map(|action| &action.split_key);
        let Some(key) = planned.or(lost.contains(child).then_some(&child.start)) else { continue };
        let halves = child.halves(key, shards).into_iter().flatten();
        shards.extend(halves.map(|half| (half.id(), Arc::new(half))));
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::ids::SYSTEM_SHARD;
    use kv_proto::pb::admin::v1::ActionState;

    use super::*;
    use crate::CatalogView;
    use crate::records::FORMAT;

    fn shard(shard_id: u64, start: &'static str, end: &'static str, epoch: u64) -> Shard {
        Shard { shard_id, start: start.into(), end: end.into(), epoch, ..Shard::default() }
    }

    /// A catalog in which running actions split off `children`, each at its key.
    fn catalog(shards: &[Shard], children: &[(u64, &'static str)]) -> CatalogView {
        let action = |&(new_shard_id, key): &(u64, &'static str)| Action {
            new_shard_id,
            split_key: key.into(),
            state: ActionState::Running.into(),
            ..Action::default()
        };
        let ids = shards.iter().map(|shard| shard.shard_id).chain(children.iter().map(|(id, _)| *id));
        CatalogView::new(Catalog {
            format: FORMAT,
            version: 1,
            next_shard_id: ids.max().unwrap() + 1,
            shards: shards.to_vec(),
            actions: children.iter().map(action).collect(),
            ..Catalog::default()
        })
        .unwrap()
    }

    fn split(view: &CatalogView, parent: u64, at: &'static str, child: u64) -> CatalogView {
        let child = SplitChild { shard: ShardId(child), parent: ShardId(parent), start: at.into(), range_epoch: 1 };
        view.with_split_children(vec![child]).unwrap()
    }

    fn routes(view: &CatalogView) -> Vec<String> {
        view.shards().map(|shard| format!("{} {:?} at {}", shard.id(), shard.range, shard.epoch())).collect()
    }

    #[test]
    fn a_node_that_missed_a_change_does_not_give_its_epoch_to_half_of_the_range() {
        let view = split(&catalog(&[shard(2, "a", "z", 4)], &[]), 2, "m", 3);
        assert_eq!(routes(&view), ["2 [a, z) at 4"]);

        let view = catalog(&[shard(2, "a", "z", 5)], &[(3, "m")]).following(&view);
        assert_eq!(routes(&view), ["2 [a, m) at 6", "3 [m, z) at 6"]);

        let halves = [shard(2, "a", "m", 6), shard(3, "m", "z", 6)].map(|half| Shard { range_epoch: 1, ..half });
        assert_eq!(catalog(&halves, &[]).following(&view), catalog(&halves, &[]));
    }

    #[test]
    fn all_unrecorded_splits_are_shown_after_another_change_of_the_catalog() {
        let splitting = || catalog(&[shard(2, "a", "p", 1), shard(3, "p", "z", 1)], &[(4, "f"), (5, "t")]);
        let view = splitting().following(&split(&split(&splitting(), 2, "f", 4), 3, "t", 5));
        assert_eq!(routes(&view), ["2 [a, f) at 2", "3 [p, t) at 2", "4 [f, p) at 2", "5 [t, z) at 2"]);
    }

    #[test]
    fn a_boundary_that_a_later_merge_moved_does_not_get_the_epoch_of_the_split() {
        let view = split(&catalog(&[shard(2, "a", "z", 1)], &[(3, "m")]), 2, "p", 3);
        assert_eq!(routes(&view), ["2 [a, m) at 2", "3 [m, z) at 2"]);
    }

    #[test]
    fn after_a_forced_recovery_a_split_without_its_action_is_shown_only_once_that_is_known_to_be_lost() {
        let recovered = |recovered_epoch| {
            let system = Shard { recovered_epoch, ..shard(SYSTEM_SHARD.0, "0", "a", 3) };
            catalog(&[system, shard(2, "a", "z", 1)], &[])
        };
        assert_eq!(split(&recovered(0), 2, "m", 3).splits_without_action(), []);
        let view = split(&recovered(3), 2, "m", 3);
        assert_eq!(routes(&view)[1..], ["2 [a, z) at 1"]);

        let view = view.with_lost_splits(&view.splits_without_action()).unwrap();
        for view in [recovered(3).following(&view), view] {
            assert_eq!(routes(&view)[1..], ["2 [a, m) at 2", "3 [m, z) at 2"]);
            assert_eq!(view.splits_without_action(), []);
        }
    }
}
