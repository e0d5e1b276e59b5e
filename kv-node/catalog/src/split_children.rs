//! Overlays the catalog view with shards that were just split off. A node's replicas apply a split before the catalog
//! records it, and the node must route requests correctly in between.
//!
//! Invariants: once the catalog's range epoch of the parent is at least that of the split, the catalog alone applies.
//!
//! Not here: performing a split (`cluster::controller::split`, kv-raft).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::pb::admin::v1::Shard;

use super::shard_info::ShardInfo;

/// A shard that was created by a split.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SplitChild {
    /// The new shard.
    pub shard: ShardId,
    /// The shard that was split.
    pub parent: ShardId,
    /// The encoded split key: the start of the child and the end of the parent.
    pub start: Bytes,
    /// The range epoch of both shards after the split.
    pub range_epoch: u64,
}

impl SplitChild {
    /// Returns the parent and the child after the split; `None` if the catalog has this or a later range change.
    fn halves(&self, shards: &BTreeMap<ShardId, Arc<ShardInfo>>) -> Option<[ShardInfo; 2]> {
        let parent = shards.get(&self.parent).filter(|parent| parent.descriptor.range_epoch < self.range_epoch)?;
        if shards.contains_key(&self.shard) {
            return None;
        }
        let left = KeyRange::new(parent.range.start().clone(), self.start.clone())?;
        let right = KeyRange::new(self.start.clone(), parent.range.end().clone())?;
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
}

/// Applies the splits to `shards`, and drops from the list those that the catalog has recorded.
pub(super) fn show(split_children: &mut Vec<SplitChild>, shards: &mut BTreeMap<ShardId, Arc<ShardInfo>>) {
    split_children.retain(|child| {
        let Some(halves) = child.halves(shards) else { return false };
        shards.extend(halves.map(|half| (half.id(), Arc::new(half))));
        true
    });
}
