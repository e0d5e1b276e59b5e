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
use super::quorum::node_of;
use crate::types::{FollowerState, LeaderInfo, Membership, ReplicaState, Role, ShardRaft, Vote};

/// Returns openraft's current leader if it is a member and a majority granted its vote. The vote alone is not enough,
/// because a restarted leader still finds its old one.
pub(super) fn leader(current: Option<u64>, vote: &Vote, membership: &Membership) -> Option<LeaderInfo> {
    let replica = current.filter(|leader| vote.committed && vote.leader_id.node_id == *leader)?;
    let member = membership.get_node(&replica)?;
    Some(LeaderInfo { replica: ReplicaId(replica), node: NodeId(member.node), term: vote.leader_id.term })
}

impl Replica {
    /// Returns the replica's status. The size estimate may read index blocks from disk.
    #[must_use]
    pub fn status(&self) -> ReplicaState {
        // Raft cannot publish its metrics while they are borrowed, so the estimate must not wait under that borrow.
        let data_bytes = self.context.data.estimated_bytes(self.shard);
        ReplicaState { data_bytes, shortened_retention: self.shortened_retention(), ..self.standing() }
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
        let node = |replica: &u64| node_of(membership, *replica).unwrap_or(NodeId(0));
        let named = |replica: u64| (ReplicaId(replica), node(&replica));
        let committed = index(&metrics.local_committed).max(index(&metrics.cluster_committed).min(last));
        // A leader that has resigned is a follower without a leader, although Raft has not heard of a successor.
        let has_resigned = metrics.state == ServerState::Leader && self.has_resigned();
        let replication = metrics.replication.iter().filter(|_| !has_resigned);
        let followers = replication.flatten().filter(|(replica, _)| **replica != self.replica.0);
        let followers = followers.map(|(replica, matched)| {
            let matched = index(matched);
            let replica = ReplicaId(*replica);
            let lag_bytes = self.log_bytes_between(matched, committed);
            FollowerState { replica, node: node(&replica.0), matched, lag: last.saturating_sub(matched), lag_bytes }
        });
        let stored = self.context.data.replica_state(self.shard).ok();
        let last_commit = self.last_commit();
        ReplicaState {
            shard: self.shard,
            range_end: self.range().map(|(range, epoch)| (range.end().clone(), epoch)).unwrap_or_default(),
            frozen: self.is_frozen(),
            replica: self.replica,
            role: if has_resigned { Role::Follower } else { role(metrics) },
            term: metrics.current_term,
            leader: leader(metrics.current_leader, &metrics.vote, membership).filter(|_| !has_resigned),
            last,
            committed,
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
            timestamps_ahead: self.context.clock.excess(last_commit),
            retention: stored.as_ref().map_or(Duration::ZERO, |stored| stored.retention()),
            last_commit,
            last_change: stored.map_or(last_commit, |stored| stored.progress().last_change),
            data_bytes: 0,
            shortened_retention: None,
            load: self.load(),
            oldest_lock: self.locks.oldest().map(|transaction| {
                let age = self.context.clock.millis().unwrap_or(0).saturating_sub(transaction.began.millis());
                (transaction, Duration::from_millis(age))
            }),
        }
    }

    /// Returns the approximate size of the entries after `from`, up to and including `to`.
    pub(super) fn log_bytes_between(&self, from: u64, to: u64) -> u64 {
        let bytes_after = |index| self.context.log.bytes_after(self.shard, index);
        // Entries may be appended between the two measurements.
        if from < to { bytes_after(from).saturating_sub(bytes_after(to)) } else { 0 }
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
