//! Definitions that the etcd frontend and the shards of etcd keyspaces share: key selection, limits, and the traversal
//! of transactions.
//!
//! Not here: evaluating a transaction (kv-raft, `state_machine::etcd`); etcd's validation and errors (kv-etcd).

use bytes::Bytes;

use crate::ids::LeaseId;
use crate::key_range::KeyRange;
use crate::pb::etcd::etcdserverpb::TxnRequest;
use crate::pb::etcd::etcdserverpb::request_op::Request;
use crate::pb::etcd::shard::Call;
use crate::pb::etcd::shard::call::Kind;
use crate::pb::v1::KeyValue;
use crate::reserved_keys::ReservedKey;
use crate::timestamp::Timestamp;

/// The keyspace that an etcd listener serves unless its address names another.
pub const DEFAULT_KEYSPACE: &str = "etcd";

/// The retention of a new etcd keyspace. Kubernetes compacts much earlier, and other clients rarely do.
pub const DEFAULT_RETENTION_SECONDS: u64 = 3600;

/// The longest value in an etcd keyspace. It is etcd's default limit on a whole request.
pub const VALUE_BYTES_MAX: usize = 3 << 19;

/// The largest encoded write: the longest value, with space for its key and for conditions.
pub const WRITE_BYTES_MAX: usize = VALUE_BYTES_MAX + (32 << 10);

/// The most conditions and operations of a transaction, in all branches. etcd's rule for nesting allows about as many
/// in two levels.
pub const TXN_ELEMENTS_MAX: usize = 32_768;

/// The most levels of nested transactions. Protobuf decoders refuse messages that are nested 100 deep, and each level
/// takes two, so a deeper call could enter the log and then be unreadable.
pub const TXN_DEPTH_MAX: usize = 32;

/// The longest TTL that etcd grants.
pub const LEASE_SECONDS_MAX: i64 = 9_000_000_000;

/// The largest `create_revision` or `version` of a copied key. Counting on from it cannot overflow.
pub const COPIED_REVISION_MAX: i64 = 1 << 62;

/// A raise assumes that no keyspace has had more revisions than this per millisecond since the start of 2026. Revisions
/// then stay below 10^14 for 30 years, so clients can keep them in doubles.
pub const RAISE_PER_MS: i64 = 100;

/// The start of 2026 in Unix milliseconds, from which raised revisions and the counters of restored disks count.
pub const RAISE_EPOCH_MS: u64 = 1_767_225_600_000;

/// Returns the revision that a keyspace has at least, if its revisions are raised at this time.
#[must_use]
pub fn raised_revision(at: Timestamp) -> i64 {
    at.millis().saturating_sub(RAISE_EPOCH_MS).cast_signed() * RAISE_PER_MS
}

/// Returns whether a user key belongs to a lease or to replication. etcd clients can neither see nor write such a key,
/// and its changes have no revision.
#[must_use]
pub fn is_hidden(key: &[u8]) -> bool {
    matches!(ReservedKey::of(key), Some(ReservedKey::Lease | ReservedKey::Replication))
}

/// Returns the value of a lease's key, in the form that native clients use: the TTL in milliseconds, and a label.
#[must_use]
pub fn lease_value(ttl_ms: u64) -> Bytes {
    format!("{ttl_ms} etcd").into()
}

/// Returns the TTL in the value of a lease's key. As for native clients, a malformed one counts as a second.
#[must_use]
pub fn lease_ttl_ms(value: &[u8]) -> u64 {
    let digits = value.split(|byte| *byte == b' ').next().unwrap_or_default();
    std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok()).unwrap_or(1000)
}

impl KeyValue {
    /// Returns the entry that stores an etcd lease without an owner.
    #[must_use]
    pub fn etcd_lease(id: LeaseId, ttl_ms: u64) -> Self {
        Self { key: id.key(), value: lease_value(ttl_ms), lease_owner: Some(0), ..Self::default() }
    }

    /// Returns whether the entry stores a lease.
    #[must_use]
    pub fn is_lease(&self) -> bool {
        self.lease_owner.is_some() && LeaseId::of_key(&self.key).is_some()
    }
}

/// The user keys that the fields `key` and `range_end` of a request select.
#[derive(Clone, Copy, Debug)]
pub struct Selection<'a> {
    /// The only key, or the first.
    pub key: &'a [u8],
    /// Empty for one key, a zero byte for no bound, and otherwise the exclusive end.
    pub range_end: &'a [u8],
}

