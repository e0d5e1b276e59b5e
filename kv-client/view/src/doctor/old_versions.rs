//! Names the keyspaces in which deleting frees no space, because a retention or a pinned snapshot keeps old versions.
//!
//! Not here: whether a node is short of space (`disks`, `memory`).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use kv_proto::ids::SYSTEM_KEYSPACE;
use kv_proto::limits::SNAPSHOT_MS_MAX;
use kv_proto::pb::admin::v1::{Keyspace, KeyspaceState};

use super::{ClusterState, Finding};
use crate::human;

/// The most keyspaces that a finding names.
const NAMED_MAX: usize = 3;

/// The replicas of one keyspace on some nodes.
#[derive(Default)]
struct Usage {
    bytes: u64,
    keeps_history: bool,
}

/// Adds the largest such keyspaces of these nodes to a finding, with the commands that free their space.
pub(super) fn explain(cluster: &ClusterState<'_>, nodes: &[u64], mut found: Finding) -> Finding {
    let keyspaces = largest_first(cluster, nodes);
    let mut causes = Vec::new();
    let mut is_pinned = false;
    for keyspace in keyspaces.iter().take(NAMED_MAX) {
        let name = &keyspace.name;
        if keyspace.retention_seconds == 0 {
            causes.push(format!("keyspace {name} has a pinned snapshot"));
            is_pinned = true;
            continue;
        }
        let retention = human::duration(Duration::from_secs(keyspace.retention_seconds));
        causes.push(format!("keyspace {name} has a retention of {retention}"));
        if keyspace.etcd.is_some() && keyspace.retention_seconds == 1 {
            continue;
        }
        let shortest = if keyspace.etcd.is_some() { "1s" } else { "0s" };
        let facts = cluster.facts;
        let archiving = facts.schedules.iter().find(|one| one.archive && one.selects(keyspace, &facts.tenants));
        let verb = if keyspace.etcd.is_some() { "may interrupt" } else { "ends" };
        let schedule = archiving.map(|schedule| format!(" by schedule {}", schedule.name)).unwrap_or_default();
        found = found.help(
            format!(
                "or drop the old versions of keyspace {name}, which ends reads of its past and {verb} its \
                 point-in-time recovery{schedule}"
            ),
            format!("kvctl keyspace update {name} --retention {shortest}"),
        );
    }
    if causes.is_empty() {
        return found;
    }
    if keyspaces.len() > NAMED_MAX {
        causes.push(format!("further keyspaces ({}) keep old versions", keyspaces.len() - NAMED_MAX));
    }
    found.what = format!("{}. Deleted values keep their space while {}", found.what, human::list(&causes));
    let lifetime = human::duration(Duration::from_millis(SNAPSHOT_MS_MAX));
    let wait = format!(
        "a snapshot expires within {lifetime} once its holder has stopped, and `kvctl -k KEYSPACE pin release --all` ends \
         it now; see what holds it"
    );
    found.help_if(is_pinned, wait, "kvctl disk")
}

/// Returns the keyspaces that keep old versions on these nodes.
fn largest_first<'a>(cluster: &ClusterState<'a>, nodes: &[u64]) -> Vec<&'a Keyspace> {
    let mut usages: BTreeMap<u32, Usage> = BTreeMap::new();
    for listing in &cluster.facts.shards {
        let Some(shard) = &listing.shard else { continue };
        for replica in listing.replicas.iter().filter(|replica| nodes.contains(&replica.node_id)) {
            let usage = usages.entry(shard.keyspace_id).or_default();
            usage.bytes += replica.data_bytes;
            usage.keeps_history |= replica.keeps_history;
        }
    }
    let keeping = cluster.facts.keyspaces.iter().filter_map(|keyspace| {
        let usage = usages.get(&keyspace.keyspace_id)?;
        let is_of_user = keyspace.keyspace_id != SYSTEM_KEYSPACE.0 && keyspace.state() == KeyspaceState::Ready;
        // Nodes of earlier releases do not report their history.
        (is_of_user && (usage.keeps_history || keyspace.retention_seconds > 0)).then_some((usage.bytes, keyspace))
    });
    let mut keeping: Vec<(u64, &Keyspace)> = keeping.collect();
    keeping.sort_by_key(|(bytes, _)| Reverse(*bytes));
    keeping.into_iter().map(|(_, keyspace)| keyspace).collect()
}

#[cfg(test)]
mod tests {
    use super::super::tests::{healthy, status, text};
    use super::*;

    #[test]
    fn a_node_that_is_short_of_space_names_the_largest_keyspaces_that_keep_old_versions() {
        let mut facts = healthy();
        status(&mut facts, 1).disk_free_bytes = 300 << 20;
        facts.shards[0].replicas[1].keeps_history = true;
        assert!(!text(&facts, "disk-low").0.contains("Deleted"), "the snapshot is on another node");
        facts.shards[0].replicas[0].keeps_history = true;
        let (what, commands) = text(&facts, "disk-low");
        assert!(what.ends_with("keep their space while keyspace default has a pinned snapshot"), "{what}");
        assert!(!commands.iter().any(|command| command.contains("--retention")), "{commands:?}");

        for (listing, keyspace_id) in facts.shards.iter_mut().skip(1).zip(3..) {
            listing.shard.as_mut().unwrap().keyspace_id = keyspace_id;
            listing.replicas[0].data_bytes = keyspace_id.into();
            let name = format!("k{keyspace_id}");
            facts.keyspaces.push(Keyspace { keyspace_id, name, retention_seconds: 30, ..facts.keyspaces[0].clone() });
        }
        status(&mut facts, 1).read_only = true;
        let (what, commands) = text(&facts, "disk-full");
        assert!(what.contains("while keyspace k7 has a retention of 30s") && what.contains("(3) keep"), "{what}");
        assert_eq!(commands[2..5], [7, 6, 5].map(|id| format!("kvctl keyspace update k{id} --retention 0s")));
        let helps = crate::doctor::diagnose(&facts).into_iter().flat_map(|found| found.help);
        assert_eq!(helps.filter(|help| help.when.contains("ends its point-in-time recovery")).count(), 3);
        status(&mut facts, 1).in_memory = true;
        assert!(text(&facts, "memory-full").0.contains("keyspace k7"));
    }
}
