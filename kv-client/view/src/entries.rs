//! JSON documents for keys, values and change events.

use kv_proto::ids::LeaseId;
use kv_proto::key_range::KeyRange;
use kv_proto::keys::prefix_end;
use kv_proto::pb::v1::{KeyChange, KeyValue};
use kv_proto::redis_rows::HEADS_END;
use kv_proto::reserved_keys::Row;
use kv_proto::timestamp::Timestamp;

use crate::document::document;
use crate::kubernetes;
use crate::text::{binary, utf8};

document! {
    /// A key: as text, or in base64 if it is not UTF-8.
    KeyView(key: &[u8]) {}.optional {
        key: String = utf8(key),
        key_base64: String = binary(key),
    }

    /// A key with its value.
    EntryView(entry: &KeyValue, with_value: bool) where value = with_value.then_some(entry.value.as_ref()); {
        #[serde(flatten)]
        key: KeyView = KeyView::of(&entry.key),
        /// The commit timestamp of the key's last write, a 64-bit integer.
        version: String = entry.commit_timestamp.to_string(),
        written_ms: u64 = Timestamp(entry.commit_timestamp).millis(),
    }.optional {
        value: String = value.and_then(utf8),
        value_base64: String = value.and_then(binary),
        /// The remaining time to live.
        ttl_ms: u64 = entry.ttl_ms,
        /// The lease to which the key is attached.
        lease: String = (entry.lease_id != 0).then(|| LeaseId(entry.lease_id).to_string()),
    }

    /// A change of one key.
    ChangeView(change: &KeyChange, with_value: bool, with_previous: bool, with_summary: bool) {
        /// put or delete.
        change: &'static str = if change.deleted { "delete" } else { "put" },
        #[serde(flatten)]
        entry: EntryView = EntryView::of(&change.entry.clone().unwrap_or_default(), with_value && !change.deleted),
    }.optional {
        /// The entry before the change; null if the key did not exist.
        previous: Option<EntryView> =
            with_previous.then(|| change.previous.as_ref().map(|before| EntryView::of(before, with_value))),
        /// The kind, name and size of a Kubernetes object, for display.
        summary: String =
            change.entry.as_ref().filter(|_| with_summary).and_then(|entry| kubernetes::summary(&entry.value)),
    }
}

/// Returns whether lists show a row as a key. They omit the pages and scripts of Redis data.
#[must_use]
pub fn is_listed(key: &[u8], holds_redis_rows: bool) -> bool {
    Row::named(key).class(holds_redis_rows).handling().is_listed
}

/// Narrows a prefix, or else a range, to the rows of a Redis database that are users' keys. `None` if none can match.
#[must_use]
pub fn redis_key_range(prefix: &[u8], start: &[u8], end: &[u8]) -> Option<KeyRange> {
    let bounds = if prefix.is_empty() {
        KeyRange::new(start.to_vec(), end.to_vec())
    } else {
        KeyRange::new(prefix.to_vec(), prefix_end(prefix).unwrap_or_default())
    };
    bounds?.intersection(&KeyRange::new("", HEADS_END)?)
}