impl<'a> Selection<'a> {
    /// Wraps the two fields.
    #[must_use]
    pub fn new(key: &'a [u8], range_end: &'a [u8]) -> Self {
        Self { key, range_end }
    }

    /// Returns whether only `key` is selected.
    #[must_use]
    pub fn is_single(self) -> bool {
        self.range_end.is_empty()
    }

    /// Returns whether a key is selected.
    #[must_use]
    pub fn contains(self, key: &[u8]) -> bool {
        match self.range_end {
            [] => key == self.key,
            [0] => key >= self.key,
            end => key >= self.key && key < end,
        }
    }

    /// Returns the selected range, or `None` if it is empty.
    #[must_use]
    pub fn range(self) -> Option<KeyRange> {
        let end = match self.range_end {
            [] => [self.key, &[0]].concat(),
            [0] => Vec::new(),
            end => end.to_vec(),
        };
        KeyRange::new(Bytes::copy_from_slice(self.key), end)
    }
}

impl TxnRequest {
    /// Iterates over the operations of both branches, including nested transactions and their operations.
    pub fn all_operations(&self) -> impl Iterator<Item = &Request> {
        let mut current = self.success.iter().chain(&self.failure);
        let mut nested: Vec<&Self> = Vec::new();
        std::iter::from_fn(move || {
            loop {
                if let Some(operation) = current.find_map(|operation| operation.request.as_ref()) {
                    if let Request::RequestTxn(txn) = operation {
                        nested.push(txn);
                    }
                    return Some(operation);
                }
                let txn = nested.pop()?;
                current = txn.success.iter().chain(&txn.failure);
            }
        })
    }

    /// Iterates over the keys that the transaction and all nested ones compare.
    pub fn all_compared(&self) -> impl Iterator<Item = Selection<'_>> {
        let nested = self
            .all_operations()
            .filter_map(|operation| if let Request::RequestTxn(txn) = operation { Some(txn) } else { None });
        let compares = std::iter::once(self).chain(nested).flat_map(|txn| &txn.compare);
        compares.map(|compare| Selection::new(&compare.key, &compare.range_end))
    }

    /// Lists the deletions of more than one key, in any branch.
    pub fn all_deleted_ranges(&self) -> impl Iterator<Item = Selection<'_>> {
        self.all_operations().filter_map(|operation| {
            let Request::RequestDeleteRange(delete) = operation else { return None };
            Some(Selection::new(&delete.key, &delete.range_end)).filter(|keys| !keys.is_single())
        })
    }

    /// Returns the number of conditions and operations, in all branches.
    #[must_use]
    pub fn element_count(&self) -> usize {
        self.all_operations().count() + self.all_compared().count()
    }

    /// Returns whether any branch has a put or a deletion.
    #[must_use]
    pub fn is_write(&self) -> bool {
        self.all_operations()
            .any(|operation| matches!(operation, Request::RequestPut(_) | Request::RequestDeleteRange(_)))
    }
}

impl Call {
    /// Returns whether a full quota or disk refuses the call.
    #[must_use]
    pub fn adds_data(&self) -> bool {
        match &self.kind {
            Some(Kind::Txn(txn)) => txn.all_operations().any(|operation| matches!(operation, Request::RequestPut(_))),
            kind => matches!(kind, Some(Kind::Grant(_))),
        }
    }

    /// Returns whether the call goes through the Raft log.
    #[must_use]
    pub fn is_write(&self) -> bool {
        match &self.kind {
            Some(Kind::Txn(txn)) => txn.is_write(),
            Some(Kind::Compact(_) | Kind::Grant(_) | Kind::Revoke(_) | Kind::Renew(_)) => true,
            Some(
                Kind::Page(_)
                | Kind::Events(_)
                | Kind::Lease(_)
                | Kind::Leases(_)
                | Kind::Snapshot(_)
                | Kind::Status(_),
            )
            | None => false,
        }
    }
}

impl From<Kind> for Call {
    fn from(kind: Kind) -> Self {
        Self { kind: Some(kind), ..Self::default() }
    }
}

// The reply has no floating-point field.
impl Eq for crate::pb::etcd::shard::Reply {}
