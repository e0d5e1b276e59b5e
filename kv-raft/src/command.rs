//! What enters the log and what apply returns.
//!
//! A command is encoded once, in the task of the request that brings it; commands that wait together are joined into
//! one [`CommandBatch`], which is one log entry. The same bytes are written to the log, sent to followers and read by
//! apply, which borrows keys and values from them.
//!
//! Invariants: keys are encoded keys (kv-proto, keys); a batch decodes to what was encoded, or refuses.
//!
//! Not here: what a command does (decide); how an entry with its log id is encoded (codec).

use std::fmt;

use bincode::{BorrowDecode, Decode, Encode};
use bytes::{BufMut, Bytes, BytesMut};
use kv_proto::ids::{ClientId, LeaseId, Sequence};
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;

use crate::admin_command::{Order, bincode_config};
use crate::transaction::{Prepared, Step, TransactionId};

/// Format of encoded batches: the first byte of each. Changing the encoding takes a new number and an ADR.
pub const BATCH_FORMAT: u8 = 1;

/// Format of an [`Order`] to the replicas in the place of commands.
pub const ORDER_FORMAT: u8 = 2;

/// How content checksums are computed (data engine, checksum); replicas that know another one do not take part.
pub const CHECKSUM_ALGORITHM: u8 = 1;

/// format (1), stamp (8, little endian), count (4, little endian).
const BATCH_HEADER_BYTES: usize = 13;

/// Which write of which client this is, so that it is applied once.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct SessionTag {
    /// The client.
    pub client: ClientId,
    /// The write.
    pub sequence: Sequence,
    /// Replies below this sequence are forgotten.
    pub lowest_unfinished: Sequence,
}

impl SessionTag {
    /// Of a transaction over several shards.
    #[must_use]
    pub fn transaction(&self) -> TransactionId {
        TransactionId { client: self.client, sequence: self.sequence }
    }
}

/// What a key must be for a command to apply.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub enum Expected<'a> {
    /// Holds exactly this value.
    Value(&'a [u8]),
    /// Was last written at this commit timestamp.
    WrittenAt(Timestamp),
    /// Exists, or does not.
    Exists(bool),
    /// From the key on and before this bound, which is as the end of a [`KeyRange`](kv_proto::key_range::KeyRange), no key exists but
    /// those that other conditions name. Of feature level [`kv_proto::levels::TRANSACTIONS`].
    NoOthers(&'a [u8]),
    /// Holds a value that one of these marks is of ([`seal_mark`]), one after the other. Of feature level
    /// [`kv_proto::levels::ACCESS`].
    SealedAs(&'a [u8]),
    /// Is absent, or a lease of this user. This is checked before all other conditions, and its failure is [`Reply::NotOwner`]. Of
    /// feature level [`kv_proto::levels::LEASE_OWNERS`].
    OwnedBy {
        /// The user's id.
        user: u64,
        /// Whether a key without an owner passes too.
        or_unowned: bool,
    },
}

/// Bytes of a mark.
pub const SEAL_MARK_BYTES: usize = 24;

/// What tells a sealed value from all others, in place of all its bytes: its length (4 bytes, big endian), its first 4 bytes, which name the
/// key that sealed it, and its last 16, which follow from that key and everything that was sealed. None of what is too short to be one.
#[must_use]
pub fn seal_mark(value: &[u8]) -> Option<[u8; SEAL_MARK_BYTES]> {
    let (key, seal) = (value.first_chunk::<4>()?, value.last_chunk::<16>()?);
    let length = u32::try_from(value.len()).ok()?.to_be_bytes();
    let mut mark = [0; SEAL_MARK_BYTES];
    mark.iter_mut().zip(length.iter().chain(key).chain(seal)).for_each(|(byte, from)| *byte = *from);
    Some(mark)
}

/// One condition of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Condition<'a> {
    /// Encoded key; of a range, where it begins.
    pub key: &'a [u8],
    /// What it must be.
    pub expected: Expected<'a>,
}

/// When a key ceases to exist by itself. What follows from it depends on the log alone, on no clock of whoever applies it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum Expiry {
    /// So many milliseconds after the commit.
    After(u64),
    /// At this many milliseconds since 1970.
    At(u64),
    /// Once it was not renewed for so many milliseconds. This and what follows are of feature level [`kv_proto::levels::LEASES`].
    Lease(u64),
    /// Once this lease has ended.
    With(LeaseId),
    /// As [`Expiry::Lease`], and a new lease belongs to a user. Of feature level [`kv_proto::levels::LEASE_OWNERS`].
    OwnedLease {
        /// Milliseconds for which it lasts without a renewal.
        ms: u64,
        /// The user's id.
        owner: u64,
    },
}

