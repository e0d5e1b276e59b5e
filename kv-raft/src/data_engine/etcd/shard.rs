//! Converts between a shard's rows and the keys that etcd clients see. No I/O.
//!
//! Invariants: the shard is its keyspace's only one, so its start key is the prefix of all encoded keys.

use bytes::Bytes;
use kv_proto::etcd::{Selection, is_hidden};
use kv_proto::ids::LeaseId;
use kv_proto::key_range::KeyRange;
use kv_proto::pb::etcd::mvccpb::KeyValue;
use kv_proto::pb::etcd::shard::{Call, Refusal, Reply};

use super::revisions::Revisions;
use crate::command::{Lifetime, NO_OWNER, Versioned};
use crate::data_engine::error::DataError;
use crate::data_engine::replica_state::Progress;

/// Why a call has no result.
#[derive(Debug)]
pub(crate) enum CallError {
    /// The reply says so.
    Refused(Refusal),
    /// A read failed.
    Data(DataError),
}

impl From<Refusal> for CallError {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl From<DataError> for CallError {
    fn from(error: DataError) -> Self {
        Self::Data(error)
    }
}

/// The key range and the revisions of an etcd keyspace's shard, as of one command.
pub(crate) struct EtcdShard {
    range: KeyRange,
    pub(crate) revisions: Revisions,
}

impl EtcdShard {
    /// Returns `None` for the shard of any other keyspace.
    pub(crate) fn of(progress: &Progress) -> Option<Self> {
        progress.revisions.map(|revisions| Self { range: progress.range.clone(), revisions })
    }

    /// Encodes a user key.
    pub(crate) fn encode(&self, key: &[u8]) -> Bytes {
        [self.range.start(), key].concat().into()
    }

    /// Returns the encoded range of a selection, or `None` if it is empty.
    pub(crate) fn encode_range(&self, selection: Selection<'_>) -> Option<KeyRange> {
        let range = selection.range()?;
        let end = if range.end().is_empty() { self.range.end().clone() } else { self.encode(range.end()) };
        KeyRange::new(self.encode(range.start()), end)
    }

    /// Returns the encoded key of a lease.
    pub(crate) fn lease_key(&self, id: i64) -> Bytes {
        self.encode(&LeaseId(id.cast_unsigned()).key())
    }

    /// Returns the user key within an encoded key.
    pub(crate) fn decode<'k>(&self, encoded: &'k [u8]) -> &'k [u8] {
        encoded.get(self.range.start().len()..).unwrap_or_default()
    }

    /// Returns whether etcd clients see an encoded key.
    pub(crate) fn is_visible(&self, encoded: &[u8]) -> bool {
        !is_hidden(self.decode(encoded))
    }

    /// Converts a version of a user key.
    pub(crate) fn key_value(&self, key: Bytes, Versioned { value, ends, revisions, .. }: Versioned) -> KeyValue {
        KeyValue {
            key,
            create_revision: revisions.created,
            mod_revision: revisions.modified.max(self.revisions.raised),
            version: revisions.version,
            value,
            lease: if let Lifetime::With(lease) = ends { lease.0.cast_signed() } else { 0 },
        }
    }

    /// Sets the fields that every reply has.
    pub(crate) fn complete(&self, reply: Reply, term: u64) -> Reply {
        Reply { revision: self.revisions.current, compacted: self.revisions.compacted, term, ..reply }
    }
}

/// Returns a stored lease if it exists and the call's user may use it.
pub(crate) fn usable_lease(call: &Call, stored: Option<Versioned>) -> Result<Versioned, Refusal> {
    let lease = stored.ok_or(Refusal::LeaseNotFound)?;
    let is_allowed = |owner| owner == call.user || owner == NO_OWNER && call.allows_unowned_leases;
    let is_denied = call.own_leases_only && !lease.ends.lease_owner().is_some_and(is_allowed);
    if is_denied { Err(Refusal::LeaseDenied) } else { Ok(lease) }
}
