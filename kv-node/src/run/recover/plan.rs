//! Decides from the reports of all survivors which replica of each shard becomes its only voter. Pure.
//!
//! Invariants:
//! - there is no plan unless every member either has a report or is declared lost;
//! - the plan does not depend on the order of the reports, so all survivors compute the same one;
//! - a replica is chosen only if no survivor can win an election, so a shard never gets two leaders.
//!
//! Not here: showing the plan (`text`); carrying it out (`all_shards`).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::ids::SYSTEM_SHARD;
use kv_proto::timestamp::Timestamp;
use kv_proto::words::nodes;

use super::report::{HeldReplica, KnownCatalog, ListedShard, Report};

/// Why there is no plan.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum PlanError {
    #[error("the report of node {0} belongs to another cluster")]
    OtherCluster(u64),
    #[error("--reports has two reports of node {0}")]
    Duplicate(u64),
    #[error("--lost-nodes names node {0}, which is a survivor")]
    NotLost(u64),
    #[error("--lost-nodes names node {0}, which this cluster does not have")]
    Unknown(u64),
    #[error(
        "the plan must account for {} too. Add each permanently lost node to --lost-nodes. If several nodes survive, \
         stop them all, save the output of `kv-node unsafe-recover --print-report` on each, and run this command on \
         each with all those files in --reports",
        nodes(.0)
    )]
    Unaccounted(Vec<u64>),
}

/// What the recovery does with a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict<'a> {
    /// The survivors can elect a leader.
    HasQuorum,
    /// This replica becomes the only voter. For a shard that is yet to be split off, it is the parent's replica.
    Recover { node: u64, replica: &'a HeldReplica },
    /// No survivor has the shard's data.
    Lost,
}

/// The recovery of a whole cluster.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan<'a> {
    pub(super) survivors: BTreeMap<u64, &'a Report>,
    pub(super) lost_nodes: Vec<u64>,
    /// The newest catalog of any survivor.
    pub(super) catalog: &'a KnownCatalog,
    pub(super) shards: BTreeMap<u64, Verdict<'a>>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(own: &'a Report, others: &'a [Report], lost: &BTreeSet<u64>) -> Result<Self, PlanError> {
        let mut survivors = BTreeMap::from([(own.node, own)]);
        for report in others {
            if report.cluster_id != own.cluster_id {
                return Err(PlanError::OtherCluster(report.node));
            }
            if survivors.insert(report.node, report).is_some() {
                return Err(PlanError::Duplicate(report.node));
            }
        }
        let newest = survivors.values().copied().max_by_key(|report| report.catalog.version).unwrap_or(own);
        let lost_nodes = lost.iter().copied().collect();
        let mut plan = Self { survivors, lost_nodes, catalog: &newest.catalog, shards: BTreeMap::new() };
        plan.check_nodes()?;
        let held: Vec<(u64, &HeldReplica)> = plan.replicas().collect();
        let shards = plan.catalog.shards.keys().copied().chain(held.iter().map(|(shard, _)| *shard));
        let mut verdicts: BTreeMap<u64, Verdict<'a>> = shards.map(|shard| (shard, plan.decide(shard))).collect();
        // A shard that exists only as an entry in its parent's log shares the parent's verdict.
        for (parent, replica) in held {
            let verdict = verdicts.get(&parent).copied().unwrap_or(Verdict::Lost);
            let children = match verdict {
                Verdict::Recover { replica: chosen, .. } => &chosen.pending_children,
                Verdict::HasQuorum | Verdict::Lost => &replica.pending_children,
            };
            for child in children {
                if verdicts.get(child).is_none_or(|known| *known == Verdict::Lost) {
                    verdicts.insert(*child, verdict);
                }
            }
        }
        plan.shards = verdicts;
        Ok(plan)
    }

    /// Returns the shard, node and replica of each recovery.
    pub(super) fn recoveries(&self) -> impl Iterator<Item = (u64, u64, &'a HeldReplica)> {
        self.shards.iter().filter_map(|(shard, verdict)| match *verdict {
            Verdict::Recover { node, replica } => Some((*shard, node, replica)),
            Verdict::HasQuorum | Verdict::Lost => None,
        })
    }

    pub(super) fn shards_with(&self, wanted: Verdict<'a>) -> Vec<u64> {
        self.shards.iter().filter(|(_, verdict)| **verdict == wanted).map(|(shard, _)| *shard).collect()
    }

    /// Returns whether a replica lacks a split, merge or catalog change that a survivor has acted on.
    pub(super) fn is_behind_catalog(&self, shard: u64, replica: &HeldReplica) -> bool {
        if shard == SYSTEM_SHARD.0 {
            return replica.last_write_ms < Timestamp(self.catalog.version).millis();
        }
        self.catalog.shards.get(&shard).is_some_and(|listed| replica.range_epoch < listed.range_epoch)
    }

    fn replicas(&self) -> impl Iterator<Item = (u64, &'a HeldReplica)> {
        self.survivors.values().copied().flat_map(|report| &report.replicas).map(|(shard, replica)| (*shard, replica))
    }

    fn check_nodes(&self) -> Result<(), PlanError> {
        let KnownCatalog { members, former_members, .. } = self.catalog;
        // The catalog may be older than a shard's membership.
        let voters = self.replicas().flat_map(|(_, replica)| &replica.voters).flat_map(BTreeMap::values);
        let mut expected: BTreeSet<u64> = members.iter().chain(voters).copied().collect();
        for node in &self.lost_nodes {
            if self.survivors.contains_key(node) {
                return Err(PlanError::NotLost(*node));
            }
            if !expected.remove(node) && !former_members.contains(node) {
                return Err(PlanError::Unknown(*node));
            }
        }
        expected.retain(|node| !self.survivors.contains_key(node) && !former_members.contains(node));
        if expected.is_empty() { Ok(()) } else { Err(PlanError::Unaccounted(expected.into_iter().collect())) }
    }

    fn decide(&self, shard: u64) -> Verdict<'a> {
        let listed = self.catalog.shards.get(&shard);
        let held =
            self.survivors.values().copied().filter_map(|report| Some((report.node, report.replicas.get(&shard)?)));
        let mut held: BTreeMap<u64, &'a HeldReplica> = held.collect();
        held.retain(|_, replica| listed.is_none_or(|listed| !listed.has_dropped(replica.id)));
        if held.values().any(|candidate| self.can_be_elected(candidate, &held, listed)) {
            return Verdict::HasQuorum;
        }
        let best = held.into_iter().max_by_key(|(node, replica)| (!replica.is_quarantined, replica.last, *node));
        best.map_or(Verdict::Lost, |(node, replica)| Verdict::Recover { node, replica })
    }

    /// Applies Raft's election rule under the candidate's own membership. `held` has the shard's replicas by node.
    fn can_be_elected(
        &self,
        candidate: &HeldReplica,
        held: &BTreeMap<u64, &HeldReplica>,
        listed: Option<&ListedShard>,
    ) -> bool {
        let grants_vote = |voter: u64, node: u64| match held.get(&node) {
            Some(replica) => replica.id == voter && replica.last <= candidate.last,
            // The node creates the replica when it starts, or when it applies a split.
            None => self.survivors.contains_key(&node) && listed.is_none_or(|listed| !listed.has_dropped(voter)),
        };
        let wins = |voters: &BTreeMap<u64, u64>| {
            voters.iter().filter(|(voter, node)| grants_vote(**voter, **node)).count() * 2 > voters.len()
        };
        candidate.voters.iter().any(|voters| voters.contains_key(&candidate.id)) && candidate.voters.iter().all(wins)
    }
}

