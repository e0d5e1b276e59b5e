//! Doctor rules for shards: lost quorum, no leader, too few voters, old locks, and replicas that lag, diverge or are
//! down.
//!
//! Invariants: shards with the same problem and cause share one finding.
//!
//! Not here: nodes (`nodes`), the wording of outages (`outages`), leader placement (`leaders`).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_proto::pb::admin::v1::{KeyspaceState, NodeState, Replica, ReplicaRole, Shard, ShardListing};

use super::{ClusterState, Finding, Severity, drain, finding, leader_of, outages};
use crate::assessment::NodeHealth;
use crate::human;
use crate::shards::{Outage, follower_lag, is_catalog, status_by_id};

/// In log entries. A follower under full load is a few hundred behind; this many take noticeable time to catch up.
const LAG_MAX: u64 = 1000;

/// In log entries. A smaller lag may just be in flight while a follower appears stalled.
const LAG_STALLED: u64 = 16;

/// An abandoned transaction is resolved within a second once its shards have leaders, so an older lock is reported.
const OLD_LOCK_MS: u64 = 5_000;

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let mut problems: BTreeMap<ShardProblem, Vec<&ShardListing>> = BTreeMap::new();
    let mut lagging: BTreeMap<u64, Vec<Lag>> = BTreeMap::new();
    let mut wrong = Vec::new();
    for listing in &cluster.facts.shards {
        let Some(shard) = &listing.shard else { continue };
        if shard.creating {
            continue;
        }
        let stopped = cluster.assessment.outage(listing);
        let serves = stopped.is_none();
        let idle = down_replicas(cluster, listing, shard);
        for problem in stopped.map(ShardProblem::Unavailable).into_iter().chain(idle) {
            problems.entry(problem).or_default().push(listing);
        }
        if serves {
            if let Some(problem) = voters(cluster, listing, shard) {
                problems.entry(problem).or_default().push(listing);
            }
            for (node, description) in lags(cluster, listing, shard) {
                lagging.entry(node).or_default().push(Lag { shard_id: shard.shard_id, description });
            }
        }
        wrong.extend(wrong_replicas(cluster, listing, shard));
        wrong.extend(old_lock(listing, shard));
    }
    let mut explained: Vec<(Finding, usize)> = problems
        .iter()
        .filter_map(|(problem, shards)| Some((explain_in_parts(cluster, problem, shards)?, shards.len())))
        .collect();
    // The console's overview shows only the first finding, so the largest outage comes first.
    explained.sort_by_key(|(finding, shards)| Reverse(finding.is_outage().then_some(*shards)));
    let mut findings: Vec<Finding> = explained.into_iter().map(|(finding, _)| finding).collect();
    findings.extend(wrong);
    findings.extend(lagging.into_iter().map(|(node, replicas)| lag_finding(cluster, node, &replicas)));
    findings.extend(keyspaces(cluster));
    findings
}

/// A shard's problem and its cause. Findings are grouped by this value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ShardProblem {
    Unavailable(Outage),
    /// The shard has fewer voters than its keyspace's replication factor.
    UnderReplicated {
        have: usize,
        want: usize,
        remedy: Remedy,
    },
    /// A replica is down although its node is reachable.
    ReplicaDown {
        node: u64,
    },
}

/// How to give a shard another voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Remedy {
    Running,
    // Too few nodes can take a replica, and this one is full, sick or down.
    AwaitNode { node: u64 },
    Promote { node: u64 },
    Add { node: u64 },
    NewNode,
}

/// The shards of one finding, with the wording for their number.
pub(super) struct AffectedShards {
    pub(super) ids: Vec<u64>,
    pub(super) title: String,
    pub(super) verbs: (&'static str, &'static str),
}

impl AffectedShards {
    pub(super) fn new(listings: &[&ShardListing]) -> Self {
        let ids: Vec<u64> = listings.iter().filter_map(|listing| Some(listing.shard.as_ref()?.shard_id)).collect();
        let keyspaces: std::collections::BTreeSet<String> =
            listings.iter().map(|listing| crate::text::show(listing.keyspace.as_bytes()).to_string()).collect();
        let keyspaces: Vec<String> = keyspaces.into_iter().collect();
        let noun = if keyspaces.len() == 1 { "keyspace" } else { "keyspaces" };
        let title = format!("{} of {noun} {}", human::shards(&ids), human::list(&keyspaces));
        Self { verbs: if ids.len() == 1 { ("has", "does not run") } else { ("have", "do not run") }, ids, title }
    }

    pub(super) fn first(&self) -> u64 {
        self.ids.first().copied().unwrap_or_default()
    }

