//! Describes cluster events in words, and merges the reports of several nodes into one list. No I/O.
//!
//! Invariants: a description contains no key and no value of a cluster setting, because support bundles include it.
//!
//! Not here: storing events (`history`); the stalls that explain a slow request (`explain`).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::pb::admin::v1::{
    Action, ActionKind, ActionState, Catalog, ClusterEvent, Keyspace, KeyspaceState, NodeState,
};
use kv_proto::words;

/// Equal reports of different nodes within this time describe one event.
const SAME_EVENT_MS: u64 = 5000;
/// An election of more shards is described by their number.
const SHARDS_NAMED_MAX: usize = 6;

/// The kind of an event and its sentence.
pub type Description = (&'static str, String);

/// Describes the elections that a node has won, if there are any.
#[must_use]
pub fn elections(node: u64, shards: &BTreeSet<u64>) -> Option<Description> {
    let shards = match Vec::from_iter(shards).as_slice() {
        [] => return None,
        [only] => format!("shard {only}"),
        few if few.len() <= SHARDS_NAMED_MAX => format!("shards {}", words::list(few)),
        many => format!("{} shards", many.len()),
    };
    Some(("election", format!("Node {node} became the leader of {shards}")))
}

/// Describes the differences between two versions of the catalog.
#[must_use]
pub fn catalog_changes(before: &Catalog, after: &Catalog) -> Vec<Description> {
    let mut changes = Vec::new();
    for node in &after.nodes {
        let earlier = before.nodes.iter().find(|earlier| earlier.node_id == node.node_id);
        let what = match node.state() {
            _ if earlier.is_none() => "joined the cluster",
            _ if earlier.is_some_and(|earlier| earlier.state == node.state) => continue,
            NodeState::Active | NodeState::Unspecified => "accepts replicas again",
            NodeState::Draining => "began to drain",
            NodeState::Drained => "was drained",
            NodeState::Removed => "was removed",
            NodeState::Lost => "lost its data",
        };
        changes.push(("membership", format!("Node {} {what}", node.node_id)));
    }
    for (with, without, what) in [(before, after, "deleted"), (after, before, "created")] {
        for (_, name) in keyspaces(with).difference(&keyspaces(without)) {
            changes.push(("keyspace", format!("Keyspace {name} was {what}")));
        }
    }
    let retentions: BTreeMap<_, _> = before.keyspaces.iter().map(|old| (old.keyspace_id, old)).collect();
    changes.extend(after.keyspaces.iter().filter_map(|new| retention_change(retentions.get(&new.keyspace_id)?, new)));
    let known: BTreeSet<_> = before.actions.iter().map(|action| (action.action_id, action.state)).collect();
    let changed = after.actions.iter().filter(|action| !known.contains(&(action.action_id, action.state)));
    changes.extend(changed.filter_map(ended_action));
    for setting in after.settings.iter().filter(|setting| !before.settings.contains(setting)) {
        changes.push(("setting", format!("Setting {} was changed", setting.name)));
    }
    for setting in before.settings.iter().filter(|old| after.settings.iter().all(|new| new.name != old.name)) {
        changes.push(("setting", format!("Setting {} was reset", setting.name)));
    }
    if after.feature_level != before.feature_level {
        changes.push(("upgrade", format!("The cluster reached feature level {}", after.feature_level)));
    }
    changes
}

fn keyspaces(catalog: &Catalog) -> BTreeSet<(u32, &str)> {
    let live = catalog.keyspaces.iter().filter(|keyspace| keyspace.state() != KeyspaceState::Deleting);
    live.map(|keyspace| (keyspace.keyspace_id, keyspace.name.as_str())).collect()
}

fn retention_change(before: &Keyspace, after: &Keyspace) -> Option<Description> {
    let name = &after.name;
    let what = match after.retention_seconds {
        seconds if seconds == before.retention_seconds || before.lasting_identity() != after.lasting_identity() => {
            return None;
        }
        0 => format!("The retention of keyspace {name} was turned off"),
        seconds if after.consumer_retention_set_ms != 0 => {
            format!("Keyspace {name} got a retention of {seconds} s for its first consumer group")
        }
        seconds => format!("The retention of keyspace {name} was set to {seconds} s"),
    };
    Some(("keyspace", what))
}

fn ended_action(action: &Action) -> Option<Description> {
    let outcome = match action.state() {
        ActionState::Done => "finished",
        ActionState::Failed => "failed",
        ActionState::Cancelled => "was cancelled",
        ActionState::Running | ActionState::Unspecified => return None,
    };
    let Action { shard_id, from_node_id, to_node_id, merged_shard_id, .. } = action;
    let what = match action.kind() {
        ActionKind::Split => format!("split of shard {shard_id}"),
        ActionKind::Merge => format!("merge of shards {shard_id} and {merged_shard_id}"),
        ActionKind::MoveReplica => format!("move of shard {shard_id} from node {from_node_id} to node {to_node_id}"),
        ActionKind::AddLearner => format!("addition of a learner to shard {shard_id}"),
        ActionKind::Promote => format!("promotion of a learner of shard {shard_id}"),
        ActionKind::RemoveReplica => format!("removal of a replica of shard {shard_id}"),
        ActionKind::ChangeVoters | ActionKind::Unspecified => format!("change of the voters of shard {shard_id}"),
    };
    Some(("action", format!("The {what} {outcome}")))
}

/// Drops copies, joins the reports of one event by different nodes, and returns the events oldest first.
#[must_use]
pub fn merge(mut reports: Vec<ClusterEvent>) -> Vec<ClusterEvent> {
    reports.sort_by_cached_key(|report| (report.time_ms, report.what.clone(), report.observer_node_ids.clone()));
    reports.dedup();
    let mut events: Vec<ClusterEvent> = Vec::new();
    for report in reports {
        let mut recent = events.iter_mut().rev().take_while(|event| report.time_ms - event.time_ms <= SAME_EVENT_MS);
        match recent.find(|event| event.what == report.what) {
            Some(event) if report.observer_node_ids.iter().all(|node| !event.observer_node_ids.contains(node)) => {
                event.observer_node_ids.extend(report.observer_node_ids);
                event.observer_node_ids.sort_unstable();
            }
            Some(_) | None => events.push(report),
        }
    }
    events
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::Setting;

    use super::*;

    #[test]
    fn two_observers_make_one_event_and_a_repetition_makes_two() {
        let event =
            |time_ms, nodes: &[u64]| ClusterEvent { time_ms, observer_node_ids: nodes.into(), ..Default::default() };
        let reports = vec![event(900, &[1]), event(100, &[2]), event(900, &[1]), event(3000, &[2]), event(9000, &[1])];
        assert_eq!(merge(reports), [event(100, &[1, 2]), event(3000, &[2]), event(9000, &[1])]);
    }

    #[test]
    fn changes_are_described_once_and_without_keys_or_values() {
        let mut split = Action { shard_id: 2, split_key: "secret".into(), ..Default::default() };
        split.set_kind(ActionKind::Split);
        split.set_state(ActionState::Done);
        let settings = vec![Setting { name: "otlp_endpoint".into(), value: "secret".into() }];
        let after = Catalog { actions: vec![split], settings, ..Default::default() };
        let texts: Vec<_> = catalog_changes(&Catalog::default(), &after).into_iter().map(|(_, what)| what).collect();
        assert_eq!(texts, ["The split of shard 2 finished", "Setting otlp_endpoint was changed"]);
        assert!(catalog_changes(&after, &after).is_empty());
    }

    #[test]
    fn a_change_of_the_retention_is_described_with_its_cause() {
        let catalog = |retention_seconds, consumer_retention_set_ms| {
            let name = "shop".into();
            let keyspace = Keyspace { name, retention_seconds, consumer_retention_set_ms, ..Default::default() };
            Catalog { keyspaces: vec![keyspace], ..Default::default() }
        };
        let versions = [catalog(0, 0), catalog(3600, 7), catalog(3600, 7), catalog(60, 0), catalog(0, 0)];
        let changes = versions.array_windows().flat_map(|[before, after]| catalog_changes(before, after));
        let expected = [
            "Keyspace shop got a retention of 3600 s for its first consumer group",
            "The retention of keyspace shop was set to 60 s",
            "The retention of keyspace shop was turned off",
        ];
        assert_eq!(changes.map(|(_, what)| what).collect::<Vec<_>>(), expected);
    }
}