/// The owner of a lease that belongs to no user.
pub const NO_OWNER: u64 = 0;

/// What ends a version, beside another write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ends {
    /// Nothing.
    #[default]
    Never,
    /// The log has reached this time.
    At(Timestamp),
    /// The shard's session clock has reached a time, and the leader has it deleted. It is a lease.
    Lease {
        /// That time, in milliseconds.
        until: u64,
        /// The id of the user that the lease belongs to, or [`NO_OWNER`].
        owner: u64,
    },
    /// This lease has ended, and the leader has it deleted.
    With(LeaseId),
}

impl Ends {
    /// From when on it is gone whether it was deleted or not.
    #[must_use]
    pub fn at(self) -> Option<Timestamp> {
        if let Self::At(at) = self { Some(at) } else { None }
    }

    /// Returns the owner of a lease, which may be [`NO_OWNER`]; None for a version that is not a lease.
    #[must_use]
    pub fn lease_owner(self) -> Option<u64> {
        if let Self::Lease { owner, .. } = self { Some(owner) } else { None }
    }

    /// Whether what ends so exists at a time of the log.
    #[must_use]
    pub fn is_alive(self, at: Timestamp) -> bool {
        self.at().is_none_or(|ends| ends > at)
    }

    /// Under which time the key is marked, so that it is found once it is to go.
    pub(crate) fn marked(self) -> Option<Timestamp> {
        match self {
            Self::Never => None,
            Self::At(at) => Some(at),
            Self::Lease { .. } | Self::With(_) => Some(LEASED),
        }
    }
}

/// The time under which keys are marked that live by a lease: after that of all others.
pub(crate) const LEASED: Timestamp = Timestamp(u64::MAX);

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
    /// Writes a key that ceases to exist by itself. This and what follows are of feature level [`kv_proto::levels::EXPIRY`].
    PutUntil {
        /// Encoded key.
        key: &'a [u8],
        /// As of a put.
        value: &'a [u8],
        /// When it ends.
        expiry: Expiry,
    },
    /// Changes when a key ends, if it exists.
    Expire {
        /// Encoded key.
        key: &'a [u8],
        /// None for never.
        expiry: Option<Expiry>,
    },
    /// Removes what is left of a key that has expired, and the mark by which it was found.
    Collect {
        /// Encoded key.
        key: &'a [u8],
        /// As marked.
        expired: Timestamp,
    },
    /// Makes the command a step of a transaction over several shards; the first operation of it. Of feature level
    /// [`kv_proto::levels::TRANSACTIONS`].
    Step(Step<'a>),
    /// What follows is applied if a condition does not hold, and what stands before it if all do. Of the same feature level.
    Otherwise,
    /// Keeps the state as of the command's commit readable at its timestamp for a while, also where old versions are not kept. In a
    /// transaction over several shards it locks all keys against changes. Of the same feature level.
    Cut {
        /// For how long, in milliseconds.
        keep_ms: u64,
    },
    /// Deletes a key that lives as long as a lease which has ended. Of feature level [`kv_proto::levels::LEASES`].
    Release {
        /// Encoded key.
        key: &'a [u8],
        /// The lease.
        lease: LeaseId,
    },
    /// With a [`Operation::Cut`]: what it keeps begins at an earlier moment, if that is kept still. Of feature level
    /// [`kv_proto::levels::SCHEDULES`].
    Since {
        /// That moment.
        at: Timestamp,
    },
}

impl<'a> Operation<'a> {
    /// The key that it changes.
    fn key(&self) -> Option<&'a [u8]> {
        match *self {
            Self::Put { key, .. }
            | Self::Delete { key }
            | Self::PutUntil { key, .. }
            | Self::Expire { key, .. }
            | Self::Collect { key, .. }
            | Self::Release { key, .. } => Some(key),
            Self::Step(_) | Self::Otherwise | Self::Cut { .. } | Self::Since { .. } => None,
        }
    }

    /// Whether it must know what the key is before it changes it.
    #[must_use]
    pub fn reads(&self) -> bool {
        !matches!(self, Self::Put { .. })
    }
}