    /// "shard 7", "shards 2 to 5".
    pub(super) fn subject(&self) -> String {
        human::shards(&self.ids)
    }

    /// Extends the advice for a single-shard command if the finding covers several shards.
    fn each(&self, when: &str) -> String {
        if self.ids.len() == 1 { when.to_owned() } else { format!("{when}; for each of these shards") }
    }
}

fn voters_of(shard: &Shard) -> impl Iterator<Item = &Replica> {
    shard.replicas.iter().filter(|replica| replica.role() == ReplicaRole::Voter)
}

/// Checks that a shard has as many voters as its keyspace's replication factor.
fn voters(cluster: &ClusterState<'_>, listing: &ShardListing, shard: &Shard) -> Option<ShardProblem> {
    let keyspace = cluster.facts.keyspaces.iter().find(|keyspace| keyspace.keyspace_id == shard.keyspace_id)?;
    let have = voters_of(shard).count();
    let want = keyspace.replicas as usize;
    if have >= want {
        return None;
    }
    if let Some(node) = awaited_node(cluster, shard, want - have) {
        return Some(ShardProblem::UnderReplicated { have, want, remedy: Remedy::AwaitNode { node } });
    }
    let learner = shard.replicas.iter().find(|replica| replica.role() == ReplicaRole::Learner);
    let remedy = match (learner, cluster.candidates(listing).first()) {
        _ if cluster.has_running_action(shard.shard_id) => Remedy::Running,
        (Some(learner), _) => Remedy::Promote { node: learner.node_id },
        (None, Some(node)) => Remedy::Add { node: *node },
        (None, None) => Remedy::NewNode,
    };
    Some(ShardProblem::UnderReplicated { have, want, remedy })
}

/// Returns a full, sick or unreachable node that the controller needs for a shard's `missing` voters.
fn awaited_node(cluster: &ClusterState<'_>, shard: &Shard, missing: usize) -> Option<u64> {
    if shard.fewer_voters || cluster.has_running_action(shard.shard_id) {
        return None;
    }
    let active = cluster.nodes.iter().filter(|(_, (node, _))| node.state() == NodeState::Active).map(|(id, _)| *id);
    let spare = active.filter(|node| voters_of(shard).all(|voter| voter.node_id != *node));
    let (ready, blocked): (Vec<u64>, Vec<u64>) =
        spare.partition(|node| cluster.assessment.node(*node) == NodeHealth::Up && !is_full(cluster, *node));
    blocked.first().copied().filter(|_| ready.len() < missing)
}

fn is_full(cluster: &ClusterState<'_>, node: u64) -> bool {
    cluster.status(node).is_some_and(|status| status.read_only)
}

/// Returns the replicas that are down although their node is reachable.
fn down_replicas(cluster: &ClusterState<'_>, listing: &ShardListing, shard: &Shard) -> Vec<ShardProblem> {
    let unreachable = shard
        .replicas
        .iter()
        .filter(|replica| cluster.is_alive(replica.node_id) && status_by_id(listing, replica.replica_id).is_none());
    unreachable.map(|replica| ShardProblem::ReplicaDown { node: replica.node_id }).collect()
}

/// Explains a problem. In an outage, the catalog and the other shards each get a part.
fn explain_in_parts(cluster: &ClusterState<'_>, problem: &ShardProblem, shards: &[&ShardListing]) -> Option<Finding> {
    let of = |shards: &[&ShardListing]| explain(cluster, problem, &AffectedShards::new(shards));
    let whole = of(shards)?;
    let (catalog, others): (Vec<&ShardListing>, Vec<&ShardListing>) =
        shards.iter().copied().partition(|listing| is_catalog(listing));
    if !whole.is_outage() || catalog.is_empty() || others.is_empty() {
        return Some(whole);
    }
    Some(Finding { parts: vec![of(&catalog)?, of(&others)?], ..whole })
}

fn explain(cluster: &ClusterState<'_>, problem: &ShardProblem, shards: &AffectedShards) -> Option<Finding> {
    Some(match problem {
        ShardProblem::Unavailable(outage) => outages::finding_of(cluster, outage, shards)?,
        ShardProblem::UnderReplicated { have, want, remedy } => {
            under_replicated(cluster, shards, *have, *want, *remedy)
        }
        ShardProblem::ReplicaDown { node } => {
            let verb = shards.verbs.1;
            let of = &shards.title;
            let noun = if shards.ids.len() == 1 { "the replica" } else { "replicas" };
            let what = format!("{noun} of {of} {verb} on {}, though that node answers", cluster.name(*node));
            finding(Severity::Warning, "replica-down", shards.subject(), what).help(
                "a new replica starts within seconds; otherwise check the node's log",
                format!("kvctl node status {node}"),
            )
        }
    })
}

