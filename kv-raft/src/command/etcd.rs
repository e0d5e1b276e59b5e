//! The operations and version attributes of etcd keyspaces. All require feature level [`kv_proto::levels::ETCD`].
//!
//! Not here: their effect (`state_machine::etcd`).

use bincode::{BorrowDecode, Encode};
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::shard::Call;
use kv_proto::pb::etcd::shard::call::Kind;
use kv_proto::pb::v1::EtcdVersion;
use kv_proto::timestamp::Timestamp;
use prost::Message as _;

use super::{Command, EncodedCommand, Operation, SessionTag};

/// A transaction is small if it has at most this many conditions and operations, each on one key.
const SMALL_TXN_ELEMENTS_MAX: usize = 8;

/// An operation on the shard of an etcd keyspace. Other shards ignore it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub enum EtcdOperation<'a> {
    /// Raises the revisions if that is due, and then carries out a client's write.
    Call {
        /// An encoded [`Call`].
        encoded: &'a [u8],
        /// The keyspace's generation in the leader's catalog.
        generation: u64,
        /// Whether an async thread may apply the call. It does not change the effect.
        is_small: bool,
    },
    /// Compacts to a revision that is older than the retention, and lets the safepoint advance to its commit.
    Release {
        /// The revision.
        revision: i64,
        /// Its commit timestamp.
        commit: Timestamp,
    },
    /// Records that a forced recovery may have lost revisions, so that a raise is due.
    Recovered,
    /// Pauses all leases until the next raise, which becomes due. It may also be the last operation of a native batch.
    /// This variant and the next require feature level [`kv_proto::levels::ETCD_COPIES`].
    Pause {
        /// The keyspace's generation in the leader's catalog. A later one shows that the keyspace has opened since.
        generation: u64,
    },
    /// Gives the preceding put the attributes that its key has in another keyspace. Only in a batch that pauses.
    Copied {
        /// As in [`KeyRevisions`].
        created: i64,
        /// As in [`KeyRevisions`], and positive.
        version: i64,
    },
    /// Starts the size counters, unless they exist. Requires [`kv_proto::levels::ETCD_QUOTA`], as do the next two.
    BeginCounting,
    /// Adds the data that is older than the size counters, unless that is done.
    CompleteCounters(EarlierSizes),
    /// Like `Release`, for a revision within the retention, because the history is too large.
    Trim {
        /// The revision.
        revision: i64,
        /// Its commit timestamp.
        commit: Timestamp,
    },
    /// Like `Call`, without a limit on the keys that its ranges delete, provided that it is alone in its log entry.
    /// Requires [`kv_proto::levels::ETCD_LARGE_DELETIONS`].
    LargeDeletion {
        /// An encoded [`Call`].
        encoded: &'a [u8],
        /// The keyspace's generation in the leader's catalog.
        generation: u64,
        /// The free disk space without which a follower refuses the entry. It does not change the effect.
        disk_bytes: u64,
    },
}

/// The data that an etcd keyspace had when its size counters began.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub struct EarlierSizes {
    pub(crate) live_bytes: i64,
    /// The part of `live_bytes` that is a standby's undo log.
    pub(crate) undo_bytes: i64,
    /// The size of the uncompacted history.
    pub(crate) history_bytes: i64,
    /// The number of revisions in that history.
    pub(crate) revisions: i64,
    /// Whether the keyspace had flushed data, which an earlier feature level charged by its compressed size.
    pub(crate) had_files: bool,
}

impl EtcdOperation<'_> {
    /// Encodes the command that consists of this operation.
    #[must_use]
    pub fn command(self) -> EncodedCommand {
        self.command_in(None)
    }

    /// Like [`Self::command`], for a call that is applied once per session and sequence. A session requires
    /// [`kv_proto::levels::ETCD_SESSIONS`], because earlier builds ignore it.
    #[must_use]
    pub fn command_in(self, session: Option<SessionTag>) -> EncodedCommand {
        EncodedCommand::new(&Command { session, conditions: Vec::new(), operations: vec![Operation::Etcd(self)] })
    }
}

impl EncodedCommand {
    /// Encodes a validated call. A call without a kind only raises the revisions.
    #[must_use]
    pub fn etcd(call: &Call, generation: u64) -> Self {
        Self::etcd_in(None, call, generation)
    }

    /// Like [`Self::etcd`], with a session as in [`EtcdOperation::command_in`].
    #[must_use]
    pub fn etcd_in(session: Option<SessionTag>, call: &Call, generation: u64) -> Self {
        EtcdOperation::Call { encoded: &call.encode_to_vec(), generation, is_small: is_small(call) }.command_in(session)
    }
}

fn is_small(call: &Call) -> bool {
    let Some(Kind::Txn(txn)) = &call.kind else { return !matches!(call.kind, Some(Kind::Grant(_) | Kind::Revoke(_))) };
    let walks_keys = |operation: &Request| match operation {
        Request::RequestDeleteRange(delete) => !delete.range_end.is_empty(),
        Request::RequestTxn(_) => true,
        Request::RequestRange(_) | Request::RequestPut(_) => false,
    };
    txn.compare.len() + txn.success.len() + txn.failure.len() <= SMALL_TXN_ELEMENTS_MAX
        && txn.compare.iter().all(|compare| compare.range_end.is_empty())
        && !txn.all_operations().any(walks_keys)
}

/// The etcd attributes of a version. They are 0 outside etcd keyspaces, and for hidden keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRevisions {
    /// The revision of the first put since the key was last absent.
    pub created: i64,
    /// The revision that wrote the version.
    pub modified: i64,
    /// The number of puts since the key was last absent.
    pub version: i64,
}

impl KeyRevisions {
    /// The attributes of a version that has none.
    pub const NONE: Self = Self { created: 0, modified: 0, version: 0 };

    /// Returns whether the version has the attributes.
    pub(crate) fn is_some(self) -> bool {
        self.version != 0
    }

    /// Returns the attributes that native reads report.
    #[must_use]
    #[inline]
    pub fn to_pb(self) -> Option<EtcdVersion> {
        self.is_some().then_some(EtcdVersion { create_revision: self.created, version: self.version })
    }

    /// Returns the attributes after a put at `revision`. An absent key has [`KeyRevisions::NONE`].
    pub(crate) fn after_put(self, revision: i64) -> Self {
        let created = if self.is_some() { self.created } else { revision };
        Self { created, modified: revision, version: self.version + 1 }
    }
}
