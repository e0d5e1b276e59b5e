//! A shard's table of unresolved cross-shard transactions: prepared writes and, on a transaction's primary shard, its
//! commit decision until all participants have applied it.
//!
//! Invariants: the table depends only on applied entries; locks are taken immediately, and released only when the
//! writes that resolve the transaction are readable.
//!
//! Not here: evaluating the protocol's steps (`steps`); waiting for locks (`data_engine::txn::locks`).

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kv_proto::timestamp::Timestamp;

use crate::command::{Command, SessionTag};
use crate::data_engine::{Access, DataError, Locks, TransactionRecord, accesses, ranges};
use crate::transaction::{Commit, Step, TransactionId};

/// A finish step together with the prepared part that it resolves.
pub(crate) struct Finish {
    pub(crate) tag: SessionTag,
    /// `None` aborts.
    pub(crate) commit: Option<Commit>,
    /// The encoded prepare command.
    pub(crate) part: Bytes,
    /// When the part was prepared.
    pub(crate) prepared_at: Timestamp,
    /// Whether the part was prepared after the commit. It then repeats a part that this shard has applied and forgotten.
    pub(crate) is_repeated: bool,
}

/// The records of a shard's unresolved transactions.
#[derive(Default)]
pub(crate) struct Transactions {
    records: BTreeMap<TransactionId, TransactionRecord>,
    locks: Arc<Locks>,
    /// The transactions that the current chunk has committed or removed.
    changed: Vec<TransactionId>,
}

impl Transactions {
    /// Creates an empty table.
    pub(crate) fn new(locks: Arc<Locks>) -> Self {
        Self { locks, ..Self::default() }
    }

    /// Returns whether there are no records.
    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    pub(crate) fn txn_record(&self, id: TransactionId) -> Option<&TransactionRecord> {
        self.records.get(&id)
    }

    /// Returns `None` unless `command` resolves a prepared part.
    pub(crate) fn finished_by(&self, command: &Command<'_>) -> Option<Finish> {
        let Some(Step::Finish { commit }) = command.step() else { return None };
        let tag = command.session?;
        let record = self.txn_record(tag.transaction()).filter(|record| record.belongs_to(command.attempt()))?;
        let TransactionRecord::Prepared { command: part, prepared, .. } = record else { return None };
        let is_repeated = command.attempt().is_some() && commit.is_some_and(|commit| prepared.commit > commit.at);
        Some(Finish { tag, commit, part: part.clone(), prepared_at: prepared.commit, is_repeated })
    }

    /// Adds a record from its stored row.
    pub(crate) fn load(&mut self, id: TransactionId, row: &[u8]) -> Result<(), DataError> {
        self.set(id, Some(TransactionRecord::decode(row)?))
    }

    /// Sets or removes a transaction's record.
    pub(crate) fn set(&mut self, id: TransactionId, txn_record: Option<TransactionRecord>) -> Result<(), DataError> {
        match txn_record {
            Some(txn_record @ TransactionRecord::Prepared { .. }) => {
                self.locks.set(txn_record.locked(id)?);
                self.records.insert(id, txn_record);
            }
            Some(txn_record) => {
                self.records.insert(id, txn_record);
                self.changed.push(id);
            }
            None => {
                self.records.remove(&id);
                self.changed.push(id);
            }
        }
        Ok(())
    }

    /// Releases the locks of resolved transactions. Call it after their writes have become readable.
    pub(crate) fn release(&mut self) -> Result<(), DataError> {
        if self.changed.is_empty() {
            return Ok(());
        }
        let mut ended = Vec::new();
        for id in self.changed.drain(..) {
            match self.records.get(&id) {
                Some(txn_record) => self.locks.set(txn_record.locked(id)?),
                None => ended.push(id),
            }
        }
        self.locks.end(ended);
        Ok(())
    }

    /// Releases the locks of the transactions in `before` that an installed snapshot has resolved.
    pub(crate) fn replace(&mut self, before: &Self) -> Result<(), DataError> {
        self.changed.extend(before.records.keys().filter(|id| !self.records.contains_key(id)));
        self.release()
    }

    /// Returns whether `command` conflicts with a prepared transaction.
    pub(crate) fn lock_out(&self, command: &Command<'_>) -> bool {
        !self.records.is_empty()
            && (accesses(command).any(|(key, access)| self.is_locked(key, access))
                || ranges(command).any(|range| self.locks.changes_within(&range, |id| self.is_prepared(id))))
    }

    /// Returns whether a prepared transaction's lock conflicts with this access.
    pub(crate) fn is_locked(&self, key: &[u8], access: Access) -> bool {
        !self.records.is_empty() && self.locks.keeps_out(key, access, |id| self.is_prepared(id))
    }

    fn is_prepared(&self, id: TransactionId) -> bool {
        matches!(self.records.get(&id), Some(TransactionRecord::Prepared { .. }))
    }
}
