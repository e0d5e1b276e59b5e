//! Executes one step of the controller's plan: calls the shard's leader, and changes the catalog.
//!
//! Invariants: a step may be abandoned at any await. It is conditional on the records and the epoch that it was planned
//! from, so it is harmless if it arrives late.
//!
//! Not here: when steps run (`tasks`); the steps of a merge (`merges`).

mod merges;

use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt as _;
use kv_node_base::log;
use kv_node_base::time::now_ms;
use kv_node_catalog::store::StoreError;
use kv_node_catalog::{Change, Records, store};
use kv_node_planner::controller::committed::has_members;
use kv_node_planner::controller::observed::SplitRefusal;
use kv_node_planner::controller::step::{AutoSplit, GroupCheck, GroupCondition, GroupStep, GroupStepKind, Step};
use kv_node_planner::edits::splits;
use kv_proto::errors::ServiceError;
use kv_proto::ids::NodeId;
use kv_proto::pb::admin::v1::SplitShardRequest;
use kv_proto::pb::raft::v1::replica_step_request::Step as WireStep;
use kv_proto::pb::raft::v1::{
    AddLearnerStep, ChangeVotersStep, FindSplitKeyStep, FreezeStep, ReachStep, RemoveLearnerStep, ReplicaStepRequest,
    ReportStep, SplitObstacle, SplitStep, TransferLeaderStep,
};
use kv_raft::replica::Replica;
use tokio::sync::Notify;

use crate::cluster::host::Host;
use crate::cluster::peers::Peers;

/// Longest wait for one step on a group, besides its durable writes.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

/// The most durable writes of a step: a change of voters commits two entries, behind one that is in flight.
const STEP_WRITES: u32 = 3;

/// How a step has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StepOutcome {
    Done,
    /// A later round plans the step again.
    Failed,
    /// A leader transfer has failed.
    LeaderStayed {
        shard: u64,
    },
    /// The shard has no key that halves its data.
    NotSplitBySize {
        shard: u64,
    },
    /// The shard has no key at which a split would spread its load.
    NotSplitByLoad {
        shard: u64,
        why: SplitRefusal,
    },
}

/// The means to execute steps, for one leadership of shard 1.
pub(super) struct Executor {
    pub(super) cluster_id: String,
    pub(super) host: Arc<Host>,
    pub(super) peers: Peers,
    /// This node's replica of shard 1.
    pub(super) catalog: Arc<Replica>,
    /// Notified of every catalog change.
    pub(super) changed: Arc<Notify>,
}

impl Executor {
    /// Executes a step that was planned from `records`.
    pub(super) async fn execute(&self, records: &Records, step: Step) -> StepOutcome {
        let step = match step {
            Step::Group(step) => return self.group(&step).await,
            Step::AutoSplit(split) => return self.split(records, &split).await,
            Step::Merge(merge) => self.merge(records, &merge).await,
            Step::Catalog { .. } => Some(step),
        };
        let Some(Step::Catalog { change, why, check }) = step else { return StepOutcome::Failed };
        if let Some(check) = check
            && let Err(reason) = self.check(&check).await
        {
            log::info!(shard = check.shard, why, reason, "catalog change postponed");
            return StepOutcome::Failed;
        }
        self.commit(records, &change, &why).await.map_or(StepOutcome::Failed, |()| StepOutcome::Done)
    }

    /// Changes the catalog. Fails if the records that the change depends on are no longer those in `records`.
    pub(super) async fn commit(&self, records: &Records, change: &Change, why: &str) -> Result<(), StoreError> {
        let applied = store::apply(&self.catalog, records, change).await;
        applied.inspect_err(|error| log::info!(why, %error, "the catalog was not changed"))?;
        log::info!(why, "catalog changed");
        self.changed.notify_one();
        Ok(())
    }

