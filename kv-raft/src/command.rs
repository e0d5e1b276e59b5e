//! Commands, the conditional writes that enter a shard's Raft log, and the replies that applying them returns.
//!
//! A command is encoded once, in its request's task. Commands that are queued together form one [`CommandBatch`], which
//! is one log entry. The same bytes are written to the log, sent to followers and read by the state machine, which
//! borrows keys and values from them.
//!
//! Invariants: keys are encoded keys (`kv_proto::keys`); a batch decodes to the commands that were encoded, or fails.
//!
//! Not here: the effect of a command (`state_machine::decide`); the encoding of the enclosing log entry (`codec`).

mod form;
mod reply;
mod lifetime;
mod sums;
mod etcd;
mod condition;

use std::fmt;

use bincode::{BorrowDecode, Decode, Encode};
use bytes::{BufMut, Bytes, BytesMut};
use kv_proto::ids::{ClientId, LeaseId, Sequence};
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;

pub use self::condition::{Condition, Expected, FINGERPRINT_BYTES, encrypted_fingerprint};
pub use self::etcd::{EarlierSizes, EtcdOperation, KeyRevisions};
pub(crate) use self::form::{Class, Form};
pub(crate) use self::lifetime::LEASED;
pub use self::lifetime::{Expiry, LeaseStatus, Lifetime, NO_OWNER};
pub use self::reply::{Replies, Reply, Versioned};
pub use self::sums::Sums;
use crate::admin_command::{AdminCommand, PinId, bincode_config};
use crate::transaction::{Attempt, Step, TransactionId};

/// Format of encoded batches: the first byte of each. Changing the encoding takes a new number and an ADR.
pub const BATCH_FORMAT: u8 = 1;

/// The format byte of an entry that holds an [`AdminCommand`] instead of commands.
pub const ADMIN_FORMAT: u8 = 2;

/// The format byte of a batch that may be applied only in part (`state_machine::bounds`). Its header is followed by its
/// rewrite limit in mebibytes (4 bytes, little endian). Requires feature level [`kv_proto::levels::BOUNDED_ENTRIES`].
pub const BOUNDED_FORMAT: u8 = 3;

/// The version of the replica checksum (`data_engine::checksum`). Replicas with another version skip the check.
pub const CHECKSUM_ALGORITHM: u8 = 1;

/// format (1), stamp (8, little endian), count (4, little endian).
const BATCH_HEADER_BYTES: usize = 13;

/// Identifies one write of one client, so that it is applied exactly once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SessionTag {
    /// The client.
    pub client: ClientId,
    /// The write's sequence number.
    pub sequence: Sequence,
    /// The shard may discard the replies to lower sequence numbers.
    pub lowest_unfinished: Sequence,
}

impl SessionTag {
    /// Returns the write's id as a cross-shard transaction.
    #[must_use]
    pub fn transaction(&self) -> TransactionId {
        TransactionId { client: self.client, sequence: self.sequence }
    }
}

