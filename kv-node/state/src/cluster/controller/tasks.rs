//! The controller's steps in flight. Each runs as a task, so a leader that hangs holds up only its own shards.
//!
//! Invariants:
//! - a shard has at most one task;
//! - a shard stays claimed after its task has ended, until the observation includes the step's effects. The planner
//!   would otherwise repeat the step, or take a merge in progress for an interrupted one.
//!
//! Not here: what a step does (`executor`).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kv_node_catalog::records::{Record, RecordKey};
use kv_node_planner::controller::observed::Observed;
use kv_node_planner::controller::step::Step;
use kv_raft::panics::{Scope, contain_future};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

use super::executor::StepOutcome;

/// Maximum number of steps at one node that are not overdue.
const STEPS_PER_NODE_MAX: usize = 8;

/// After this time, a step no longer occupies a slot of its node, and the planner turns to other shards.
const OVERDUE_AFTER: Duration = Duration::from_secs(2);

/// The shards that a step concerns, and the nodes that it calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct StepScope {
    pub(super) shards: BTreeSet<u64>,
    /// Empty if the step only changes the catalog.
    pub(super) nodes: BTreeSet<u64>,
    is_merge: bool,
}

impl StepScope {
    pub(super) fn of(step: &Step) -> Self {
        let at = |shard, node| Self { shards: BTreeSet::from([shard]), nodes: BTreeSet::from([node]), is_merge: false };
        match step {
            Step::Group(step) => at(step.shard, step.leader_node),
            Step::AutoSplit(split) => at(split.shard, split.leader_node),
            Step::Catalog { check: Some(check), .. } => at(check.shard, check.leader_node),
            Step::Merge(merge) => Self {
                shards: BTreeSet::from([merge.target.shard, merge.source.shard]),
                nodes: BTreeSet::from([merge.target.leader_node, merge.source.leader_node]),
                is_merge: true,
            },
            Step::Catalog { change, check: None, .. } => {
                let shard = |write: (RecordKey, Option<&Record>)| {
                    if let (_, Some(Record::Action(action))) = write {
                        Some(action.shard_id)
                    } else if let (RecordKey::Shard(shard), Some(_)) = write {
                        Some(shard)
                    } else {
                        None
                    }
                };
                Self { shards: change.writes().filter_map(shard).collect(), ..Self::default() }
            }
        }
    }
}

/// A step that is running, or whose effects have not been observed yet.
struct Claim {
    scope: StepScope,
    task: AbortHandle,
    started: Instant,
    /// The first poll after the end of the task.
    ended_before: Option<u64>,
}

/// The tasks of one leadership. Dropping them aborts them.
#[derive(Default)]
pub(super) struct StepTasks {
    tasks: JoinSet<(u64, StepOutcome)>,
    /// The tasks that have ended since the last round began.
    ended: Vec<(u64, StepOutcome)>,
    claims: BTreeMap<u64, Claim>,
    /// The shards of all claims.
    claimed: BTreeSet<u64>,
    next_id: u64,
}

impl StepTasks {
    pub(super) fn is_empty(&self) -> bool {
        self.claims.is_empty()
    }

    /// Returns whether a step may start now. A catalog change of several shards goes ahead if one of them is free, so
    /// that the others cannot hold it up.
    pub(super) fn admits(&self, scope: &StepScope) -> bool {
        if scope.nodes.is_empty() {
            return scope.shards.is_empty() || !scope.shards.is_subset(&self.claimed);
        }
        let has_slot = |node: &u64| {
            let at_node = self.claims.values().filter(|claim| claim.scope.nodes.contains(node));
            at_node.filter(|claim| claim.started.elapsed() < OVERDUE_AFTER).count() < STEPS_PER_NODE_MAX
        };
        scope.shards.is_disjoint(&self.claimed) && scope.nodes.iter().all(has_slot)
    }

    /// Starts a step that [`Self::admits`] allows.
    pub(super) fn start(&mut self, scope: StepScope, step: impl Future<Output = StepOutcome> + Send + 'static) {
        let id = self.next_id;
        self.next_id += 1;
        self.claimed.extend(&scope.shards);
        let task = self
            .tasks
            .spawn(async move { (id, contain_future(Scope::Job, step).await.unwrap_or(StepOutcome::Failed)) });
        self.claims.insert(id, Claim { scope, task, started: Instant::now(), ended_before: None });
    }

