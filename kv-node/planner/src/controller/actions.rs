//! Plans the next step of an action, a multi-step change of a shard's Raft membership such as a replica move. No I/O.
//!
//! An action's goal ([`DesiredMembership`]) is the same in every intermediate state, so a new controller resumes where
//! the last one stopped.
//!
//! Invariants: the order is always add to the catalog, add as a learner, catch up, transfer leadership off a departing
//! replica, joint consensus, remove from the catalog.
//!
//! Not here: deciding which actions to start (`plan`).

use std::collections::BTreeSet;

use kv_node_catalog::change::Change;
use kv_node_catalog::records::{Record, RecordKey, Records};
use kv_proto::pb::admin::v1::{Action, ActionKind, ActionState, NodeState, Replica, ReplicaRole, Shard};

use super::observed::{Group, Observed};
use super::step::{GroupCheck, GroupCondition, GroupStep, GroupStepKind, Step};
use super::{merge, split};
use crate::edits::membership::{DesiredMembership, is_provisional};
use crate::edits::nodes::ended;
use crate::edits::voters::after_abort;
use crate::edits::{replica_on, voter_nodes};
use crate::placement::{is_for_leaders, preferred_among};

/// Returns the action's next step. A change of the progress text is a step too.
#[must_use]
pub fn next(records: &Records, observed: &Observed, action: &Action) -> Option<Step> {
    let Some(shard) = records.shards.get(&action.shard_id) else {
        let ended = ended(action, ActionState::Failed, "the shard no longer exists", observed.now_ms);
        return Some(catalog(
            Change::default().put(Record::Action(ended)),
            action,
            "failed: the shard no longer exists",
        ));
    };
    if action.kind() == ActionKind::Split {
        return split::next(observed, action, shard);
    }
    if action.kind() == ActionKind::Merge {
        return merge::next(records, observed, action, shard);
    }
    let mut driver =
        ActionDriver { records, observed, action, shard, goal: DesiredMembership::of(action, shard), failure: None };
    if let Some((node, why)) = driver.out_of_reach().or_else(|| driver.failed_survivor()) {
        (driver.goal, driver.failure) = (DesiredMembership::without(node, shard), Some(why));
    }
    match driver.grow().or_else(|| driver.lead()) {
        Some(StageDecision::Take(step)) => Some(step),
        Some(StageDecision::Wait) | None => None,
    }
}

/// The decision of an unfinished stage of an action. A finished stage returns `None` instead.
enum StageDecision {
    Take(Step),
    Wait,
}

struct ActionDriver<'a> {
    records: &'a Records,
    observed: &'a Observed,
    action: &'a Action,
    shard: &'a Shard,
    goal: DesiredMembership,
    /// Why the action cannot succeed. If set, the action removes the learners that it has added and then fails.
    failure: Option<String>,
}