/// One change of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Operation<'a> {
    /// Writes a key.
    Put {
        /// Encoded key.
        key: &'a [u8],
        /// At most [`kv_proto::limits::VALUE_BYTES_MAX`].
        value: &'a [u8],
    },
    /// Deletes a key, if it exists.
    Delete {
        /// Encoded key.
        key: &'a [u8],
    },
    /// Writes a key with an expiry. This variant and the next two require feature level [`kv_proto::levels::EXPIRY`].
    PutUntil {
        /// Encoded key.
        key: &'a [u8],
        /// At most [`kv_proto::limits::VALUE_BYTES_MAX`].
        value: &'a [u8],
        /// When the key expires.
        expiry: Expiry,
    },
    /// Changes the expiry of a key, if it exists.
    Expire {
        /// Encoded key.
        key: &'a [u8],
        /// `None` removes the expiry.
        expiry: Option<Expiry>,
    },
    /// Removes an expired key and its entry in the expiry index.
    Collect {
        /// Encoded key.
        key: &'a [u8],
        /// The timestamp of the index entry.
        expired: Timestamp,
    },
    /// Makes the command a step of a cross-shard transaction. Must be the first operation. Requires feature level
    /// [`kv_proto::levels::TRANSACTIONS`].
    Step(Step<'a>),
    /// Separates two branches: the operations before it apply if all conditions hold, and those after it otherwise.
    /// Requires feature level [`kv_proto::levels::TRANSACTIONS`].
    Otherwise,
    /// Pins a snapshot: the state at this commit stays readable for a time, even without retention. In a cross-shard
    /// transaction it locks all keys against writes. Requires feature level [`kv_proto::levels::TRANSACTIONS`].
    PinSnapshot {
        /// The lifetime of the pin in milliseconds.
        keep_ms: u64,
    },
    /// Deletes a key that is attached to an ended lease. Requires feature level [`kv_proto::levels::LEASES`].
    Release {
        /// Encoded key.
        key: &'a [u8],
        /// The lease.
        lease: LeaseId,
    },
    /// Extends an [`Operation::PinSnapshot`] back to an earlier timestamp, if that is still pinned. Requires feature
    /// level [`kv_proto::levels::SCHEDULES`].
    Since {
        /// The earlier timestamp.
        at: Timestamp,
    },
    /// Stores the result of an increment, which the leader has computed from the state that the command's condition
    /// names. Must be the only operation. A failed condition is not recorded in the session, so the leader can try
    /// again. Requires feature level [`kv_proto::levels::COUNTERS`].
    SetCounter {
        /// Encoded key.
        key: &'a [u8],
        /// The new value as stored. `None` refuses the increment for good, with [`Reply::Aborted`].
        value: Option<&'a [u8]>,
        /// The expiry of a new key. An existing key keeps its own.
        expiry: Option<Expiry>,
    },
    /// Deletes the first keys of a range, as many as one log entry may (`state_machine::range_deletion`). Must be the
    /// only operation. Requires feature level [`kv_proto::levels::RANGE_TOMBSTONES`].
    DeleteRange {
        /// The encoded start key, which selects the shard.
        start: &'a [u8],
        /// Like the end of a [`KeyRange`]. It may lie beyond the shard.
        end: &'a [u8],
    },
    /// Marks the command's puts as a part of a sorted bulk load, which replicas may ingest as files
    /// (`data_engine::sorted_run`). It does not change the command's effect. Must be the first operation. Requires
    /// feature level [`kv_proto::levels::INGESTION`].
    Ingest,
    /// An [`Operation::Put`] whose value is encoded as its difference from the version that the key had before the
    /// command. If the key has another version, the command gets [`Reply::PatchOutdated`] and leaves no trace. Not for
    /// steps of cross-shard transactions. Requires feature level [`kv_proto::levels::PATCHES`].
    Patch {
        /// Encoded key.
        key: &'a [u8],
        /// The commit timestamp of the version that the delta refers to.
        base: Timestamp,
        /// The length of the new value, at least 1.
        value_bytes: u16,
        /// The output of [`crate::delta::encode`].
        delta: &'a [u8],
    },
    /// An operation on an etcd keyspace. Must be the only operation, except in the batch of a copy.
    Etcd(EtcdOperation<'a>),
    /// Names the holder of an [`Operation::PinSnapshot`]. This variant and the next require feature level
    /// [`kv_proto::levels::SNAPSHOT_RELEASE`].
    HeldBy {
        /// The id that releases the pin.
        id: PinId,
        /// The purpose and the user, for display.
        name: &'a str,
    },
    /// Releases pinned snapshots before they expire.
    Unpin {
        /// `None` releases the pins of all holders.
        only: Option<PinId>,
    },
    /// Names the state of a key from which the leader has computed an [`Operation::Add`]. If the command's conditions
    /// hold but this one does not, the reply is [`Reply::Outdated`]. Must precede all operations but the step. This
    /// variant and the next require feature level [`kv_proto::levels::BOUNDED_ADD`].
    Assume(Condition<'a>),
    /// Stores the result of an add. Not for commands with a failure branch.
    Add {
        /// Encoded key.
        key: &'a [u8],
        /// The new value as stored. `None` refuses the command for good, with [`Reply::AddRefused`].
        sum: Option<&'a [u8]>,
        /// The expiry of a new key. An existing key keeps its own.
        expiry: Option<Expiry>,
        /// Whether the add creates the key.
        is_new: bool,
        /// The operation's index in the client's batch, of which the command may be only a part.
        position: u32,
    },
    /// An [`Operation::Step`] that applies only to one attempt. Requires feature level
    /// [`kv_proto::levels::NAMED_ATTEMPTS`].
    StepOf(Attempt, Step<'a>),
    /// Keeps the command from attaching an existing key to a lease that may have ended (`state_machine::leases`). Must
    /// be the last operation. Requires feature level [`kv_proto::levels::LEASE_GUARDS`].
    CheckLeases(LeaseStatus),
    /// Like [`Operation::Since`], for a timestamp that is still readable, whether or not it is pinned. Requires feature
    /// level [`kv_proto::levels::RETAINED_SNAPSHOT_PINS`].
    SinceReadable {
        /// The earlier timestamp.
        at: Timestamp,
    },
    /// Like [`Operation::DeleteRange`], but deletes only the heads of Redis keys. Requires feature level
    /// [`kv_proto::levels::REDIS_FLUSH`].
    DeleteHeads {
        /// The encoded start key, which selects the shard.
        start: &'a [u8],
        /// Like the end of a [`KeyRange`]. It may lie beyond the shard.
        end: &'a [u8],
    },
}

impl<'a> Operation<'a> {
    /// Returns a step, which names its attempt if there is one.
    #[must_use]
    pub fn step(attempt: Option<Attempt>, step: Step<'a>) -> Self {
        attempt.map_or(Self::Step(step), |attempt| Self::StepOf(attempt, step))
    }

    /// Returns whether the operation makes its command a step of a cross-shard transaction.
    #[must_use]
    pub fn is_step(&self) -> bool {
        matches!(self, Self::Step(_) | Self::StepOf(..))
    }

    /// Returns the key that the operation changes.
    pub(crate) fn key(&self) -> Option<&'a [u8]> {
        match *self {
            Self::Put { key, .. }
            | Self::Delete { key }
            | Self::PutUntil { key, .. }
            | Self::Patch { key, .. }
            | Self::Expire { key, .. }
            | Self::Collect { key, .. }
            | Self::SetCounter { key, .. }
            | Self::Assume(Condition { key, .. })
            | Self::Add { key, .. }
            | Self::DeleteRange { start: key, .. }
            | Self::DeleteHeads { start: key, .. }
            | Self::Release { key, .. } => Some(key),
            Self::Step(_)
            | Self::StepOf(..)
            | Self::Otherwise
            | Self::PinSnapshot { .. }
            | Self::Since { .. }
            | Self::SinceReadable { .. }
            | Self::HeldBy { .. }
            | Self::Unpin { .. }
            | Self::Ingest
            | Self::CheckLeases(_)
            | Self::Etcd(_) => None,
        }
    }

    /// Returns the key and the lease, if the operation attaches to a lease a key that may already exist.
    #[must_use]
    pub fn attachment(&self) -> Option<(&'a [u8], LeaseId)> {
        if let Self::PutUntil { key, expiry: Expiry::With(lease), .. }
        | Self::Expire { key, expiry: Some(Expiry::With(lease)) } = *self
        {
            Some((key, lease))
        } else {
            None
        }
    }

    /// Returns whether applying the operation must read the current state.
    #[must_use]
    pub fn reads(&self) -> bool {
        !matches!(self, Self::Put { .. } | Self::Ingest)
    }
}

/// An atomic conditional write. If all conditions hold, the operations apply at one commit timestamp. Otherwise only
/// those after [`Operation::Otherwise`] apply, if there are any.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Command<'a> {
    /// `None` disables exactly-once deduplication.
    pub session: Option<SessionTag>,
    /// Checked first, in order.
    pub conditions: Vec<Condition<'a>>,
    /// Applied in order. Each operation sees the effects of the earlier ones.
    pub operations: Vec<Operation<'a>>,
}

impl<'a> Command<'a> {
    /// Returns the success branch and the failure branch. Without a failure branch, a failed condition refuses the
    /// command.
    pub(crate) fn either(&self) -> (&[Operation<'a>], Option<&[Operation<'a>]>) {
        let at = self.operations.iter().position(|operation| *operation == Operation::Otherwise);
        let Some(at) = at else { return (&self.operations, None) };
        let (then, otherwise) = self.operations.split_at(at);
        (then, Some(otherwise.get(1..).unwrap_or_default()))
    }

    /// Returns the attempt that the command's step names, if any.
    #[must_use]
    pub fn attempt(&self) -> Option<Attempt> {
        if let Some(Operation::StepOf(attempt, _)) = self.operations.first() { Some(*attempt) } else { None }
    }

    /// Returns the states from which the leader has computed the command's adds.
    pub(crate) fn assumptions(&self) -> impl Iterator<Item = &Condition<'a>> {
        let operations = self.operations.iter().skip(usize::from(self.step().is_some()));
        operations.map_while(|operation| if let Operation::Assume(assumed) = operation { Some(assumed) } else { None })
    }

    /// Returns whether the command has adds, in constant time.
    #[inline]
    pub(crate) fn has_adds(&self) -> bool {
        matches!(
            self.operations[..],
            [Operation::Assume(_), ..] | [Operation::Step(_) | Operation::StepOf(..), Operation::Assume(_), ..]
        )
    }

    /// Returns the size of the values that the command's patches yield.
    pub(crate) fn patched_bytes(&self) -> usize {
        let of = |operation: &Operation<'_>| {
            if let Operation::Patch { value_bytes, .. } = operation { usize::from(*value_bytes) } else { 0 }
        };
        self.operations.iter().map(of).sum()
    }

    /// Returns whether `range` contains all keys that the command reads or writes.
    pub(crate) fn is_within(&self, range: &KeyRange) -> bool {
        let reaches = |before: &[u8]| range.end().is_empty() || (!before.is_empty() && before <= &range.end()[..]);
        self.conditions.iter().all(|condition| {
            let ends_within = condition.expected.range_end().is_none_or(reaches);
            range.contains(condition.key) && ends_within
        }) && self.operations.iter().all(|operation| operation.key().is_none_or(|key| range.contains(key)))
    }

    /// Decodes the output of [`EncodedCommand::as_bytes`].
    pub(crate) fn decode(bytes: &'a [u8]) -> Result<Self, DecodeError> {
        let (command, _) =
            bincode::borrow_decode_from_slice(bytes, bincode_config()).map_err(|e| DecodeError(e.to_string()))?;
        Ok(command)
    }
}

