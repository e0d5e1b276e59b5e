//! Evaluates an etcd transaction as a pure function of the state before it.
//!
//! It first chooses all branches, then checks the chosen operations, and then collects their changes. It reads no range
//! for the response: the frontend does that afterwards, so that applying is never delayed by a large read.
//!
//! Invariants: a refused transaction changes nothing; no key changes twice; the work is bounded. Of each range of a
//! large deletion, it deletes only the first key, which gives the transaction its revision.
//!
//! Not here: validating the request (kv-node, `requests::etcd`); assigning the revision (`numbering`).

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use kv_proto::etcd::{Selection, is_hidden};
use kv_proto::key_range::KeyRange;
use kv_proto::pb::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::etcdserverpb::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use kv_proto::pb::etcd::mvccpb::KeyValue;
use kv_proto::pb::etcd::shard::{Call, OperationResult, Refusal, Reply};

use crate::command::Versioned;
use crate::data_engine::rows::VersionHeader;
use crate::data_engine::{CallError, DeletedRange, EtcdShard, RowHeader, usable_lease};

/// A command may visit this many keys in order to compare or delete them, with keys and values of this size.
pub(super) const WORK_KEYS_MAX: usize = 100_000;
pub(super) const WORK_BYTES_MAX: usize = 64 << 20;

/// Approximates the memory of a visited key, besides the key itself.
const KEY_OVERHEAD: usize = 256;

/// Stands for the deleted rows that a range may have to skip. Their number differs between replicas.
const RANGE_OVERHEAD: usize = 64 << 10;

/// The transactions of one log entry return values until they have reached this size.
pub(super) const RETURNED_BYTES: usize = 1 << 20;

/// Receives an encoded key and its header, and returns whether the iteration ends.
pub(super) type Visitor<'v> = &'v mut dyn FnMut(&[u8], RowHeader) -> Result<bool, CallError>;

/// The state before a transaction, by encoded keys.
pub(super) trait State {
    /// Returns a key's header.
    fn header(&self, key: &[u8]) -> Result<Option<VersionHeader>, CallError>;
    /// Returns a key's version.
    fn get(&self, key: &[u8]) -> Result<Option<Versioned>, CallError>;
    /// Visits the keys of a range in order.
    fn walk(&self, range: &KeyRange, visit: Visitor<'_>) -> Result<(), CallError>;
}

/// The keys that one command has visited.
#[derive(Default)]
pub(super) struct Work {
    ranges: usize,
    keys: usize,
    bytes: usize,
}

impl Work {
    /// Counts a key of this size, and fails beyond the limits.
    pub(super) fn add(&mut self, bytes: usize) -> Result<(), Refusal> {
        self.keys += 1;
        self.bytes += bytes;
        if self.keys > WORK_KEYS_MAX || self.bytes > WORK_BYTES_MAX { Err(Refusal::TooLarge) } else { Ok(()) }
    }

    /// Returns the size of a write that takes about as much memory and time to apply.
    pub(super) fn cost_bytes(&self) -> usize {
        self.ranges * RANGE_OVERHEAD + self.keys * KEY_OVERHEAD + self.bytes
    }
}

/// A change of an encoded key.
pub(super) enum KeyChange {
    Put { key: Bytes, value: Bytes, lease: i64 },
    Delete { key: Bytes },
}

/// The changes of a transaction.
#[derive(Default)]
pub(super) struct TxnChanges {
    pub(super) in_order: Vec<KeyChange>,
    /// The deleted keys, with their headers.
    pub(super) deleted: BTreeMap<Bytes, VersionHeader>,
    /// The keys whose puts keep the value. Their changes have an empty one.
    pub(super) unchanged_values: BTreeSet<Bytes>,
    /// The ranges of a large deletion. They are disjoint.
    pub(super) deleted_ranges: Vec<DeletedRange>,
    put: BTreeSet<Bytes>,
}

impl TxnChanges {
    fn contains(&self, key: &Bytes) -> bool {
        self.put.contains(key) || self.is_deleted(key)
    }

    fn is_deleted(&self, key: &[u8]) -> bool {
        self.deleted.contains_key(key) || self.deleted_ranges.iter().any(|deleted| deleted.range.contains(key))
    }

    /// Deletes a key. Returns false if an earlier operation has done so.
    fn delete(&mut self, key: &[u8], header: VersionHeader) -> bool {
        let is_new = !self.is_deleted(key);
        if is_new {
            let key = Bytes::copy_from_slice(key);
            self.deleted.insert(key.clone(), header);
            self.in_order.push(KeyChange::Delete { key });
        }
        is_new
    }

