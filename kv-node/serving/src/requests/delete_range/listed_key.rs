//! A key in the cursor of a range deletion, and whether the deletion removes it. Does no I/O.
//!
//! A listing has no values, so the name of a key such as `consumer:{42}` does not show whether it is a user's. The node
//! reads one more key for it, and stores the result in the cursor.
//!
//! Invariants: a cursor of an older build, which stores no results, deletes no key with a reserved prefix; even a forged
//! cursor deletes no lease and no replication state. A caller may delete the other keys of its range one by one too.

use bytes::Bytes;
use kv_proto::pb::v1::KeyValue;
use kv_proto::reserved_keys::{Deleted, ReservedKey, Row, RowClass, first_position_key};
use prost::Message;

#[derive(Hash, Message)]
pub(super) struct ListedKey {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    #[prost(uint64, tag = "2")]
    pub(super) version: u64,
    /// Whether the key is a user's, although it has the prefix of locks or of consumer groups.
    #[prost(bool, tag = "3")]
    pub(super) is_lookalike: bool,
}

impl ListedKey {
    /// `is_confirmed` says whether a [`lookup`] has shown the entry to be a user's.
    pub(super) fn new(entry: KeyValue, is_confirmed: bool, holds_redis_rows: bool) -> Self {
        let is_lookalike = ReservedKey::of(&entry.key).is_some()
            && (is_confirmed || is_deleted(Row::without_value(&entry).class(holds_redis_rows)));
        Self { key: entry.key, version: entry.commit_timestamp, is_lookalike }
    }

    /// Returns which range deletions remove the key.
    pub(super) fn deleted(&self, holds_redis_rows: bool) -> Deleted {
        match ReservedKey::of(&self.key) {
            None => Row::named(&self.key).class(holds_redis_rows).handling().deleted,
            Some(ReservedKey::Lock | ReservedKey::Consumer) if self.is_lookalike => Deleted::InRange,
            Some(_) => Deleted::Never,
        }
    }
}

fn is_deleted(class: RowClass) -> bool {
    class.handling().deleted == Deleted::InRange
}

/// Returns the key to read in order to classify a listed entry, or `None` if the listing is enough.
pub(crate) fn lookup(entry: &KeyValue, holds_redis_rows: bool) -> Option<Bytes> {
    ReservedKey::of(&entry.key)?;
    if !matches!(Row::without_value(entry).class(holds_redis_rows), RowClass::Lock | RowClass::Group) {
        return None;
    }
    // Of the other forms, only the key of a lock depends on its value, and only that key expires.
    first_position_key(&entry.key).or_else(|| entry.ttl_ms.map(|_| entry.key.clone()))
}

/// Returns whether an entry is a user's, given the result of its [`lookup`].
pub(crate) fn is_confirmed(entry: &KeyValue, found: Option<&KeyValue>) -> bool {
    let row = found.filter(|found| found.key == entry.key).map_or_else(|| Row::without_value(entry), Row::of);
    is_deleted(row.among(|_| found.is_some()).class(false))
}
