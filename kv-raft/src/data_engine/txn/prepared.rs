//! The stored record of a cross-shard transaction on one participating shard, and the locks that it implies.
//!
//! Not here: state transitions (`state_machine::steps`); waiting for locks (`locks`).

use std::sync::Arc;

use bytes::Bytes;
use kv_proto::ids::ShardId;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use prost::Message;

use super::locks::{Access, Locked};
use crate::command::{Command, Condition, Expiry, Operation};
use crate::data_engine::error::DataError;
use crate::data_engine::rows;
use crate::transaction::{
    Attempt, Commit, Prepared, Step, TransactionId, UnresolvedTransaction, decode_participants, encode_participants,
};

/// A shard's record of one cross-shard transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TransactionRecord {
    /// The shard's part is prepared but not yet applied.
    Prepared {
        /// The encoded prepare command.
        command: Bytes,
        /// The reply to the prepare.
        prepared: Prepared,
        /// The indexes of conditions on keys that have an expiry time.
        expiring: Vec<u32>,
        /// The attempt that `command` names.
        attempt: Option<Attempt>,
    },
    /// The commit decision, which only the primary shard keeps.
    Committed { participants: Vec<ShardId>, began: Timestamp, commit: Commit, deleted: u32, attempt: Option<Attempt> },
}

/// [`TransactionRecord`] as it is stored.
#[derive(Clone, PartialEq, Eq, Message)]
struct TransactionRow {
    /// Empty after the commit.
    #[prost(bytes = "bytes", tag = "1")]
    command: Bytes,
    #[prost(uint64, tag = "2")]
    commit: u64,
    #[prost(uint32, tag = "3")]
    deleted: u32,
    /// Set only after the commit.
    #[prost(bytes = "bytes", tag = "4")]
    participants: Bytes,
    #[prost(uint64, tag = "5")]
    began: u64,
    #[prost(uint32, repeated, tag = "6")]
    expiring: Vec<u32>,
    #[prost(bool, tag = "7")]
    otherwise: bool,
    #[prost(uint32, tag = "8")]
    deleted_otherwise: u32,
    #[prost(fixed64, tag = "9")]
    attempt_division: u64,
    /// 0 unless the prepare named its attempt.
    #[prost(uint64, tag = "10")]
    attempt_expires: u64,
}

impl TransactionRecord {
    /// Returns the attempt that the prepare named.
    pub(crate) fn attempt(&self) -> Option<Attempt> {
        let (Self::Prepared { attempt, .. } | Self::Committed { attempt, .. }) = self;
        *attempt
    }

    /// Returns whether a step that names `attempt` means this record. A step without a name means any unnamed record.
    pub(crate) fn belongs_to(&self, attempt: Option<Attempt>) -> bool {
        if self.attempt().is_some() || attempt.is_none() {
            return self.attempt() == attempt;
        }
        let own = match self {
            Self::Prepared { command, .. } => Command::decode(command).ok().and_then(|part| attempt_of_prepare(&part)),
            Self::Committed { participants, .. } => Some(Attempt::unnamed(&encode_participants(participants))),
        };
        own == attempt
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let (attempt_division, attempt_expires) =
            self.attempt().map_or((0, 0), |attempt| (attempt.division, attempt.expires.0));
        let row = TransactionRow { attempt_division, attempt_expires, ..TransactionRow::default() };
        rows::encode(&match self {
            Self::Prepared { command, prepared, expiring, .. } => TransactionRow {
                command: command.clone(),
                commit: prepared.commit.0,
                otherwise: prepared.otherwise,
                deleted: prepared.deleted,
                deleted_otherwise: prepared.deleted_otherwise,
                expiring: expiring.clone(),
                ..row
            },
            Self::Committed { participants, began, commit, deleted, .. } => TransactionRow {
                commit: commit.at.0,
                otherwise: commit.otherwise,
                deleted: *deleted,
                participants: encode_participants(participants),
                began: began.0,
                ..row
            },
        })
    }

    pub(crate) fn decode(row: &[u8]) -> Result<Self, DataError> {
        let row: TransactionRow = rows::decode(row, "transaction")?;
        let at = Timestamp(row.commit);
        let otherwise = row.otherwise;
        let deleted = row.deleted;
        let attempt = Some(Attempt { division: row.attempt_division, expires: Timestamp(row.attempt_expires) })
            .filter(|attempt| attempt.expires.0 != 0);
        Ok(if row.command.is_empty() {
            let participants = decode_participants(&row.participants);
            Self::Committed {
                participants,
                began: Timestamp(row.began),
                commit: Commit { at, otherwise },
                deleted,
                attempt,
            }
        } else {
            let prepared = Prepared { commit: at, otherwise, deleted, deleted_otherwise: row.deleted_otherwise };
            Self::Prepared { command: row.command, prepared, expiring: row.expiring, attempt }
        })
    }