    /// Gets a split key from the shard's leader, and starts the split.
    async fn split(&self, planned: &Records, split: &AutoSplit) -> StepOutcome {
        let AutoSplit { shard, epoch, leader_node, by_load, .. } = *split;
        let unsplit = |why: SplitRefusal, error: &ServiceError| {
            log::info!(shard, %error, "cannot split the shard now");
            if by_load { StepOutcome::NotSplitByLoad { shard, why } } else { StepOutcome::NotSplitBySize { shard } }
        };
        let request = self.request(shard, epoch, WireStep::FindSplitKey(FindSplitKeyStep { by_load }));
        let found = match self.peers.replica_step(NodeId(leader_node), request, self.step_timeout()).await {
            Ok(found) => found,
            // The leader or the replicas have changed since the plan.
            Err(ServiceError::NotLeader { .. } | ServiceError::Conflict { .. }) => return StepOutcome::Failed,
            Err(error) => return unsplit(SplitRefusal::Unknown, &error),
        };
        let why = match found.split_obstacle() {
            SplitObstacle::Unspecified => SplitRefusal::Unknown,
            SplitObstacle::HotKey => SplitRefusal::HotKey,
            SplitObstacle::SpanningRequests => SplitRefusal::SpanningRequests,
        };
        let request = match splits::at(planned, shard, &found.split_key) {
            Ok(at) => SplitShardRequest { shard_id: shard, at, epoch },
            Err(error) => return unsplit(why, &error),
        };
        // The same round may have started other actions, whose ids come from the same counter.
        let Ok(records) = store::read(&self.catalog).await else { return StepOutcome::Failed };
        let is_paused = records.cluster.as_ref().is_none_or(|cluster| cluster.balance_paused);
        let is_same = records.shards.get(&shard).is_some_and(|current| current.epoch == epoch);
        if is_paused || !is_same || records.running_action(shard).is_some() {
            return StepOutcome::Failed;
        }
        let (change, action) = match splits::split(&records, &request, &split.why, now_ms()) {
            Ok(begun) => begun,
            Err(error) => return unsplit(why, &error),
        };
        let why = format!("action {} splits shard {shard}: {}", action.action_id, split.why);
        self.commit(&records, &change, &why).await.map_or(StepOutcome::Failed, |()| StepOutcome::Done)
    }

    fn step_timeout(&self) -> Duration {
        STEP_TIMEOUT + self.host.context().transport().slowest_write() * STEP_WRITES
    }

    /// Verifies at the group's leader that the precondition of a catalog change is committed.
    async fn check(&self, check: &GroupCheck) -> Result<(), String> {
        let ask = |step: WireStep| {
            let request = self.request(check.shard, check.epoch, step);
            let response = self.peers.replica_step(NodeId(check.leader_node), request, self.step_timeout());
            response.map_err(|error| error.to_string())
        };
        match &check.condition {
            GroupCondition::Frozen => ask(WireStep::Freeze(FreezeStep {})).await.map(drop),
            GroupCondition::Members { voters, learners } => {
                let is_met = has_members(&ask(WireStep::Report(ReportStep {})).await?, voters, learners);
                if is_met { Ok(()) } else { Err("the group has committed other members".to_owned()) }
            }
            GroupCondition::Unsplit { key, range_epoch } => {
                let give_up = GroupStepKind::GiveUpSplit { key: key.clone(), range_epoch: *range_epoch };
                if ask(wire(&give_up)).await?.is_split { Err("the group was split".to_owned()) } else { Ok(()) }
            }
        }
    }

    /// Executes a step on a Raft group.
    async fn group(&self, step: &GroupStep) -> StepOutcome {
        let GroupStep { shard, epoch, leader_node, .. } = *step;
        log::info!(%step, "step");
        let request = self.request(shard, epoch, wire(&step.kind));
        let Err(error) = self.peers.replica_step(NodeId(leader_node), request, self.step_timeout()).await else {
            return StepOutcome::Done;
        };
        log::info!(%step, %error, "step failed; the next round retries");
        let is_transfer = matches!(step.kind, GroupStepKind::TransferLeader { .. });
        if is_transfer { StepOutcome::LeaderStayed { shard } } else { StepOutcome::Failed }
    }

    fn request(&self, shard_id: u64, planned_epoch: u64, step: WireStep) -> ReplicaStepRequest {
        ReplicaStepRequest { cluster_id: self.cluster_id.clone(), shard_id, planned_epoch, step: Some(step) }
    }
}

fn wire(kind: &GroupStepKind) -> WireStep {
    match kind {
        GroupStepKind::AddLearner { replica, node } => {
            WireStep::AddLearner(AddLearnerStep { replica_id: *replica, node_id: *node })
        }
        GroupStepKind::ChangeVoters { voters } => {
            WireStep::ChangeVoters(ChangeVotersStep { voter_replica_ids: voters.iter().copied().collect() })
        }
        GroupStepKind::RemoveLearner { replica } => WireStep::RemoveLearner(RemoveLearnerStep { replica_id: *replica }),
        GroupStepKind::TransferLeader { replica } => {
            WireStep::TransferLeader(TransferLeaderStep { replica_id: *replica })
        }
        GroupStepKind::Split { key, child, range_epoch } => WireStep::Split(SplitStep {
            key: key.clone(),
            new_shard_id: *child,
            range_epoch: *range_epoch,
            give_up: false,
        }),
        GroupStepKind::Reach { timestamp } => WireStep::Reach(ReachStep { timestamp: timestamp.0 }),
        GroupStepKind::GiveUpSplit { key, range_epoch } => {
            WireStep::Split(SplitStep { key: key.clone(), new_shard_id: 0, range_epoch: *range_epoch, give_up: true })
        }
    }
}
