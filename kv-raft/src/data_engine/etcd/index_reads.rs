//! Lists and counts the keys of an etcd keyspace from its key index. It reads only the values that it returns.
//!
//! Invariants: the caller has seen that the index is complete before it took its snapshot; a call visits a bounded
//! number of keys.
//!
//! Not here: choosing the terms of a count (`segments`).

use bytes::Bytes;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use rocksdb::{DBRawIterator, ReadOptions, Snapshot};

use super::index_rows::{IndexRows, KeyCursor};
use super::key_index::extent_of;
use super::segments::CountTerm;
use crate::command::Versioned;
use crate::data_engine::rows::{damaged, to_versioned};
use crate::data_engine::{DataError, ReadView, ScanEntry, ScanPage, ScanSpec, Table, keys};

/// A scan ends after this many stored or deleted keys.
pub(super) const SCANNED_KEYS_MAX: usize = 16_384;

/// The number of keys in the first part of a range.
#[derive(Default)]
pub(super) struct PartialCount {
    pub(super) keys: u64,
    /// The start of the rest, if there is one.
    pub(super) next: Option<Bytes>,
}

/// Reads the values of versions that the index lists, in key order.
struct ValueReader<'s> {
    view: &'s ReadView,
    snapshot: &'s Snapshot<'s>,
    /// An iterator of the `latest` table, and the position of its key among the keys of the index.
    current: Option<DBRawIterator<'s>>,
    position: Option<usize>,
}

impl ValueReader<'_> {
    /// Returns the value of the version that ends at `end`, or `None` if garbage collection has removed it.
    fn read(&mut self, key: &[u8], end: Timestamp, position: usize) -> Result<Option<Bytes>, DataError> {
        let Self { view, snapshot, .. } = *self;
        if end < Timestamp::MAX {
            return Ok(view.version_ended_at(snapshot, key, end)?.map(|version| version.value));
        }
        let store = view.store();
        let open = || store.db().raw_iterator_cf_opt(store.table(Table::Latest), view.options_at(snapshot));
        let rows = self.current.get_or_insert_with(open);
        // A step is cheaper than a seek, unless it passes deleted or newer values.
        if self.position.replace(position).is_some_and(|previous| previous + 1 == position) {
            rows.next();
        }
        let key = view.latest_key(key);
        if rows.key() != Some(&key[..]) {
            rows.seek(&key);
        }
        store.checked(rows.status())?;
        let row = rows.item().filter(|(found, _)| *found == &key[..]);
        row.map(|(_, row)| to_versioned(row).map(|version| version.value)).transpose()
    }
}

impl ReadView {
    fn options_at(&self, snapshot: &Snapshot<'_>) -> ReadOptions {
        let mut options = ReadOptions::default();
        options.set_snapshot(snapshot);
        options.fill_cache(self.fills_cache());
        options
    }

    /// Returns the version of a key that the commit at `end` replaced or deleted. Blocking.
    pub(in crate::data_engine) fn version_ended_at(
        &self,
        snapshot: &Snapshot<'_>,
        key: &[u8],
        end: Timestamp,
    ) -> Result<Option<Versioned>, DataError> {
        let (store, key) = (self.store(), keys::history(self.areas().of(key), key, end));
        let row = store.db().get_pinned_cf_opt(store.table(Table::History), key, &self.options_at(snapshot));
        store.checked(row)?.as_deref().map(to_versioned).transpose()
    }

    fn indexed_keys(&self, snapshot: &Snapshot<'_>, range: &KeyRange, at: Timestamp) -> KeyCursor<'_> {
        IndexRows(extent_of(self.progress())).keys(self.store(), self.options_at(snapshot), range, at)
    }

    /// Returns a page of visible keys in ascending order. Blocking.
    pub(super) fn scan_index(&self, snapshot: &Snapshot<'_>, spec: &ScanSpec) -> Result<ScanPage, DataError> {
        let at = spec.at.unwrap_or(self.last_commit());
        let mut keys = self.indexed_keys(snapshot, &spec.range, at);
        let mut values = ValueReader { view: self, snapshot, current: None, position: None };
        let mut page = ScanPage::default();
        let mut visited = 0;
        let mut bytes = 0;
        while keys.advance()? {
            self.check_cancelled()?;
            if visited >= SCANNED_KEYS_MAX || page.entries.len() >= spec.limit_entries || bytes >= spec.limit_bytes {
                page.next = Some(keys.key()?);
                break;
            }
            visited += 1;
            if let Some((header, end)) = keys.version {
                let key = keys.key()?;
                let value = if spec.keys_only { Some(Bytes::new()) } else { values.read(&key, end, visited)? };
                let Some(value) = value else { return self.readable(at).and(Err(damaged("version in the key index"))) };
                bytes += key.len() + value.len();
                page.entries.push(ScanEntry { key, versioned: header.with_value(value) });
            }
        }
        self.readable(at).map(|()| page)
    }

    /// Counts the visible keys of a range. Blocking.
    pub(super) fn count_keys(
        &self,
        snapshot: &Snapshot<'_>,
        range: &KeyRange,
        at: Timestamp,
    ) -> Result<PartialCount, DataError> {
        let replica = self.replica_state();
        let extent = extent_of(self.progress());
        let terms = replica.between_drains(self.store(), || Ok(replica.key_index.terms(extent, range, at)))?;
        let mut count = PartialCount::default();
        let mut replaced = Vec::new();
        let mut subtracted = 0;
        for term in terms {
            match term {
                CountTerm::Known(keys) => count.keys += keys,
                CountTerm::Replaced(level, start) => replaced.push((level, start)),
                CountTerm::Scanned(edge) => {
                    let scanned = self.count_by_scan(snapshot, &edge, at, SCANNED_KEYS_MAX)?;
                    count = PartialCount { keys: count.keys + scanned.keys, ..scanned };
                }
                CountTerm::Subtracted(beyond) => {
                    subtracted = self.count_by_scan(snapshot, &beyond, at, usize::MAX)?.keys;
                }
            }
            if count.next.is_some() {
                break;
            }
        }
        // The segments may have changed after the snapshot, so their replaced counts are read without it.
        let earlier = IndexRows(extent).sum_replaced(self.store(), &replaced, at)?;
        self.readable(at)?;
        let keys = earlier.and_then(|earlier| (count.keys + earlier).checked_sub(subtracted));
        Ok(PartialCount { keys: keys.ok_or_else(|| damaged("count in the key index"))?, ..count })
    }

    fn count_by_scan(
        &self,
        snapshot: &Snapshot<'_>,
        range: &KeyRange,
        at: Timestamp,
        visited_max: usize,
    ) -> Result<PartialCount, DataError> {
        let mut keys = self.indexed_keys(snapshot, range, at);
        let mut count = PartialCount::default();
        let mut visited = 0;
        while keys.advance()? {
            self.check_cancelled()?;
            if visited >= visited_max {
                count.next = Some(keys.key()?);
                break;
            }
            visited += 1;
            count.keys += u64::from(keys.version.is_some());
        }
        Ok(count)
    }
}
