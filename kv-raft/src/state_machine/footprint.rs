//! Estimates the size of the stored values that a log entry will copy, so that a replica can reserve memory and disk
//! space before it reads them. It reads only headers.
//!
//! An entry's own size says little: a few bytes can change the expiry of a large value, replace it while old versions
//! are kept, or commit a prepared transaction. The estimate ignores conditions, and counts both branches of a command.
//!
//! Invariants: the estimate decides only when a chunk is applied and where it ends, never its result.
//!
//! Not here: waiting for the memory (`state_machine`) and the disk space (`disk_gate`); bounding the memory of a chunk
//! (`history`, `data_engine::large_chunk`).

use std::collections::{BTreeMap, BTreeSet};

use kv_proto::limits::VALUE_BYTES_MAX;
use kv_proto::pb::etcd::etcdserverpb::TxnRequest;
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::shard::Call;
use kv_proto::pb::etcd::shard::call::Kind;
use prost::Message as _;

use super::decide::View as _;
use super::etcd::{DecodedCall, DeletedValues};
use super::history::COLLECTED_BYTES_MAX;
use super::overlay::Overlay;
use crate::command::{Command, Expected, Form, LEASED, Operation};
use crate::data_engine::rows::damaged;
use crate::data_engine::{BLOB_BYTES_MIN, DataError, EtcdShard};
use crate::disk_space::account::CLAIM_BYTES_MIN;
use crate::transaction::{Step, TransactionId};

/// Stands for the values of a range or of a lease: the most old versions that a chunk holds at once.
const UNKNOWN_KEYS_BYTES: usize = COLLECTED_BYTES_MAX + VALUE_BYTES_MAX;

/// Stands for the keys and index rows that a large deletion holds at once.
const LARGE_DELETION_BYTES: usize = 16 << 20;

/// The most etcd calls that a chunk keeps decoded. A decoded call can be many times as large as its encoding.
pub(super) const DECODED_CALLS_MAX: usize = 512;

/// The estimate for the entries of one chunk so far.
pub(super) struct Footprint<'c, 's> {
    /// The state before the chunk.
    state: Overlay<'c, 's>,
    etcd: Option<EtcdShard>,
    /// Whether writes copy the values that they replace.
    copies_old_values: bool,
    /// The sizes of the large values that the chunk has written.
    written: BTreeMap<Vec<u8>, usize>,
    /// The transactions that the chunk has prepared.
    prepared: BTreeMap<TransactionId, &'c Command<'c>>,
    /// The keys whose large values move to the history. A stored value does so once, however many commands name it.
    kept_keys: BTreeSet<Vec<u8>>,
    /// The size of those values, or the leader's estimate of a large deletion.
    kept_bytes: u64,
    /// The values of the ranges and leases that the chunk deletes in an etcd keyspace.
    deleted: Option<DeletedValues<'s>>,
}

impl<'c, 's> Footprint<'c, 's> {
    pub(super) fn new(
        state: Overlay<'c, 's>,
        etcd: Option<EtcdShard>,
        deleted: Option<DeletedValues<'s>>,
        keeps_history: bool,
    ) -> Self {
        // The events of an etcd keyspace hold the replaced values.
        let copies_old_values = keeps_history || etcd.is_some();
        Self {
            state,
            etcd,
            copies_old_values,
            written: BTreeMap::new(),
            prepared: BTreeMap::new(),
            kept_keys: BTreeSet::new(),
            kept_bytes: 0,
            deleted,
        }
    }

    /// Returns the disk space for the old versions of the commands so far.
    pub(super) fn disk_bytes(&self) -> u64 {
        self.kept_bytes.saturating_add(self.deleted.as_ref().map_or(0, DeletedValues::bytes) as u64)
    }

