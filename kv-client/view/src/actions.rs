//! JSON documents for actions: multi-step changes of a shard, such as a split or a replica move.

use kv_proto::pb::admin::v1::{Action, ActionKind, ActionState};

use crate::document::document;
use crate::shards::{Kinds, SplitPoint};
use crate::text::{binary, utf8};

/// Returns the name of an action's kind.
pub fn kind_name(kind: ActionKind) -> &'static str {
    match kind {
        ActionKind::AddLearner => "add learner",
        ActionKind::Promote => "promote",
        ActionKind::RemoveReplica => "remove replica",
        ActionKind::MoveReplica => "move replica",
        ActionKind::ChangeVoters => "change voters",
        ActionKind::Split => "split",
        ActionKind::Merge => "merge",
        ActionKind::Unspecified => "action",
    }
}

/// Returns the name of an action's state.
pub fn state_name(state: ActionState) -> &'static str {
    match state {
        ActionState::Running => "running",
        ActionState::Done => "done",
        ActionState::Failed => "failed",
        ActionState::Cancelled => "cancelled",
        ActionState::Unspecified => "unknown",
    }
}

document! {
    /// A change of a shard that takes several steps.
    ActionView(action: &Action, kinds: &Kinds)
    where
        is_split = action.kind() == ActionKind::Split,
        split_point = SplitPoint::of(&action.split_key, kinds).filter(|_| is_split),
        key = if let Some(SplitPoint::Key(key)) = &split_point { Some(key.as_ref()) } else { None };
    {
        action: u64 = action.action_id,
        kind: &'static str = kind_name(action.kind()),
        /// running, done, failed or cancelled.
        state: &'static str = state_name(action.state()),
        shard: u64 = action.shard_id,
        from_node: u64 = action.from_node_id,
        to_node: u64 = action.to_node_id,
        voter_nodes: Vec<u64> = action.voter_node_ids.clone(),
        progress: String = action.progress.clone(),
        percent: u32 = action.percent,
        started_ms: u64 = action.started_ms,
        ended_ms: u64 = action.ended_ms,
        forced: Vec<String> = action.forced.clone(),
        planned_epoch: u64 = action.planned_epoch,
        /// Why the cluster started the action; empty if an operator did.
        reason: String = action.reason.clone(),
    }.optional {
        merged_shard: u64 = (action.kind() == ActionKind::Merge).then_some(action.merged_shard_id),
        new_shard: u64 = is_split.then_some(action.new_shard_id),
        split_slot: u16 = if let Some(SplitPoint::Slot(slot)) = split_point { Some(slot) } else { None },
        split_key: String = key.and_then(utf8),
        split_key_base64: String = key.and_then(binary),
    }
}
