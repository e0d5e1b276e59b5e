//! The rows of an etcd keyspace's key index, and a cursor over its keys.
//!
//! The rows are in the `history` table, under the extent's id with its highest bit set. Each has the key of an old
//! version, so garbage collection treats them alike, and a current row ends at the highest timestamp. A tag precedes
//! the encoded key:
//!
//! | tag | key | row |
//! |---|---|---|
//! | `B` | none | the [`Coverage`] |
//! | `K` | a visible key | a version without its value |
//! | `S`, `L` | the start of a small or large segment | a replaced number of keys (8) |
//! | `s`, `l` | the same | the current [`Segment`] |
//!
//! Not here: writing the rows (`key_index`).

use std::collections::BTreeMap;

use bytes::Bytes;
use kv_proto::ids::ExtentId;
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;
use rocksdb::{DBRawIterator, ReadOptions};

use super::segments::{Level, Segment, SegmentWrite};
use crate::data_engine::rows::{self, VersionHeader, damaged};
use crate::data_engine::{DataError, RowKind, Store, Table, keys};

const COVERAGE_TAG: u8 = b'B';
const KEY_TAG: u8 = b'K';

/// A cursor steps through this many versions of a key, and seeks if there are more.
const VERSIONS_STEPPED_MAX: usize = 8;

/// A key of the `history` table with its row. `None` deletes the row.
pub(in crate::data_engine) type IndexRow = (Table, Vec<u8>, Option<Vec<u8>>);

/// How far the data from before the index has been added to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Coverage {
    /// The old versions are next, from this key of the `history` table on, which lacks the extent.
    OldVersions(Bytes),
    /// The current versions are next, from this encoded key on. The segments count only the keys before it.
    CurrentVersions(Bytes),
    /// The index has all readable versions, and the counts from this timestamp on.
    Complete(Timestamp),
}

impl Coverage {
    fn encode(&self) -> Vec<u8> {
        match self {
            Self::OldVersions(from) => [&[0], &from[..]].concat(),
            Self::CurrentVersions(from) => [&[1], &from[..]].concat(),
            Self::Complete(since) => [&[2], &since.0.to_be_bytes()[..]].concat(),
        }
    }

    fn decode(row: &[u8]) -> Result<Self, DataError> {
        match row {
            [0, from @ ..] => Ok(Self::OldVersions(Bytes::copy_from_slice(from))),
            [1, from @ ..] => Ok(Self::CurrentVersions(Bytes::copy_from_slice(from))),
            [2, since @ ..] => Ok(Self::Complete(Timestamp(read_number(since)?))),
            _ => Err(damaged("state of the key index")),
        }
    }
}

fn read_number(row: &[u8]) -> Result<u64, DataError> {
    row.try_into().map(u64::from_be_bytes).map_err(|_| damaged("number in the key index"))
}

fn replaced_tag(level: Level) -> u8 {
    match level {
        Level::Small => b'S',
        Level::Large => b'L',
    }
}

fn current_tag(level: Level) -> u8 {
    replaced_tag(level).to_ascii_lowercase()
}

/// Returns the encoded key within a key of the index.
fn decode_key(row_key: &[u8]) -> Result<Bytes, DataError> {
    let tagged = keys::decode_history(row_key).and_then(|(tagged, _)| tagged.get(1..).map(Bytes::copy_from_slice));
    tagged.ok_or_else(|| damaged("key in the key index"))
}

/// The key index of an extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct IndexRows(pub(super) ExtentId);

impl IndexRows {
    fn key(self, tag: u8, key: &[u8], end: Timestamp) -> Vec<u8> {
        keys::history(keys::index_of(self.0), &[&[tag], key].concat(), end)
    }

    /// Returns the lower bound of the rows of a key.
    fn bound(self, tag: u8, key: &[u8]) -> Vec<u8> {
        keys::history_bound(keys::index_of(self.0), &[&[tag], key].concat())
    }

    /// Returns the row of a version that was replaced at `end`. `None` deletes the row.
    pub(super) fn version(self, key: &[u8], end: Timestamp, header: Option<VersionHeader>) -> IndexRow {
        (Table::History, self.key(KEY_TAG, key, end), header.map(|header| rows::version(header, &[])))
    }

    pub(super) fn coverage(self, coverage: &Coverage) -> IndexRow {
        (Table::History, self.key(COVERAGE_TAG, &[], Timestamp::MAX), Some(coverage.encode()))
    }

    pub(super) fn segment(self, level: Level, write: SegmentWrite) -> IndexRow {
        let (key, row) = match write {
            SegmentWrite::Current { start, segment } => {
                (self.key(current_tag(level), &start, Timestamp::MAX), segment.as_ref().map(rows::encode))
            }
            SegmentWrite::Replaced { start, end, live_keys } => {
                (self.key(replaced_tag(level), &start, end), Some(live_keys.to_be_bytes().to_vec()))
            }
        };
        (Table::History, key, row)
    }

