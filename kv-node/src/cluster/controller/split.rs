//! The next step of a split, from what stands in the catalog and what the shard's leader says. Pure.
//!
//! The action names the key and the new shard, so that whoever leads next cuts at the same place. The group makes the split by itself, and
//! the catalog follows; until then the nodes that hold the shard know of it.
//!
//! Invariants: a split that takes too long is given up only once the group can never make it any more, since a shard that is in no
//! catalog would be destroyed.
//!
//! Not here: which shards are cut (plan); what the group does (kv-raft, split).

use kv_proto::pb::admin::v1::{Action, ActionState, Shard};

use super::observed::{Group, Observed};
use super::step::{GroupStep, GroupStepKind, Step};
use crate::catalog::change::Change;
use crate::catalog::edits::merges::reshaped;
use crate::catalog::edits::nodes::ended;
use crate::catalog::records::{Record, RecordKey};

/// After so long it is given up: it takes milliseconds once the shard has a leader and its transactions end.
const GIVE_UP_MS: u64 = 60_000;

/// What comes next.
#[must_use]
pub fn next(observed: &Observed, action: &Action, shard: &Shard) -> Option<Step> {
    let Some(group) = observed.groups.get(&shard.shard_id) else {
        return report(action, "waiting: the shard has no leader that answers");
    };
    if group.range_epoch > shard.range_epoch {
        return Some(settle(observed, action, shard, group));
    }
    let (key, range_epoch) = (action.split_key.clone(), shard.range_epoch);
    let is_late = observed.now_ms.saturating_sub(action.started_ms) > GIVE_UP_MS;
    let kind = if is_late {
        GroupStepKind::GiveUpSplit { key, range_epoch }
    } else {
        GroupStepKind::Split { key, child: action.new_shard_id, range_epoch }
    };
    let (shard, epoch) = (shard.shard_id, shard.epoch);
    Some(Step::Group(GroupStep { shard, epoch, leader_node: group.leader_node, kind }))
}

/// The catalog follows what the group did.
fn settle(observed: &Observed, action: &Action, shard: &Shard, group: &Group) -> Step {
    let mut change = Change::default();
    let mut parent = reshaped(shard, group.range_epoch, observed.now_ms);
    let (state, progress) = if group.range_end == action.split_key {
        parent.end = action.split_key.clone();
        let (shard_id, start, end) = (action.new_shard_id, action.split_key.clone(), shard.end.clone());
        let (first_start, first_end, joinable) = (None, None, !action.reason.is_empty());
        // What was moved of the parent says nothing of its child, which may be moved at once.
        let child = Shard { shard_id, start, end, first_start, first_end, joinable, shift: None, ..parent.clone() };
        change.put(Record::Shard(child));
        (ActionState::Done, format!("shard {shard_id} begins there"))
    } else {
        (
            ActionState::Failed,
            "given up: transactions over several shards did not end, or the shard had no leader".to_owned(),
        )
    };
    let why = format!("action {} on shard {}: {progress}", action.action_id, shard.shard_id);
    change.put(Record::Shard(parent)).put(Record::Action(ended(action, state, &progress, observed.now_ms)));
    Step::Catalog { change, why, check: None }
}

/// What an action waits for, written down when it changes.
pub(super) fn report(action: &Action, words: &str) -> Option<Step> {
    if action.progress == words {
        return None;
    }
    let mut change = Change::default();
    change.put(Record::Action(Action { progress: words.to_owned(), ..action.clone() }));
    let why = format!("action {} on shard {}: {words}", action.action_id, action.shard_id);
    Some(Step::Catalog { change: change.with_watch(RecordKey::Shard(action.shard_id)), why, check: None })
}
