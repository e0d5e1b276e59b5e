//! Admin commands: Raft log entries that change or check the shard itself (split, merge, retention, consistency check)
//! instead of writing keys.
//!
//! Invariants: each admin command is gated by a feature level (the cluster version), so a build never receives one that
//! it cannot decode.
//!
//! Not here: applying admin commands (`state_machine`).

use bincode::{Decode, Encode};
use bytes::Bytes;
use kv_proto::ids::ReplicaId;

/// Returns the encoding of commands and admin commands. No log entry exceeds its size limit.
pub(crate) fn bincode_config() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<{ 16 << 20 }>()
}

/// A log entry that changes or checks the shard itself.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum AdminCommand {
    /// Starts a consistency check: every replica checksums its data as of this entry and reports to the leader.
    Check {
        /// See [`CHECKSUM_ALGORITHM`](crate::command::CHECKSUM_ALGORITHM).
        algorithm: u8,
    },
    /// Quarantines the replicas whose checksum differed from the majority's.
    Verdict {
        /// The log index of the check.
        checked: u64,
        /// The ids of the diverged replicas.
        wrong: Vec<u64>,
    },
    /// Splits the shard. This variant and the next four require feature level [`kv_proto::levels::SPLITS`].
    Split(Split),
    /// Increments the range epoch, so that no split or merge that was planned earlier can take effect.
    Fence {
        /// The range epoch to end.
        range_epoch: u64,
    },
    /// Stops serving until [`AdminCommand::Thaw`], while a merge copies keys to another shard.
    Freeze {
        /// The expected range epoch.
        range_epoch: u64,
    },
    /// Resumes serving the keys that the merge has not moved.
    Thaw {
        /// The range epoch that the freeze started.
        range_epoch: u64,
        /// The new start key, encoded.
        start: Vec<u8>,
    },
    /// Extends the shard with keys from the shard that follows it, as one step of a merge.
    Absorb(MergePiece),
    /// Like [`AdminCommand::Split`], but the child inherits the parent's change journal. This variant and the next
    /// require feature level [`kv_proto::levels::LEASES`].
    SplitWithJournal(Split),
    /// Changes how long old versions stay readable.
    Retain {
        /// The previous retention in milliseconds. A recreated replica may have kept more versions than the others.
        before_ms: u64,
        /// The new retention in milliseconds.
        retention_ms: u64,
        /// The keyspace epoch of this setting, so that a leader with an outdated catalog changes nothing.
        epoch: u64,
    },
    /// As [`AdminCommand::Absorb`], and the shard also takes over the recent changes of those keys. From feature level
    /// [`kv_proto::levels::MERGED_JOURNALS`] on.
    AbsorbWithJournal(MergePiece, PieceJournal),
    /// As [`AdminCommand::AbsorbWithJournal`], with the holder of each of the piece's pins. From feature level
    /// [`kv_proto::levels::SNAPSHOT_RELEASE`] on.
    AbsorbWithHolders(MergePiece, PieceJournal, Vec<PinHolder>),
    /// As [`AdminCommand::AbsorbWithHolders`], with the buffered changes of the keys. From feature level
    /// [`kv_proto::levels::MERGED_CHANGE_BUFFERS`] on.
    AbsorbWithChanges(MergePiece, PieceJournal, Vec<PinHolder>, PieceChanges),
}

/// Identifies the pins of a snapshot and of its renewals in all shards.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PinId {
    /// The id of the user that took the snapshot, or 0 without a user.
    pub user: u64,
    /// The number that the client chose. A pin with 0 cannot be released by its id.
    pub number: u64,
}

/// The holder of a pinned snapshot. The default is an unknown holder.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PinHolder {
    /// The id that releases the pin.
    pub id: PinId,
    /// The purpose and the user, for display.
    pub name: String,
}

impl PinHolder {
    /// Encodes the holders of a piece's pins, to be appended to the encoded journal.
    pub(crate) fn list_to_bytes(holders: &[Self]) -> Bytes {
        bincode::encode_to_vec(holders, bincode_config()).expect("encoding into a Vec cannot fail").into()
    }
}

/// The parameters of a shard split.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Split {
    /// The child's start key: an encoded key inside the range, other than the range's start.
    pub key: Vec<u8>,
    /// The id of the new shard.
    pub child: u64,
    /// The expected range epoch.
    pub range_epoch: u64,
    /// The replica that should be the child's first leader.
    pub leader: u64,
}

/// The data that one step of a merge moves: the first keys of the frozen source shard, with their related state. Rows
/// are in the storage format, without their extent or journal prefix.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MergePiece {
    /// The expected range epoch of the target shard.
    pub range_epoch: u64,
    /// The encoded start key of the source shard.
    pub start: Vec<u8>,
    /// The encoded end key of the piece, exclusive. Empty means unbounded.
    pub end: Vec<u8>,
    /// The latest version of each key.
    pub latest: Vec<(Vec<u8>, Vec<u8>)>,
    /// The old versions that are still readable.
    pub history: Vec<(Vec<u8>, Vec<u8>)>,
    /// The source shard's client sessions.
    pub sessions: Vec<(u128, Vec<u8>)>,
    /// The source shard's session clock.
    pub session_time: u64,
    /// The source shard's last commit before the freeze, or a later timestamp.
    pub last_commit: u64,
    /// The source shard's oldest readable timestamp.
    pub safepoint: u64,
    /// The source shard's pinned snapshots, each as its timestamp and its expiry.
    pub pins: Vec<(u64, u64)>,
}