    pub(super) fn read_coverage(self, store: &Store) -> Result<Option<Coverage>, DataError> {
        store.get(Table::History, &self.key(COVERAGE_TAG, &[], Timestamp::MAX), Coverage::decode)
    }

    /// Returns the current segments of a level by their starts. Blocking.
    pub(super) fn read_segments(self, store: &Store, level: Level) -> Result<BTreeMap<Bytes, Segment>, DataError> {
        let tag = current_tag(level);
        let mut found = store.scan(Table::History, &self.bound(tag, &[]), &self.bound(tag + 1, &[]));
        let mut segments = BTreeMap::new();
        while let Some((key, row)) = found.row()? {
            segments.insert(decode_key(key)?, rows::decode(row, "segment of the key index")?);
            found.advance();
        }
        Ok(segments)
    }

    /// Returns the sum of the counts that these segments, which have changed since, had at a timestamp. Returns `None`
    /// if garbage collection has removed one. Blocking.
    pub(super) fn sum_replaced(
        self,
        store: &Store,
        segments: &[(Level, Bytes)],
        at: Timestamp,
    ) -> Result<Option<u64>, DataError> {
        if segments.is_empty() {
            return Ok(Some(0));
        }
        let mut options = ReadOptions::default();
        options.set_iterate_upper_bound(RowKind::KeyIndex.end(self.0.0));
        let mut found = store.db().raw_iterator_cf_opt(store.table(Table::History), options);
        let mut sum = 0;
        for (level, start) in segments {
            found.seek(self.key(replaced_tag(*level), start, at.next()));
            let last = self.key(replaced_tag(*level), start, Timestamp::MAX);
            let Some((_, row)) = found.item().filter(|(key, _)| *key < &last[..]) else {
                return store.checked(found.status()).map(|()| None);
            };
            sum += read_number(row)?;
        }
        Ok(Some(sum))
    }

    /// Returns a cursor before the first key of a range. `options` may name a snapshot. Blocking.
    pub(super) fn keys<'s>(
        self,
        store: &'s Store,
        mut options: ReadOptions,
        range: &KeyRange,
        at: Timestamp,
    ) -> KeyCursor<'s> {
        let end = if range.end().is_empty() { self.bound(KEY_TAG + 1, &[]) } else { self.bound(KEY_TAG, range.end()) };
        options.set_iterate_upper_bound(end);
        let mut rows = store.db().raw_iterator_cf_opt(store.table(Table::History), options);
        rows.seek(self.bound(KEY_TAG, range.start()));
        KeyCursor { store, rows, at, sought: Vec::new(), version: None }
    }
}

/// A position among the keys that have any version in the index. All calls block.
pub(super) struct KeyCursor<'s> {
    store: &'s Store,
    rows: DBRawIterator<'s>,
    at: Timestamp,
    /// The current key in its stored form, with some timestamp. Empty before the first key.
    sought: Vec<u8>,
    /// The version that the current key had at the cursor's timestamp, and its end.
    pub(super) version: Option<(VersionHeader, Timestamp)>,
}

impl KeyCursor<'_> {
    /// Moves to the next key. Returns false at the end of the range.
    pub(super) fn advance(&mut self) -> Result<bool, DataError> {
        if !self.sought.is_empty() {
            self.set_end(Timestamp::MAX);
            self.sought.push(0);
            self.reach_sought();
            self.sought.clear();
        }
        let Some(found) = self.rows.key() else { return self.store.checked(self.rows.status()).map(|()| false) };
        self.sought.extend_from_slice(found);
        let prefix_bytes = self.set_end(self.at.next());
        self.reach_sought();
        self.store.checked(self.rows.status())?;
        let row = self.rows.item().filter(|(key, _)| key.get(..prefix_bytes) == self.sought.get(..prefix_bytes));
        let header = row.map(|(_, row)| rows::read_version(row)).transpose()?.map(|(header, _)| header);
        let end = row.and_then(|(key, _)| keys::history_end(key));
        self.version = header.filter(|header| header.commit <= self.at).zip(end);
        Ok(true)
    }

    /// Returns the current encoded key.
    pub(super) fn key(&self) -> Result<Bytes, DataError> {
        decode_key(&self.sought)
    }

    /// Replaces the timestamp in `sought`, and returns its offset.
    fn set_end(&mut self, end: Timestamp) -> usize {
        let offset = self.sought.len().saturating_sub(size_of::<u64>());
        self.sought.truncate(offset);
        self.sought.extend_from_slice(&end.0.to_be_bytes());
        offset
    }

    fn reach_sought(&mut self) {
        for _ in 0..VERSIONS_STEPPED_MAX {
            if self.rows.key().is_none_or(|key| key >= &self.sought[..]) {
                return;
            }
            self.rows.next();
        }
        self.rows.seek(&self.sought);
    }
}