/// A command as bytes, ready to be joined into a batch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EncodedCommand {
    bytes: Bytes,
    keys: usize,
    patched_bytes: usize,
    class: Class,
    has_conditions: bool,
    needs_absence_check: bool,
}

impl EncodedCommand {
    /// Encodes a command. This cannot fail for a command within the request size limits.
    #[must_use]
    pub fn new(command: &Command<'_>) -> Self {
        let bytes = bincode::encode_to_vec(command, bincode_config()).expect("encoding into a Vec cannot fail");
        Self {
            bytes: Bytes::from(bytes),
            keys: command.conditions.len() + command.operations.len(),
            patched_bytes: command.patched_bytes(),
            class: command.class(),
            has_conditions: !command.conditions.is_empty(),
            needs_absence_check: command
                .conditions
                .iter()
                .any(|one| matches!(one.expected, Expected::StillAbsent { .. })),
        }
    }

    /// Returns whether the command needs a log entry of its own.
    pub(crate) fn is_alone(&self) -> bool {
        self.class == Class::LargeEtcdDeletion
    }

    pub(crate) fn class(&self) -> Class {
        self.class
    }

    pub(crate) fn has_conditions(&self) -> bool {
        self.has_conditions
    }

    /// Returns whether the command has an [`Expected::StillAbsent`], which fails if the command is proposed before all
    /// earlier ones are applied.
    pub(crate) fn needs_absence_check(&self) -> bool {
        self.needs_absence_check
    }