/// If all conditions hold, all operations apply at one commit timestamp; otherwise nothing does, or what follows [`Operation::Otherwise`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
pub struct Command<'a> {
    /// None gives up exactly-once.
    pub session: Option<SessionTag>,
    /// Checked first, in order.
    pub conditions: Vec<Condition<'a>>,
    /// Applied in order; a later one sees what an earlier one did.
    pub operations: Vec<Operation<'a>>,
}

impl<'a> Command<'a> {
    /// What is applied if all conditions hold, and what if one does not; None if it is refused then.
    pub(crate) fn either(&self) -> (&[Operation<'a>], Option<&[Operation<'a>]>) {
        let at = self.operations.iter().position(|operation| *operation == Operation::Otherwise);
        let Some(at) = at else { return (&self.operations, None) };
        let (then, otherwise) = self.operations.split_at(at);
        (then, Some(otherwise.get(1..).unwrap_or_default()))
    }

    /// Which step of a transaction over several shards it is, if it is one.
    #[must_use]
    pub fn step(&self) -> Option<Step<'a>> {
        if let Some(Operation::Step(step)) = self.operations.first() { Some(*step) } else { None }
    }

    /// Whether it begins nothing, and only says or asks what became of a transaction over several shards.
    pub(crate) fn ends(&self) -> bool {
        matches!(self.step(), Some(Step::Inquire | Step::Finish { .. } | Step::Forget))
    }

    /// Whether all keys that it goes by or changes lie in a range.
    pub(crate) fn is_within(&self, range: &KeyRange) -> bool {
        let reaches = |before: &[u8]| range.end().is_empty() || (!before.is_empty() && before <= &range.end()[..]);
        self.conditions.iter().all(|condition| {
            let ends_within = if let Expected::NoOthers(before) = condition.expected { reaches(before) } else { true };
            range.contains(condition.key) && ends_within
        }) && self.operations.iter().all(|operation| operation.key().is_none_or(|key| range.contains(key)))
    }

    /// From what [`EncodedCommand::as_bytes`] gave.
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
}

impl EncodedCommand {
    /// Encodes; infallible but for commands beyond every limit, which requests cannot hold.
    #[must_use]
    pub fn new(command: &Command<'_>) -> Self {
        let bytes = bincode::encode_to_vec(command, bincode_config()).expect("a vector takes any command");
        Self { bytes: Bytes::from(bytes), keys: command.conditions.len() + command.operations.len() }
    }

    /// How many conditions and operations it has, nearly each of which is of a key.
    pub(crate) fn keys(&self) -> usize {
        self.keys
    }

    /// Length in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(crate) fn as_bytes(&self) -> &Bytes {
        &self.bytes
    }
}

/// The commands of one log entry with the stamp their leader gave them.
#[derive(Clone, PartialEq, Eq)]
pub struct CommandBatch(Bytes);

/// Why bytes are no batch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not a command batch: {0}")]
pub struct DecodeError(String);

impl CommandBatch {
    /// Joins commands under the leader's stamp.
    #[must_use]
    pub fn new(stamp: Timestamp, commands: &[EncodedCommand]) -> Self {
        let bytes: usize = commands.iter().map(EncodedCommand::bytes).sum();
        let mut joined = BytesMut::with_capacity(BATCH_HEADER_BYTES + bytes);
        joined.put_u8(BATCH_FORMAT);
        joined.put_u64_le(stamp.0);
        joined.put_u32_le(u32::try_from(commands.len()).expect("a batch is bounded far below u32"));
        for command in commands {
            joined.put_slice(&command.bytes);
        }
        Self(joined.freeze())
    }

    /// An order in the place of commands.
    #[must_use]
    pub fn order(stamp: Timestamp, order: &Order) -> Self {
        let order = bincode::encode_to_vec(order, bincode_config()).expect("a vector takes any order");
        let mut bytes = BytesMut::with_capacity(BATCH_HEADER_BYTES + order.len());
        bytes.put_u8(ORDER_FORMAT);
        bytes.put_u64_le(stamp.0);
        bytes.put_slice(&order);
        Self(bytes.freeze())
    }

    /// The order, if it changes the shard's range, with its stamp.
    pub(crate) fn changes_range(&self) -> Option<(Timestamp, Order)> {
        let order = self.is_order().then(|| self.decode_order().ok())?;
        order.filter(|(_, order)| order.changes_range())
    }

    /// Whether this is an order; its commands are none then.
    #[must_use]
    pub fn is_order(&self) -> bool {
        self.0.first() == Some(&ORDER_FORMAT)
    }

    /// How many commands it says it holds; none if it is an order.
    #[must_use]
    pub fn count(&self) -> usize {
        self.header().map_or(0, |(_, count, _)| count)
    }

