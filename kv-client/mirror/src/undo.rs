//! The format of a standby's undo log: the previous values of the keys that were written since the standby was last
//! consistent. Does no I/O.
//!
//! The log is a stack of *segments*, in reserved keys of the standby keyspace. A segment may hold a value of the
//! largest size, so it is spread over several rows, which one batch writes.
//!
//! Invariants: a key occurs at most once in a segment, so applying the segments from the last to the first leaves each
//! key with its oldest value.
//!
//! Not here: when the log is written and applied (`writer`); its length (`state`).

use bytes::Bytes;
use kv_backup::bookmark::{MAGIC, UNDO_PREFIX};
use kv_client::latest::data::{KeyChange, KeyValue};
use kv_proto::limits::{BATCH_BYTES_MAX, KEY_BYTES_MAX, VALUE_BYTES_MAX};
use prost::Message;
use tokio::time::Instant;

use crate::pieces::{EtcdRow, Put, Write};

/// A longer log is abandoned. This bounds its disk space and the time of a rollback.
pub(crate) const LOG_BYTES_MAX: u64 = 1 << 30;

/// A segment ends once it reaches this size, so it may exceed it by one entry.
const SEGMENT_BYTES: usize = 3 << 19;
const SEGMENT_ROWS: u8 = 3;

/// Returns whether the largest segment fits its rows and one batch, in a keyspace with this limit on values.
const fn fits(value_bytes_max: usize) -> bool {
    let largest = SEGMENT_BYTES + value_bytes_max + 2 * KEY_BYTES_MAX;
    largest < SEGMENT_ROWS as usize * value_bytes_max && largest < BATCH_BYTES_MAX
}

const _: () = assert!(fits(VALUE_BYTES_MAX) && fits(kv_proto::etcd::VALUE_BYTES_MAX));

/// A segment under construction: length-delimited changes, each of which restores one key.
#[derive(Debug, Default)]
pub(crate) struct Segment(Vec<u8>);

impl Segment {
    /// Records a key's entry, or its absence, as read at `now_ms`.
    pub(crate) fn push(&mut self, key: &Bytes, previous: Option<KeyValue>, now_ms: u64, copies_leases: bool) {
        let deleted = previous.is_none();
        let previous = previous.unwrap_or_default();
        let expires_ms = previous.expiry_time_ms(now_ms).unwrap_or(0);
        let entry = match EtcdRow::of(&previous).filter(|_| copies_leases) {
            Some(row) => row.entry(key.clone(), previous.value),
            None => KeyValue { key: key.clone(), value: previous.value, expires_ms, ..KeyValue::default() },
        };
        let change = KeyChange { entry: Some(entry), deleted, ..KeyChange::default() };
        self.0.extend(change.encode_length_delimited_to_vec());
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.len() as u64
    }

    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= SEGMENT_BYTES
    }

    /// Returns the writes that store the segment under this number.
    pub(crate) fn to_rows(&self, number: u32) -> Vec<Write> {
        let mut chunks = self.0.chunks(self.0.len() / usize::from(SEGMENT_ROWS) + 1);
        let row = |key| {
            let value = [MAGIC, chunks.next().unwrap_or_default()].concat().into();
            Write { key, put: Some(Put { value, expiry: None, etcd: None }) }
        };
        segment_keys(number).map(row).collect()
    }
}

/// Returns the keys of a segment's rows.
pub(crate) fn segment_keys(number: u32) -> impl Iterator<Item = Bytes> {
    (0..SEGMENT_ROWS).map(move |row| [UNDO_PREFIX, format!("{number:010}.{row}").as_bytes()].concat().into())
}

/// Returns the writes that restore a segment's keys, or `None` if one of its rows is missing or invalid.
pub(crate) fn decode_segment(rows: impl IntoIterator<Item = Option<Bytes>>) -> Option<Vec<Write>> {
    let mut encoded = Vec::new();
    for row in rows {
        encoded.extend_from_slice(row?.strip_prefix(MAGIC)?);
    }
    let mut encoded = Bytes::from(encoded);
    let mut writes = Vec::new();
    let now = Instant::now();
    while !encoded.is_empty() {
        let (_, write) = Write::of(KeyChange::decode_length_delimited(&mut encoded).ok()?, now, true)?;
        writes.push(write);
    }
    Some(writes)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use kv_backup::bookmark::is_bookmark;
    use kv_client::latest::data::EtcdVersion;
    use kv_proto::ids::LeaseId;
    use kv_proto::limits::ENTRY_OVERHEAD_BYTES;
    use kv_proto::redis_rows::user_key;

    use super::*;
    use crate::pieces::Expiry;

    #[test]
    fn a_segment_restores_the_leases_and_versions_of_an_etcd_keyspace() {
        let lease = KeyValue { ttl_ms: Some(0), ..KeyValue::etcd_lease(LeaseId(7), 5000) };
        let row = EtcdRow::Key { lease_id: 7, version: EtcdVersion { create_revision: 9, version: 2 } };
        let mut segment = Segment::default();
        for entry in [lease, row.entry("a".into(), "v".into())] {
            segment.push(&entry.key.clone(), Some(entry), 1500, true);
        }
        let writes = decode_segment(segment.to_rows(0).into_iter().map(|row| Some(row.put?.value))).unwrap();
        let rows: Vec<_> = writes.into_iter().map(|write| write.put.unwrap().etcd).collect();
        assert_eq!(rows, [Some(EtcdRow::Lease), Some(row)]);
    }

    #[test]
    fn the_largest_segment_fits_hidden_rows_and_restores_values_expiry_and_absence() {
        let mut segment = Segment::default();
        segment.push(&"new".into(), None, 0, false);
        let mut expected = vec![Write { key: "new".into(), put: None }];
        for (key, bytes) in [("a", SEGMENT_BYTES - 100), ("b", VALUE_BYTES_MAX)] {
            assert!(!segment.is_full());
            let value = Bytes::from(vec![7; bytes]);
            let entry = KeyValue { value: value.clone(), ttl_ms: Some(500), ..KeyValue::default() };
            segment.push(&key.into(), Some(entry), 1500, false);
            let expiry = Some(Expiry::At(UNIX_EPOCH + Duration::from_secs(2)));
            expected.push(Write { key: key.into(), put: Some(Put { value, expiry, etcd: None }) });
        }
        let mut rows = Vec::new();
        for Write { key, put } in segment.to_rows(4) {
            let value = put.unwrap().value;
            assert!(value.len() + ENTRY_OVERHEAD_BYTES <= VALUE_BYTES_MAX);
            assert!(is_bookmark(&key, &value) && user_key(&key).is_none());
            rows.push(Some(value));
        }
        assert!(decode_segment(rows.clone()) == Some(expected));
        rows[1] = None;
        assert!(decode_segment(rows).is_none());
    }
}
