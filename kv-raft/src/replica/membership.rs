//! Raft membership changes: adding and removing learners, and changing the voters. Each step is safe on its own.
//!
//! Invariants: one step runs at a time; a step that would make the shard depend on a dead or lagging replica is
//! rejected up front; steps are idempotent; a leader completes an interrupted change of voters by itself.
//!
//! Not here: leader transfer (`leader_transfer`); planning the steps and checking their epoch (kv-node,
//! `cluster::controller`).

use std::collections::BTreeSet;
use std::sync::Arc;

use kv_proto::ids::{NodeId, ReplicaId};
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::ClientWriteResponse;

use super::{MembershipError, ReadError, Replica};
use crate::failpoint;
use crate::tasks::SpawnBoxed as _;
use crate::types::{FollowerState, Member, ReplicaState, ShardRaft, is_backlogged};

/// The maximum lag, in entries, for promotion to voter. Such a learner catches up within the time of a request.
const PROMOTE_LAG_MAX: u64 = 1000;

type Changed = Result<ClientWriteResponse<ShardRaft>, RaftError<ShardRaft, ClientWriteError<ShardRaft>>>;

impl Replica {
    /// Adds a learner, without waiting for it to catch up.
    pub async fn add_learner(&self, replica: ReplicaId, node: NodeId) -> Result<(), MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        let status = self.confirmed_status().await?;
        if let Some((_, held)) = members(&status).find(|(member, _)| *member == replica) {
            return if held == node {
                Ok(())
            } else {
                Err(MembershipError::Refused(format!("replica {replica} is on node {held}, not {node}")))
            };
        }
        if members(&status).any(|(_, held)| held == node) {
            return Err(MembershipError::Refused(format!("node {node} holds another replica of the shard")));
        }
        tracing::info!(shard = %self.shard, %replica, %node, "adding a learner");
        failpoint!("membership.add_learner", await);
        self.changed(self.raft.add_learner(replica.0, Member { node: node.0 }, false).await)
    }

    /// Removes a learner. Raft does not notify the learner; only its node does.
    pub async fn remove_learner(&self, replica: ReplicaId) -> Result<(), MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        let status = self.confirmed_status().await?;
        if !members(&status).any(|(member, _)| member == replica) {
            return Ok(());
        }
        if status.voters.iter().any(|(voter, _)| *voter == replica) {
            return Err(MembershipError::Refused(format!("replica {replica} is a voter")));
        }
        tracing::info!(shard = %self.shard, %replica, "removing a learner");
        let change = ChangeMembers::RemoveNodes(BTreeSet::from([replica.0]));
        self.changed(self.raft.change_membership(change, false).await)
    }

    /// Sets the voters through joint consensus. Removed voters leave the group.
    pub async fn change_voters(&self, voters: BTreeSet<ReplicaId>) -> Result<(), MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        let status = self.confirmed_status().await?;
        if voters.is_empty() {
            return Err(MembershipError::Refused("a shard needs at least one voter".to_owned()));
        }
        let now: BTreeSet<ReplicaId> = status.voters.iter().map(|(voter, _)| *voter).collect();
        if now == voters && !status.joint {
            return Ok(());
        }
        for replica in voters.difference(&now) {
            self.check_target(&status, *replica, PROMOTE_LAG_MAX)?;
        }
        tracing::info!(shard = %self.shard, from = ?now, to = ?voters, "changing the voters");
        let voters: BTreeSet<u64> = voters.into_iter().map(|replica| replica.0).collect();
        failpoint!("membership.change_voters", await);
        self.changed(self.raft.change_membership(voters, false).await)
    }

    /// Starts to leave a joint configuration that no call of [`Replica::change_voters`] is about to leave, because its
    /// leader failed or its caller gave up. The shard needs a majority of both sets of voters until then.
    pub(super) fn consider_joint_configuration(self: &Arc<Self>) {
        if self.is_leader() && self.joint_goal().is_some() {
            let replica = Arc::clone(self);
            self.tasks.spawn_boxed(async move {
                let left = tokio::time::timeout(replica.quorum_timeout(), replica.leave_joint_configuration());
                // The next poll tries again.
                let _ = replica.stopping.run_until_cancelled(left).await;
            });
        }
    }

    async fn leave_joint_configuration(&self) -> Result<(), MembershipError> {
        let _alone = self.changing.try_lock().map_err(|_| MembershipError::Busy)?;
        self.confirmed_status().await?;
        let Some(voters) = self.joint_goal() else { return Ok(()) };
        tracing::info!(shard = %self.shard, to = ?voters, "completing an interrupted change of voters");
        self.changed(self.raft.change_membership(voters, false).await)
    }

    /// Returns the new voters of a joint configuration that is committed.
    fn joint_goal(&self) -> Option<BTreeSet<u64>> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let configuration = &metrics.membership_config;
        let [_, .., goal] = configuration.membership().get_joint_config().as_slice() else { return None };
        (metrics.last_applied >= *configuration.log_id()).then(|| goal.clone())
    }

    /// The status, once a majority has confirmed that this replica leads; wakes the shard.
    pub(super) async fn confirmed_status(&self) -> Result<ReplicaState, MembershipError> {
        if !self.is_leader() {
            return Err(MembershipError::NotLeader { leader: self.leader() });
        }
        self.touch_and_wake();
        let index = self.quorum_round().await.map_err(from_read)?;
        tokio::select! {
            biased;
            applied = self.wait_applied(index) => applied.map_err(from_read)?,
            why = self.stopped_by_disk() => return Err(MembershipError::Refused(why)),
        }
        Ok(self.standing())
    }

    pub(super) fn check_target(
        &self,
        status: &ReplicaState,
        replica: ReplicaId,
        lag_max: u64,
    ) -> Result<(), MembershipError> {
        let Some(follower) = status.followers.iter().find(|follower| follower.replica == replica) else {
            return if replica == self.replica {
                Ok(())
            } else {
                Err(MembershipError::Refused(format!("replica {replica} is not a member")))
            };
        };
        if !self.context.transport.alive(follower.node) {
            return Err(MembershipError::NotAlive { replica, node: follower.node });
        }
        if is_lagging(status, follower, lag_max) {
            return Err(MembershipError::Lagging { replica, lag: follower.lag, lag_bytes: follower.lag_bytes });
        }
        Ok(())
    }

    fn changed(&self, changed: Changed) -> Result<(), MembershipError> {
        match changed {
            Ok(_) => Ok(()),
            Err(RaftError::Fatal(_)) => Err(MembershipError::Stopped),
            // A change of voters has two entries: the first may be in the log when the second is not accepted.
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_))) => {
                Err(MembershipError::OutcomeUnknown)
            }
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => {
                let busy = matches!(
                    error,
                    ChangeMembershipError::InProgress(_) | ChangeMembershipError::UncommittedLeaderLog(_)
                );
                Err(if busy { MembershipError::Busy } else { MembershipError::Refused(error.to_string()) })
            }
            Err(RaftError::APIError(ClientWriteError::PreconditionFailed(error))) => {
                Err(MembershipError::Refused(error.to_string()))
            }
        }
    }
}

/// Returns whether a follower lacks more than `entries_max` entries, or too many bytes.
pub(super) fn is_lagging(status: &ReplicaState, follower: &FollowerState, entries_max: u64) -> bool {
    follower.lag > entries_max || is_backlogged(follower.lag_bytes, status.load.map_or(0.0, |load| load.bytes))
}

fn members(status: &ReplicaState) -> impl Iterator<Item = (ReplicaId, NodeId)> + '_ {
    status.voters.iter().chain(&status.learners).copied()
}

fn from_read(error: ReadError) -> MembershipError {
    match error {
        ReadError::NotLeader { leader } => MembershipError::NotLeader { leader },
        ReadError::NoQuorum | ReadError::TooFarAhead(_) => MembershipError::NoQuorum,
        ReadError::Overloaded { .. } => MembershipError::Busy,
        ReadError::Stopped | ReadError::Fatal(_) => MembershipError::Stopped,
    }
}