    /// Returns the number of conditions and operations, which approximates the number of keys.
    pub(crate) fn keys(&self) -> usize {
        self.keys
    }

    /// Length in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns about the length that the command would have with puts instead of patches, which determines its work.
    pub(crate) fn expanded_bytes(&self) -> usize {
        self.bytes.len() + self.patched_bytes
    }

    pub(crate) fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the session tag, without decoding the rest.
    pub(crate) fn session(&self) -> Option<SessionTag> {
        self.split().0
    }

    /// Returns the encoded conditions and operations.
    pub(crate) fn without_session(&self) -> &[u8] {
        self.split().1
    }

    fn split(&self) -> (Option<SessionTag>, &[u8]) {
        let (session, read) = bincode::decode_from_slice(&self.bytes, bincode_config()).unwrap_or((None, 0));
        (session, self.bytes.get(read..).unwrap_or_default())
    }
}

/// The commands of one log entry, with the timestamp that the leader assigned (the stamp).
#[derive(Clone, PartialEq, Eq)]
pub struct CommandBatch(Bytes);

/// An error from decoding a command batch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a command batch: {0}")]
pub struct DecodeError(String);

impl CommandBatch {
    /// Joins commands under the leader's stamp.
    #[must_use]
    pub fn new(stamp: Timestamp, commands: &[EncodedCommand]) -> Self {
        Self::with_limit(stamp, commands, None)
    }