/// The recent changes of the keys of a [`MergePiece`], which let a watcher that is behind continue after the merge.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PieceJournal {
    /// The entries hold every change after this timestamp.
    pub complete_after: u64,
    /// For each timestamp, the keys that changed, as a row of the journal.
    pub entries: Vec<(u64, Vec<u8>)>,
}

/// The changes of the keys of a [`MergePiece`] from the source's change buffer. They go to the target's change buffer,
/// and are not stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct PieceChanges {
    /// Divides the piece into spans, in key order: the start key of each, and the position after which `changes` holds
    /// every change of its keys. Spans differ if the source has recently absorbed other shards.
    pub complete_after: Vec<(Vec<u8>, u64)>,
    /// The changes, oldest first.
    pub changes: Vec<CarriedChange>,
}

impl PieceChanges {
    /// Returns a position after which no key of the piece has changed.
    pub(crate) fn unchanged_after(&self) -> Option<u64> {
        let complete_after = self.complete_after.iter().map(|(_, position)| *position).max()?;
        Some(self.changes.iter().map(|change| change.position).fold(complete_after, u64::max))
    }
}

/// A change of one key in [`PieceChanges`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct CarriedChange {
    /// The command's position in the source shard.
    pub position: u64,
    /// The encoded key.
    pub key: Vec<u8>,
    /// The put or the deletion.
    pub effect: CarriedEffect,
}

/// What a [`CarriedChange`] did to its key.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum CarriedEffect {
    /// The new version, in the storage format.
    Written(Vec<u8>),
    /// The commit timestamp of the deletion.
    Deleted(u64),
}

impl PieceChanges {
    /// Encodes the changes for the target shard's leader, to be appended to the encoded holders.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        bincode::encode_to_vec(self, bincode_config()).expect("encoding into a Vec cannot fail").into()
    }
}

impl MergePiece {
    /// Encodes the piece for the target shard's leader. The encoded journal may be appended.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        bincode::encode_to_vec(self, bincode_config()).expect("encoding into a Vec cannot fail").into()
    }
}

impl PieceJournal {
    /// Encodes the journal for the target shard's leader, to be appended to the encoded piece.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        bincode::encode_to_vec(self, bincode_config()).expect("encoding into a Vec cannot fail").into()
    }
}

impl AdminCommand {
    /// Decodes a piece, with its optional parts, into the command that absorbs it. Returns `None` for invalid bytes.
    #[must_use]
    pub fn absorbing(bytes: &[u8]) -> Option<Self> {
        let (piece, read) = bincode::decode_from_slice(bytes, bincode_config()).ok()?;
        let rest = bytes.get(read..)?;
        if rest.is_empty() {
            return Some(Self::Absorb(piece));
        }
        let (journal, read) = bincode::decode_from_slice(rest, bincode_config()).ok()?;
        let rest = rest.get(read..)?;
        if rest.is_empty() {
            return Some(Self::AbsorbWithJournal(piece, journal));
        }
        let (holders, read): (Vec<PinHolder>, _) = bincode::decode_from_slice(rest, bincode_config()).ok()?;
        let rest = rest.get(read..)?;
        if rest.is_empty() {
            return (!holders.is_empty()).then_some(Self::AbsorbWithHolders(piece, journal, holders));
        }
        let (changes, read) = bincode::decode_from_slice(rest, bincode_config()).ok()?;
        (read == rest.len()).then_some(Self::AbsorbWithChanges(piece, journal, holders, changes))
    }

    /// Returns the journal that a merge step carries.
    pub(crate) fn piece_journal(&self) -> Option<&PieceJournal> {
        if let Self::AbsorbWithJournal(_, journal)
        | Self::AbsorbWithHolders(_, journal, _)
        | Self::AbsorbWithChanges(_, journal, ..) = self
        {
            Some(journal)
        } else {
            None
        }
    }

    /// Returns the holders of the pins that a merge step carries.
    pub(crate) fn pin_holders(&self) -> &[PinHolder] {
        if let Self::AbsorbWithHolders(_, _, holders) | Self::AbsorbWithChanges(_, _, holders, _) = self {
            holders
        } else {
            &[]
        }
    }

    /// Returns the buffered changes that a merge step carries.
    pub(crate) fn piece_changes(&self) -> Option<&PieceChanges> {
        if let Self::AbsorbWithChanges(.., changes) = self { Some(changes) } else { None }
    }

    /// Returns the log index of the failed check if this command quarantines `replica`.
    #[must_use]
    pub fn condemns(&self, replica: ReplicaId) -> Option<u64> {
        if let Self::Verdict { checked, wrong } = self { wrong.contains(&replica.0).then_some(*checked) } else { None }
    }

    /// Returns whether the command concerns the shard's key range or retention.
    pub(crate) fn changes_range(&self) -> bool {
        !matches!(self, Self::Check { .. } | Self::Verdict { .. })
    }
}
