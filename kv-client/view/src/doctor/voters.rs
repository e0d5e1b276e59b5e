//! Doctor rules for shards that tolerate fewer failures than their voters suggest: voters that have no data yet, and an
//! unfinished change of voters (joint consensus). Also notes a reduction of voters that waits for a node.
//!
//! Invariants: both states are part of every split or move for a moment, so one is reported only with a sign that it
//! lasts.
//!
//! Not here: shards with too few voters, or without a quorum (`shards`).

use std::collections::BTreeMap;

use kv_proto::pb::admin::v1::ShardListing;

use super::shards::AffectedShards;
use super::{ClusterState, Finding, Severity, finding};
use crate::shards::{empty_voters, is_catalog, is_joint, needs_empty_voter, voter_nodes};

/// A replica usually gets its data sooner after a split.
const SPLIT_GRACE_MS: u64 = 10_000;

pub(super) fn findings(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let id = |listing: &ShardListing| listing.shard.as_ref().map_or(0, |shard| shard.shard_id);
    let earlier: BTreeMap<u64, &ShardListing> = cluster.facts.earlier.iter().map(|old| (id(old), old)).collect();
    let mut empty: BTreeMap<(Vec<u64>, bool), Vec<&ShardListing>> = BTreeMap::new();
    let mut joint = Vec::new();
    for listing in &cluster.facts.shards {
        let Some(shard) = &listing.shard else { continue };
        // `None` without an earlier sample.
        let was = |state: fn(&ShardListing) -> bool| {
            (!earlier.is_empty()).then(|| earlier.get(&shard.shard_id).is_some_and(|old| state(old)))
        };
        let nodes = empty_voters(listing);
        // A shard that was never split has empty voters only just after its creation.
        let is_old_split =
            shard.range_changed_ms > 0 && cluster.facts.now_ms >= shard.range_changed_ms + SPLIT_GRACE_MS;
        let stays_empty = was(|old| !empty_voters(old).is_empty()).unwrap_or(is_old_split);
        if !nodes.is_empty() && (stays_empty || cluster.is_unavailable(listing)) {
            empty.entry((nodes, needs_empty_voter(listing))).or_default().push(listing);
        }
        let stays_joint = || was(is_joint).unwrap_or_else(|| !cluster.has_running_action(shard.shard_id));
        if is_joint(listing) && (stays_joint() || cluster.is_unavailable(listing)) {
            joint.push(listing);
        }
    }
    let empty = empty.iter().map(|((nodes, blocks_writes), shards)| {
        empty_finding(cluster, nodes, *blocks_writes, &AffectedShards::new(shards))
    });
    let joint = (!joint.is_empty()).then(|| joint_finding(&AffectedShards::new(&joint)));
    empty.chain(joint).chain(waiting_reductions(cluster)).collect()
}

/// Notes the shards that keep surplus voters after a reduction of their replicas, while a voter is down or sick.
fn waiting_reductions(cluster: &ClusterState<'_>) -> Vec<Finding> {
    let mut waiting: BTreeMap<(Vec<u64>, usize), Vec<&ShardListing>> = BTreeMap::new();
    for listing in &cluster.facts.shards {
        let Some(shard) = &listing.shard else { continue };
        let mut nodes = voter_nodes(listing);
        let wanted = shard.voters as usize;
        // The controller keeps the voters that an operator has chosen.
        let has_surplus = wanted != 0 && !shard.fewer_voters && nodes.len() > wanted && !is_catalog(listing);
        if !has_surplus || cluster.has_running_action(shard.shard_id) || cluster.is_unavailable(listing) {
            continue;
        }
        nodes.retain(|node| !cluster.is_alive(*node) || cluster.assessment.node(*node).sickness().is_some());
        nodes.sort_unstable();
        if !nodes.is_empty() {
            waiting.entry((nodes, wanted)).or_default().push(listing);
        }
    }
    let findings = waiting.iter().map(|((nodes, wanted), listings)| {
        let shards = AffectedShards::new(listings);
        let what = format!(
            "{} {} more voters than the configured {wanted}: the reduction waits for {}, because the remaining voters \
             must be healthy and spread over the zones",
            shards.title,
            shards.verbs.0,
            cluster.names(nodes)
        );
        finding(Severity::Note, "voters-surplus", shards.subject(), what).help(
            "the reduction continues once the nodes recover or are replaced",
            format!("kvctl shard describe {}", shards.first()),
        )
    });
    findings.collect()
}

