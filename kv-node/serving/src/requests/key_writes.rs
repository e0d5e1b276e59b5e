//! The puts and expiry changes of a request, in one form for all kinds of request.
//!
//! Not here: who may make them (`lease_access`); the operations that enter the log (`writes`).

use bytes::Bytes;
use kv_proto::pb::v1::expiry::When;
use kv_proto::pb::v1::pipeline_call::Request;
use kv_proto::pb::v1::write_operation::Operation as WireOperation;
use kv_proto::pb::v1::{Expiry as WireExpiry, WriteOperation};

/// A put, or a change of a key's expiry.
pub(super) struct KeyWrite<'r> {
    pub(super) key: &'r Bytes,
    /// None for a change of the expiry.
    pub(super) value_bytes: Option<usize>,
    pub(super) when: Option<&'r When>,
}

impl<'r> KeyWrite<'r> {
    fn new(key: &'r Bytes, value_bytes: Option<usize>, expiry: Option<&'r WireExpiry>) -> Self {
        Self { key, value_bytes, when: expiry.and_then(|expiry| expiry.when.as_ref()) }
    }

    pub(super) fn of(operation: &'r WriteOperation) -> Option<Self> {
        match operation.operation.as_ref()? {
            WireOperation::Put(put) => Some(Self::new(&put.key, Some(put.value.len()), put.expiry.as_ref())),
            WireOperation::Expire(expire) => Some(Self::new(&expire.key, None, expire.expiry.as_ref())),
            WireOperation::Add(add) => Some(Self::new(&add.key, Some(0), add.expiry.as_ref())),
            WireOperation::Delete(_) => None,
        }
    }

    pub(super) fn is_lease(&self) -> bool {
        matches!(self.when, Some(When::LeaseMs(_)))
    }
}

/// The key writes of one request. They borrow from the request, so listing them allocates nothing.
#[derive(Default)]
pub(super) struct KeyWrites<'r> {
    single: Option<KeyWrite<'r>>,
    branches: [&'r [WriteOperation]; 2],
}

impl<'r> KeyWrites<'r> {
    /// For a request that puts one key.
    pub(super) fn put(key: &'r Bytes, value: &[u8], expiry: Option<&'r WireExpiry>) -> Self {
        Self { single: Some(KeyWrite::new(key, Some(value.len()), expiry)), ..Self::default() }
    }

    /// For a batch or a transaction. Both branches count, because either may be applied.
    pub(super) fn branches(operations: &'r [WriteOperation], otherwise: &'r [WriteOperation]) -> Self {
        Self { single: None, branches: [operations, otherwise] }
    }

    /// Each write, in the order of the request.
    pub(super) fn all(self) -> impl Iterator<Item = KeyWrite<'r>> {
        self.single.into_iter().chain(self.branches.into_iter().flatten().filter_map(KeyWrite::of))
    }
}

/// Whether all operations of a request are renewals.
pub(super) fn only_renews(request: &Request) -> bool {
    let is_renewal = |write: KeyWrite<'_>| write.is_lease() && write.value_bytes.is_none();
    let Request::BatchWrite(batch) = request else { return false };
    batch.operations.iter().all(|operation| KeyWrite::of(operation).is_some_and(is_renewal))
}
