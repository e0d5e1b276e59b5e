//! Describes what a change of a keyspace's settings discards or fails to achieve, for `keyspace update` and `apply`.
//! No I/O.

use std::time::Duration;

use kv_proto::pb::admin::v1::{Keyspace, Node, NodeState, UpdateKeyspaceRequest};
use kv_view::human;

use crate::io::values;

/// Returns the data that an update discards, given the keyspace's current settings. Each item can follow "discards".
pub(crate) fn update_losses(current: &Keyspace, update: &UpdateKeyspaceRequest) -> Vec<String> {
    let Keyspace { retention_seconds, max_age_seconds, replicas, .. } = *current;
    let shown = |seconds| human::duration(Duration::from_secs(seconds));
    let history = update.retention_seconds.filter(|after| *after < retention_seconds).map(|after| {
        let versions = match after {
            0 => "all old versions".to_owned(),
            _ => format!("versions that were replaced more than {} ago", shown(after)),
        };
        let recovery = if after == 0 { "; this ends its point-in-time recovery" } else { "" };
        format!("{versions}, which snapshot reads, resumed watches, incremental backups and archives use{recovery}")
    });
    let keys = update.max_age_seconds.filter(|after| is_lower_limit(max_age_seconds, *after)).map(|after| {
        format!("every key written from now on, at most {} after its write; keys cannot have a lease", shown(after))
    });
    // The cluster refuses an even number.
    let copies = update.replicas.filter(|after| *after < replicas && after % 2 == 1).map(|after| {
        let effect = match after / 2 {
            0 => "one lost disk then loses its data".to_owned(),
            failures => format!("a shard then survives the loss of {}", human::count(failures as usize, "node")),
        };
        format!("{} of the {replicas} replicas of each shard; {effect}", replicas - after)
    });
    history.into_iter().chain(keys).chain(copies).collect()
}

/// Returns whether a limit is new or lower than before. 0 means no limit.
pub(crate) fn is_lower_limit(before: u64, after: u64) -> bool {
    after > 0 && (before == 0 || after < before)
}

/// Describes the leader zones that contain no node. The cluster accepts them, because nodes may join them later.
pub(crate) fn empty_zones(zones: &[String], nodes: &[Node]) -> Option<String> {
    let has_node = |zone: &str| nodes.iter().any(|node| node.zone == zone && node.state() != NodeState::Removed);
    let empty: Vec<_> = zones.iter().filter(|zone| !has_node(zone)).map(|zone| values::show(zone.as_bytes())).collect();
    (!empty.is_empty()).then(|| {
        format!("no node is in leader zone {}, so no leader moves there: see kvctl node list", empty.join(" or "))
    })
}