    /// Returns the parts of a range that no deleted range covers.
    fn remainder(&self, range: KeyRange) -> Vec<KeyRange> {
        self.deleted_ranges.iter().fold(vec![range], |parts, DeletedRange { range: gone, .. }| {
            let before = KeyRange::new(Bytes::new(), gone.start().clone()).filter(|_| !gone.start().is_empty());
            let after = KeyRange::new(gone.end().clone(), Bytes::new()).filter(|_| !gone.end().is_empty());
            let sides = [before, after];
            parts.iter().flat_map(|part| sides.iter().flatten().filter_map(|side| part.intersection(side))).collect()
        })
    }
}

/// The inputs and budgets of one evaluation.
pub(super) struct Evaluator<'e> {
    pub(super) state: &'e dyn State,
    pub(super) shard: &'e EtcdShard,
    pub(super) call: &'e Call,
    pub(super) work: &'e mut Work,
    /// The size of the values that may still be returned. At 0, results are deferred.
    pub(super) returnable_bytes: &'e mut usize,
    pub(super) is_large_deletion: bool,
}

impl Evaluator<'_> {
    pub(super) fn evaluate(&mut self, txn: &TxnRequest) -> Result<(Reply, TxnChanges), CallError> {
        let mut reply = Reply::default();
        let mut chosen = Vec::new();
        self.choose(txn, &mut reply.branches, &mut chosen)?;
        chosen.iter().try_for_each(|operation| self.check(operation))?;
        let mut changes = TxnChanges::default();
        for operation in chosen {
            let index = reply.results.len();
            reply.results.push(match operation {
                Request::RequestRange(range) => self.range(range, &changes)?,
                Request::RequestPut(put) => self.put(put, &mut changes)?,
                Request::RequestDeleteRange(delete) => self.delete(delete, index, &mut changes)?,
                Request::RequestTxn(_) => continue,
            });
        }
        Ok((reply, changes))
    }

    /// Flattens the operations of the branches that run. The decoder bounds the depth.
    fn choose<'t>(
        &mut self,
        txn: &'t TxnRequest,
        branches: &mut Vec<bool>,
        chosen: &mut Vec<&'t Request>,
    ) -> Result<(), CallError> {
        let mut holds = true;
        for compare in &txn.compare {
            holds = holds && self.holds(compare)?;
        }
        branches.push(holds);
        let branch = if holds { &txn.success } else { &txn.failure };
        for operation in branch.iter().filter_map(|operation| operation.request.as_ref()) {
            if let Request::RequestTxn(nested) = operation {
                self.choose(nested, branches, chosen)?;
            } else {
                chosen.push(operation);
            }
        }
        Ok(())
    }

    fn holds(&mut self, compare: &Compare) -> Result<bool, CallError> {
        let needs_value = compare.target == i32::from(CompareTarget::Value);
        let mut verdict = None;
        let Self { state, shard, .. } = *self;
        self.visit_selected(Selection::new(&compare.key, &compare.range_end), |key, header, work| {
            let value = if needs_value { state.get(key)?.map(|found| found.value) } else { None };
            let found = shard.key_value(Bytes::new(), header.stamp.with_value(value.unwrap_or_default()));
            work.add(key.len() + found.value.len())?;
            Ok(!*verdict.insert(satisfies(&found, compare)))
        })?;
        Ok(verdict.unwrap_or_else(|| !needs_value && satisfies(&KeyValue::default(), compare)))
    }

    fn check(&self, operation: &Request) -> Result<(), CallError> {
        match operation {
            Request::RequestRange(range) if range.revision != 0 => {
                self.shard.revisions.check_readable(range.revision, false)?;
            }
            Request::RequestPut(put) => {
                if put.lease != 0 {
                    usable_lease(self.call, self.state.get(&self.shard.lease_key(put.lease))?)?;
                }
                if put.ignore_value || put.ignore_lease {
                    self.state.header(&self.shard.encode(&put.key))?.ok_or(Refusal::KeyNotFound)?;
                }
            }
            Request::RequestRange(_) | Request::RequestDeleteRange(_) | Request::RequestTxn(_) => {}
        }
        Ok(())
    }

    fn range(&mut self, range: &RangeRequest, changes: &TxnChanges) -> Result<OperationResult, CallError> {
        if range.revision > 0 || changes.contains(&self.shard.encode(&range.key)) {
            return Ok(OperationResult { is_deferred: true, ..OperationResult::default() });
        }
        self.returning(Selection::new(&range.key, &range.range_end), 0)
    }

    fn put(&mut self, put: &PutRequest, changes: &mut TxnChanges) -> Result<OperationResult, CallError> {
        let key = self.shard.encode(&put.key);
        if changes.contains(&key) {
            return Err(Refusal::DuplicateKey.into());
        }
        let mut kept = KeyValue::default();
        if put.ignore_value || put.ignore_lease {
            kept = self.shard.key_value(Bytes::new(), self.state.get(&key)?.ok_or(Refusal::KeyNotFound)?);
            self.work.add(kept.value.len())?;
        }
        let value = if put.ignore_value { Bytes::new() } else { put.value.clone() };
        changes.unchanged_values.extend(put.ignore_value.then(|| key.clone()));
        let lease = if put.ignore_lease { kept.lease } else { put.lease };
        changes.put.insert(key.clone());
        changes.in_order.push(KeyChange::Put { key, value, lease });
        if put.prev_kv { self.returning(Selection::new(&put.key, &[]), 1) } else { Ok(counting(1)) }
    }

    /// `index` is the position of the operation's result.
    fn delete(
        &mut self,
        delete: &DeleteRangeRequest,
        index: usize,
        changes: &mut TxnChanges,
    ) -> Result<OperationResult, CallError> {
        let selection = Selection::new(&delete.key, &delete.range_end);
        let next_put = changes.put.range(self.shard.encode(&delete.key)..).next();
        if next_put.is_some_and(|key| selection.contains(self.shard.decode(key))) {
            return Err(Refusal::DuplicateKey.into());
        }
        let mut deleted = 0;
        if self.is_large_deletion && !selection.is_single() {
            for range in self.shard.encode_range(selection).map(|range| changes.remainder(range)).unwrap_or_default() {
                let mut has_keys = false;
                self.state.walk(&range, &mut |key, header| {
                    has_keys = self.shard.is_visible(key) && changes.delete(key, header.stamp);
                    Ok(has_keys)
                })?;
                changes.deleted_ranges.extend(has_keys.then_some(DeletedRange { range, operation: index, keys: 0 }));
                deleted += i64::from(has_keys);
            }
        } else {
            self.visit_selected(selection, |key, header, work| {
                work.add(key.len() + header.value_bytes)?;
                deleted += i64::from(changes.delete(key, header.stamp));
                Ok(false)
            })?;
        }
        if delete.prev_kv && deleted > 0 { self.returning(selection, deleted) } else { Ok(counting(deleted)) }
    }

    /// Visits the visible keys of a selection, and counts the hidden ones as work. As in a native batch, the size of a
    /// key that is named alone is reported as 0.
    fn visit_selected(
        &mut self,
        selection: Selection<'_>,
        mut visit: impl FnMut(&[u8], RowHeader, &mut Work) -> Result<bool, CallError>,
    ) -> Result<(), CallError> {
        let Self { state, shard, work, .. } = self;
        work.ranges += usize::from(!selection.is_single());
        let mut visit = |key: &[u8], header| {
            if shard.is_visible(key) {
                return visit(key, header, work);
            }
            work.add(key.len())?;
            Ok(false)
        };
        if selection.is_single() {
            let key = shard.encode(selection.key);
            state.header(&key)?.map(|stamp| visit(&key, RowHeader { stamp, value_bytes: 0 })).transpose()?;
        } else if let Some(range) = shard.encode_range(selection) {
            state.walk(&range, &mut visit)?;
        }
        Ok(())
    }

    /// Returns the result of an operation that shows the selected keys as they were before the transaction.
    fn returning(&mut self, selection: Selection<'_>, changed: i64) -> Result<OperationResult, CallError> {
        if !selection.is_single() || *self.returnable_bytes == 0 {
            return Ok(OperationResult { changed, found: None, is_deferred: true });
        }
        let found = self.state.get(&self.shard.encode(selection.key))?.filter(|_| !is_hidden(selection.key));
        let found = found.map(|found| self.shard.key_value(Bytes::copy_from_slice(selection.key), found));
        let bytes = found.as_ref().map_or(0, |found| KEY_OVERHEAD + found.key.len() + found.value.len());
        *self.returnable_bytes = self.returnable_bytes.saturating_sub(bytes);
        Ok(OperationResult { changed, found, is_deferred: false })
    }
}

fn counting(changed: i64) -> OperationResult {
    OperationResult { changed, ..OperationResult::default() }
}

/// Applies a condition to one key. As in etcd, an unknown target is equal, and an unknown operator holds.
fn satisfies(found: &KeyValue, compare: &Compare) -> bool {
    let mut operand = KeyValue::default();
    match &compare.target_union {
        Some(TargetUnion::Version(version)) => operand.version = *version,
        Some(TargetUnion::CreateRevision(revision)) => operand.create_revision = *revision,
        Some(TargetUnion::ModRevision(revision)) => operand.mod_revision = *revision,
        Some(TargetUnion::Value(value)) => operand.value = value.clone(),
        Some(TargetUnion::Lease(lease)) => operand.lease = *lease,
        None => {}
    }
    let order = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => found.version.cmp(&operand.version),
        Ok(CompareTarget::Create) => found.create_revision.cmp(&operand.create_revision),
        Ok(CompareTarget::Mod) => found.mod_revision.cmp(&operand.mod_revision),
        Ok(CompareTarget::Value) => found.value.cmp(&operand.value),
        Ok(CompareTarget::Lease) => found.lease.cmp(&operand.lease),
        Err(_) => std::cmp::Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}
