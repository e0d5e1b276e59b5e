//! Builds a replica's status report: role, log indexes, membership, replication lag and load.
//!
//! Not here: presenting the status (kv-node).

use std::sync::atomic::Ordering;
use std::time::Duration;

use kv_proto::ids::{NodeId, ReplicaId};
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver as _;
use openraft::metrics::RaftMetrics;

use super::Replica;
use crate::types::{FollowerState, LeaderInfo, Membership, ReplicaState, Role, ShardRaft, Vote};

/// Returns openraft's current leader if it is a member and a majority granted its vote. The vote alone is not enough,
/// because a restarted leader still finds its old one.
pub(super) fn leader(current: Option<u64>, vote: &Vote, membership: &Membership) -> Option<LeaderInfo> {
    let replica = current.filter(|leader| vote.committed && vote.leader_id.node_id == *leader)?;
    let member = membership.get_node(&replica)?;
    Some(LeaderInfo { replica: ReplicaId(replica), node: NodeId(member.node), term: vote.leader_id.term })
}

impl Replica {
    /// Returns the replica's status. Blocking: RocksDB holds the mutex of the size estimate while it syncs its directory.
    #[must_use]
    pub fn status(&self) -> ReplicaState {
        // Raft cannot publish its metrics while they are borrowed, so the estimate must not wait under that borrow.
        let data_bytes = self.context.data.estimated_bytes(self.shard);
        ReplicaState { data_bytes, ..self.standing() }
    }

    /// Like [`Replica::status`], but omits the data size, which needs a RocksDB lookup.
    #[must_use]
    pub fn standing(&self) -> ReplicaState {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        self.status_of(&metrics)
    }

    /// Builds the status from `metrics`, without the data size.
    pub(super) fn status_of(&self, metrics: &RaftMetrics<ShardRaft>) -> ReplicaState {
        let membership = metrics.membership_config.membership();
        let index = |id: &Option<crate::types::LogId>| id.map_or(0, |id| id.index);
        let last = metrics.last_log_index.unwrap_or(0);
        let node = |replica: &u64| NodeId(membership.get_node(replica).map_or(0, |member| member.node));
        let named = |replica: u64| (ReplicaId(replica), node(&replica));
        let followers = metrics.replication.iter().flatten().filter(|(replica, _)| **replica != self.replica.0);
        let followers = followers.map(|(replica, matched)| {
            let matched = index(matched);
            let replica = ReplicaId(*replica);
            FollowerState { replica, node: node(&replica.0), matched, lag: last.saturating_sub(matched) }
        });
        ReplicaState {
            shard: self.shard,
            range_end: self.range().map(|(range, epoch)| (range.end().clone(), epoch)).unwrap_or_default(),
            frozen: self.is_frozen(),
            replica: self.replica,
            role: role(metrics),
            term: metrics.current_term,
            leader: leader(metrics.current_leader, &metrics.vote, membership),
            last,
            committed: index(&metrics.local_committed).max(index(&metrics.cluster_committed).min(last)),
            applied: index(&metrics.last_applied),
            durable: self.durable.load(Ordering::Acquire),
            purged: index(&metrics.purged),
            followers: followers.collect(),
            voters: membership.voter_ids().map(named).collect(),
            learners: membership.non_write_voter_ids().map(named).collect(),
            joint: membership.get_joint_config().len() > 1,
            no_quorum: self.lacks_quorum(metrics),
            hibernated: self.is_hibernated(),
            checked: self.checks.last_index(),
            quarantined: self.is_quarantined(),
            timestamps_ahead: self.context.clock.excess(self.last_commit()),
            data_bytes: 0,
            load: self.load(),
            oldest_lock: self.locks.oldest().map(|transaction| {
                let age = self.context.clock.millis().unwrap_or(0).saturating_sub(transaction.began.millis());
                (transaction, Duration::from_millis(age))
            }),
        }
    }
}

fn role(metrics: &RaftMetrics<ShardRaft>) -> Role {
    if metrics.running_state.is_err() {
        return Role::Down;
    }
    match metrics.state {
        ServerState::Leader => Role::Leader,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Down,
    }
}
