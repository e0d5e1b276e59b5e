//! Plans the next step of splitting a shard, from the catalog and the status of the shard's leader. No I/O.
//!
//! The action records the split key and the new shard's id, so a new controller repeats the same split. The Raft group
//! performs the split, and the catalog records it afterwards. Until then only the shard's own nodes know of it.
//!
//! Invariants: a split that times out is marked failed only once the group can no longer apply it, because a shard that
//! is missing from the catalog would be destroyed.
//!
//! Not here: choosing shards to split (`resize`, `balance`), applying the split (kv-raft).

use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, RecordKey};
use kv_proto::pb::admin::v1::{Action, ActionState, Shard};

use super::observed::{Group, Observed};
use super::step::{GroupCheck, GroupCondition, GroupStep, GroupStepKind, Step};
use crate::edits::merges::reshaped;
use crate::edits::nodes::ended;

/// A split is aborted after this time. It takes milliseconds once the shard has a leader and no pending transactions.
const TIMEOUT_MS: u64 = 60_000;

/// Returns the split's next step.
#[must_use]
pub fn next(observed: &Observed, action: &Action, shard: &Shard) -> Option<Step> {
    let Some(group) = observed.groups.get(&shard.shard_id) else {
        return report(action, "waiting: the shard has no reachable leader");
    };
    if group.range_epoch > shard.range_epoch {
        return Some(settle(observed, action, shard, group));
    }
    let key = action.split_key.clone();
    let range_epoch = shard.range_epoch;
    let is_late = observed.now_ms.saturating_sub(action.started_ms) > TIMEOUT_MS;
    let kind = if is_late {
        GroupStepKind::GiveUpSplit { key, range_epoch }
    } else {
        GroupStepKind::Split { key, child: action.new_shard_id, range_epoch }
    };
    Some(Step::Group(GroupStep { shard: shard.shard_id, epoch: shard.epoch, leader_node: group.leader_node, kind }))
}

/// Returns the step that records the split's result in the catalog.
fn settle(observed: &Observed, action: &Action, shard: &Shard, group: &Group) -> Step {
    let mut change = Change::default();
    let mut parent = reshaped(shard, group.range_epoch, observed.now_ms);
    let is_split = group.range_end == action.split_key;
    let unsplit = GroupCondition::Unsplit { key: action.split_key.clone(), range_epoch: shard.range_epoch };
    let check = (!is_split).then(|| GroupCheck::new(shard, group, unsplit));
    let (state, progress) = if is_split {
        parent.end = action.split_key.clone();
        let shard_id = action.new_shard_id;
        let start = action.split_key.clone();
        let end = shard.end.clone();
        let first_start = None;
        let first_end = None;
        let joinable = !action.reason.is_empty();
        // The parent's last load-based move does not apply to the child, which may be moved at once.
        let child = Shard { shard_id, start, end, first_start, first_end, joinable, shift: None, ..parent.clone() };
        change.put(Record::Shard(child));
        (ActionState::Done, format!("split off shard {shard_id}"))
    } else {
        (
            ActionState::Failed,
            "aborted: transactions over several shards did not finish, the shard had no leader, or the child of its \
             previous split had no majority"
                .to_owned(),
        )
    };
    let why = format!("action {} on shard {}: {progress}", action.action_id, shard.shard_id);
    change.put(Record::Shard(parent)).put(Record::Action(ended(action, state, &progress, observed.now_ms)));
    Step::Catalog { change, why, check }
}

/// Returns a step that updates an action's progress text, if the text has changed.
pub(super) fn report(action: &Action, words: &str) -> Option<Step> {
    if action.progress == words {
        return None;
    }
    let mut change = Change::default();
    change.put(Record::Action(Action { progress: words.to_owned(), ..action.clone() }));
    let why = format!("action {} on shard {}: {words}", action.action_id, action.shard_id);
    Some(Step::Catalog { change: change.with_watch(RecordKey::Shard(action.shard_id)), why, check: None })
}