fn under_replicated(
    cluster: &ClusterState<'_>,
    shards: &AffectedShards,
    have: usize,
    want: usize,
    remedy: Remedy,
) -> Finding {
    let severity = if remedy == Remedy::Running { Severity::Note } else { Severity::Warning };
    let verb = shards.verbs.0;
    let what = format!("{} {verb} {} instead of the configured {want}", shards.title, human::count(have, "voter"));
    let found = finding(severity, "under-replicated", shards.subject(), what);
    let id = shards.first();
    match remedy {
        Remedy::Running => found.help("a repair is in progress", "kvctl action list --running"),
        Remedy::AwaitNode { node } => {
            let (needed, state) = if is_full(cluster, node) {
                ("a node with disk space", "full")
            } else {
                ("a healthy node", "not healthy")
            };
            let what =
                format!("{}: the controller waits for {needed}, and {} is {state}", found.what, cluster.name(node));
            Finding { what, ..found }
                .help("the voters are added automatically once enough nodes can take them", "kvctl node list")
                .help("or add a node", cluster.add_node())
        }
        Remedy::Promote { node } => {
            found.help(shards.each("make its learner a voter"), format!("kvctl shard promote {id} --node {node}"))
        }
        Remedy::Add { node } => found
            .help(shards.each("add a replica"), format!("kvctl shard add-learner {id} --node {node}"))
            .help("and then", format!("kvctl shard promote {id} --node {node}")),
        Remedy::NewNode => found.help("no node is free for another replica: add one", cluster.add_node()),
    }
}

/// Reports replicas whose data differs from the majority's.
fn wrong_replicas(cluster: &ClusterState<'_>, listing: &ShardListing, shard: &Shard) -> Vec<Finding> {
    let wrong = listing.replicas.iter().filter(|status| status.quarantined);
    let findings = wrong.map(|status| {
        let id = shard.shard_id;
        let what = format!(
            "the replica of shard {id} of keyspace {} on {} differs from the majority: it is quarantined and \
             being replaced",
            crate::text::show(listing.keyspace.as_bytes()),
            cluster.name(status.node_id)
        );
        finding(Severity::Warning, "replica-wrong", format!("shard {id}"), what)
            .help("watch it being replaced", "kvctl action list --running")
            .help_all(drain::steps(cluster, status.node_id, "if it happens again, that node's disk or memory is bad:"))
    });
    findings.collect()
}

/// Reports a transaction that has held its locks for too long.
fn old_lock(listing: &ShardListing, shard: &Shard) -> Option<Finding> {
    let lock = leader_of(listing)?.oldest_lock.as_ref().filter(|lock| lock.age_ms >= OLD_LOCK_MS)?;
    let id = shard.shard_id;
    let age = human::duration(Duration::from_millis(lock.age_ms));
    let keyspace = crate::text::show(listing.keyspace.as_bytes());
    let shards = human::shards(&lock.shard_ids);
    let what = format!(
        "keys in shard {id} of keyspace {keyspace} are locked by a transaction over {shards} that began {age} ago: it ends once \
         all of them have a leader and a quorum"
    );
    Some(
        finding(Severity::Warning, "keys-locked", format!("shard {id}"), what)
            .help("find the shard without a leader", "kvctl shard list"),
    )
}

/// A replica that lags behind its leader.
struct Lag {
    shard_id: u64,
    /// Such as "shard 7 by 12,000 entries".
    description: String,
}

/// Returns the replicas on reachable nodes that are far behind, or behind and stalled.
fn lags(cluster: &ClusterState<'_>, listing: &ShardListing, shard: &Shard) -> Vec<(u64, String)> {
    let Some(leader) = leader_of(listing) else { return Vec::new() };
    let earlier = cluster
        .facts
        .earlier
        .iter()
        .find(|earlier| earlier.shard.as_ref().is_some_and(|other| other.shard_id == shard.shard_id))
        .and_then(leader_of);
    let mut lags = Vec::new();
    for replica in &shard.replicas {
        if replica.replica_id == leader.replica_id || !cluster.works(replica.node_id) {
            continue;
        }
        let follower = leader.followers.iter().find(|follower| follower.replica_id == replica.replica_id);
        let before = earlier.and_then(|leader| leader.followers.iter().find(|f| f.replica_id == replica.replica_id));
        let status = status_by_id(listing, replica.replica_id);
        let unapplied = status.map_or(0, |status| status.committed_index.saturating_sub(status.applied_index));
        let id = shard.shard_id;
        if let Some(follower) = follower {
            let stands_still = before.is_some_and(|before| before.matched_index == follower.matched_index);
            let lag = follower_lag(listing, follower);
            if lag >= LAG_STALLED && stands_still {
                lags.push((replica.node_id, format!("shard {id} by {} entries, stalled", human::grouped(lag))));
                continue;
            }
            if lag >= LAG_MAX {
                lags.push((replica.node_id, format!("shard {id} by {} entries", human::grouped(lag))));
                continue;
            }
        }
        if unapplied >= LAG_MAX {
            lags.push((
                replica.node_id,
                format!("shard {id} by {} entries not yet applied", human::grouped(unapplied)),
            ));
        }
    }
    lags
}

