//! Decodes etcd's bucket contents: revision keys, and the needed fields of `mvccpb.KeyValue` and `leasepb.Lease`.
//!
//! Not here: iterating over buckets (tree).

use bytes::Bytes;

/// A key and its value at one revision.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    #[prost(int64, tag = "2")]
    pub(super) create_revision: i64,
    #[prost(int64, tag = "4")]
    pub(super) version: i64,
    #[prost(bytes = "bytes", tag = "5")]
    pub(super) value: Bytes,
    /// The lease id, or 0 for none.
    #[prost(int64, tag = "6")]
    pub(super) lease: i64,
}

/// An etcd lease.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Lease {
    #[prost(int64, tag = "1")]
    pub(super) number: i64,
    /// The granted TTL in seconds.
    #[prost(int64, tag = "2")]
    pub(super) granted: i64,
    /// Seconds that were left at the last checkpoint; 0 if there was none.
    #[prost(int64, tag = "3")]
    pub(super) remaining: i64,
}

/// The kind of a revision. A revision key is 8 bytes, `_` and 8 bytes, and sorts by age. A tombstone has a trailing
/// `t`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Put,
    Delete,
}

/// Returns the kind of a revision, or `None` if its key is malformed.
pub(super) fn change(revision: &[u8]) -> Option<Change> {
    match revision {
        [_, _, _, _, _, _, _, _, b'_', _, _, _, _, _, _, _, _, rest @ ..] => match rest {
            [] => Some(Change::Put),
            b"t" => Some(Change::Delete),
            _ => None,
        },
        _ => None,
    }
}

/// Returns the number by which clients know a revision, or `None` if its key is too short.
pub(super) fn main_revision(revision: &[u8]) -> Option<i64> {
    revision.first_chunk().copied().map(i64::from_be_bytes)
}