    /// Waits until a step has succeeded. A failed step wakes nobody, so that it is not retried at once. Cancel-safe.
    pub(super) async fn success(&mut self) {
        while let Some(joined) = self.tasks.join_next().await {
            let Ok((id, outcome)) = joined else { continue };
            self.ended.push((id, outcome));
            if outcome == StepOutcome::Done {
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    /// Returns the outcomes of the tasks that have ended. The poll `next_poll` will show their effects.
    pub(super) fn collect(&mut self, next_poll: u64) -> Vec<StepOutcome> {
        while let Some(joined) = self.tasks.try_join_next() {
            self.ended.extend(joined.ok());
        }
        for (id, _) in &self.ended {
            if let Some(claim) = self.claims.get_mut(id) {
                claim.ended_before = Some(next_poll);
            }
        }
        self.ended.drain(..).map(|(_, outcome)| outcome).collect()
    }

    /// Frees the shards of the ended tasks whose nodes have reported since. `is_current` takes a node and a poll.
    pub(super) fn release(&mut self, is_current: impl Fn(u64, u64) -> bool) {
        self.claims.retain(|_, claim| {
            !claim.ended_before.is_some_and(|poll| claim.scope.nodes.iter().all(|node| is_current(*node, poll)))
        });
        self.claimed = self.claims.values().flat_map(|claim| &claim.scope.shards).copied().collect();
    }

    /// Aborts the overdue steps of shards that have another leader now. The old one may never respond.
    pub(super) fn abandon_superseded(&mut self, observed: &Observed, next_poll: u64) {
        let running = self.claims.values_mut().filter(|claim| claim.ended_before.is_none());
        for claim in running.filter(|claim| claim.started.elapsed() >= OVERDUE_AFTER) {
            let mut groups = claim.scope.shards.iter().filter_map(|shard| observed.groups.get(shard));
            if groups.any(|group| !claim.scope.nodes.contains(&group.leader_node)) {
                claim.task.abort();
                claim.ended_before = Some(next_poll);
            }
        }
    }

    /// Keeps the planner from choosing shards that are still occupied.
    pub(super) fn annotate(&self, observed: &mut Observed) {
        for Claim { scope, started, .. } in self.claims.values() {
            if started.elapsed() >= OVERDUE_AFTER {
                observed.stuck.extend(&scope.shards);
                observed.unsplittable.extend(&scope.shards);
            }
            // The merge may be in the catalog before the plan is made, and its shards then have other sizes.
            for shard in scope.shards.iter().filter(|_| scope.is_merge) {
                observed.bytes.remove(shard);
            }
        }
    }

    /// Aborts all tasks, and waits for them.
    pub(super) async fn stop(&mut self) {
        self.tasks.shutdown().await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use kv_node_catalog::Change;
    use kv_node_planner::controller::observed::Group;
    use kv_node_planner::controller::step::{GroupStep, GroupStepKind};
    use kv_proto::pb::admin::v1::Action;
    use tokio::sync::oneshot;

    use super::*;

    fn at(shard: u64, leader_node: u64) -> StepScope {
        let kind = GroupStepKind::TransferLeader { replica: 1 };
        StepScope::of(&Step::Group(GroupStep { shard, epoch: 1, leader_node, kind }))
    }

    fn actions_on(shards: &[u64]) -> StepScope {
        let mut change = Change::default();
        for &shard_id in shards {
            change.put(Record::Action(Action { action_id: shard_id, shard_id, ..Action::default() }));
        }
        StepScope::of(&Step::Catalog { change, why: String::new(), check: None })
    }

    #[tokio::test(start_paused = true)]
    async fn steps_that_hang_hold_up_only_their_own_shards() {
        let mut tasks = StepTasks::default();
        for shard in 1..=STEPS_PER_NODE_MAX as u64 {
            assert!(tasks.admits(&at(shard, 1)));
            tasks.start(at(shard, 1), pending());
        }
        assert_eq!([at(1, 2), at(20, 1), at(20, 2)].map(|scope| tasks.admits(&scope)), [false, false, true]);
        assert_eq!([&[1, 2][..], &[1, 20], &[]].map(|shards| tasks.admits(&actions_on(shards))), [false, true, true]);
        tokio::time::sleep(OVERDUE_AFTER).await;
        assert_eq!([at(1, 1), at(20, 1)].map(|scope| tasks.admits(&scope)), [false, true]);
        let mut observed = Observed::default();
        tasks.annotate(&mut observed);
        assert_eq!(observed.stuck.len(), STEPS_PER_NODE_MAX);

        let led_by = |leader_node| Group { leader_node, ..Group::default() };
        observed.groups.extend([(1, led_by(2)), (2, led_by(1))]);
        tasks.abandon_superseded(&observed, 1);
        tasks.release(|_, _| true);
        assert_eq!([at(1, 2), at(2, 1), at(3, 1)].map(|scope| tasks.admits(&scope)), [true, false, false]);
    }

    #[tokio::test]
    async fn a_shard_is_free_once_its_leader_has_reported_after_the_step() {
        let mut tasks = StepTasks::default();
        tasks.start(at(2, 1), ready(StepOutcome::Done));
        tasks.success().await;
        tasks.release(|_, _| true);
        assert!(!tasks.admits(&at(2, 1)), "the poll of this round may have preceded the step");
        assert_eq!(tasks.collect(7), [StepOutcome::Done]);
        tasks.release(|_, poll| poll < 7);
        assert!(!tasks.admits(&at(2, 1)));
        tasks.release(|node, poll| (node, poll) == (1, 7));
        assert!(tasks.admits(&at(2, 1)) && tasks.is_empty());
    }

    #[tokio::test]
    async fn no_step_outlives_its_controller() {
        let mut tasks = StepTasks::default();
        let (sender, receiver) = oneshot::channel::<StepOutcome>();
        tasks.start(at(2, 1), async { receiver.await.unwrap() });
        tasks.stop().await;
        assert!(sender.is_closed());
    }
}