    /// Like [`CommandBatch::new`]. With a limit on the values that one command rewrites, the batch is bounded.
    pub(crate) fn with_limit(stamp: Timestamp, commands: &[EncodedCommand], rewrite_mib_max: Option<u32>) -> Self {
        let bytes: usize = commands.iter().map(EncodedCommand::bytes).sum();
        let mut joined = BytesMut::with_capacity(BATCH_HEADER_BYTES + size_of::<u32>() + bytes);
        joined.put_u8(if rewrite_mib_max.is_some() { BOUNDED_FORMAT } else { BATCH_FORMAT });
        joined.put_u64_le(stamp.0);
        joined.put_u32_le(u32::try_from(commands.len()).expect("a batch is bounded far below u32"));
        if let Some(limit) = rewrite_mib_max {
            joined.put_u32_le(limit);
        }
        for command in commands {
            joined.put_slice(&command.bytes);
        }
        Self(joined.freeze())
    }

    /// Creates an entry that holds an admin command.
    #[must_use]
    pub fn admin(stamp: Timestamp, admin: &AdminCommand) -> Self {
        let admin = bincode::encode_to_vec(admin, bincode_config()).expect("encoding into a Vec cannot fail");
        let mut bytes = BytesMut::with_capacity(BATCH_HEADER_BYTES + admin.len());
        bytes.put_u8(ADMIN_FORMAT);
        bytes.put_u64_le(stamp.0);
        bytes.put_slice(&admin);
        Self(bytes.freeze())
    }

    /// Returns the stamp and the admin command if the entry changes the shard's range or retention.
    pub(crate) fn changes_range(&self) -> Option<(Timestamp, AdminCommand)> {
        let admin = self.is_admin().then(|| self.decode_admin().ok())?;
        admin.filter(|(_, admin)| admin.changes_range())
    }

