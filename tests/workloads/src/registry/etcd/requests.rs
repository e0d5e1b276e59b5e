//! Draws valid requests on a few contended keys, with revisions near the current and the compacted one.
//!
//! Invariants: each put has a unique value, and no transaction changes a key twice.

use std::ops::Range;

use bytes::Bytes;
use kv_checkers::etcd::history::FIRST_REVISION;
use rand::RngExt as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;

use super::run::Run;
use crate::etcd::pb;
use crate::etcd::pb::compare::{CompareTarget, TargetUnion};
use crate::etcd::pb::range_request::SortOrder;
use crate::etcd::pb::request_op::Request;

/// The numbers of the contended keys.
const KEYS: Range<u8> = 0..12;
/// As both `key` and `range_end`, selects all keys.
pub(super) const UNBOUNDED: Bytes = Bytes::from_static(&[0]);
const NESTING_MAX: usize = 2;
const BRANCH_OPERATIONS_MAX: usize = 4;

/// The source of one process's random choices.
pub(super) struct Generator<'a> {
    run: &'a Run,
    pub(super) rng: StdRng,
}

pub(super) fn key(number: u8) -> Bytes {
    format!("k{number:02}").into()
}

/// Returns a transaction without conditions.
pub(super) fn unconditional(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

impl<'a> Generator<'a> {
    pub(super) fn new(run: &'a Run) -> Self {
        Self { run, rng: run.rng() }
    }

    /// Draws a single operation, or a transaction with conditions.
    pub(super) fn request(&mut self) -> pb::TxnRequest {
        if self.rng.random_bool(0.35) { self.txn(KEYS, NESTING_MAX) } else { unconditional([self.operation(KEYS, 0)]) }
    }

    /// Attaches a contended key to a lease, and two keys that only the lease's end deletes.
    pub(super) fn leased_puts(&mut self, lease: i64) -> pb::TxnRequest {
        let keys = [format!("m{lease}").into(), key(self.rng.random_range(KEYS)), format!("j{lease}").into()];
        unconditional(keys.map(|key| self.put(key, lease)))
    }

    /// Draws a watch that starts at the next revision.
    pub(super) fn watch(&mut self) -> pb::WatchCreateRequest {
        let (key, range_end) = self.keys_to_read();
        pb::WatchCreateRequest {
            key,
            range_end,
            progress_notify: self.rng.random(),
            filters: if self.rng.random_bool(0.25) { vec![self.rng.random_range(0..2)] } else { Vec::new() },
            prev_kv: self.rng.random_bool(0.7),
            ..Default::default()
        }
    }

    /// Draws a revision that is readable, just compacted, or just ahead.
    pub(super) fn revision(&mut self) -> i64 {
        let state = self.run.state.lock();
        let revision = match self.rng.random_range(0..3) {
            0 => state.compacted + self.rng.random_range(-2..=1),
            1 => state.revision + self.rng.random_range(-3..=1),
            _ => self.rng.random_range(state.compacted.min(state.revision)..=state.revision),
        };
        revision.max(FIRST_REVISION)
    }

    fn txn(&mut self, writable: Range<u8>, nesting: usize) -> pb::TxnRequest {
        pb::TxnRequest {
            compare: (0..self.rng.random_range(1..=2)).map(|_| self.compare()).collect(),
            success: self.branch(writable.clone(), nesting),
            failure: self.branch(writable, nesting),
        }
    }

    /// Gives each operation its own part of the writable keys. The order of the operations is not that of their keys.
    fn branch(&mut self, mut writable: Range<u8>, nesting: usize) -> Vec<pb::RequestOp> {
        let mut operations = Vec::new();
        while !writable.is_empty() && operations.len() < BRANCH_OPERATIONS_MAX {
            let end = self.rng.random_range(writable.clone()) + 1;
            operations.push(pb::RequestOp { request: Some(self.operation(writable.start..end, nesting)) });
            writable.start = end;
        }
        operations.shuffle(&mut self.rng);
        operations
    }

    fn operation(&mut self, writable: Range<u8>, nesting: usize) -> Request {
        match self.rng.random_range(0..if nesting > 0 { 12 } else { 10 }) {
            0..4 => {
                let lease = if self.rng.random_bool(0.15) { self.run.state.lock().lease } else { 0 };
                let key = key(self.rng.random_range(writable));
                self.put(key, lease)
            }
            4 => {
                let (key, range_end) = self.keys_within(writable);
                Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: self.rng.random() })
            }
            5..10 => Request::RequestRange(self.range()),
            _ => Request::RequestTxn(self.txn(writable, nesting - 1)),
        }
    }

    fn put(&mut self, key: Bytes, lease: i64) -> Request {
        let value = format!("{}/{}", self.rng.random_range(0..10), self.run.unique_number()).into();
        Request::RequestPut(pb::PutRequest { key, value, lease, prev_kv: self.rng.random(), ..Default::default() })
    }

    fn range(&mut self) -> pb::RangeRequest {
        let (key, range_end) = self.keys_to_read();
        let sort_order = if self.rng.random_bool(0.2) { SortOrder::Descend } else { SortOrder::None };
        pb::RangeRequest {
            key,
            range_end,
            limit: if self.rng.random_bool(0.4) { self.rng.random_range(1..5) } else { 0 },
            revision: if self.rng.random_bool(0.3) { self.revision() } else { 0 },
            sort_order: sort_order.into(),
            serializable: self.rng.random_bool(0.3),
            count_only: self.rng.random_bool(0.1),
            min_mod_revision: if self.rng.random_bool(0.1) { self.revision() } else { 0 },
            ..Default::default()
        }
    }

    fn compare(&mut self) -> pb::Compare {
        let (key, range_end) = self.keys_within(KEYS);
        let (target, operand) = match self.rng.random_range(0..5) {
            0 => (CompareTarget::Version, TargetUnion::Version(self.rng.random_range(0..3))),
            1 => (CompareTarget::Create, TargetUnion::CreateRevision(self.revision())),
            2 => (CompareTarget::Mod, TargetUnion::ModRevision(self.revision())),
            // Values begin with a random digit.
            3 => (CompareTarget::Value, TargetUnion::Value("5".into())),
            _ => (CompareTarget::Lease, TargetUnion::Lease(0)),
        };
        let result = self.rng.random_range(0..4);
        pb::Compare { result, target: target.into(), key, range_end, target_union: Some(operand) }
    }

    fn keys_to_read(&mut self) -> (Bytes, Bytes) {
        if self.rng.random_bool(0.3) { (UNBOUNDED, UNBOUNDED) } else { self.keys_within(KEYS) }
    }

    /// Draws the `key` and `range_end` of one key or of a range.
    fn keys_within(&mut self, keys: Range<u8>) -> (Bytes, Bytes) {
        let first = self.rng.random_range(keys.clone());
        let end = self.rng.random_range(first..keys.end) + 1;
        (key(first), if self.rng.random_bool(0.5) { key(end) } else { Bytes::new() })
    }
}
