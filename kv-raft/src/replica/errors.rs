//! Errors of a replica's writes, reads, startup and membership changes.
//!
//! Invariants: a failed proposal may still apply only after [`ProposeError::OutcomeUnknown`], or after
//! [`ProposeError::TimedOut`] with `proposed` set. After any other error it never applies.
//!
//! Not here: refused commands, which are ordinary replies (`command`); the errors that clients see (kv-proto,
//! `errors`).

use std::path::PathBuf;

use kv_proto::ids::{NodeId, ReplicaId, ShardId};

use crate::clock::TooFarAhead;
use crate::data_engine::{CreateError, DataError};
use crate::log_store::LogError;
use crate::types::LeaderInfo;

/// A failed proposal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This replica is not the leader. Not applied.
    #[error("this replica is not the shard's leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<LeaderInfo>,
    },
    /// This replica is the leader but cannot reach a quorum. Not applied.
    #[error("the shard's leader cannot reach a quorum")]
    NoQuorum,
    /// The command was proposed, and then leadership or the replica was lost. It may or may not apply.
    #[error("the outcome of the proposal is unknown")]
    OutcomeUnknown,
    /// The caller's deadline passed.
    #[error("the deadline passed {}", if *.proposed { "after it was proposed" } else { "before it was proposed" })]
    TimedOut {
        /// Whether the command was already proposed and so may apply. Otherwise it never does.
        proposed: bool,
    },
    /// A queue is full. Not applied.
    #[error("{queue} is full")]
    Overloaded {
        /// The queue's name.
        queue: &'static str,
    },
    /// The command changes the expiry of too many large values. Not applied.
    #[error(
        "one batch may change the expiry of at most {mib_max} MiB of values in a shard, because each value is \
         rewritten: use smaller batches, or raise the nodes' data_write_buffer to half of the size"
    )]
    RewritesTooMuch {
        /// The limit in mebibytes.
        mib_max: u32,
    },
    /// The replica is stopping. Not applied.
    #[error("the replica is stopping")]
    Stopped,
    /// Consensus or storage of this replica failed; the process ends. Not applied.
    #[error("the replica failed: {0}")]
    Fatal(String),
}

/// A failed read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This replica is not the leader.
    #[error("this replica is not the shard's leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<LeaderInfo>,
    },
    /// This replica is the leader but cannot reach a quorum.
    #[error("the shard's leader cannot reach a quorum")]
    NoQuorum,
    /// The timestamp is further ahead than the permitted clock offset.
    #[error(transparent)]
    TooFarAhead(#[from] TooFarAhead),
    /// Too many reads are waiting.
    #[error("{queue} is full")]
    Overloaded {
        /// The queue's name.
        queue: &'static str,
    },
    /// The replica is stopping.
    #[error("the replica is stopping")]
    Stopped,
    /// Consensus or storage of this replica failed; the process ends.
    #[error("the replica failed: {0}")]
    Fatal(String),
}

impl From<ProposeError> for ReadError {
    /// Converts the error of the no-op that a snapshot read may propose. It writes nothing, so its outcome is
    /// irrelevant.
    fn from(error: ProposeError) -> Self {
        match error {
            ProposeError::NotLeader { leader } => Self::NotLeader { leader },
            ProposeError::NoQuorum => Self::NoQuorum,
            ProposeError::OutcomeUnknown | ProposeError::TimedOut { .. } => Self::NotLeader { leader: None },
            ProposeError::Overloaded { queue } => Self::Overloaded { queue },
            ProposeError::RewritesTooMuch { .. } => Self::Fatal(error.to_string()),
            ProposeError::Stopped => Self::Stopped,
            ProposeError::Fatal(reason) => Self::Fatal(reason),
        }
    }
}

/// A failure to start a replica.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The replica is already running.
    #[error("shard {0} has a running replica on this node")]
    Running(ShardId),
    /// This node holds another replica of the shard.
    #[error("shard {shard} is held here by replica {held}, not {asked}")]
    OtherReplica {
        /// The shard.
        shard: ShardId,
        /// The replica on this node.
        held: ReplicaId,
        /// The requested replica.
        asked: ReplicaId,
    },
    /// The replica cannot be created.
    #[error("the replica cannot be created")]
    Create(#[from] CreateError),
    /// Its data cannot be read.
    #[error("the replica's data cannot be read")]
    Data(#[from] DataError),
    /// Its log cannot be read.
    #[error("the replica's log cannot be read")]
    Log(#[from] LogError),
    /// The replica has applied data but its log is missing. Its votes and acknowledged entries are lost, and with a new
    /// log it could vote twice in a term. Nothing was changed.
    #[error(
        "replica {replica} of shard {shard} has data, but its log is not in directory {}, which holds {}",
        .folder.display(),
        .found.map_or_else(|| "no log of this shard".to_owned(), |found| format!("the log of replica {found}"))
    )]
    LogLost {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The log directory.
        folder: PathBuf,
        /// The replica whose log of this shard is in the directory.
        found: Option<ReplicaId>,
    },
    /// The replica has a log but no data, although it was never destroyed. Acknowledged writes may exist only in that
    /// log. Nothing was changed.
    #[error(
        "directory {} holds a log of replica {replica} of shard {shard}, but its data is missing from data \
         directory {}: the replica was never destroyed, so the data was removed or its MANIFEST file is \
         truncated",
        .folder.display(),
        .data.display()
    )]
    DataLost {
        /// The shard.
        shard: ShardId,
        /// The replica.
        replica: ReplicaId,
        /// The log directory.
        folder: PathBuf,
        /// The data directory.
        data: PathBuf,
    },
    /// The timing is invalid, or openraft rejects the combination of log and data.
    #[error("cannot start Raft: {0}")]
    Consensus(String),
}

/// A failed or unfinished membership change, leader transfer, split or merge.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipError {
    /// This replica is not the leader. Nothing changed.
    #[error("this replica is not the shard's leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<LeaderInfo>,
    },
    /// This replica is the leader but cannot reach a quorum. Nothing changed.
    #[error("the shard's leader cannot reach a quorum")]
    NoQuorum,
    /// Another change is in progress. Nothing changed.
    #[error("another membership change of the shard is in progress")]
    Busy,
    /// The change is invalid in the current state. Nothing changed.
    #[error("{0}")]
    Refused(String),
    /// The replica's node is unreachable. Nothing changed.
    #[error("node {node} of replica {replica} is unreachable")]
    NotAlive {
        /// The replica.
        replica: ReplicaId,
        /// Its node.
        node: NodeId,
    },
    /// The replica is too far behind. Nothing changed.
    #[error("replica {replica} is {lag} entries behind, and lacks {lag_bytes} committed bytes")]
    Lagging {
        /// The replica.
        replica: ReplicaId,
        /// Entries behind the leader.
        lag: u64,
        /// The approximate size of the committed entries among them.
        lag_bytes: u64,
    },
    /// The change started, and then leadership was lost or it timed out. Check the membership and retry.
    #[error("the outcome of the change is unknown")]
    OutcomeUnknown,
    /// The replica is stopping or has failed.
    #[error("the replica is not running")]
    Stopped,
}
