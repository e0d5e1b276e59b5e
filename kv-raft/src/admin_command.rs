//! What an entry of the log tells the replicas themselves, rather than what it writes.
//!
//! Invariants: a build that does not know an order never gets it, since each has its feature level.
//!
//! Not here: what an order does to a replica (state machine).

use bincode::{Decode, Encode};
use bytes::Bytes;
use kv_proto::ids::ReplicaId;

/// How orders and commands are encoded. Nothing in a log is longer than this.
pub(crate) fn bincode_config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<{ 16 << 20 }>()
}

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Order {
    /// Every replica takes a checksum of its content as of this entry and tells the leader.
    Check {
        /// See [`CHECKSUM_ALGORITHM`](crate::command::CHECKSUM_ALGORITHM).
        algorithm: u8,
    },
    /// These replicas differed from the majority: they are not to be trusted any more.
    Verdict {
        /// Index of the check.
        checked: u64,
        /// Replica ids.
        wrong: Vec<u64>,
    },
    /// Cuts the shard in two. This and what follows are of feature level [`kv_proto::levels::SPLITS`].
    Split(Split),
    /// Counts as a change of the range, so that whatever was planned before is never made.
    Fence {
        /// The range epoch that it ends.
        range_epoch: u64,
    },
    /// The shard serves nothing until it is thawed: another one is taking keys over.
    Freeze {
        /// The range epoch that this was planned from.
        range_epoch: u64,
    },
    /// The shard goes on with what is left to it.
    Thaw {
        /// The range epoch since it was frozen.
        range_epoch: u64,
        /// Where it begins from now on, encoded.
        start: Vec<u8>,
    },
    /// The shard takes over keys that follow its last.
    Absorb(Piece),
    /// As [`Order::Split`], and the new shard goes on with what was noted of the changes before. This and what follows are of feature level
    /// [`kv_proto::levels::LEASES`].
    SplitWithPast(Split),
    /// Changes how long old versions stay readable.
    Retain {
        /// How long that was, in milliseconds: a replica that is made anew may have kept more than the others.
        before_ms: u64,
        /// In milliseconds.
        retention_ms: u64,
        /// Of the keyspace that says so: whoever has an older catalog changes nothing.
        epoch: u64,
    },
    /// As [`Order::Absorb`], and the shard also takes over the recent changes of those keys. From feature level
    /// [`kv_proto::levels::MERGED_JOURNALS`] on.
    AbsorbWithJournal(Piece, PieceJournal),
}

/// How a shard is cut in two.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Split {
    /// Where the new shard begins: an encoded key within the range, and not its first.
    pub key: Vec<u8>,
    /// The new shard.
    pub child: u64,
    /// The range epoch that this was planned from.
    pub range_epoch: u64,
    /// The replica that is to lead the new shard first.
    pub leader: u64,
}

/// The first keys of a frozen shard, with all that belongs to them. Rows are as the data engine stores them, without the id they lie under.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Piece {
    /// The range epoch of the shard that takes it, which this was planned from.
    pub range_epoch: u64,
    /// Encoded: where the frozen shard begins.
    pub start: Vec<u8>,
    /// Encoded, and no part of it; empty for no upper bound.
    pub end: Vec<u8>,
    /// The latest state.
    pub latest: Vec<(Vec<u8>, Vec<u8>)>,
    /// Old versions that are readable.
    pub history: Vec<(Vec<u8>, Vec<u8>)>,
    /// What the frozen shard remembers of its clients.
    pub sessions: Vec<(u128, Vec<u8>)>,
    /// What its sessions age by.
    pub session_time: u64,
    /// Timestamp of its last commit.
    pub last_commit: u64,
    /// Timestamps before this one are not readable in it.
    pub safepoint: u64,
    /// Moments that are to stay readable in it, each until another.
    pub cuts: Vec<(u64, u64)>,
}

/// The recent changes of the keys of a [`Piece`], which let a watcher that is behind continue after the merge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PieceJournal {
    /// The entries hold every change after this timestamp.
    pub complete_after: u64,
    /// For each timestamp, the keys that changed, as a row of the journal.
    pub entries: Vec<(u64, Vec<u8>)>,
}

impl Piece {
    /// For its way between nodes. The bytes of its journal may follow.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        bincode::encode_to_vec(self, bincode_config()).expect("a vector takes any piece").into()
    }
}

impl PieceJournal {
    /// Encodes it for the other shard's leader, to follow the bytes of its piece.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        bincode::encode_to_vec(self, bincode_config()).expect("a vector takes any journal").into()
    }
}

impl Order {
    /// Decodes a piece, with or without a journal, into the order that absorbs it. None for any other bytes.
    #[must_use]
    pub fn absorbing(bytes: &[u8]) -> Option<Self> {
        let (piece, read) = bincode::decode_from_slice(bytes, bincode_config()).ok()?;
        let rest = bytes.get(read..)?;
        if rest.is_empty() {
            return Some(Self::Absorb(piece));
        }
        let (journal, read) = bincode::decode_from_slice(rest, bincode_config()).ok()?;
        (read == rest.len()).then_some(Self::AbsorbWithJournal(piece, journal))
    }

    /// The check by which this replica is found wrong, if it is.
    #[must_use]
    pub fn condemns(&self, replica: ReplicaId) -> Option<u64> {
        if let Self::Verdict { checked, wrong } = self { wrong.contains(&replica.0).then_some(*checked) } else { None }
    }

    /// Whether it is about which keys the shard holds, or for how long it holds old versions of them.
    pub(crate) fn changes_range(&self) -> bool {
        !matches!(self, Self::Check { .. } | Self::Verdict { .. })
    }
}
