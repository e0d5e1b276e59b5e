//! Runs the controller's steps on a shard's leader: membership changes, splits, merges and consistency checks.
//!
//! Invariants: a step runs only on the shard's leader. Every step but a freeze runs only at the exact shard epoch that
//! it was planned for.
//!
//! Not here: planning the steps (kv-node-planner); their log entries (`kv_raft::replica`).

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kv_node_base::refusals::{not_ready, refused};
use kv_node_catalog::view::layout;
use kv_node_catalog::{CatalogView, ShardInfo};
use kv_proto::errors::ServiceError;
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_proto::keys::{Layout, SLOT_PREFIX_BYTES};
use kv_proto::pb::admin::v1::{
    CheckShardResponse, ContentDigest, Keyspace, Replica as ShardReplica, ReplicaRole, ReplicaStatus,
};
use kv_proto::pb::raft::v1::replica_step_request::Step;
use kv_proto::pb::raft::v1::{ReplicaStepRequest, ReplicaStepResponse, SplitObstacle};
use kv_proto::redis_rows::holds_redis_rows;
use kv_proto::timestamp::Timestamp;
use kv_raft::replica::{CheckOutcome, MembershipError, NoSplitPoint, ReadMode, Replica, SplitRules};
use tokio::time::Instant;

use super::{PeerApi, STEP_TIMEOUT};
use crate::cluster::host::report::replica_status;

/// Poll interval while waiting for entries to commit.
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How long a step waits for a split child's first commit. The controller repeats the step.
const CHILD_TIMEOUT: Duration = Duration::from_millis(100);

impl PeerApi {
    pub(super) async fn step(&self, request: ReplicaStepRequest) -> Result<ReplicaStepResponse, ServiceError> {
        self.check_cluster(&request.cluster_id)?;
        let shard = ShardId(request.shard_id);
        let info = if matches!(request.step, Some(Step::Freeze(_))) {
            // The step is needed most when this node's catalog is outdated.
            self.shared.view.load().shard(shard).cloned().ok_or(ServiceError::ShardNotFound { shard })?
        } else {
            self.at_epoch(shard, request.planned_epoch).await?
        };
        let not_leader = || {
            let route = self.shared.view.load().route(&info, &self.shared.leaders);
            let hint = kv_proto::pb::v1::RouteHint { shard: Some(route), current: Vec::new() };
            ServiceError::NotLeader { hint: Box::new(hint) }
        };
        let replica = self.shared.host.replica(shard).filter(|replica| replica.is_leader()).ok_or_else(not_leader)?;
        if let Some(Step::Check(step)) = &request.step {
            let within = Duration::from_millis(step.wait_ms.into());
            let outcome = if step.index == 0 {
                replica.check(within).await
            } else {
                Ok(replica.await_check(step.index, within).await)
            };
            let view = self.shared.view.load();
            let routing = self.shared.routing(&view);
            let outcome = outcome.map_err(|error| crate::errors::propose(error, &routing, &info))?;
            return Ok(ReplicaStepResponse { check: Some(check_shard(&outcome)), ..Default::default() });
        }
        self.await_last_child(&replica, request.step.as_ref(), &not_leader).await?;
        let is_transfer = matches!(request.step, Some(Step::TransferLeader(_)));
        let taken = match request.step {
            Some(Step::AddLearner(step)) => replica.add_learner(ReplicaId(step.replica_id), NodeId(step.node_id)).await,
            Some(Step::RemoveLearner(step)) => replica.remove_learner(ReplicaId(step.replica_id)).await,
            Some(Step::ChangeVoters(step)) => {
                let voters: BTreeSet<ReplicaId> = step.voter_replica_ids.into_iter().map(ReplicaId).collect();
                replica.change_voters(voters).await
            }
            Some(Step::TransferLeader(step)) => replica.transfer_leader(ReplicaId(step.replica_id)).await,
            Some(Step::Split(step)) => {
                let child = ShardId(step.new_shard_id);
                let made = if step.give_up {
                    replica.fence(step.range_epoch).await.map(|range| *range.end() == step.key)
                } else if self.await_view(|view| view.is_being_split_off(child) || view.shard(child).is_some()).await {
                    replica.split(&step.key, child, step.range_epoch).await
                } else {
                    // Without the action, this node would not serve the child's keys.
                    let why = format!("the leader's catalog does not list the split of shard {shard} yet");
                    return Err(not_ready(why, STEP_TIMEOUT));
                };
                let is_split = made.map_err(|error| membership(shard, error, &not_leader))?;
                return Ok(ReplicaStepResponse { is_split, ..Default::default() });
            }
            Some(Step::FindSplitKey(step)) if step.by_load => {
                return Ok(split_key_by_load(&replica, self.shared.view.load().keyspace_by_id(info.keyspace())));
            }
            Some(Step::FindSplitKey(_)) => {
                let found = replica.middle().await.map_err(|error| crate::errors::data(error, &info, 0))?;
                return Ok(ReplicaStepResponse { split_key: found.unwrap_or_default(), ..Default::default() });
            }
            Some(Step::Cede(step)) => {
                check_merge_target(&self.shared.view.load(), &info, step.takers_range_epoch)?;
                let piece = replica.cede(step.range_epoch, step.takers_range_epoch, step.together_bytes as usize).await;
                let piece = piece.map_err(|error| membership(shard, error, &not_leader))?;
                return Ok(ReplicaStepResponse { piece, ..with_range(&replica, &info)? });
            }
            Some(Step::Absorb(step)) => {
                replica.absorb(&step.piece).await.map_err(|error| membership(shard, error, &not_leader))?;
                return with_range(&replica, &info);
            }
            Some(Step::Fence(_)) => {
                replica.fence_all().await.map_err(|error| membership(shard, error, &not_leader))?;
                return with_range(&replica, &info);
            }
            Some(Step::Thaw(step)) => {
                let thawed = replica.thaw(step.range_epoch, &step.start).await;
                thawed.map_err(|error| membership(shard, error, &not_leader))?;
                return with_range(&replica, &info);
            }
            Some(Step::Freeze(_)) => {
                replica.freeze().await.map_err(|error| membership(shard, error, &not_leader))?;
                return with_range(&replica, &info);
            }
            Some(Step::Report(_)) => {
                // A leader that was replaced without knowing it would omit the members that its successor has added.
                replica.read(ReadMode::Linearizable).await.map_err(|_| not_leader())?;
                Ok(())
            }
            Some(Step::Reach(step)) => {
                let reached = replica.reach(Timestamp(step.timestamp)).await;
                let view = self.shared.view.load();
                reached
                    .map_err(|error| crate::errors::read(error, &self.shared.routing(&view), &info, step.timestamp))?;
                return Ok(ReplicaStepResponse::default());
            }
            Some(Step::Check(_)) => Ok(()),
            None => return Err(ServiceError::invalid("step", "is missing")),
        };
        taken.map_err(|error| membership(shard, error, &not_leader))?;
        let leader = if is_transfer { self.status(&replica, &info) } else { self.committed(&replica, &info).await? };
        Ok(ReplicaStepResponse { leader: Some(leader), ..Default::default() })
    }