#[cfg(test)]
mod tests {
    use super::super::report::LogPosition;
    use super::*;

    const SHARD: u64 = 7;
    const ALL: &[u64] = &[1, 2, 3, 4, 5];

    /// A member of a cluster of five. Replica ids equal node ids. Without voters, it has no replica.
    fn survivor(node: u64, term: u64, index: u64, voters: &[&[u64]]) -> Report {
        let mut report = Report { node, ..Report::default() };
        report.catalog.members = ALL.iter().copied().collect();
        report.catalog.shards.insert(SHARD, ListedShard::default());
        if !voters.is_empty() {
            let voters = voters.iter().map(|set| set.iter().map(|id| (*id, *id)).collect()).collect();
            let last = LogPosition { term, leader: 1, index };
            report.replicas.insert(SHARD, HeldReplica { id: node, last, voters, ..HeldReplica::default() });
        }
        report
    }

    /// Returns the verdict on a shard, on which all survivors must agree.
    fn verdict(reports: &[Report], shard: u64) -> String {
        let lost = ALL.iter().copied().filter(|node| reports.iter().all(|report| report.node != *node)).collect();
        let plan = Plan::new(&reports[0], &reports[1..], &lost).unwrap();
        let (last, others) = reports.split_last().unwrap();
        assert_eq!(plan, Plan::new(last, others, &lost).unwrap());
        match plan.shards[&shard] {
            Verdict::HasQuorum => "quorum".to_owned(),
            Verdict::Recover { node, .. } => format!("node {node}"),
            Verdict::Lost => "lost".to_owned(),
        }
    }

