//! Checks requests before they reach the shard. A request with several faults gets the same error as from etcd, so the
//! order of the checks matters.
//!
//! Not here: checks that depend on stored keys, which the shard makes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use kv_proto::etcd::{TXN_DEPTH_MAX, TXN_ELEMENTS_MAX, VALUE_BYTES_MAX, WRITE_BYTES_MAX};
use kv_proto::limits::KEY_BYTES_MAX;
use kv_proto::pb::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use kv_proto::pb::etcd::etcdserverpb::request_op::Request;
use kv_proto::pb::etcd::etcdserverpb::{RangeRequest, RequestOp, TxnRequest};
use prost::Message as _;

use crate::error::Error;

/// etcd's default for the longest list of a transaction. A nested transaction gets what its parents leave.
const LIST_LENGTH_MAX: usize = 128;

/// Space for the fields that a call to the shard has beside its transaction.
const CALL_OVERHEAD_BYTES: usize = 32;

fn require(holds: bool, error: Error) -> Result<(), Error> {
    if holds { Ok(()) } else { Err(error) }
}

pub(crate) fn range(range: &RangeRequest) -> Result<(), Error> {
    require(!range.key.is_empty(), Error::EmptyKey)?;
    let is_known = SortOrder::try_from(range.sort_order).is_ok() && SortTarget::try_from(range.sort_target).is_ok();
    require(is_known, Error::InvalidSort)
}

pub(crate) fn txn(txn: &TxnRequest) -> Result<(), Error> {
    check_fields(txn, LIST_LENGTH_MAX, 1)?;
    require(txn.element_count() <= TXN_ELEMENTS_MAX, Error::TooManyOperations)?;
    WriteSet::of(&txn.success)?;
    WriteSet::of(&txn.failure)?;
    for operation in txn.all_operations() {
        if let Request::RequestPut(put) = operation {
            require(put.key.len() <= KEY_BYTES_MAX && put.value.len() <= VALUE_BYTES_MAX, Error::TooLarge)?;
        }
    }
    require(!txn.is_write() || txn.encoded_len() + CALL_OVERHEAD_BYTES <= WRITE_BYTES_MAX, Error::TooLarge)
}

fn check_fields(txn: &TxnRequest, length_max: usize, depth: usize) -> Result<(), Error> {
    let length = txn.compare.len().max(txn.success.len()).max(txn.failure.len());
    require(length <= length_max && depth <= TXN_DEPTH_MAX, Error::TooManyOperations)?;
    require(txn.compare.iter().all(|compare| !compare.key.is_empty()), Error::EmptyKey)?;
    txn.success.iter().chain(&txn.failure).try_for_each(|operation| match &operation.request {
        Some(Request::RequestRange(request)) => range(request),
        Some(Request::RequestPut(put)) => {
            require(!put.key.is_empty(), Error::EmptyKey)?;
            require(!put.ignore_value || put.value.is_empty(), Error::ValueProvided)?;
            require(!put.ignore_lease || put.lease == 0, Error::LeaseProvided)
        }
        Some(Request::RequestDeleteRange(delete)) => require(!delete.key.is_empty(), Error::EmptyKey),
        Some(Request::RequestTxn(nested)) => check_fields(nested, length_max - length, depth + 1),
        None => Err(Error::KeyNotFound),
    })
}

/// The keys that a branch may write.
#[derive(Default)]
struct WriteSet<'a> {
    puts: BTreeSet<&'a Bytes>,
    /// The starts and exclusive ends of disjoint ranges.
    deletions: BTreeMap<&'a Bytes, Bytes>,
}

impl<'a> WriteSet<'a> {
    /// Fails if a put may meet another put or a deletion. Like etcd, this misses deletions without an upper bound, and
    /// those of a later nested transaction. The shard refuses these if they do change a key twice.
    fn of(branch: &'a [RequestOp]) -> Result<Self, Error> {
        let mut set = Self::default();
        let mut nested = Vec::new();
        let mut puts = Vec::new();
        for operation in branch.iter().filter_map(|operation| operation.request.as_ref()) {
            match operation {
                Request::RequestDeleteRange(delete) if delete.range_end.is_empty() => {
                    set.delete(&delete.key, [&*delete.key, &[0]].concat().into());
                }
                Request::RequestDeleteRange(delete) => set.delete(&delete.key, delete.range_end.clone()),
                Request::RequestTxn(txn) => nested.push(txn),
                Request::RequestPut(put) => puts.push(&put.key),
                Request::RequestRange(_) => {}
            }
        }
        for txn in nested {
            let success = Self::of(&txn.success)?;
            let failure = Self::of(&txn.failure)?;
            // Only one of the two branches runs, so both may put the same key.
            success.puts.union(&failure.puts).try_for_each(|key| set.put(key))?;
            success.deletions.into_iter().chain(failure.deletions).for_each(|(start, end)| set.delete(start, end));
        }
        puts.into_iter().try_for_each(|key| set.put(key))?;
        Ok(set)
    }

    fn put(&mut self, key: &'a Bytes) -> Result<(), Error> {
        let is_deleted = self.last_deletion_up_to(key).is_some_and(|(_, end)| *key < end);
        require(!is_deleted && self.puts.insert(key), Error::DuplicateKey)
    }

    fn delete(&mut self, mut start: &'a Bytes, mut end: Bytes) {
        if *start >= end {
            return;
        }
        while let Some((other_start, other_end)) = self.last_deletion_up_to(&end).filter(|(_, other)| other >= start) {
            self.deletions.remove(other_start);
            start = start.min(other_start);
            end = end.max(other_end);
        }
        self.deletions.insert(start, end);
    }

    fn last_deletion_up_to(&self, key: &Bytes) -> Option<(&'a Bytes, Bytes)> {
        let (start, end) = self.deletions.range::<Bytes, _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        Some((*start, end.clone()))
    }
}