    /// Returns the size of the values that the chunk's next command copies. Adds a small etcd call to `decoded`, so
    /// that it is not decoded again when it is applied.
    pub(super) fn add<'a>(
        &mut self,
        command: &'c Command<'a>,
        decoded: &mut Vec<DecodedCall<'a>>,
    ) -> Result<usize, DataError> {
        match command.form() {
            Form::EtcdCall { encoded, is_small } => {
                let call = Call::decode(encoded).map_err(|_| damaged("etcd call"))?;
                let bytes = match &call.kind {
                    Some(Kind::Txn(txn)) => self.etcd_txn(txn)?,
                    Some(Kind::Revoke(_)) => self.replaced_unknown(),
                    _ => 0,
                };
                if !is_small && let Some(deleted) = &mut self.deleted {
                    deleted.add_call(&call, false)?;
                }
                if is_small && decoded.len() < DECODED_CALLS_MAX {
                    decoded.push(DecodedCall { encoded, call });
                }
                Ok(bytes)
            }
            Form::LargeEtcdDeletion { encoded, disk_bytes } => {
                if disk_bytes >= CLAIM_BYTES_MIN {
                    self.kept_bytes = disk_bytes;
                } else if let Some(deleted) = &mut self.deleted {
                    // The leader's estimate omits unflushed values, and releases up to 0.1.1 log small ones as 0.
                    deleted.add_call(&Call::decode(encoded).map_err(|_| damaged("etcd call"))?, true)?;
                }
                Ok(LARGE_DELETION_BYTES)
            }
            Form::Write | Form::BulkLoad | Form::Counter { .. } | Form::RangeDeletion { .. } | Form::Step(_) => {
                self.add_write_or_step(command)
            }
        }
    }

    fn add_write_or_step(&mut self, command: &'c Command<'_>) -> Result<usize, DataError> {
        let mut bytes = 0;
        for condition in command.conditions.iter().chain(command.assumptions()) {
            if matches!(condition.expected, Expected::Value(_) | Expected::EncryptedAs(_)) {
                // A command compares one value at a time.
                bytes = bytes.max(self.state.large_value_bytes(condition.key)?);
            }
        }
        self.copies_old_values |= command.pins_snapshot();
        let id = command.session.map(|tag| tag.transaction());
        match command.step() {
            None => bytes += self.operations(&command.operations)?,
            Some(Step::Prepare { .. }) => self.prepared.extend(id.map(|id| (id, command))),
            Some(Step::Finish { commit: Some(_) }) => {
                if let Some(part) = id.and_then(|id| self.prepared.remove(&id)) {
                    bytes += self.part(part)?;
                } else if let Some(finish) = self.state.transactions().finished_by(command) {
                    bytes += self.part(&Command::decode(&finish.part).map_err(|_| damaged("prepared transaction"))?)?;
                }
            }
            Some(Step::Finish { commit: None } | Step::Inquire | Step::Forget) => {}
        }
        Ok(bytes)
    }

    /// The values of a prepared command are not a part of the entry that commits it.
    fn part(&mut self, part: &Command<'_>) -> Result<usize, DataError> {
        let value_bytes: usize = part.operations.iter().filter_map(put_of).map(|(_, value)| value.len()).sum();
        Ok(value_bytes + self.operations(&part.operations)?)
    }

    fn operations(&mut self, operations: &[Operation<'_>]) -> Result<usize, DataError> {
        let mut bytes = 0;
        for operation in operations {
            if let Some((key, value)) = put_of(operation).filter(|(_, value)| value.len() >= BLOB_BYTES_MIN) {
                self.written.insert(key.to_vec(), value.len());
            }
            if let Operation::Delete { key } | Operation::Collect { key, .. } = *operation
                && let Some(deleted) = &mut self.deleted
            {
                deleted.add_deleted_key(key)?;
            }
            bytes += match *operation {
                Operation::Expire { key, .. } => self.rewritten(key)?,
                Operation::Patch { key, value_bytes, .. } => usize::from(value_bytes) + self.replaced(key)?,
                Operation::Collect { expired: LEASED, .. } if self.etcd.is_some() => self.replaced_unknown(),
                Operation::Put { key, .. }
                | Operation::PutUntil { key, .. }
                | Operation::Delete { key }
                | Operation::Collect { key, .. }
                | Operation::Release { key, .. }
                | Operation::Add { key, .. }
                | Operation::SetCounter { key, .. } => self.replaced(key)?,
                Operation::DeleteRange { .. } | Operation::DeleteHeads { .. } => self.replaced_unknown(),
                // An etcd call takes effect only as the sole operation of its command.
                Operation::Etcd(_)
                | Operation::Step(_)
                | Operation::StepOf(..)
                | Operation::Otherwise
                | Operation::PinSnapshot { .. }
                | Operation::Since { .. }
                | Operation::SinceReadable { .. }
                | Operation::HeldBy { .. }
                | Operation::Unpin { .. }
                | Operation::Assume(_)
                | Operation::CheckLeases(_)
                | Operation::Ingest => 0,
            };
        }
        Ok(bytes)
    }

    fn etcd_txn(&mut self, txn: &TxnRequest) -> Result<usize, DataError> {
        let mut bytes = 0;
        for operation in txn.all_operations() {
            let Some(shard) = &self.etcd else { break };
            bytes += match operation {
                Request::RequestPut(put) if put.ignore_value => self.rewritten(&shard.encode(&put.key))?,
                Request::RequestPut(put) => self.replaced(&shard.encode(&put.key))?,
                Request::RequestDeleteRange(one) if one.range_end.is_empty() => {
                    self.replaced(&shard.encode(&one.key))?
                }
                Request::RequestDeleteRange(_) => self.replaced_unknown(),
                Request::RequestRange(_) | Request::RequestTxn(_) => 0,
            };
        }
        Ok(bytes)
    }

    /// Returns the copies for a write that keeps the key's value.
    fn rewritten(&self, key: &[u8]) -> Result<usize, DataError> {
        let stored = self.state.header(key)?.map_or(0, |header| header.value_bytes);
        let bytes = stored.max(self.written.get(key).copied().unwrap_or(0));
        Ok(if self.copies_old_values { 2 * bytes } else { bytes })
    }

    /// Returns the copies for a write that replaces or deletes the key's value.
    fn replaced(&mut self, key: &[u8]) -> Result<usize, DataError> {
        let bytes = if self.copies_old_values { self.state.large_value_bytes(key)? } else { 0 };
        if bytes >= BLOB_BYTES_MIN && self.kept_keys.insert(key.to_vec()) {
            self.kept_bytes += bytes as u64;
        }
        Ok(bytes)
    }

    fn replaced_unknown(&self) -> usize {
        if self.copies_old_values && self.state.may_have_large_values() { UNKNOWN_KEYS_BYTES } else { 0 }
    }
}

fn put_of<'a>(operation: &Operation<'a>) -> Option<(&'a [u8], &'a [u8])> {
    if let Operation::Put { key, value } | Operation::PutUntil { key, value, .. } = *operation {
        Some((key, value))
    } else {
        None
    }
}
