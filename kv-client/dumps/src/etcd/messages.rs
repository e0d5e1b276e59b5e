//! What etcd stores in its buckets: the messages `mvccpb.KeyValue` and `leasepb.Lease`, as far as they are needed, and
//! revisions.
//!
//! Not here: buckets (tree).

use bytes::Bytes;

/// A key as a revision left it.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct KeyValue {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    #[prost(bytes = "bytes", tag = "5")]
    pub(super) value: Bytes,
    /// The number of its lease; 0 if it has none.
    #[prost(int64, tag = "6")]
    pub(super) lease: i64,
}

/// How long keys live without a word from their owner.
#[derive(Clone, PartialEq, prost::Message)]
pub(super) struct Lease {
    #[prost(int64, tag = "1")]
    pub(super) number: i64,
    /// Seconds that were granted.
    #[prost(int64, tag = "2")]
    pub(super) granted: i64,
    /// Seconds that were left at the last checkpoint; 0 if there was none.
    #[prost(int64, tag = "3")]
    pub(super) remaining: i64,
}

/// What a revision did to its key. Revisions are 8 bytes, `_` and 8 bytes, and so sort by age; deletions have a `t` more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Put,
    Delete,
}

/// `None` if the bytes are no revision.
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
