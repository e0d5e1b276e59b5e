//! Plans automatic splits of large shards and merges of small adjacent ones, and suggests further merges. No I/O.
//!
//! Invariants:
//! - one split starts per round, and merges of disjoint pairs run concurrently;
//! - a keyspace with automatic splits turned off is left alone;
//! - only automatic splits are undone by automatic merges, and not if the result would soon be split again.
//!
//! Not here: executing splits and merges (`split`, `merge`), load-based splits (`balance`), the default split size
//! (`split_size`), the conditions that a retention adds (`retention`).

use std::collections::{BTreeMap, BTreeSet};

use kv_node_catalog::records::runs;
use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::levels::SPLITS;
use kv_proto::limits::SPLIT_BYTES;
use kv_proto::pb::admin::v1::{
    Action, ActionKind, BalanceStep, Keyspace, KeyspaceState, MergeShardsRequest, MergeSuggestion, Node, NodeState,
    Shard, SplitMode,
};
use kv_proto::redis_rows::database;
use kv_raft::replica::Replica;

use super::cluster_state::ClusterState;
use super::observed::Observed;
use super::retention::{MergeReadiness, merge_readiness};
use super::split_size::SplitSizes;
use super::starts::Starts;
use super::step::{AutoSplit, GroupStep, GroupStepKind, Step};
use crate::edits::levels::of_cluster;
use crate::edits::merges;
use crate::placement::weight;

/// The unit of sizes in messages.
const MEBIBYTE: u64 = 1 << 20;

/// Adjacent shards are merged if their total size is at most the split threshold divided by this. Of the
/// default thresholds the lowest counts, so that no change in the number of shards or nodes splits the result again.
const MERGE_SIZE_DIVISOR: u64 = 4;

/// The most data that an automatic merge may copy.
const COPIED_BYTES: u64 = 64 * MEBIBYTE;

/// Maximum ten-minute CPU use of both shards together, so that a load-based split is not undone.
const IDLE_CORES: f64 = 0.1;

/// The most of a node's CPU capacity that both leaders together may have used in the last hours. A load that returns
/// then finds its shards still split.
const IDLE_UTILIZATION: f64 = 0.1;

/// The most automatic merges at a time.
const MERGES_AT_ONCE: usize = 16;

/// The delay before another automatic merge of a shard whose rows did not fit in a merge step. Each attempt briefly
/// freezes the shard, and fails until a client shrinks those rows.
const OVERSIZED_BACKOFF_MS: u64 = 24 * 3600 * 1000;

impl<'a> ClusterState<'a> {
    /// Whether the shard may be split or merged automatically.
    pub(super) fn may_resize(&self, shard: &Shard) -> bool {
        let keyspace = self.records.keyspaces.get(&shard.keyspace_id);
        let is_automatic = keyspace.is_some_and(|keyspace| keyspace.split() != SplitMode::Off);
        let cluster = self.records.cluster.as_ref().filter(|cluster| !cluster.balance_paused);
        is_automatic
            && shard.keyspace_id != SYSTEM_KEYSPACE.0
            && cluster.is_some_and(|cluster| of_cluster(cluster).0 >= SPLITS)
            && !self.observed.unsplittable.contains(&shard.shard_id)
    }

    /// Returns the size above which the shard is split: its keyspace's explicit size, or else `default_bytes`.
    fn split_threshold(&self, shard: &Shard, default_bytes: u64) -> Option<u64> {
        let keyspace = self.records.keyspaces.get(&shard.keyspace_id)?;
        Some(if keyspace.split_bytes == 0 { default_bytes } else { keyspace.split_bytes })
    }

