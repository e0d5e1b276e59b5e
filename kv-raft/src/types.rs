//! The openraft type configuration, and the names the rest of the crate uses for its types.
//!
//! Invariants: a group's member id is the [`ReplicaId`](kv_proto::ids::ReplicaId), never the node id, so a replica
//! that is created again is another member and messages to its earlier incarnation never reach it.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use kv_proto::ids::{NodeId, ReplicaId, ShardId};
use kv_proto::timestamp::Timestamp;

use crate::command::{CommandBatch, Replies};
use crate::transaction::UnresolvedTransaction;

/// The node a member lives on; openraft carries it in the membership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// See [`kv_proto::ids::NodeId`].
    pub node: u64,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "node {}", self.node)
    }
}

openraft::declare_raft_types!(
    /// One shard's Raft group.
    pub ShardRaft:
        D = CommandBatch,
        R = Replies,
        NodeId = u64,
        Node = Member,
);

/// A term and the replica that leads it.
pub type LeaderId = openraft::alias::LeaderIdOf<ShardRaft>;
/// Position of an entry in a log: leader and index.
pub type LogId = openraft::alias::LogIdOf<ShardRaft>;
/// A log entry.
pub type Entry = openraft::alias::EntryOf<ShardRaft>;
/// A vote as it is stored and sent.
pub type Vote = openraft::alias::VoteOf<ShardRaft>;
/// Voters and learners, with the log id of their membership entry.
pub type StoredMembership = openraft::alias::StoredMembershipOf<ShardRaft>;
/// Voters and learners.
pub type Membership = openraft::Membership<u64, Member>;
/// A snapshot's last log id and membership.
pub type SnapshotMeta = openraft::alias::SnapshotMetaOf<ShardRaft>;

/// The split that created a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitOrigin {
    /// The shard that was split.
    pub parent: ShardId,
    /// The range epoch of both shards right after the split.
    pub range_epoch: u64,
    /// The replica that should be the first leader.
    pub leader: ReplicaId,
}

/// A split entry in the parent's log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SplitEntry {
    /// The entry's id.
    pub log_id: LogId,
    /// The shard that it creates.
    pub child: ShardId,
}

/// The applied log id of a new split child. It stands for the inherited state, and replaces the initial entry of other
/// groups.
pub(crate) const BIRTH: LogId = LogId { leader_id: LeaderId { term: 0, node_id: 0 }, index: 0 };

/// The leader of a shard as a replica knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderInfo {
    /// The replica that leads.
    pub replica: ReplicaId,
    /// The node it lives on.
    pub node: NodeId,
    /// The term it leads in; a larger one is newer.
    pub term: u64,
}

/// A replica's role in its Raft group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// Leads.
    Leader,
    /// Votes and follows.
    Follower,
    /// Stands for election.
    Candidate,
    /// Follows without a vote.
    Learner,
    /// Raft has stopped.
    Down,
}

impl Role {
    /// Returns the role's name in the admin API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
            Self::Down => "down",
        }
    }
}

/// A follower's replication progress, as known to the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FollowerState {
    /// The follower.
    pub replica: ReplicaId,
    /// The follower's node, or 0 if it is no longer a member.
    pub node: NodeId,
    /// Last index it is known to have on disk.
    pub matched: u64,
    /// Entries behind the leader's last.
    pub lag: u64,
    /// The approximate size of the committed entries that it lacks, as far as the leader's log still has them.
    pub lag_bytes: u64,
}

/// A follower of an idle shard may lack this many bytes and still count as caught up.
const LAG_BYTES_MAX: u64 = 4 << 20;

/// Returns whether a follower lacks too much data to become a voter or the leader, however few entries hold it. A distant
/// follower of a busy shard always lacks some, so one second of the shard's traffic is allowed in addition.
#[must_use]
pub fn is_backlogged(lag_bytes: u64, shard_bytes_per_second: f64) -> bool {
    lag_bytes.saturating_sub(LAG_BYTES_MAX) as f64 > shard_bytes_per_second
}

/// A replica's recent load, as exponential moving averages per second with a time constant of one minute.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ReplicaLoad {
    /// Commands that it applied as leader.
    pub writes: f64,
    /// Read requests served.
    pub reads: f64,
    /// Bytes written and read.
    pub bytes: f64,
    /// The replica's share of the node's CPU time, in cores.
    pub cores: f64,
    /// Like `cores`, with a time constant of ten minutes.
    pub cores_long: f64,
}

/// A replica's status report.
#[derive(Clone, Debug, PartialEq)]
pub struct ReplicaState {
    /// The shard.
    pub shard: ShardId,
    /// The encoded end key of the range, and the range epoch.
    pub range_end: (Bytes, u64),
    /// Whether the shard has stopped serving because a merge is moving its keys.
    pub frozen: bool,
    /// The replica.
    pub replica: ReplicaId,
    /// The Raft role.
    pub role: Role,
    /// Its term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<LeaderInfo>,
    /// Last index in its log; 0 if none.
    pub last: u64,
    /// Committed index.
    pub committed: u64,
    /// Applied index.
    pub applied: u64,
    /// Applied index that would survive a power cut without the log.
    pub durable: u64,
    /// Last purged index.
    pub purged: u64,
    /// On the leader, the other replicas, ordered by id.
    pub followers: Vec<FollowerState>,
    /// Voters with their nodes, in order of their id.
    pub voters: Vec<(ReplicaId, NodeId)>,
    /// Learners with their nodes, in order of their id.
    pub learners: Vec<(ReplicaId, NodeId)>,
    /// Whether a change of voters is half done (joint consensus).
    pub joint: bool,
    /// Whether the replica is a leader that cannot reach a quorum.
    pub no_quorum: bool,
    /// Whether the replica is hibernated.
    pub hibernated: bool,
    /// The log index of the last consistency check since the process started.
    pub checked: u64,
    /// Its content differs from that of the majority: it serves nothing until it is replaced.
    pub quarantined: bool,
    /// How far its last commit is ahead of the node's confirmed time; None if permitted clock offsets explain the
    /// difference.
    pub timestamps_ahead: Option<Duration>,
    /// How far back an etcd keyspace's history reaches, if its size limit has made that less than the retention.
    pub shortened_retention: Option<Duration>,
    /// The retention that the replica has applied.
    pub retention: Duration,
    /// The timestamp of the last applied command.
    pub last_commit: Timestamp,
    /// No key has changed after this timestamp.
    pub last_change: Timestamp,
    /// Bytes of data, estimated.
    pub data_bytes: u64,
    /// The recent load, or `None` if the replica is idle.
    pub load: Option<ReplicaLoad>,
    /// The oldest cross-shard transaction that holds locks, and its age.
    pub oldest_lock: Option<(UnresolvedTransaction, Duration)>,
}