fn lag_finding(cluster: &ClusterState<'_>, node: u64, replicas: &[Lag]) -> Finding {
    let (noun, verb) = if replicas.len() == 1 { ("a replica", "lags") } else { ("replicas", "lag") };
    let cause = match cluster.status(node) {
        Some(status) if status.read_only => "; its disk is full",
        Some(_) | None => "",
    };
    let lags: Vec<&str> = replicas.iter().map(|lag| lag.description.as_str()).collect();
    let what = format!("{noun} on {} {verb} behind the leader{cause}: {}", cluster.name(node), human::list(&lags));
    let first = replicas.first().map_or(0, |lag| lag.shard_id);
    finding(Severity::Warning, "replica-lagging", format!("node {node}"), what)
        .help("watch it catch up", format!("kvctl shard describe {first}"))
        .help(
            "if it does not, see whether the node is short of CPU, disk or memory",
            format!("kvctl node status {node}"),
        )
}

fn keyspaces(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let unfinished = cluster.facts.keyspaces.iter().filter_map(|keyspace| {
        let doing = match keyspace.state() {
            KeyspaceState::Creating => "created",
            KeyspaceState::Deleting => "deleted",
            KeyspaceState::Ready | KeyspaceState::Unspecified => return None,
        };
        let name = crate::text::show(keyspace.name.as_bytes());
        let what = format!("keyspace {name} is still being {doing}");
        let found = finding(Severity::Note, "keyspace-unfinished", format!("keyspace {name}"), what);
        let former_voters = keyspace.former_voters.iter().flat_map(|set| set.node_ids.iter().copied());
        let is_awaited = |node: &u64| cluster.nodes.contains_key(node) && !cluster.is_alive(*node);
        let awaited: Vec<u64> = former_voters.filter(is_awaited).collect::<BTreeSet<_>>().into_iter().collect();
        let Some(first) = awaited.first() else { return Some(found.help("see its state", "kvctl keyspace list")) };
        let names: Vec<String> = awaited.iter().map(|node| cluster.name(*node)).collect();
        let what = format!(
            "the name of the deleted keyspace {name} stays reserved, because {} may still serve it",
            human::list(&names)
        );
        let found = finding(Severity::Warning, "keyspace-unfinished", format!("keyspace {name}"), what);
        let remove = format!("kvctl node remove {first} --force not-drained");
        Some(found.help("reconnect the nodes, or remove each that is permanently down", remove))
    });
    unfinished.collect()
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::OldestLock;

    use super::super::tests::{healthy, names, node, status, text};

    #[test]
    fn growth_that_needs_a_full_node_is_reported_as_waiting() {
        let mut facts = healthy();
        facts.nodes.extend([node(4), node(5)]);
        facts.keyspaces[0].replicas = 5;
        status(&mut facts, 5).read_only = true;
        let (what, commands) = text(&facts, "under-replicated");
        assert!(what.ends_with("waits for a node with disk space, and node 5 (127.0.0.1:7005) is full"), "{what}");
        assert_eq!(commands[0], "kvctl node list");
    }

    #[test]
    fn a_transaction_that_holds_locks_for_long_is_reported_with_the_reason() {
        let mut facts = healthy();
        let leader = facts.shards[1].replicas.iter_mut().find(|replica| replica.role == "leader").unwrap();
        let lock = OldestLock { age_ms: 4_999, shard_ids: vec![3, 5], ..OldestLock::default() };
        leader.oldest_lock = Some(lock.clone());
        assert_eq!(names(&facts), [""; 0], "it may still end by itself");
        let leader = facts.shards[1].replicas.iter_mut().find(|replica| replica.role == "leader").unwrap();
        leader.oldest_lock = Some(OldestLock { age_ms: 12_000, ..lock });
        assert_eq!(names(&facts), ["warning keys-locked shard 3"]);
        let (what, commands) = text(&facts, "keys-locked");
        assert_eq!(
            what,
            "keys in shard 3 of keyspace default are locked by a transaction over shards 3 and 5 that began 12s ago: it ends once \
             all of them have a leader and a quorum"
        );
        assert_eq!(commands, ["kvctl shard list"]);
    }
}
