//! Decides when two shards with a retention can be merged without costing a watcher its position (ADR 0143). No I/O.
//!
//! A watcher's position in a shard is that shard's last commit, however old. The merged shard accepts only positions
//! from the last change of either shard on. With a retention of one hour:
//!
//! ```text
//!  3:00  last write to the left shard
//!  9:00  last write to the right shard
//! 10:00  the left shard commits a no-op, so its watchers get a position after 9:00
//! 11:00  the merge: a watcher with an older position has been away for longer than the retention
//! ```
//!
//! Not here: the other conditions of a merge (`resize`); the merged shard's idle period (kv-raft).

use std::collections::BTreeMap;

use kv_node_catalog::records::Records;
use kv_proto::pb::admin::v1::Shard;
use kv_proto::timestamp::Timestamp;

use super::observed::Observed;

/// What the retention requires before two shards are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MergeReadiness {
    Ready,
    /// One of the shards has history, or watchers may still return with too old a position.
    Wait,
    /// This shard has not committed since the other's last change.
    NeedsCommit {
        shard: u64,
        timestamp: Timestamp,
    },
}

fn retention_ms(records: &Records, shard: &Shard) -> u64 {
    records.keyspaces.get(&shard.keyspace_id).map_or(0, |keyspace| keyspace.retention_seconds.saturating_mul(1000))
}

/// Returns whether the retention lets two adjacent shards be merged now.
pub(super) fn merge_readiness(records: &Records, observed: &Observed, pair: [&Shard; 2]) -> MergeReadiness {
    let retention_ms = retention_ms(records, pair[0]);
    if retention_ms == 0 {
        return MergeReadiness::Ready;
    }
    let [Some(left), Some(right)] = pair.map(|shard| observed.groups.get(&shard.shard_id)?.commits) else {
        return MergeReadiness::Wait;
    };
    let last_change = left.last_change.max(right.last_change);
    // After a merge, watchers may still hold positions of the shard that is gone.
    let quiet_since_ms = pair.iter().map(|shard| shard.range_changed_ms).fold(last_change.millis(), u64::max);
    if observed.now_ms.saturating_sub(quiet_since_ms) <= retention_ms {
        return MergeReadiness::Wait;
    }
    if let Some((shard, _)) = pair.iter().zip([left, right]).find(|(_, commits)| commits.last < last_change) {
        return MergeReadiness::NeedsCommit { shard: shard.shard_id, timestamp: last_change };
    }
    let has_aged = |shard: &&Shard| observed.aged_commits.get(&shard.shard_id).is_some_and(|aged| *aged >= last_change);
    if pair.iter().all(has_aged) { MergeReadiness::Ready } else { MergeReadiness::Wait }
}

/// Remembers earlier commits of the shards with a retention. Their last commit may always be recent, because backups and
/// archives commit without changing a key.
#[derive(Clone, Debug, Default)]
pub struct CommitTracker {
    shards: BTreeMap<u64, EarlierCommits>,
}

#[derive(Clone, Copy, Debug, Default)]
struct EarlierCommits {
    /// A commit that is at least one retention old.
    aged: Timestamp,
    /// The commit that will replace `aged`.
    aging: Timestamp,
}

impl CommitTracker {
    /// Records a poll, and returns [`Observed::aged_commits`].
    pub fn note(&mut self, records: &Records, observed: &Observed) -> BTreeMap<u64, Timestamp> {
        self.shards.retain(|shard, _| records.shards.contains_key(shard));
        for (id, group) in &observed.groups {
            let Some((commits, shard)) = group.commits.zip(records.shards.get(id)) else { continue };
            let retention_ms = retention_ms(records, shard);
            let has_aged = |commit: &Timestamp| observed.now_ms.saturating_sub(commit.millis()) > retention_ms;
            let earlier = self.shards.entry(*id).or_default();
            earlier.aged =
                [earlier.aging, commits.last].into_iter().filter(has_aged).fold(earlier.aged, Timestamp::max);
            if earlier.aging <= earlier.aged {
                earlier.aging = commits.last;
            }
        }
        self.shards.iter().map(|(shard, earlier)| (*shard, earlier.aged)).collect()
    }
}