    /// Returns whether the entry holds an admin command instead of commands.
    #[must_use]
    pub fn is_admin(&self) -> bool {
        self.0.first() == Some(&ADMIN_FORMAT)
    }

    /// Returns the number of commands according to the header, or 0 for an admin command.
    #[must_use]
    pub fn count(&self) -> usize {
        self.header().map_or(0, |(_, count, _)| count)
    }

    /// Returns the rewrite limit of a bounded batch.
    pub(crate) fn rewrite_mib_max(&self) -> Option<u32> {
        let rest = self.0.get(BATCH_HEADER_BYTES..).filter(|_| self.0.first() == Some(&BOUNDED_FORMAT))?;
        rest.first_chunk().copied().map(u32::from_le_bytes)
    }

    /// Decodes the stamp and the admin command.
    pub fn decode_admin(&self) -> Result<(Timestamp, AdminCommand), DecodeError> {
        let (format, rest) = self.0.split_first().ok_or_else(|| short("format"))?;
        if *format != ADMIN_FORMAT {
            return Err(DecodeError(format!("format {format} is not an admin command")));
        }
        let (stamp, rest) = rest.split_first_chunk::<8>().ok_or_else(|| short("stamp"))?;
        let (admin, read) =
            bincode::decode_from_slice(rest, bincode_config()).map_err(|e| DecodeError(e.to_string()))?;
        if read != rest.len() {
            return Err(DecodeError(format!("{} bytes left over", rest.len() - read)));
        }
        Ok((Timestamp(u64::from_le_bytes(*stamp)), admin))
    }

    /// Wraps bytes whose checksum was verified. They are decoded only when they are applied.
    #[must_use]
    pub fn from_trusted_bytes(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// Returns the bytes that are stored and replicated.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// Decodes the stamp and the commands, which borrow from the batch.
    pub fn decode(&self) -> Result<(Timestamp, Vec<Command<'_>>), DecodeError> {
        let (stamp, count, mut rest) = self.header()?;
        let mut commands = Vec::with_capacity(count.min(rest.len()));
        for _ in 0..count {
            let (command, read) =
                bincode::borrow_decode_from_slice(rest, bincode_config()).map_err(|e| DecodeError(e.to_string()))?;
            commands.push(command);
            rest = rest.get(read..).ok_or_else(|| short("command"))?;
        }
        if !rest.is_empty() {
            return Err(DecodeError(format!("{} bytes left over", rest.len())));
        }
        Ok((stamp, commands))
    }

    /// Returns the stamp, the number of commands and their bytes.
    fn header(&self) -> Result<(Timestamp, usize, &[u8]), DecodeError> {
        let (header, rest) = self.0.split_at_checked(BATCH_HEADER_BYTES).ok_or_else(|| short("header"))?;
        let (format, header) = header.split_first().ok_or_else(|| short("format"))?;
        let rest = match *format {
            BATCH_FORMAT => rest,
            BOUNDED_FORMAT => rest.get(size_of::<u32>()..).ok_or_else(|| short("rewrite limit"))?,
            _ => {
                let expected = format!("expected {BATCH_FORMAT} or {BOUNDED_FORMAT}");
                return Err(DecodeError(format!("unsupported format {format}, {expected}")));
            }
        };
        let (stamp, count) = header.split_first_chunk::<8>().ok_or_else(|| short("stamp"))?;
        let count = u32::from_le_bytes(count.try_into().map_err(|_| short("count"))?);
        Ok((Timestamp(u64::from_le_bytes(*stamp)), usize::try_from(count).unwrap_or(usize::MAX), rest))
    }
}

fn short(part: &str) -> DecodeError {
    DecodeError(format!("too short for its {part}"))
}

impl fmt::Debug for CommandBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for CommandBatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "batch of {} bytes", self.0.len())
    }
}
