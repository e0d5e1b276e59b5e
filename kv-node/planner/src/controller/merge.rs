//! Plans the next step of merging two adjacent shards, from the catalog and the status of both leaders. No I/O.
//!
//! Keys move from the source (right) shard to the target (left) shard in chunks. The source is frozen while a chunk
//! moves. The catalog is updated after each chunk, so both shards serve requests in between.
//!
//! Invariants: a frozen shard resumes as soon as its remaining range is certain, even if the controller has changed.
//!
//! Not here: choosing shards to merge (`resize`), moving the data (kv-raft).

use bytes::Bytes;
use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, RecordKey, Records};
use kv_node_catalog::view::layout;
use kv_proto::keys::Layout;
use kv_proto::pb::admin::v1::{Action, ActionState, Shard};

use super::observed::Observed;
use super::split::report;
use super::step::{GroupStep, GroupStepKind, Merge, MergeParticipant, Step};
use crate::edits::merges::reshaped;
use crate::edits::nodes::ended;

/// No further chunk is started after this time. Keys that have moved stay in the target.
const TIMEOUT_MS: u64 = 600_000;

/// The boundary between the two shards after a step, as their Raft groups report it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MergeBoundary {
    /// The encoded end key of the target shard.
    pub end: Bytes,
    /// The target's range epoch.
    pub target_epoch: u64,
    /// The source's range epoch.
    pub source_epoch: u64,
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
    // A merged shard has the later of both times, which would expire the other shard's keys early.
    let refusal = if target_group.is_ahead || source_group.is_ahead {
        Some("the timestamps of one of the shards are ahead of the clocks (see `kvctl doctor`)")
    } else {
        is_late.then_some("the merge timed out")
    };
    let is_over = source_group.frozen && target_group.range_end == source.end;
    let has_changed = target_group.range_epoch > target.range_epoch || source_group.range_epoch > source.range_epoch;
    if is_over || !source_group.frozen && has_changed {
        let end = target_group.range_end.clone();
        let target_epoch = target_group.range_epoch;
        let boundary = MergeBoundary {
            end,
            target_epoch,
            source_epoch: source_group.range_epoch,
            refusal: refusal.map(str::to_owned),
        };
        return Some(follow(action, [target, source], &boundary, observed.now_ms));
    }
    if !source_group.frozen && refusal.is_some() {
        // Raise the source's range epoch, or a log entry in flight could still freeze it.
        let key = Bytes::new();
        let range_epoch = source_group.range_epoch;
        let leader_node = source_group.leader_node;
        let shard = source.shard_id;
        let epoch = source.epoch;
        let kind = GroupStepKind::GiveUpSplit { key, range_epoch };
        return Some(Step::Group(GroupStep { shard, epoch, leader_node, kind }));
    }
    let side = |shard: &Shard, leader_node: u64, range_epoch: u64| MergeParticipant {
        shard: shard.shard_id,
        epoch: shard.epoch,
        leader_node,
        range_epoch,
    };
    Some(Step::Merge(Merge {
        action: action.action_id,
        target: side(target, target_group.leader_node, target_group.range_epoch),
        source: side(source, source_group.leader_node, source_group.range_epoch),
        is_hashed: records.keyspaces.get(&target.keyspace_id).is_some_and(|keyspace| layout(keyspace) == Layout::Hash),
        is_frozen: source_group.frozen,
    }))
}

/// Returns the step that records the new boundary in the catalog.
#[must_use]
pub fn follow(action: &Action, [target, source]: [&Shard; 2], boundary: &MergeBoundary, now_ms: u64) -> Step {
    let mut change = Change::default();
    let wider = Shard { end: boundary.end.clone(), ..reshaped(target, boundary.target_epoch, now_ms) };
    change.put(Record::Shard(wider));
    let is_over = boundary.end == source.end;
    if is_over {
        change.delete(RecordKey::Shard(source.shard_id));
    } else {
        let start = boundary.end.clone();
        change.put(Record::Shard(Shard { start, ..reshaped(source, boundary.source_epoch, now_ms) }));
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
