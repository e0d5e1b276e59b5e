//! Words the finding for shards that are unavailable, by the cause of their outage.
//!
//! Invariants: a forced recovery is suggested only if all missing nodes are down, and no node still hears from one.
//!
//! Not here: deciding that a shard is unavailable (`shards::availability`); grouping the shards (`doctor::shards`).

use kv_proto::ids::SYSTEM_SHARD;

use super::shards::AffectedShards;
use super::{ClusterState, Finding, Severity, finding};
use crate::human;
use crate::shards::Outage;

/// Returns `None` for empty voters, which have a rule of their own.
pub(super) fn finding_of(cluster: &ClusterState<'_>, outage: &Outage, shards: &AffectedShards) -> Option<Finding> {
    Some(match outage {
        Outage::VotersDown { missing, needed } => no_quorum(cluster, shards, missing, *needed),
        Outage::NoLeader { alive, voters } => no_leader(shards, *alive, *voters),
        Outage::HungDisks(nodes) => hung_disks(cluster, shards, nodes),
        Outage::CutOff { leader, alive, voters } => cut_off(cluster, shards, *leader, *alive, *voters),
        Outage::NoSpace(full) => no_space(cluster, shards, full),
        Outage::EmptyVoters => return None,
    })
}

fn no_quorum(cluster: &ClusterState<'_>, shards: &AffectedShards, missing: &[u64], needed: usize) -> Finding {
    let names: Vec<String> = missing.iter().map(|node| cluster.name(*node)).collect();
    let (pronoun, serve) = if shards.ids.len() == 1 { ("its", "It serves") } else { ("their", "They serve") };
    let catalog = if shards.ids.contains(&SYSTEM_SHARD.0) {
        ". Shard 1 is the catalog: keyspaces, users and settings cannot be changed, and no replica is replaced"
    } else {
        ""
    };
    let what = format!(
        "{} {} lost {pronoun} quorum, because {} {} not answer. {serve} neither writes nor linearizable reads{catalog}",
        shards.title,
        shards.verbs.0,
        human::list(&names),
        if missing.len() == 1 { "does" } else { "do" },
    );
    let (when, start) = cluster.start(missing.first().copied().unwrap_or_default());
    let back = match missing.len() == needed {
        true if needed == 1 => when.to_owned(),
        true => "bring them all back, this one first".to_owned(),
        false => format!("bring {needed} of them back, for example this one"),
    };
    let lost: Vec<String> =
        cluster.nodes.keys().filter(|node| cluster.is_confirmed_down(**node)).map(u64::to_string).collect();
    let found = finding(Severity::Critical, "no-quorum", shards.subject(), what);
    if missing.iter().any(|node| !cluster.is_alive(*node) && !cluster.is_confirmed_down(*node)) {
        return found.help("some of them are still running: see their state, and repair them", "kvctl node list");
    }
    found.help(back, start).help(
        "only if they are permanently lost: save the data (docs/troubleshooting.md), stop the survivors, and run this \
         on each; it shows what may be lost, and asks",
        cluster.recover(&lost.join(",")),
    )
}

fn no_leader(shards: &AffectedShards, alive: usize, voters: usize) -> Finding {
    let what = format!("{} {} no leader, though {alive} of {voters} voters answer", shards.title, shards.verbs.0);
    let id = shards.first();
    finding(Severity::Critical, "no-leader", shards.subject(), what)
        .help(
            "an election takes a second, or several syncs on slow disks; check again",
            format!("kvctl shard describe {id}"),
        )
        .help("if it lasts, look for nodes that refuse to lead or do not reach their peers", "kvctl node status")
}

fn cut_off(cluster: &ClusterState<'_>, shards: &AffectedShards, leader: u64, alive: usize, voters: usize) -> Finding {
    let node = cluster.name(leader);
    let what = format!(
        "{} {} no quorum: the leader on {node} cannot reach a majority, though {alive} of {voters} voters are \
         reachable from here",
        shards.title, shards.verbs.0
    );
    finding(Severity::Critical, "no-quorum", shards.subject(), what)
        .help("restarted nodes reconnect within seconds; check again", "kvctl doctor")
        .help(format!("check the network and firewall of node {leader}"), format!("kvctl node status {leader}"))
}

fn no_space(cluster: &ClusterState<'_>, shards: &AffectedShards, full: &[u64]) -> Finding {
    let what = format!(
        "{} {} no quorum, because the disk of {} is full and too few other voters run: writes and linearizable reads \
         are refused",
        shards.title,
        shards.verbs.0,
        cluster.names(full)
    );
    let node = full.first().copied().unwrap_or_default();
    finding(Severity::Critical, "no-quorum", shards.subject(), what)
        .help("free disk space; this shows the data directory", format!("kvctl node status {node}"))
        .help("or bring back a node that is down", "kvctl node list")
}

fn hung_disks(cluster: &ClusterState<'_>, shards: &AffectedShards, nodes: &[u64]) -> Finding {
    let (disk, hangs) = if nodes.len() == 1 { ("disk", "hangs") } else { ("disks", "hang") };
    let names = cluster.names(nodes);
    let what =
        format!("{} {} no quorum for writes, because the {disk} of {names} {hangs}", shards.title, shards.verbs.0);
    finding(Severity::Critical, "no-quorum", shards.subject(), what)
        .help("the other voters elect a leader within seconds if they are a majority; check again", "kvctl doctor")
        .help("otherwise repair a disk, or bring back a node that is down", "kvctl node list")
}
