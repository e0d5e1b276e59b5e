//! How keys expire: what a command asks for ([`Expiry`]), and what is stored with a version ([`Lifetime`]).
//!
//! Not here: resolving the one into the other (`state_machine::decide`).

use bincode::{Decode, Encode};
use kv_proto::ids::LeaseId;
use kv_proto::timestamp::Timestamp;

#[cfg(doc)]
use super::Operation;

/// When a key expires. Expiry depends only on the log, never on the clock of the replica that applies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Expiry {
    /// This many milliseconds after the commit.
    After(u64),
    /// At this Unix time in milliseconds.
    At(u64),
    /// After this many milliseconds without a renewal. This variant and the next require feature level
    /// [`kv_proto::levels::LEASES`].
    Lease(u64),
    /// When this lease ends.
    With(LeaseId),
    /// Like [`Expiry::Lease`], but a new lease belongs to a user. Requires feature level
    /// [`kv_proto::levels::LEASE_OWNERS`].
    OwnedLease {
        /// The lease's TTL in milliseconds.
        ms: u64,
        /// The user's id.
        owner: u64,
    },
    /// Like [`Expiry::OwnedLease`], in an [`Operation::Expire`] of a key that the leader knows to be a lease. The
    /// operation then conflicts only with write locks. Not for steps of cross-shard transactions. Requires feature level
    /// [`kv_proto::levels::LEASE_GUARDS`].
    Renewal {
        /// The lease's TTL in milliseconds.
        ms: u64,
        /// The user's id, or [`NO_OWNER`].
        owner: u64,
    },
}

impl Expiry {
    /// Returns the TTL in milliseconds and the user, if the expiry makes its key a lease.
    #[must_use]
    pub fn of_lease(self) -> Option<(u64, u64)> {
        match self {
            Self::Lease(ms) => Some((ms, NO_OWNER)),
            Self::OwnedLease { ms, owner } | Self::Renewal { ms, owner } => Some((ms, owner)),
            Self::After(_) | Self::At(_) | Self::With(_) => None,
        }
    }
}

/// What a leader has found out about the leases to which a command attaches keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum LeaseStatus {
    /// All of them existed after the shard had reached this timestamp.
    AliveAfter(Timestamp),
    /// This one has ended.
    Ended(LeaseId),
}

impl LeaseStatus {
    /// The leader has read none of them.
    pub const UNREAD: Self = Self::AliveAfter(Timestamp(0));
}

/// The owner of a lease that belongs to no user.
pub const NO_OWNER: u64 = 0;

/// How a stored version expires if it is not overwritten.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lifetime {
    /// The version does not expire.
    #[default]
    Never,
    /// The version expires when the shard's commit timestamp reaches this time.
    At(Timestamp),
    /// The key is a lease. The leader deletes it when the shard's session clock reaches its deadline.
    Lease {
        /// The deadline on the session clock, in milliseconds.
        until: u64,
        /// The id of the user that the lease belongs to, or [`NO_OWNER`].
        owner: u64,
    },
    /// The key is attached to this lease. The leader deletes it when the lease has ended.
    With(LeaseId),
}

impl Lifetime {
    /// Returns the time from which the version is invisible, even if it has not been deleted yet.
    #[must_use]
    pub fn at(self) -> Option<Timestamp> {
        if let Self::At(at) = self { Some(at) } else { None }
    }

    /// Returns the owner of a lease, which may be [`NO_OWNER`]; None for a version that is not a lease.
    #[must_use]
    pub fn lease_owner(self) -> Option<u64> {
        if let Self::Lease { owner, .. } = self { Some(owner) } else { None }
    }

    /// Returns whether the version is still visible at the commit timestamp `at`.
    #[must_use]
    pub fn is_alive(self, at: Timestamp) -> bool {
        self.at().is_none_or(|ends| ends > at)
    }

    /// Returns the timestamp under which the key is listed in the expiry index.
    pub(crate) fn marked(self) -> Option<Timestamp> {
        match self {
            Self::Never => None,
            Self::At(at) => Some(at),
            Self::Lease { .. } | Self::With(_) => Some(LEASED),
        }
    }
}

/// The timestamp of leases and their attached keys in the expiry index. It sorts after all real expiry times.
pub(crate) const LEASED: Timestamp = Timestamp(u64::MAX);