impl ActionDriver<'_> {
    /// Returns a target node that left the cluster or has been unreachable for too long, with the reason. An automatic
    /// action also gives up a target whose disk is full. Replicas that already vote are left to repair.
    fn out_of_reach(&self) -> Option<(u64, String)> {
        let group = self.observed.groups.get(&self.shard.shard_id);
        let votes = |replica: &Replica| group.is_some_and(|group| group.voters.contains(&replica.replica_id));
        let all: BTreeSet<u64> = self.goal.voters.union(&self.goal.learners).copied().collect();
        let added = match self.action.kind() {
            ActionKind::ChangeVoters => all,
            ActionKind::AddLearner | ActionKind::Promote | ActionKind::MoveReplica => {
                BTreeSet::from([self.action.to_node_id])
            }
            ActionKind::RemoveReplica | ActionKind::Split | ActionKind::Merge | ActionKind::Unspecified => {
                BTreeSet::new()
            }
        };
        let mut added = added.into_iter().filter(|node| !replica_on(self.shard, *node).is_some_and(votes));
        added.find_map(|node| {
            if !self.records.nodes.get(&node).is_some_and(kv_node_catalog::view::is_member) {
                return Some((node, format!("node {node} is no longer a member")));
            }
            if self.is_automatic() && self.observed.full.contains(&node) {
                return Some((node, format!("the disk of node {node} is full")));
            }
            let is_unfit = self.observed.is_out_of_service(node);
            let is_gone = (is_unfit || !self.observed.alive.contains(&node)) && self.observed.silent.is_gone(node);
            let condition = if is_unfit { "unfit" } else { "unreachable" };
            is_gone.then(|| (node, format!("node {node} has been {condition} for too long")))
        })
    }

    /// Returns a failed node whose voter a reduction would keep, with the reason, if the reduction must give way.
    ///
    /// An automatic change of voters does so at once, and the next one keeps another voter. Any other reduction waits
    /// for the majority that it lacks, until that wait would block the replacement of the failed voter.
    fn failed_survivor(&self) -> Option<(u64, String)> {
        let group = self.observed.groups.get(&self.shard.shard_id)?;
        let current = voter_nodes(self.shard);
        let is_reduction = self.goal.voters.len() < current.len() && self.goal.voters.is_subset(&current);
        if !is_reduction || group.is_joint || group.voters != self.replicas(&current) {
            return None;
        }
        let can_choose_again = self.action.kind() == ActionKind::ChangeVoters && self.is_automatic();
        if !can_choose_again && self.keeps_majority() {
            return None;
        }
        let must_be_replaced = |node: u64| {
            let is_active = self.records.nodes.get(&node).is_some_and(|node| node.state() == NodeState::Active);
            self.observed.silent.is_gone(node) || !is_active
        };
        let failed = self.shard.replicas.iter().filter(|replica| !self.observed.works(self.shard.shard_id, replica));
        let mut kept = failed.map(|replica| replica.node_id).filter(|node| self.goal.voters.contains(node));
        let node = kept.find(|node| can_choose_again || must_be_replaced(*node))?;
        Some((node, format!("node {node} was to keep its voter, but is unavailable")))
    }

    fn is_automatic(&self) -> bool {
        !self.action.reason.is_empty()
    }

    /// Adds the missing replicas to the catalog as learners, which makes their nodes create them.
    fn grow(&self) -> Option<StageDecision> {
        let missing: Vec<u64> = self.goal.voters.union(&self.goal.learners).copied().collect();
        let missing: Vec<u64> = missing.into_iter().filter(|node| replica_on(self.shard, *node).is_none()).collect();
        if missing.is_empty() {
            return None;
        }
        let mut shard = self.shard.clone();
        for node_id in &missing {
            let role = ReplicaRole::Learner.into();
            shard.replicas.push(Replica { replica_id: shard.next_replica_id, node_id: *node_id, role });
            if self.action.kind() != ActionKind::AddLearner {
                shard.provisional_replica_ids.push(shard.next_replica_id);
            }
            shard.next_replica_id += 1;
        }
        shard.epoch += 1;
        let mut change = Change::default();
        change.put(Record::Shard(shard)).put(Record::Action(self.progress("creating replicas", 5)));
        Some(StageDecision::Take(catalog(&mut change, self.action, &format!("puts learners on nodes {missing:?}"))))
    }

    /// Runs the stages that need the group's leader.
    fn lead(&self) -> Option<StageDecision> {
        let Some(group) = self.observed.groups.get(&self.shard.shard_id) else {
            return self.report("waiting: the shard has no reachable leader", self.action.percent);
        };
        self.join_group(group)
            .or_else(|| self.catch_up(group))
            .or_else(|| self.change_voters(group))
            .or_else(|| self.drop_learners(group))
            .or_else(|| self.finish(group))
    }

    /// Adds a replica that is in the catalog but not yet in the Raft group as a learner.
    fn join_group(&self, group: &Group) -> Option<StageDecision> {
        let wanted = |replica: &&Replica| {
            let node = &replica.node_id;
            self.goal.voters.contains(node) || self.goal.learners.contains(node)
        };
        let mut unknown = self.shard.replicas.iter().filter(wanted).filter(|replica| !group.names(replica.replica_id));
        let replica = unknown.next()?;
        if !self.observed.held.contains(&(self.shard.shard_id, replica.replica_id)) {
            return self.report(&format!("waiting for node {} to create its replica", replica.node_id), 5);
        }
        let kind = GroupStepKind::AddLearner { replica: replica.replica_id, node: replica.node_id };
        Some(self.take(group, kind))
    }

    fn catch_up(&self, group: &Group) -> Option<StageDecision> {
        let added = self.replicas(&self.goal.voters).union(&self.replicas(&self.goal.learners)).copied().collect();
        let added: BTreeSet<u64> = added;
        let behind = added.iter().find(|replica| group.learners.contains(replica) && !group.caught_up(**replica))?;
        let percent = group.percent(*behind);
        // 10 % for creating, 80 % for catching up, 10 % for changing voters. Steps of 5 % limit catalog writes.
        let shown = 10 + percent * 8 / 10 / 5 * 5;
        self.report(&format!("replica {behind} is catching up"), shown)
    }

    fn change_voters(&self, group: &Group) -> Option<StageDecision> {
        if group.is_joint {
            // The leader leaves the joint configuration by itself.
            return Some(StageDecision::Wait);
        }
        let voters = self.replicas(&self.goal.voters);
        if voters == group.voters {
            return None;
        }
        if !self.keeps_majority() {
            return self.report("waiting: no majority of the new voters is reachable", self.action.percent);
        }
        // A learner still counts as caught up after its node has failed. The action fails if that node stays away.
        let adds_failed_voter = voters.difference(&group.voters).any(|replica| !self.is_alive(*replica));
        let removes_working_voter = group.voters.difference(&voters).any(|replica| self.is_alive(*replica));
        if adds_failed_voter && removes_working_voter {
            return self.report("waiting: the node of the new voter is unavailable", self.action.percent);
        }
        if voters.contains(&group.leader) {
            return Some(self.take(group, GroupStepKind::ChangeVoters { voters }));
        }
        // The leader is being removed, so transfer leadership to a remaining voter first.
        let stays = |replica: &&u64| voters.contains(replica) && self.is_alive(**replica) && group.caught_up(**replica);
        let is_fit = |id: u64| self.node_of(id).is_some_and(|node| self.observed.is_fit(node));
        let successor = group.voters.iter().filter(stays).max_by_key(|id| (is_fit(**id), group.matched.get(id)));
        if let Some(replica) = successor {
            return Some(self.take(group, GroupStepKind::TransferLeader { replica: *replica }));
        }
        let both: BTreeSet<u64> = voters.union(&group.voters).copied().collect();
        if both == group.voters {
            return self.report("waiting: no remaining voter can take over leadership", self.action.percent);
        }
        Some(self.take(group, GroupStepKind::ChangeVoters { voters: both }))
    }

    fn drop_learners(&self, group: &Group) -> Option<StageDecision> {
        let wanted = self.replicas(&self.goal.learners);
        let replica = group.learners.difference(&wanted).next()?;
        Some(self.take(group, GroupStepKind::RemoveLearner { replica: *replica }))
    }

    /// Records the group's final membership in the catalog and ends the action.
    fn finish(&self, group: &Group) -> Option<StageDecision> {
        let (state, progress) = match &self.failure {
            Some(why) => (ActionState::Failed, why.as_str()),
            None => (ActionState::Done, "done"),
        };
        let done = ended(self.action, state, progress, self.observed.now_ms);
        let mut change = Change::default();
        change.put(Record::Action(done)).watch(RecordKey::Shard(self.shard.shard_id));
        let fails = if self.failure.is_some() { "fails: " } else { "" };
        let why = format!("action {}: {fails}{progress}", self.action.action_id);
        // A learner that has moved stays a learner, and is no longer provisional.
        let target = replica_on(self.shard, self.action.to_node_id).map(|replica| replica.replica_id);
        let mut shard = if self.failure.is_some() {
            after_abort(self.records, self.action, self.shard)
        } else {
            self.shard.clone()
        };
        shard.provisional_replica_ids.retain(|replica| Some(*replica) != target);
        // The preference for leadership moves with its replica, so that the balancer can move a leader's load.
        let source = replica_on(self.shard, self.action.from_node_id).map(|replica| replica.replica_id);
        if source == Some(shard.preferred_leader_replica_id)
            && let Some(heir) = target.filter(|replica| group.voters.contains(replica))
            && is_for_leaders(self.records, &shard, self.action.to_node_id)
        {
            shard.preferred_leader_replica_id = heir;
        }
        if shard != *self.shard {
            change.put(Record::Shard(shard.clone()));
        }
        Some(StageDecision::Take(record_members(self.records, &shard, group, change, why)))
    }

    fn replicas(&self, nodes: &BTreeSet<u64>) -> BTreeSet<u64> {
        let on = self.shard.replicas.iter().filter(|replica| nodes.contains(&replica.node_id));
        on.map(|replica| replica.replica_id).collect()
    }

    fn is_alive(&self, replica: u64) -> bool {
        let mut replicas = self.shard.replicas.iter();
        replicas.any(|known| known.replica_id == replica && self.observed.works(self.shard.shard_id, known))
    }

    fn keeps_majority(&self) -> bool {
        self.observed.has_majority(self.shard, &self.goal.voters)
    }

    fn node_of(&self, replica: u64) -> Option<u64> {
        self.shard.replicas.iter().find(|known| known.replica_id == replica).map(|known| known.node_id)
    }

    fn take(&self, group: &Group, kind: GroupStepKind) -> StageDecision {
        let Shard { shard_id: shard, epoch, .. } = *self.shard;
        StageDecision::Take(Step::Group(GroupStep { shard, epoch, leader_node: group.leader_node, kind }))
    }

    fn progress(&self, words: &str, percent: u32) -> Action {
        let percent = percent.max(self.action.percent).min(95);
        Action { progress: words.to_owned(), percent, ..self.action.clone() }
    }

    /// Waits, and writes the new progress if there is any.
    fn report(&self, words: &str, percent: u32) -> Option<StageDecision> {
        let action = self.progress(words, percent);
        if action == *self.action {
            return Some(StageDecision::Wait);
        }
        let why = action.progress.clone();
        Some(StageDecision::Take(catalog(Change::default().put(Record::Action(action)), self.action, &why)))
    }
}