    /// Holds back a step that could discard the parent's copies of a split child, until that child has committed an
    /// entry and so is on a majority of its own disks (ADR 0112).
    async fn await_last_child(
        &self,
        parent: &Replica,
        step: Option<&Step>,
        not_leader: &(impl Fn() -> ServiceError + Sync),
    ) -> Result<(), ServiceError> {
        let next_child = match step {
            Some(Step::Split(step)) if !step.give_up => Some(ShardId(step.new_shard_id)),
            Some(Step::Cede(_) | Step::ChangeVoters(_)) => None,
            Some(_) | None => return Ok(()),
        };
        // A child starts with the parent's replica ids. Once this one is gone, the child has committed a change.
        let is_voter_here = |child: &ShardId| {
            let is_own = |known: &ShardReplica| {
                (known.replica_id, known.node_id, known.role())
                    == (parent.replica().0, self.shared.node().0, ReplicaRole::Voter)
            };
            self.shared.view.load().shard(*child).is_some_and(|info| info.descriptor.replicas.iter().any(is_own))
        };
        let until = Instant::now() + CHILD_TIMEOUT;
        loop {
            let child =
                parent.unconfirmed_child().await.map_err(|error| membership(parent.shard(), error, not_leader))?;
            let Some(child) = child.filter(|child| Some(*child) != next_child && is_voter_here(child)) else {
                return Ok(());
            };
            if Instant::now() > until {
                let why = format!("shard {child}, which was split off, is not yet on a majority of its replicas");
                return Err(not_ready(why, STEP_TIMEOUT));
            }
            tokio::time::sleep(COMMIT_POLL_INTERVAL).await;
        }
    }

    /// Waits until this node's catalog has the shard at the planned epoch. Any other epoch is a conflict.
    async fn at_epoch(&self, shard: ShardId, planned: u64) -> Result<Arc<ShardInfo>, ServiceError> {
        // A timeout becomes a conflict below.
        self.await_view(|view| view.shard(shard).is_some_and(|info| info.descriptor.epoch >= planned)).await;
        let info = self.shared.view.load().shard(shard).cloned().ok_or(ServiceError::ShardNotFound { shard })?;
        if info.descriptor.epoch != planned {
            let found = info.descriptor.epoch;
            return Err(ServiceError::Conflict { what: format!("shard {shard}"), planned, found });
        }
        Ok(info)
    }

    /// Waits a bounded time for this node's catalog to meet a condition, and returns whether it does.
    async fn await_view(&self, is_met: impl Fn(&CatalogView) -> bool) -> bool {
        let mut version = self.shared.current.watch();
        let met = version.wait_for(|_| is_met(&self.shared.view.load()));
        matches!(tokio::time::timeout(STEP_TIMEOUT, met).await, Ok(Ok(_)))
    }

