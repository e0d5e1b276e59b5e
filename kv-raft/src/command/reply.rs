//! The replies that applying commands returns. They are not stored in the log.

use bytes::Bytes;
use kv_proto::ids::LeaseId;
use kv_proto::pb::etcd::shard;
use kv_proto::timestamp::Timestamp;

#[cfg(doc)]
use super::{Expected, Operation};
use super::{KeyRevisions, Lifetime, Sums};
use crate::transaction::Prepared;

/// One version of a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned {
    /// The commit timestamp of the write.
    pub commit: Timestamp,
    /// The value.
    pub value: Bytes,
    /// How the version expires.
    pub ends: Lifetime,
    /// Its attributes in an etcd keyspace.
    pub revisions: KeyRevisions,
}

/// The result of applying one command. A refusal is a reply, not an error, and changes no key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// All operations applied.
    Written {
        /// Their commit timestamp.
        commit: Timestamp,
        /// How many deletes found a key.
        deleted: u32,
    },
    /// A condition failed, and the failure branch was applied.
    Otherwise {
        /// Its commit timestamp.
        commit: Timestamp,
        /// How many deletes found a key.
        deleted: u32,
    },
    /// An [`Operation::SetCounter`] applied.
    Counted {
        /// Its commit timestamp.
        commit: Timestamp,
        /// The value that the first attempt stored.
        value: Bytes,
    },
    /// A command with [`Operation::Add`] applied.
    Added {
        /// Its commit timestamp.
        commit: Timestamp,
        /// How many deletes found a key.
        deleted: u32,
        /// The values that the first attempt stored.
        sums: Sums,
    },
    /// The conditions and the leader's assumptions hold, and the leader has found an add impossible. This is final.
    AddRefused,
    /// An [`Operation::Assume`] does not hold. Nothing was applied or recorded in the session.
    Outdated,
    /// An etcd call was evaluated.
    Etcd {
        /// Its commit timestamp.
        commit: Timestamp,
        /// Its result, which may be a refusal.
        reply: Box<shard::Reply>,
    },
    /// A condition did not hold.
    Refused {
        /// The index of the first failed condition.
        condition: u32,
        /// The key's current version. `None` for an absent key and for a range condition.
        current: Option<Versioned>,
    },
    /// The shard no longer knows the outcome of this sequence number. This attempt was not applied.
    SessionStale,
    /// The shard's session table is full of recently active clients. Nothing was applied.
    SessionsFull,
    /// A cross-shard transaction has locked a key that the command uses. Nothing was applied or recorded in the session.
    Locked,
    /// Another write has replaced the base of an [`Operation::Patch`]. Nothing was applied or recorded in the session.
    PatchOutdated,
    /// This shard has prepared its part of the transaction, which commits if all participants prepare.
    Prepared(Prepared),
    /// Like [`Reply::Prepared`], with the values that the part's adds will store.
    PreparedAdds(Prepared, Sums),
    /// The transaction was aborted, or an earlier attempt of the write was refused. This is final.
    Aborted,
    /// The shard's timestamps are past the transaction's latest permitted commit. Nothing was applied or recorded in
    /// the session.
    ClockAhead {
        /// The commit timestamp that the shard would have assigned.
        commit: Timestamp,
    },
    /// A split or merge moved some of the keys out of the shard. Nothing was applied or recorded in the session.
    Moved,
    /// An [`Expected::OwnedBy`] condition failed. Nothing was applied or recorded in the session.
    NotOwner {
        /// The encoded key of that condition.
        key: Bytes,
    },
    /// The command would attach an existing key to a lease, and its [`Operation::CheckLeases`] is older than that key.
    /// Nothing was applied or recorded in the session.
    LeaseUnconfirmed,
    /// Like [`Reply::LeaseUnconfirmed`], but the leader has found that this lease has ended. This is final.
    LeaseEnded(LeaseId),
}

impl Reply {
    /// Returns the commit timestamp, or `None` if the command was not applied.
    #[must_use]
    pub fn commit(&self) -> Option<Timestamp> {
        match self {
            Self::Written { commit, .. }
            | Self::Otherwise { commit, .. }
            | Self::Counted { commit, .. }
            | Self::Added { commit, .. }
            | Self::Etcd { commit, .. } => Some(*commit),
            Self::Refused { .. }
            | Self::SessionStale
            | Self::SessionsFull
            | Self::Locked
            | Self::PatchOutdated
            | Self::Prepared(_)
            | Self::PreparedAdds(..)
            | Self::AddRefused
            | Self::Outdated
            | Self::Aborted
            | Self::ClockAhead { .. }
            | Self::NotOwner { .. }
            | Self::LeaseUnconfirmed
            | Self::LeaseEnded(_)
            | Self::Moved => None,
        }
    }

    /// Returns the size of the stored value that a refusal carries.
    pub(crate) fn returned_bytes(&self) -> usize {
        if let Self::Refused { current: Some(current), .. } = self { current.value.len() } else { 0 }
    }
}

/// One reply per command of an entry, in order; none for entries that are not batches. The last commands of a bounded
/// batch have no reply if they were skipped.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replies(pub Vec<Reply>);
