//! Plans the next step of merging two adjacent shards, from the catalog and the status of both leaders. No I/O.
//!
//! Keys move from the source (right) shard to the target (left) shard in chunks. The source is frozen while a chunk
//! moves. The catalog is updated after each chunk, so both shards serve requests in between.
//!
//! Invariants: a frozen shard resumes as soon as its remaining range is certain, even if the controller has changed.
//!
//! Not here: choosing shards to merge (`resize`), moving the data (kv-raft).

use bytes::Bytes;
use kv_proto::keys::Layout;
use kv_proto::pb::admin::v1::{Action, ActionState, Shard};

use super::observed::Observed;
use super::split::report;
use super::step::{GroupStep, GroupStepKind, Merge, Side, Step};
use crate::catalog::change::Change;
use crate::catalog::edits::merges::reshaped;
use crate::catalog::edits::nodes::ended;
use crate::catalog::records::{Record, RecordKey, Records};
use crate::catalog::view::layout;

/// No further chunk is started after this time. Keys that have moved stay in the target.
const GIVE_UP_MS: u64 = 600_000;

/// The boundary between the two shards after a step, as their Raft groups report it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Border {
    /// The encoded end key of the target shard.
    pub end: Bytes,
    /// The target's range epoch.
    pub takers_epoch: u64,
    /// The source's range epoch.
    pub givers_epoch: u64,
    /// Why the merge cannot continue, if it cannot.
    pub refusal: Option<String>,
}

/// Returns the merge's next step.
#[must_use]
pub fn next(records: &Records, observed: &Observed, action: &Action, taker: &Shard) -> Option<Step> {
    let Some(giver) = records.shards.get(&action.merged_shard_id) else {
        return Some(end(action, ActionState::Failed, "the other shard no longer exists", observed.now_ms));
    };
    let [Some(taking), Some(giving)] = [taker, giver].map(|shard| observed.groups.get(&shard.shard_id)) else {
        return report(action, "waiting: one of the shards has no reachable leader");
    };
    let is_late = observed.now_ms.saturating_sub(action.started_ms) > GIVE_UP_MS;
    // A merged shard has the later of both times, which would expire the other shard's keys early.
    let refusal = if taking.is_ahead || giving.is_ahead {
        Some("the timestamps of one of the shards are ahead of the clocks (see `kvctl doctor`)")
    } else {
        is_late.then_some("the merge timed out")
    };
    let is_over = giving.frozen && taking.range_end == giver.end;
    let has_changed = taking.range_epoch > taker.range_epoch || giving.range_epoch > giver.range_epoch;
    if is_over || !giving.frozen && has_changed {
        let (end, takers_epoch) = (taking.range_end.clone(), taking.range_epoch);
        let border =
            Border { end, takers_epoch, givers_epoch: giving.range_epoch, refusal: refusal.map(str::to_owned) };
        return Some(follow(action, [taker, giver], &border, observed.now_ms));
    }
    if !giving.frozen && refusal.is_some() {
        // Raise the source's range epoch, or a log entry in flight could still freeze it.
        let (key, range_epoch, leader_node) = (Bytes::new(), giving.range_epoch, giving.leader_node);
        let (shard, epoch, kind) = (giver.shard_id, giver.epoch, GroupStepKind::GiveUpSplit { key, range_epoch });
        return Some(Step::Group(GroupStep { shard, epoch, leader_node, kind }));
    }
    let side = |shard: &Shard, leader_node: u64, range_epoch: u64| Side {
        shard: shard.shard_id,
        epoch: shard.epoch,
        leader_node,
        range_epoch,
    };
    Some(Step::Merge(Merge {
        action: action.action_id,
        taker: side(taker, taking.leader_node, taking.range_epoch),
        giver: side(giver, giving.leader_node, giving.range_epoch),
        is_hashed: records.keyspaces.get(&taker.keyspace_id).is_some_and(|keyspace| layout(keyspace) == Layout::Hash),
        is_frozen: giving.frozen,
    }))
}

/// Returns the step that records the new boundary in the catalog.
#[must_use]
pub fn follow(action: &Action, [taker, giver]: [&Shard; 2], border: &Border, now_ms: u64) -> Step {
    let mut change = Change::default();
    let wider = Shard { end: border.end.clone(), ..reshaped(taker, border.takers_epoch, now_ms) };
    change.put(Record::Shard(wider));
    let is_over = border.end == giver.end;
    if is_over {
        change.delete(RecordKey::Shard(giver.shard_id));
    } else {
        let start = border.end.clone();
        change.put(Record::Shard(Shard { start, ..reshaped(giver, border.givers_epoch, now_ms) }));
    }
    let (taker, giver) = (taker.shard_id, giver.shard_id);
    let (after, progress) = match &border.refusal {
        _ if is_over => {
            let progress = format!("it holds the keys of shard {giver}");
            (ended(action, ActionState::Done, &progress, now_ms), progress)
        }
        Some(why) => {
            let progress = format!("shard {giver} keeps its remaining keys: {why}");
            (ended(action, ActionState::Failed, &progress, now_ms), progress)
        }
        None => {
            let progress = format!("takes over the keys of shard {giver}");
            (Action { progress: progress.clone(), ..action.clone() }, progress)
        }
    };
    change.put(Record::Action(after));
    Step::Catalog { change, why: format!("action {} on shard {taker}: {progress}", action.action_id), check: None }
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