    /// Returns the leader's status once its whole current log, including any membership change, is committed.
    async fn committed(&self, replica: &Replica, info: &ShardInfo) -> Result<ReplicaStatus, ServiceError> {
        let seen = replica.status();
        let until = Instant::now() + STEP_TIMEOUT;
        loop {
            let now = replica.standing();
            if now.term != seen.term || !replica.is_leader() || Instant::now() > until {
                return Err(ServiceError::NoLeader { shard: info.id(), retry_after: COMMIT_POLL_INTERVAL });
            }
            if now.committed >= seen.last {
                return Ok(replica_status(&seen, self.shared.node().0, info.epoch()));
            }
            tokio::time::sleep(COMMIT_POLL_INTERVAL).await;
        }
    }

    fn status(&self, replica: &Replica, info: &ShardInfo) -> ReplicaStatus {
        replica_status(&replica.status(), self.shared.node().0, info.epoch())
    }
}

/// Refuses to cede keys to a range of the target that the catalog has superseded. The controllers of 0.1.1 and earlier
/// plan that from an outdated status, and then remove the frozen source without having copied it.
fn check_merge_target(view: &CatalogView, source: &ShardInfo, planned_range_epoch: u64) -> Result<(), ServiceError> {
    match view.shard_below(source.range.start()).filter(|target| target.descriptor.range_epoch > planned_range_epoch) {
        Some(target) => {
            let why = format!("the leader of shard {} has not applied its last split or merge", target.id());
            Err(not_ready(why, STEP_TIMEOUT))
        }
        None => Ok(()),
    }
}

/// Returns a response with a key that halves the shard's requests, or with the reason why no split would pay.
fn split_key_by_load(replica: &Replica, keyspace: Option<&Keyspace>) -> ReplicaStepResponse {
    let rules = SplitRules {
        together_bytes: keyspace.filter(|keyspace| layout(keyspace) == Layout::Hash).map(|_| SLOT_PREFIX_BYTES),
        // The Redis port sends the commands of all its connections to a shard in one request.
        has_combined_requests: keyspace.is_some_and(holds_redis_rows),
    };
    let obstacle = match replica.middle_by_load(rules) {
        Ok(split_key) => return ReplicaStepResponse { split_key, ..Default::default() },
        Err(NoSplitPoint::TooFewSamples) => SplitObstacle::Unspecified,
        Err(NoSplitPoint::HotKey) => SplitObstacle::HotKey,
        Err(NoSplitPoint::SpanningRequests) => SplitObstacle::SpanningRequests,
    };
    ReplicaStepResponse { split_obstacle: obstacle.into(), ..Default::default() }
}

/// Returns a response with the replica's current range end and range epoch.
fn with_range(replica: &Replica, info: &ShardInfo) -> Result<ReplicaStepResponse, ServiceError> {
    let (range, range_epoch) = replica.range().map_err(|error| crate::errors::data(error, info, 0))?;
    Ok(ReplicaStepResponse { range_end: range.end().clone(), range_epoch, ..Default::default() })
}

fn check_shard(outcome: &CheckOutcome) -> CheckShardResponse {
    let ids = |replicas: &BTreeSet<ReplicaId>| replicas.iter().map(|replica| replica.0).collect();
    let digest = |(replica, digest): (&ReplicaId, &u64)| ContentDigest { replica_id: replica.0, digest: *digest };
    CheckShardResponse {
        index: outcome.index,
        equal_replica_ids: ids(&outcome.equal),
        wrong_replica_ids: ids(&outcome.wrong),
        missing_replica_ids: ids(&outcome.missing),
        undecided_replica_ids: ids(&outcome.undecided),
        digests: outcome.digests.iter().map(digest).collect(),
    }
}

/// Converts a membership error into a service error.
fn membership(shard: ShardId, error: MembershipError, not_leader: &impl Fn() -> ServiceError) -> ServiceError {
    let retry_after = STEP_TIMEOUT / 10;
    match error {
        MembershipError::NotLeader { .. } => not_leader(),
        MembershipError::NoQuorum => ServiceError::NoLeader { shard, retry_after },
        MembershipError::OutcomeUnknown => ServiceError::OutcomeUnknown { shard, retry_after },
        MembershipError::Stopped => not_ready(error.to_string(), retry_after),
        MembershipError::Busy => ServiceError::Overloaded { queue: format!("shard {shard}'s membership"), retry_after },
        MembershipError::Refused(_) | MembershipError::NotAlive { .. } | MembershipError::Lagging { .. } => {
            refused(error.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use kv_proto::pb::admin::v1::{Catalog, Shard};

    use super::*;

    #[test]
    fn a_source_cedes_nothing_to_an_outdated_range_of_its_target() {
        let shard = |shard_id, start: &'static str, end: &'static str| Shard {
            shard_id,
            start: start.into(),
            end: end.into(),
            range_epoch: 1,
            ..Shard::default()
        };
        let shards = vec![shard(2, "a", "m"), shard(3, "m", "z")];
        let view = CatalogView::new(Catalog { format: 1, version: 1, shards, ..Catalog::default() }).unwrap();
        let source = view.shard(ShardId(3)).unwrap();
        assert_eq!([0, 1, 2].map(|planned| check_merge_target(&view, source, planned).is_ok()), [false, true, true]);
    }
}