fn empty_finding(cluster: &ClusterState<'_>, nodes: &[u64], blocks_writes: bool, shards: &AffectedShards) -> Finding {
    let pronoun = if shards.ids.len() == 1 { "its" } else { "their" };
    let (severity, effect) =
        if blocks_writes { (Severity::Critical, ", and writes fail") } else { (Severity::Warning, "") };
    let what = format!(
        "{} {} no data yet on {}, so {pronoun} keys are on fewer disks than {pronoun} voters suggest{effect}",
        shards.title,
        shards.verbs.0,
        cluster.names(nodes)
    );
    let node = nodes.first().copied().unwrap_or_default();
    finding(severity, "voters-empty", shards.subject(), what)
        .help(
            "the leader copies the data; stop or erase no other node until it has",
            format!("kvctl shard describe {}", shards.first()),
        )
        .help("if it lasts, check the node's disk and links", format!("kvctl node status {node}"))
}

fn joint_finding(shards: &AffectedShards) -> Finding {
    let what = format!(
        "{} {} not finished a change of voters: a majority of both the old and the new voters is needed, so one failed \
         node may be too many",
        shards.title, shards.verbs.0
    );
    finding(Severity::Warning, "voters-changing", shards.subject(), what).help(
        "a leader finishes the change once both majorities run; start the nodes that are down",
        format!("kvctl shard describe {}", shards.first()),
    )
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{Action, ActionState, ReplicaStatus};

    use super::super::Facts;
    use super::super::tests::{NOW, healthy, kill, names, text};

    /// Empties a follower of shard 3, and returns its node.
    fn empty_a_follower(facts: &mut Facts) -> u64 {
        let status = facts.shards[1].replicas.iter_mut().find(|status| status.role == "follower").unwrap();
        let ReplicaStatus { shard_id, replica_id, node_id, .. } = *status;
        *status = ReplicaStatus { shard_id, replica_id, node_id, role: "learner".into(), ..Default::default() };
        node_id
    }

    #[test]
    fn an_empty_voter_is_reported_unless_it_is_new() {
        let mut facts = healthy();
        let before = facts.shards.clone();
        let node = empty_a_follower(&mut facts);
        for (earlier, split_ms, expected) in [
            (before, 0, 0),
            (Vec::new(), 0, 0),
            (Vec::new(), NOW - 1000, 0),
            (Vec::new(), NOW - 60_000, 1),
            (facts.shards.clone(), 0, 1),
        ] {
            facts.earlier = earlier;
            facts.shards[1].shard.as_mut().unwrap().range_changed_ms = split_ms;
            assert_eq!(names(&facts), vec!["warning voters-empty shard 3"; expected]);
        }
        assert!(text(&facts, "voters-empty").0.contains(&format!("has no data yet on node {node}")));
    }

    #[test]
    fn a_node_whose_fellow_voter_is_empty_is_never_given_up() {
        let mut facts = healthy();
        let empty = empty_a_follower(&mut facts);
        kill(&mut facts, if empty == 3 { 2 } else { 3 });
        assert_eq!(text(&facts, "node-down").1.len(), 1, "only its start is advised");
    }

    #[test]
    fn a_shard_has_no_quorum_while_its_majority_includes_an_empty_voter() {
        let mut facts = healthy();
        let empty = empty_a_follower(&mut facts);
        assert_eq!(crate::shards::state(&facts.shards[1]), "serving");
        facts.shards[1].replicas.retain(|status| status.role == "leader" || status.node_id == empty);
        facts.earlier = facts.shards.clone();
        assert_eq!(crate::shards::state(&facts.shards[1]), "no quorum");
        assert!(names(&facts).iter().any(|name| name == "critical voters-empty shard 3"));
    }

    #[test]
    fn a_reduction_that_waits_for_a_node_is_noted() {
        let mut facts = healthy();
        let is_noted = |facts: &Facts| names(facts).iter().any(|name| name == "note voters-surplus shard 3");
        facts.shards[1].shard.as_mut().unwrap().voters = 1;
        assert!(!is_noted(&facts));
        kill(&mut facts, 3);
        assert!(is_noted(&facts));
        assert!(text(&facts, "voters-surplus").0.contains("waits for node 3"));
        facts.shards[1].shard.as_mut().unwrap().voters = 0;
        assert!(!is_noted(&facts), "an operator has chosen the voters");
    }

    #[test]
    fn a_joint_configuration_is_reported_unless_an_action_has_just_entered_it() {
        let mut facts = healthy();
        facts.shards[1].replicas.iter_mut().for_each(|status| status.joint = true);
        let is_reported = |facts: &Facts| names(facts).iter().any(|name| name == "warning voters-changing shard 3");
        assert!(is_reported(&facts));
        let state = ActionState::Running.into();
        facts.actions = vec![Action { shard_id: 3, state, started_ms: NOW, ..Default::default() }];
        assert!(!is_reported(&facts));
        facts.earlier = facts.shards.clone();
        assert!(is_reported(&facts));
    }
}
