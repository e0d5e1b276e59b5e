//! Plans the next step of merging two adjacent shards, from the catalog and the status of both leaders. No I/O.
//!
//! Keys move from the source (right) shard to the target (left) shard in chunks. The source is frozen while a chunk
//! moves. The catalog is updated after each chunk, so both shards serve requests in between.
//!
//! Invariants: the boundary in the catalog, and with it the removal of the source, follows only from entries that the
//! groups have committed; a frozen shard resumes as soon as its remaining range is certain, even if the controller has
//! changed.
//!
//! Not here: choosing shards to merge (`resize`), moving the data (kv-raft).

use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, RecordKey, Records};
use kv_node_catalog::view::layout;
use kv_proto::keys::Layout;
use kv_proto::pb::admin::v1::{Action, ActionState, Shard};

use super::committed::CommittedRange;
use super::observed::Observed;
use super::split::report;
use super::step::{Merge, MergeKind, MergeParticipant, Step};
use crate::edits::merges::reshaped;
use crate::edits::nodes::ended;

/// No further chunk is started after this time. Keys that have moved stay in the target.
const TIMEOUT_MS: u64 = 600_000;

/// The boundary between the two shards after a step, as their Raft groups have committed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergeBoundary {
    /// The target's range, at an epoch at which it can absorb no chunk that is in flight.
    pub target: CommittedRange,
    /// The source's range.
    pub source: CommittedRange,
    /// Why the merge cannot continue, if it cannot.
    pub refusal: Option<String>,
}

/// Returns the merge's next step.
#[must_use]
pub fn next(records: &Records, observed: &Observed, action: &Action, target: &Shard) -> Option<Step> {
    let Some(source) = records.shards.get(&action.merged_shard_id) else {
        return Some(end(action, ActionState::Failed, "the other shard no longer exists", observed.now_ms));
    };
    let [Some(target_group), Some(source_group)] = [target, source].map(|shard| observed.groups.get(&shard.shard_id))
    else {
        return report(action, "waiting: one of the shards has no reachable leader");
    };
    let is_late = observed.now_ms.saturating_sub(action.started_ms) > TIMEOUT_MS;
    let is_behind = target_group.range_epoch < target.range_epoch || source_group.range_epoch < source.range_epoch;
    if is_behind && !source_group.frozen && !is_late {
        // That leader could take no step, and the source would stay frozen meanwhile.
        return report(action, "waiting: the leader of one of the shards has not applied its last split or merge");
    }
    // A merged shard has the later of both times, which would expire the other shard's keys early.
    let refusal = if target_group.is_ahead || source_group.is_ahead {
        Some("the timestamps of one of the shards are ahead of the clocks (see `kvctl doctor`)")
    } else {
        is_late.then_some("the merge timed out")
    };
    let has_changed = target_group.range_epoch > target.range_epoch || source_group.range_epoch > source.range_epoch;
    let kind = if source_group.frozen || has_changed || refusal.is_some() {
        MergeKind::Resolve { refusal }
    } else {
        let keyspace = records.keyspaces.get(&target.keyspace_id);
        MergeKind::MoveChunk { is_hashed: keyspace.is_some_and(|keyspace| layout(keyspace) == Layout::Hash) }
    };
    let side = |shard: &Shard, leader_node: u64| MergeParticipant {
        shard: shard.shard_id,
        epoch: shard.epoch,
        leader_node,
        range_epoch: shard.range_epoch,
    };
    Some(Step::Merge(Merge {
        action: action.action_id,
        target: side(target, target_group.leader_node),
        source: side(source, source_group.leader_node),
        kind,
    }))
}

/// Returns the step that records the new boundary in the catalog.
#[must_use]
pub fn follow(action: &Action, [target, source]: [&Shard; 2], boundary: &MergeBoundary, now_ms: u64) -> Step {
    let mut change = Change::default();
    let end = boundary.target.end();
    change.put(Record::Shard(Shard { end: end.clone(), ..reshaped(target, boundary.target.epoch(), now_ms) }));
    let is_over = *end == source.end;
    if is_over {
        change.delete(RecordKey::Shard(source.shard_id));
    } else {
        change.put(Record::Shard(Shard { start: end.clone(), ..reshaped(source, boundary.source.epoch(), now_ms) }));
    }
    let target = target.shard_id;
    let source = source.shard_id;
    let (after, progress) = match &boundary.refusal {
        _ if is_over => {
            let progress = format!("it holds the keys of shard {source}");
            (ended(action, ActionState::Done, &progress, now_ms), progress)
        }
        Some(why) => {
            let progress = format!("shard {source} keeps its remaining keys: {why}");
            (ended(action, ActionState::Failed, &progress, now_ms), progress)
        }
        None => {
            let progress = format!("takes over the keys of shard {source}");
            (Action { progress: progress.clone(), ..action.clone() }, progress)
        }
    };
    change.put(Record::Action(after));
    Step::Catalog { change, why: format!("action {} on shard {target}: {progress}", action.action_id), check: None }
}

/// Returns the step that fails the merge because the source refused to hand over its keys.
#[must_use]
pub fn refused(action: &Action, why: &str, now_ms: u64) -> Step {
    end(action, ActionState::Failed, &format!("shard {} keeps its keys: {why}", action.merged_shard_id), now_ms)
}

fn end(action: &Action, state: ActionState, words: &str, now_ms: u64) -> Step {
    let mut change = Change::default();
    change.put(Record::Action(ended(action, state, words, now_ms)));
    Step::Catalog { change, why: format!("action {}: {words}", action.action_id), check: None }
}