/// Returns a learner that an idle shard must drop: the catalog does not list it, or a cancelled action has added it.
pub(super) fn stray_learner(shard: &Shard, group: &Group) -> Option<u64> {
    let stays = |id: u64| shard.replicas.iter().any(|known| known.replica_id == id && !is_provisional(shard, known));
    group.learners.iter().copied().find(|learner| !stays(*learner))
}

/// Returns a step that updates the descriptor to the group's members, if they differ.
#[must_use]
pub fn settle(records: &Records, shard: &Shard, group: &Group) -> Option<Step> {
    (!group.is_joint && settled(records, shard, group).is_some()).then(|| {
        let why = format!("shard {}: updates the catalog to match the Raft group", shard.shard_id);
        record_members(records, shard, group, Change::default(), why)
    })
}

/// Adds the group's members to a change. Nodes destroy the replicas that it drops, so the step always has the check
/// that the group has committed these members.
fn record_members(records: &Records, shard: &Shard, group: &Group, mut change: Change, why: String) -> Step {
    if let Some(after) = settled(records, shard, group) {
        change.put(Record::Shard(after));
    }
    let condition = GroupCondition::Members { voters: group.voters.clone(), learners: group.learners.clone() };
    Step::Catalog { change, why, check: Some(GroupCheck::new(shard, group, condition)) }
}

