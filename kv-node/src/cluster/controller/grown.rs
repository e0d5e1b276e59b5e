//! Which shards are cut because they hold too much, and which are joined because they hold little. Pure.
//!
//! Invariants: one at a time, since each takes a number from the same counter; a shard whose keyspace says no stays as it is; only what
//! the cluster cut by itself is joined by itself, and nothing that would soon be cut again.
//!
//! Not here: how a shard is cut or joined (split, merge); what is too much for a node (balance).

use std::collections::BTreeMap;

use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::levels::SPLITS;
use kv_proto::limits::SPLIT_BYTES;
use kv_proto::pb::admin::v1::{MergeShardsRequest, Shard, SplitMode};

use super::observed::Observed;
use super::picture::Picture;
use super::step::{Cut, Step};
use crate::catalog::edits::levels::of_cluster;
use crate::catalog::edits::merges;

/// For people who read sizes in GiB.
const MEBIBYTE: u64 = 1 << 20;

/// Neighbours are joined if together they hold at most this part of what a shard is cut above.
const SMALL: u64 = 4;

/// So much is copied at most to join a shard with the one before it.
const COPIED_BYTES: u64 = 64 * MEBIBYTE;

/// Cores that both take together at most, over ten minutes: what was cut for its load stays so.
const IDLE_CORES: f64 = 0.1;

impl Picture<'_> {
    /// Whether the cluster may cut a shard by itself.
    pub(super) fn may_cut(&self, shard: &Shard) -> bool {
        let keyspace = self.records.keyspaces.get(&shard.keyspace_id);
        let is_automatic = keyspace.is_some_and(|keyspace| keyspace.split() != SplitMode::Off);
        let cluster = self.records.cluster.as_ref().filter(|cluster| !cluster.balance_paused);
        is_automatic
            && shard.keyspace_id != SYSTEM_KEYSPACE.0
            && cluster.is_some_and(|cluster| of_cluster(cluster).0 >= SPLITS)
            && !self.observed.uncut.contains(&shard.shard_id)
    }

    /// What a shard of this one's keyspace holds at most.
    fn most_bytes(&self, shard: &Shard) -> Option<u64> {
        let keyspace = self.records.keyspaces.get(&shard.keyspace_id)?;
        Some(if keyspace.split_bytes == 0 { SPLIT_BYTES } else { keyspace.split_bytes })
    }

    /// The smallest two neighbours of those that stayed small.
    pub(super) fn join_smallest(&self) -> Option<Step> {
        let Observed { now_ms, merge_after_ms, .. } = *self.observed;
        if merge_after_ms == 0 {
            return None;
        }
        // Both have been as they are for that long: a load that comes every hour finds what was cut for it.
        let is_quiet =
            |shard: &&Shard| now_ms.saturating_sub(shard.range_changed_ms) >= merge_after_ms && self.may_cut(shard);
        let quiet: Vec<&Shard> = self.idle_shards().filter(is_quiet).collect();
        let ends: BTreeMap<_, _> = quiet.iter().map(|shard| ((shard.keyspace_id, &shard.end), *shard)).collect();
        let cores = |shard: &Shard| -> f64 {
            let replicas = shard.replicas.iter().map(|replica| (shard.shard_id, replica.replica_id));
            replicas.filter_map(|replica| self.observed.costs.get(&replica)).map(|[_, ten]| ten).sum()
        };
        let joined = |giver: &&Shard| {
            let taker = *ends.get(&(giver.keyspace_id, &giver.start))?;
            let [left, right] = [taker, *giver].map(|shard| self.observed.bytes.get(&shard.shard_id).copied());
            let (bytes, copied) = (left? + right?, right?);
            let is_small = bytes <= self.most_bytes(taker)? / SMALL && copied <= COPIED_BYTES;
            (is_small && cores(taker) + cores(giver) <= IDLE_CORES).then_some((bytes, taker))
        };
        // A merge carries only the newest changes over, and a watcher of such a keyspace may be further behind.
        let has_past = |shard: &Shard| {
            self.records.keyspaces.get(&shard.keyspace_id).is_some_and(|keyspace| keyspace.retention_seconds > 0)
        };
        let pairs = quiet.iter().filter(|giver| giver.joinable && !has_past(giver)).filter_map(joined);
        let (bytes, taker) = pairs.min_by_key(|(bytes, _)| *bytes)?;
        let request = MergeShardsRequest { shard_id: taker.shard_id, epoch: taker.epoch };
        let why = format!("it and the next one hold {} MiB together", bytes.div_ceil(MEBIBYTE));
        let (change, action) = merges::merge(self.records, &request, &why, self.observed.now_ms).ok()?;
        let why = format!(
            "action {} joins shards {} and {}: {why}",
            action.action_id, taker.shard_id, action.merged_shard_id
        );
        Some(Step::Catalog { change, why, check: None })
    }

    /// The largest shard of those that hold more than they may.
    pub(super) fn cut_largest(&self) -> Option<Step> {
        let excess = |shard: &Shard| {
            let most = self.most_bytes(shard)?;
            let bytes = *self.observed.bytes.get(&shard.shard_id)?;
            (bytes > most && self.may_cut(shard)).then_some((bytes, most))
        };
        let large = self.idle_shards().filter_map(|shard| Some((excess(shard)?, shard)));
        let ((bytes, most), shard) = large.max_by_key(|((bytes, _), _)| *bytes)?;
        let leader_node = self.observed.groups.get(&shard.shard_id)?.leader_node;
        let why = format!("it holds {} MiB, and is cut above {} MiB", bytes / MEBIBYTE, most / MEBIBYTE);
        Some(Step::Cut(Cut { shard: shard.shard_id, epoch: shard.epoch, leader_node, by_load: false, why }))
    }
}