    #[test]
    fn the_newest_replica_is_chosen_only_if_no_survivor_can_be_elected() {
        let joint: &[&[u64]] = &[&[3, 4, 5], &[1, 2, 5]];
        let old: &[&[u64]] = &[&[3, 4, 5]];
        for (reports, expected) in [
            (vec![survivor(4, 2, 9, &[ALL]), survivor(5, 2, 8, &[ALL])], "node 4"),
            (vec![survivor(4, 3, 5, &[ALL]), survivor(5, 2, 8, &[ALL])], "node 4"),
            (vec![survivor(4, 2, 8, &[ALL]), survivor(5, 2, 8, &[ALL])], "node 5"),
            (vec![survivor(4, 2, 9, old), survivor(5, 2, 8, old)], "quorum"),
            (vec![survivor(4, 2, 9, old), survivor(5, 0, 0, &[])], "quorum"),
            (vec![survivor(4, 0, 0, &[]), survivor(5, 0, 0, &[])], "lost"),
            (vec![survivor(4, 2, 9, &[&[1, 2, 3]])], "node 4"),
            (vec![survivor(4, 2, 8, old), survivor(5, 2, 9, joint)], "node 5"),
            (vec![survivor(3, 2, 8, old), survivor(4, 2, 8, old), survivor(5, 2, 9, joint)], "quorum"),
            // Node 4 was recovered already.
            (vec![survivor(4, 3, 9, &[&[4]]), survivor(5, 4, 20, &[ALL])], "quorum"),
        ] {
            assert_eq!(verdict(&reports, SHARD), expected, "{reports:?}");
        }
    }

    #[test]
    fn a_quarantined_or_removed_replica_is_passed_over() {
        let healthy = [survivor(4, 2, 9, &[ALL]), survivor(5, 2, 8, &[ALL])];
        let mut reports = healthy.clone();
        reports[0].replicas.get_mut(&SHARD).unwrap().is_quarantined = true;
        assert_eq!(verdict(&reports, SHARD), "node 5");
        let mut reports = healthy;
        reports[1].catalog.version = 2;
        let listed = ListedShard { replicas: [1, 2, 5].into(), next_replica: 6, ..ListedShard::default() };
        reports[1].catalog.shards.insert(SHARD, listed);
        assert_eq!(verdict(&reports, SHARD), "node 5");
    }

    #[test]
    fn the_child_of_an_unapplied_split_follows_its_parent_unless_a_survivor_has_it() {
        let mut reports = [survivor(4, 2, 9, &[ALL]), survivor(5, 2, 8, &[ALL])];
        reports[0].replicas.get_mut(&SHARD).unwrap().pending_children.insert(8);
        assert_eq!(verdict(&reports, 8), "node 4");
        let child = reports[1].replicas[&SHARD].clone();
        reports[1].replicas.insert(8, child);
        assert_eq!(verdict(&reports, 8), "node 5");
    }

    #[test]
    fn every_member_must_be_either_lost_or_reported() {
        let own = survivor(5, 2, 9, &[ALL]);
        let stranger = Report { cluster_id: "other".to_owned(), ..survivor(4, 2, 9, &[ALL]) };
        for (others, lost, expected) in [
            (vec![], vec![1, 2, 3], PlanError::Unaccounted(vec![4])),
            (vec![], vec![1, 2, 3, 4, 5], PlanError::NotLost(5)),
            (vec![], vec![1, 2, 3, 4, 9], PlanError::Unknown(9)),
            (vec![own.clone()], vec![1, 2, 3, 4], PlanError::Duplicate(5)),
            (vec![stranger], vec![1, 2, 3], PlanError::OtherCluster(4)),
        ] {
            assert_eq!(Plan::new(&own, &others, &lost.into_iter().collect()), Err(expected));
        }
    }

    #[test]
    fn only_a_plan_of_several_survivors_warns_of_stale_reports() {
        let own = survivor(5, 2, 9, &[ALL]);
        for (others, lost) in [(vec![], 1..=4), (vec![survivor(4, 2, 8, &[ALL])], 1..=3)] {
            let text = super::super::text::plan(&Plan::new(&own, &others, &lost.collect()).unwrap());
            assert_eq!(text.contains("only its own report"), !others.is_empty(), "{text}");
        }
    }

    #[test]
    fn a_report_outlasts_a_recovery_but_not_new_entries() {
        let report = survivor(4, 2, 9, &[ALL]);
        assert!(report.still_describes(&survivor(4, 3, 10, &[&[4]])));
        assert!(!report.still_describes(&survivor(4, 2, 10, &[ALL])));
    }

    #[test]
    fn a_new_replica_outdates_a_report_unless_a_reported_split_created_it() {
        let mut report = survivor(4, 2, 9, &[ALL]);
        let mut now = report.clone();
        now.replicas.insert(8, HeldReplica::default());
        assert!(!report.still_describes(&now));
        report.replicas.get_mut(&SHARD).unwrap().pending_children.insert(8);
        assert!(report.still_describes(&now));
    }
}