    /// The stamp and the order.
    pub fn decode_order(&self) -> Result<(Timestamp, Order), DecodeError> {
        let (format, rest) = self.0.split_first().ok_or_else(|| short("format"))?;
        if *format != ORDER_FORMAT {
            return Err(DecodeError(format!("format {format} is no order")));
        }
        let (stamp, rest) = rest.split_first_chunk::<8>().ok_or_else(|| short("stamp"))?;
        let (order, read) =
            bincode::decode_from_slice(rest, bincode_config()).map_err(|e| DecodeError(e.to_string()))?;
        if read != rest.len() {
            return Err(DecodeError(format!("{} bytes left over", rest.len() - read)));
        }
        Ok((Timestamp(u64::from_le_bytes(*stamp)), order))
    }

    /// From bytes that [`CommandBatch::as_bytes`] gave; refuses what does not decode completely.
    pub fn from_bytes(bytes: Bytes) -> Result<Self, DecodeError> {
        let batch = Self(bytes);
        if batch.is_order() {
            batch.decode_order().map(drop)?
        } else {
            batch.decode().map(drop)?
        }
        Ok(batch)
    }

    /// From bytes whose checksum was verified: decoding is left to apply.
    #[must_use]
    pub fn from_trusted_bytes(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// What is stored and sent.
    #[must_use]
    pub fn as_bytes(&self) -> &Bytes {
        &self.0
    }

    /// The stamp and the commands, borrowing from the batch.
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

    /// The stamp, how many commands follow, and their bytes.
    fn header(&self) -> Result<(Timestamp, usize, &[u8]), DecodeError> {
        let (header, rest) = self.0.split_at_checked(BATCH_HEADER_BYTES).ok_or_else(|| short("header"))?;
        let (format, header) = header.split_first().ok_or_else(|| short("format"))?;
        if *format != BATCH_FORMAT {
            return Err(DecodeError(format!("format {format} is not known, only {BATCH_FORMAT}")));
        }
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

/// A value with the commit timestamp of the write that left it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Versioned {
    /// When it was written.
    pub commit: Timestamp,
    /// What was written.
    pub value: Bytes,
    /// What ends it.
    pub ends: Ends,
}

/// The answer to one command. A refusal is an answer: it changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reply {
    /// All operations applied.
    Written {
        /// Their commit timestamp.
        commit: Timestamp,
        /// How many deletes found a key.
        deleted: u32,
    },
    /// A condition did not hold, and what was to be done then is applied.
    Otherwise {
        /// Its commit timestamp.
        commit: Timestamp,
        /// How many deletes found a key.
        deleted: u32,
    },
    /// A condition did not hold.
    Refused {
        /// Position of the first such condition.
        condition: u32,
        /// Its key as it is; None if it does not exist, and of a range.
        current: Option<Versioned>,
    },
    /// The sequence lies below what its client declared finished, or was refused before and would not be refused now;
    /// it was not applied by this and never will be.
    SessionStale,
    /// The shard remembers as many clients as it may, all of them recently active; nothing was applied.
    SessionsFull,
    /// A transaction over several shards has locked a key that is read or changed; nothing was applied, and nothing remembered.
    Locked,
    /// The transaction's part of this shard is held back, and will be applied if all parts are.
    Prepared(Prepared),
    /// The transaction was given up, for good.
    Aborted,
    /// The shard's commits are further ahead than the transaction may commit; nothing was applied, and nothing remembered.
    ClockAhead {
        /// The timestamp it would have.
        commit: Timestamp,
    },
    /// Not all of its keys are in the shard's range, which was changed; nothing was applied, and nothing remembered.
    Moved,
    /// An [`Expected::OwnedBy`] does not hold; nothing was applied, and nothing remembered.
    NotOwner {
        /// The encoded key of that condition.
        key: Bytes,
    },
}

impl Reply {
    /// When what was written was committed; None if nothing was.
    #[must_use]
    pub fn commit(&self) -> Option<Timestamp> {
        match self {
            Self::Written { commit, .. } | Self::Otherwise { commit, .. } => Some(*commit),
            Self::Refused { .. }
            | Self::SessionStale
            | Self::SessionsFull
            | Self::Locked
            | Self::Prepared(_)
            | Self::Aborted
            | Self::ClockAhead { .. }
            | Self::NotOwner { .. }
            | Self::Moved => None,
        }
    }
}

/// One reply per command of an entry, in order; none for entries that are not batches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Replies(pub Vec<Reply>);