/// Returns the descriptor updated to the group's members and roles, or `None` if it matches already.
fn settled(records: &Records, shard: &Shard, group: &Group) -> Option<Shard> {
    let mut after = shard.clone();
    after.replicas.retain(|replica| group.names(replica.replica_id));
    after.provisional_replica_ids.retain(|replica| group.learners.contains(replica));
    for replica in &mut after.replicas {
        let is_voter = group.voters.contains(&replica.replica_id);
        replica.set_role(if is_voter { ReplicaRole::Voter } else { ReplicaRole::Learner });
    }
    let preferred = after.preferred_leader_replica_id;
    let is_preferable = |replica: &Replica| replica.replica_id == preferred && replica.role() == ReplicaRole::Voter;
    if !after.replicas.iter().any(is_preferable) {
        after.preferred_leader_replica_id = preferred_among(records, &after);
    }
    if after == *shard {
        return None;
    }
    after.epoch += 1;
    Some(after)
}

fn catalog(change: &mut Change, action: &Action, what: &str) -> Step {
    let why = format!("action {} on shard {}: {what}", action.action_id, action.shard_id);
    let change = std::mem::take(change).with_watch(RecordKey::Shard(action.shard_id));
    Step::Catalog { change, why, check: None }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_proto::pb::admin::v1::Node;
    use kv_proto::timestamp::Timestamp;

    use super::*;

    /// Returns the next step of an automatic action. Of nodes 1 to 5, the first `voters` vote, and the others have
    /// provisional learners that have caught up. Nodes in `gone` have been unreachable for too long.
    fn next_step(action: &Action, voters: u64, down: &[u64], gone: &[u64]) -> String {
        let mut records = Records::default();
        let mut observed = Observed::default();
        let mut shard = Shard { shard_id: 2, preferred_leader_replica_id: 1, ..Shard::default() };
        let mut group = Group { leader: 1, leader_node: 1, ..Group::default() };
        let limit = Duration::from_secs(600);
        observed.silent.max = limit;
        observed.silent.nodes.extend(gone.iter().map(|node| (*node, limit)));
        for id in 1..=5 {
            let node = Node { node_id: id, state: NodeState::Active.into(), ..Node::default() };
            records.insert(Record::Node(node), Timestamp(1));
            let role = if id <= voters { ReplicaRole::Voter } else { ReplicaRole::Learner };
            shard.replicas.push(Replica { replica_id: id, node_id: id, role: role.into() });
            if id <= voters {
                group.voters.insert(id);
            } else {
                shard.provisional_replica_ids.push(id);
                group.learners.insert(id);
            }
            if !gone.contains(&id) {
                group.matched.insert(id, 1);
            }
            if !down.contains(&id) && !gone.contains(&id) {
                observed.alive.insert(id);
                observed.held.insert((2, id));
            }
        }
        records.insert(Record::Shard(shard), Timestamp(1));
        observed.groups.insert(2, group);
        let action = Action { shard_id: 2, reason: "automatic".to_owned(), ..action.clone() };
        format!("{:#}", next(&records, &observed, &action).unwrap())
    }

    fn voter_change(nodes: &[u64]) -> Action {
        Action { kind: ActionKind::ChangeVoters.into(), voter_node_ids: nodes.to_vec(), ..Action::default() }
    }

    #[test]
    fn a_working_voter_is_not_replaced_by_a_learner_that_has_failed() {
        let kind = ActionKind::MoveReplica.into();
        let action = Action { kind, from_node_id: 3, to_node_id: 4, ..Action::default() };
        let step = next_step(&action, 3, &[], &[]);
        assert!(step.contains("change voters to {1, 2, 4}"), "{step}");
        let step = next_step(&action, 3, &[4], &[]);
        assert!(step.contains("the node of the new voter is unavailable"), "{step}");
    }

    #[test]
    fn a_reduction_fails_if_a_voter_that_it_keeps_has_failed() {
        let step = next_step(&voter_change(&[1, 2, 3]), 5, &[5], &[]);
        assert!(step.contains("change voters to {1, 2, 3}"), "{step}");
        let step = next_step(&voter_change(&[1, 2, 3]), 5, &[3], &[]);
        assert!(step.contains("fails: node 3 was to keep its voter"), "{step}");
    }

    #[test]
    fn a_rollback_does_not_wait_for_a_second_dead_learner() {
        let step = next_step(&voter_change(&[1, 2, 3, 4, 5]), 3, &[], &[4, 5]);
        assert!(step.contains("remove learner 4"), "{step}");
    }
}