    /// Unreachable nodes count, since they are expected back.
    fn active_nodes(&self) -> impl Iterator<Item = &'a Node> {
        self.records.nodes.values().filter(|node| node.state() == NodeState::Active)
    }

    fn split_sizes(&self) -> SplitSizes {
        let machines = self.active_nodes().map(|node| self.observed.machines.get(&node.node_id));
        let disks = machines.map(|machine| machine.map_or(0, |known| known.disk_total));
        SplitSizes::new(self.active_nodes().count() as u64, disks)
    }

    /// Returns the default split size of each keyspace.
    fn default_split_sizes(&self) -> BTreeMap<u32, u64> {
        let sizes = self.split_sizes();
        let mut counts = BTreeMap::new();
        for shard in self.records.shards.values() {
            *counts.entry(shard.keyspace_id).or_insert(0_u64) += 1;
        }
        let size = |id: u32, shards: u64| {
            let is_confined = self.records.keyspaces.get(&id).is_some_and(|keyspace| self.is_confined_redis(keyspace));
            if is_confined { sizes.confined_redis_bytes(shards) } else { sizes.bytes(shards) }
        };
        counts.into_iter().map(|(id, shards)| (id, size(id, shards))).collect()
    }

    /// Returns the Redis databases that would stay in one shard if an operator merged theirs. The controller does not,
    /// because an operator may have chosen the shards, and because such a merge copies much data through the log.
    pub(super) fn merge_suggestions(&self) -> Vec<MergeSuggestion> {
        let nodes = self.active_nodes().count();
        let default_bytes = self.split_sizes().confined_redis_bytes(1);
        let is_candidate = |keyspace: &&Keyspace| {
            database(&keyspace.name).is_some()
                && keyspace.state() == KeyspaceState::Ready
                && nodes <= keyspace.replicas as usize
        };
        let suggestion = |keyspace: &Keyspace| {
            let shards = || self.records.shards.values().filter(|shard| shard.keyspace_id == keyspace.keyspace_id);
            let first = shards().min_by_key(|shard| &shard.start)?;
            let bytes: u64 = shards().map(|shard| self.observed.bytes.get(&shard.shard_id)).sum::<Option<u64>>()?;
            let count = u32::try_from(shards().count()).ok()?;
            let fits = bytes <= self.split_threshold(first, default_bytes)?.min(default_bytes) / MERGE_SIZE_DIVISOR;
            (count > 1 && fits).then(|| MergeSuggestion {
                keyspace: keyspace.name.clone(),
                first_shard_id: first.shard_id,
                shards: count,
                bytes,
            })
        };
        self.records.keyspaces.values().filter(is_candidate).filter_map(suggestion).collect()
    }

    /// Whether a recent merge failed because rows of this shard did not fit in a merge step.
    fn has_oversized_rows(&self, source: &Shard) -> bool {
        self.records.actions.values().any(|action| {
            action.merged_shard_id == source.shard_id
                && self.observed.now_ms.abs_diff(action.ended_ms) < OVERSIZED_BACKOFF_MS
                && action.progress.contains(Replica::MERGE_STEP_TOO_LARGE)
        })
    }

    /// Whether two shards have had little load, now and in the last hours.
    fn are_idle(&self, shards: [&Shard; 2]) -> bool {
        let observed = self.observed;
        let replicas = shards.iter().flat_map(|shard| shard.replicas.iter().map(|on| (shard.shard_id, on.replica_id)));
        let cores: f64 = replicas.filter_map(|replica| observed.costs.get(&replica)).map(|[_, ten]| ten).sum();
        let utilization = |shard: &Shard| {
            let node = observed.groups.get(&shard.shard_id)?.leader_node;
            let threads = observed.machines.get(&node).filter(|machine| machine.cores > 0)?.cores;
            let capacity = f64::from(threads) * f64::from(weight(self.records.nodes.get(&node)?)) / 100.0;
            Some(observed.loads.shards.get(&shard.shard_id)?.leader.remembered / capacity)
        };
        cores <= IDLE_CORES && shards.into_iter().filter_map(utilization).sum::<f64>() <= IDLE_UTILIZATION
    }

    /// Starts merging the smallest eligible pairs of adjacent shards, and claims all such pairs. Returns the steps that
    /// prepare later merges.
    pub(super) fn start_merges(&self, starts: &mut Starts) -> Vec<Step> {
        let is_merge = |action: &&Action| runs(action) && action.kind() == ActionKind::Merge;
        let mut running = self.records.actions.values().filter(is_merge).count();
        let mut paired = BTreeSet::new();
        let mut preparations = BTreeMap::new();
        for (bytes, target, source) in self.mergeable_pairs() {
            match merge_readiness(self.records, self.observed, [target, source]) {
                MergeReadiness::Ready => {}
                MergeReadiness::Wait => continue,
                MergeReadiness::NeedsCommit { shard, timestamp } => {
                    preparations.insert(shard, GroupStepKind::Reach { timestamp });
                    continue;
                }
            }
            let pair = [target.shard_id, source.shard_id];
            let is_taken = |id: &u64| paired.contains(id) || starts.claimed.contains(id);
            if pair.iter().any(is_taken) {
                continue;
            }
            paired.extend(pair);
            if running >= MERGES_AT_ONCE || starts.is_full() || pair.iter().any(|id| starts.changes(*id)) {
                continue;
            }
            let request = MergeShardsRequest { shard_id: target.shard_id, epoch: target.epoch };
            let why = format!("it and the next shard hold {} MiB together", bytes.div_ceil(MEBIBYTE));
            let Ok((_, action)) = merges::merge(self.records, &request, &why, self.observed.now_ms) else { continue };
            let action_id = starts.start(action);
            let what = format!("merges shards {} and {}", target.shard_id, source.shard_id);
            starts.describe(format!("action {action_id} {what}: {why}"), BalanceStep { what, why });
            running += 1;
        }
        starts.claimed.append(&mut paired);
        let step = |(shard, kind)| {
            let epoch = self.records.shards.get(&shard)?.epoch;
            let leader_node = self.observed.groups.get(&shard)?.leader_node;
            Some(Step::Group(GroupStep { shard, epoch, leader_node, kind }))
        };
        let unclaimed = preparations.into_iter().filter(|(shard, _)| !starts.claimed.contains(shard));
        unclaimed.filter_map(step).take(MERGES_AT_ONCE).collect()
    }

    /// Returns the pairs that are worth merging, as their size, target and source, smallest first.
    fn mergeable_pairs(&self) -> Vec<(u64, &'a Shard, &'a Shard)> {
        let Observed { now_ms, merge_after_ms, .. } = *self.observed;
        if merge_after_ms == 0 {
            return Vec::new();
        }
        // Both ranges must have been unchanged for that long, so that splits for an hourly load survive until it
        // returns.
        let is_quiet =
            |shard: &&Shard| now_ms.saturating_sub(shard.range_changed_ms) >= merge_after_ms && self.may_resize(shard);
        let quiet: Vec<&Shard> = self.idle_shards().filter(is_quiet).collect();
        let ends: BTreeMap<_, _> = quiet.iter().map(|shard| ((shard.keyspace_id, &shard.end), *shard)).collect();
        let is_ready = |shard: &Shard| {
            self.is_settled(shard) && shard.replicas.iter().all(|replica| self.is_available(replica.node_id))
        };
        let joined = |source: &&'a Shard| {
            let target = *ends.get(&(source.keyspace_id, &source.start))?;
            let [left, right] = [target, *source].map(|shard| self.observed.bytes.get(&shard.shard_id).copied());
            let bytes = left? + right?;
            let copied = right?;
            let is_small =
                bytes <= self.split_threshold(target, SPLIT_BYTES)? / MERGE_SIZE_DIVISOR && copied <= COPIED_BYTES;
            let is_due = is_small && self.are_idle([target, source]) && !self.has_oversized_rows(source);
            (is_due && is_ready(target) && is_ready(source)).then_some((bytes, target, *source))
        };
        let sources = quiet.iter().filter(|source| source.joinable);
        let mut pairs: Vec<_> = sources.filter_map(joined).collect();
        // Equal pairs are taken in key order, which leaves the fewest shards without a partner.
        pairs.sort_by_key(|(bytes, target, _)| (*bytes, target.start.clone()));
        pairs
    }

    /// Returns the split of the largest shard that exceeds its split threshold, and claims all such shards.
    pub(super) fn split_largest(&self, starts: &mut Starts) -> Option<AutoSplit> {
        let defaults = self.default_split_sizes();
        let excess = |shard: &Shard| {
            let most = self.split_threshold(shard, *defaults.get(&shard.keyspace_id)?)?;
            let bytes = *self.observed.bytes.get(&shard.shard_id)?;
            (bytes > most && self.may_resize(shard)).then_some((bytes, most))
        };
        let large: Vec<_> = self.idle_shards().filter_map(|shard| Some((excess(shard)?, shard))).collect();
        starts.claimed.extend(large.iter().map(|(_, shard)| shard.shard_id));
        let led = large
            .into_iter()
            .filter_map(|(sizes, shard)| Some((sizes, shard, self.observed.groups.get(&shard.shard_id)?.leader_node)));
        let ((bytes, most), shard, leader_node) = led.max_by_key(|((bytes, _), ..)| *bytes)?;
        let why = format!("it holds {} MiB, above the split threshold of {} MiB", bytes / MEBIBYTE, most / MEBIBYTE);
        Some(AutoSplit { shard: shard.shard_id, epoch: shard.epoch, leader_node, by_load: false, why })
    }
}
