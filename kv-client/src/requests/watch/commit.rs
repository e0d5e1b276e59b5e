//! The items that a watch delivers: commits, and the change of each key in them.

use bytes::Bytes;
use kv_proto::pb::v1 as pb;
use kv_proto::timestamp::Timestamp;

use crate::data::Entry;

/// A change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The key was written.
    Put(Entry),
    /// The key was deleted or has expired.
    Deleted {
        /// The key.
        key: Bytes,
        /// The commit timestamp of the deletion.
        version: Timestamp,
    },
}

impl Event {
    /// Returns the changed key.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        match self {
            Self::Put(entry) => &entry.key,
            Self::Deleted { key, .. } => key,
        }
    }

    /// Returns the commit timestamp of the change.
    #[must_use]
    pub fn version(&self) -> Timestamp {
        match self {
            Self::Put(entry) => entry.version,
            Self::Deleted { version, .. } => *version,
        }
    }

    /// Returns the new value, or `None` for a deletion.
    #[must_use]
    pub fn value(&self) -> Option<&Bytes> {
        match self {
            Self::Put(entry) => Some(&entry.value),
            Self::Deleted { .. } => None,
        }
    }
}

/// The changes that one request made to the watched keys of one shard.
///
/// A watch that catches up after two shards were merged gets requests with the same timestamp in both as one commit.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
pub struct Commit {
    /// One event per changed key.
    pub events: Vec<Event>,
    /// With [`Watch::previous`](crate::Watch::previous), each key's previous entry, or `None` for a new key.
    pub previous: Vec<Option<Entry>>,
    /// The events as wire messages, with all their metadata.
    pub changes: Vec<pb::KeyChange>,
}