    pub(crate) fn locked(&self, id: TransactionId) -> Result<Locked, DataError> {
        let finish_queued = Arc::default();
        match self {
            Self::Committed { participants, began, commit, .. } => {
                let mut transaction = UnresolvedTransaction::new(id, self.attempt(), participants.clone(), *began);
                transaction.committed = Some(*commit);
                Ok(Locked {
                    transaction,
                    commit: commit.at,
                    keys: Vec::new(),
                    ranges: Vec::new(),
                    bytes: 0,
                    finish_queued,
                })
            }
            Self::Prepared { command, prepared, expiring, .. } => {
                let damaged = || rows::damaged("prepared transaction");
                let bytes = command.len();
                let command = Command::decode(command).map_err(|_| damaged())?;
                let Some(Step::Prepare { participants, began, .. }) = command.step() else { return Err(damaged()) };
                let participants = decode_participants(participants);
                let mut keys: Vec<_> = accesses(&command).map(|(key, access)| (key.to_vec(), access)).collect();
                // Lock expiring keys exclusively: a reader that sees the key expired must be ordered after the
                // transaction that read it.
                for position in expiring {
                    let position = usize::try_from(*position).ok();
                    let condition =
                        position.and_then(|position| command.conditions.get(position)).ok_or_else(damaged)?;
                    keys.push((condition.key.to_vec(), Access::Write));
                }
                let ranges = ranges(&command).collect();
                let mut transaction = UnresolvedTransaction::new(id, self.attempt(), participants, began);
                transaction.is_snapshot = command.pins_snapshot();
                Ok(Locked { transaction, commit: prepared.commit, keys, ranges, bytes, finish_queued })
            }
        }
    }
}

/// Returns the attempt of a prepare, named or not, and `None` for any other command.
pub(crate) fn attempt_of_prepare(command: &Command<'_>) -> Option<Attempt> {
    let Some(Step::Prepare { participants, .. }) = command.step() else { return None };
    Some(command.attempt().unwrap_or_else(|| Attempt::unnamed(participants)))
}

/// Returns the keys that a command reads and writes. Removals of expired keys are omitted, because they never wait.
pub(crate) fn accesses<'c>(command: &'c Command<'_>) -> impl Iterator<Item = (&'c [u8], Access)> {
    let is_of_key = |condition: &&Condition<'_>| condition.expected.range_end().is_none();
    let reads = command.conditions.iter().filter(is_of_key).map(|condition| (condition.key, Access::Read));
    let changed = command.operations.iter().filter_map(|operation| match *operation {
        Operation::Expire { key, expiry: Some(Expiry::Renewal { .. }) } => Some((key, Access::Read)),
        Operation::Put { key, .. }
        | Operation::Delete { key }
        | Operation::PutUntil { key, .. }
        | Operation::Patch { key, .. }
        | Operation::Add { key, .. }
        | Operation::SetCounter { key, .. }
        | Operation::DeleteRange { start: key, .. }
        | Operation::DeleteHeads { start: key, .. }
        | Operation::Expire { key, .. } => Some((key, Access::Write)),
        Operation::Collect { .. }
        | Operation::Release { .. }
        | Operation::Step(_)
        | Operation::StepOf(..)
        | Operation::PinSnapshot { .. }
        | Operation::Since { .. }
        | Operation::SinceReadable { .. }
        | Operation::HeldBy { .. }
        | Operation::Unpin { .. }
        | Operation::Assume(_)
        | Operation::Ingest
        | Operation::CheckLeases(_)
        | Operation::Etcd(_)
        | Operation::Otherwise => None,
    });
    reads.chain(changed)
}

/// Returns the ranges that a command reads in full, including absent keys.
pub(crate) fn ranges(command: &Command<'_>) -> impl Iterator<Item = KeyRange> {
    let copy = Bytes::copy_from_slice;
    let range = move |condition: &Condition<'_>| {
        let before = condition.expected.range_end()?;
        KeyRange::new(copy(condition.key), copy(before))
    };
    let asked = command.conditions.iter().filter_map(range);
    asked.chain(command.pins_snapshot().then(KeyRange::all))
}
