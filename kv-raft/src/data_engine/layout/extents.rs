//! Allocates and garbage-collects the numeric key prefixes under which replicas store their rows in RocksDB.
//!
//! An *extent* prefixes keys and their versions. A *journal* prefixes changes, sessions and transactions. A new replica
//! gets one of each, and holds reference-counted *claims* on them. After a split, both shards share the extent, each
//! with a claim on its own keys and with its own journal. Unclaimed rows are deleted.
//!
//! Invariants: ids are reserved durably before use, so a data directory never reuses one; a row is deleted only after
//! the last claim on it is dropped and the replica record that referred to it is durably gone.
//!
//! Not here: the claims of each replica (`replica_state`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kv_env::{BoundedIterator, IteratorOptions};
use kv_proto::ids::{ExtentId, JournalId};
use kv_proto::key_range::KeyRange;
use parking_lot::Mutex;
use rocksdb::WriteBatch;

use super::keys;
use super::parts::RowKind;
use super::rows::damaged;
use crate::data_engine::error::DataError;
use crate::data_engine::options::Table;
use crate::data_engine::store::Store;

/// Ids reserved at once: far more than a node uses between two flushes. A split that finds no spare id blocks its shard
/// for a whole flush. A restart skips the unused ids.
const RESERVED_AT_ONCE: u64 = 1 << 16;

/// With fewer spare ids, the next flush reserves more, so that a split never waits for a flush.
const SPARE_MIN: u64 = RESERVED_AT_ONCE / 2;

/// The maximum number of point deletes in one write batch. The total can be many millions.
const DELETED_AT_ONCE: usize = 4096;

/// The rows that a claim protects.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ClaimScope {
    /// The rows of these keys.
    Keys(KeyRange),
    /// The rows of a journal.
    Journal,
}

/// The live claims by id, and the ids that lost a claim since the last collection.
#[derive(Debug, Default)]
struct ClaimTable {
    by_id: BTreeMap<u64, Vec<ClaimScope>>,
    released: BTreeSet<u64>,
}

/// Protects rows from deletion. Every stored reference to them must be durably removed before the claim is dropped.
#[derive(Debug)]
struct Claim {
    id: u64,
    covers: ClaimScope,
    claimed: Arc<Mutex<ClaimTable>>,
}

impl Claim {
    fn new(id: u64, covers: ClaimScope, claimed: &Arc<Mutex<ClaimTable>>) -> Self {
        claimed.lock().by_id.entry(id).or_default().push(covers.clone());
        Self { id, covers, claimed: Arc::clone(claimed) }
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut claimed = self.claimed.lock();
        if let Some(claims) = claimed.by_id.get_mut(&self.id) {
            if let Some(at) = claims.iter().position(|covers| *covers == self.covers) {
                claims.swap_remove(at);
            }
            if claims.is_empty() {
                claimed.by_id.remove(&self.id);
            }
        }
        claimed.released.insert(self.id);
    }
}

/// A claim on keys of an extent.
#[derive(Clone, Debug)]
pub(crate) struct Extent(Arc<Claim>);

/// A claim on a journal.
#[derive(Clone, Debug)]
pub(crate) struct Journal(Arc<Claim>);

impl Extent {
    pub(crate) fn id(&self) -> ExtentId {
        ExtentId(self.0.id)
    }

    /// Returns a new claim on `keys` in this extent.
    pub(crate) fn part(&self, keys: &KeyRange) -> Self {
        Self(Arc::new(Claim::new(self.0.id, ClaimScope::Keys(keys.clone()), &self.0.claimed)))
    }
}

impl Journal {
    pub(crate) fn id(&self) -> JournalId {
        JournalId(self.0.id)
    }
}

/// Allocates and deletes extents and journals.
#[derive(Debug, Default)]
pub(crate) struct Extents {
    /// (next id, first id that is not reserved)
    ids: Mutex<(u64, u64)>,
    claimed: Arc<Mutex<ClaimTable>>,
}

impl Extents {
    pub(crate) fn open(store: &Store) -> Result<Self, DataError> {
        let reserved = match store.checked(store.db().get_cf(store.table(Table::Meta), keys::META_EXTENTS))? {
            Some(bytes) => u64::from_be_bytes(bytes.as_slice().try_into().map_err(|_| damaged("extent counter"))?),
            None => 1,
        };
        Ok(Self { ids: Mutex::new((reserved, reserved)), claimed: Arc::default() })
    }

    /// Allocates an unshared extent and its journal. Occasionally blocks on a flush.
    pub(crate) fn allot(&self, store: &Store) -> Result<(Extent, Journal), DataError> {
        let id = self.next_id(store)?;
        Ok((self.extent(ExtentId(id), &KeyRange::all()), self.journal(JournalId(id))))
    }

    /// Allocates a journal without an extent. Occasionally blocks on a flush.
    pub(crate) fn allot_journal(&self, store: &Store) -> Result<Journal, DataError> {
        self.next_id(store).map(|id| self.journal(JournalId(id)))
    }

    fn next_id(&self, store: &Store) -> Result<u64, DataError> {
        let mut ids = self.ids.lock();
        let (next, reserved) = *ids;
        if next == reserved {
            let reserved = reserve(store, reserved)?;
            store.flush()?;
            *ids = (next, reserved);
        }
        ids.0 += 1;
        Ok(next)
    }

    /// Reserves more ids if few are left. Call it before a flush, and call the returned closure after the flush.
    pub(crate) fn reserve_ahead(&self, store: &Store) -> Result<impl FnOnce() + '_, DataError> {
        let (next, reserved) = *self.ids.lock();
        let more = if reserved - next < SPARE_MIN { Some(reserve(store, reserved)?) } else { None };
        Ok(move || {
            let mut ids = self.ids.lock();
            ids.1 = ids.1.max(more.unwrap_or_default());
        })
    }

    /// Claims `keys` in an existing extent.
    pub(crate) fn extent(&self, id: ExtentId, keys: &KeyRange) -> Extent {
        Extent(Arc::new(Claim::new(id.0, ClaimScope::Keys(keys.clone()), &self.claimed)))
    }

    /// Claims an existing journal.
    pub(crate) fn journal(&self, id: JournalId) -> Journal {
        Journal(Arc::new(Claim::new(id.0, ClaimScope::Journal, &self.claimed)))
    }

    /// Returns whether a claim was dropped since the last collection.
    pub(crate) fn has_released(&self) -> bool {
        !self.claimed.lock().released.is_empty()
    }

    /// Deletes unclaimed rows, and returns the number of ids that had any. The next startup repeats deletions lost in a
    /// crash.
    pub(crate) fn collect(&self, store: &Store) -> Result<usize, DataError> {
        let released = std::mem::take(&mut self.claimed.lock().released);
        let mut deleted = 0;
        for id in released {
            let claims = self.claimed.lock().by_id.get(&id).cloned().unwrap_or_default();
            deleted += usize::from(delete_unclaimed(store, id, &claims)?);
        }
        Ok(deleted)
    }

    /// Like [`Extents::collect`], but examines every id in the database. Called at startup.
    pub(crate) fn collect_all(&self, store: &Store) -> Result<usize, DataError> {
        let mut found = Vec::new();
        for part in RowKind::ALL {
            ids_in(store, part.table(), |key| part.id_of(key), |id| part.start(id), &mut found)?;
        }
        for letter in keys::META_SUMMARIES {
            let id = |key: &[u8]| keys::decode_meta(key).filter(|(found, _)| *found == letter).map(|(_, id)| id);
            ids_in(store, Table::Meta, id, |id| keys::meta_summary(letter, ExtentId(id)), &mut found)?;
        }
        self.claimed.lock().released.extend(found);
        self.collect(store)
    }
}

/// Reserves a block of ids from `reserved` on, and returns its end. The reservation is valid only after a flush.
fn reserve(store: &Store, reserved: u64) -> Result<u64, DataError> {
    let reserved = reserved + RESERVED_AT_ONCE;
    let mut batch = WriteBatch::default();
    batch.put_cf(store.table(Table::Meta), keys::META_EXTENTS, reserved.to_be_bytes());
    store.write(batch)?;
    Ok(reserved)
}

/// Visits one key per id.
fn ids_in(
    store: &Store,
    table: Table,
    id_of: impl Fn(&[u8]) -> Option<u64>,
    start_of: impl Fn(u64) -> Vec<u8>,
    found: &mut Vec<u64>,
) -> Result<(), DataError> {
    let mut rows = keys_between(store, table, &start_of(0), &start_of(u64::MAX));
    rows.seek(&start_of(0));
    while let Some(id) = rows.row().and_then(|(key, _)| id_of(key)) {
        found.push(id);
        rows.seek(&start_of(id.saturating_add(1)));
    }
    store.checked(rows.stop_key()).map(drop)
}

fn keys_between<'s>(store: &'s Store, table: Table, start: &[u8], end: &[u8]) -> BoundedIterator<'s> {
    store.scan_without_blobs(table, start, end, IteratorOptions::default())
}

/// Deletes the unclaimed rows under `id`. Returns whether there were any.
fn delete_unclaimed(store: &Store, id: u64, claims: &[ClaimScope]) -> Result<bool, DataError> {
    let mut batch = WriteBatch::default();
    let ranges = claims.iter().filter_map(|covers| match covers {
        ClaimScope::Keys(keys) => Some(keys.clone()),
        ClaimScope::Journal => None,
    });
    let gaps = gaps(ranges.collect());
    let is_whole = gaps == [KeyRange::all()];
    let extent = ExtentId(id);
    for part in RowKind::ALL.into_iter().filter(|part| part.is_of_journal()) {
        if !claims.contains(&ClaimScope::Journal) {
            delete_range(store, part.table(), &part.start(id), &part.end(id), &mut batch)?;
        }
    }
    let mut has_gap_rows = false;
    let mut is_any = false;
    for gap in &gaps {
        let latest = keys::latest_range(extent, gap);
        let history = keys::history_range(extent, gap);
        has_gap_rows |= delete_range(store, Table::Latest, &latest.0, &latest.1, &mut batch)?;
        delete_range(store, Table::Headers, &latest.0, &latest.1, &mut batch)?;
        has_gap_rows |= delete_range(store, Table::History, &history.0, &history.1, &mut batch)?;
    }
    let start = RowKind::Expiries.start(id);
    let end = RowKind::Expiries.end(id);
    if is_whole {
        delete_range(store, Table::Meta, &start, &end, &mut batch)?;
        delete_range(store, Table::Meta, &RowKind::Attachments.start(id), &RowKind::Attachments.end(id), &mut batch)?;
        delete_range(store, Table::History, &RowKind::KeyIndex.start(id), &RowKind::KeyIndex.end(id), &mut batch)?;
        // Delete the summary of a snapshot that was never installed.
        for letter in keys::META_SUMMARIES.into_iter().filter(|_| claims.is_empty()) {
            batch.delete_cf(store.table(Table::Meta), keys::meta_summary(letter, extent));
        }
    } else if has_gap_rows {
        // The expiry index is sorted by time, not by key, so it needs point deletes.
        let mut marks = keys_between(store, Table::Meta, &start, &end);
        marks.seek(&start);
        while let Some((mark, _)) = marks.row() {
            let (_, key) = keys::decode_expiry(mark).ok_or_else(|| damaged("key in the expiry index"))?;
            if gaps.iter().any(|gap| gap.contains(key)) {
                batch.delete_cf(store.table(Table::Meta), mark);
            }
            marks.step();
            if batch.len() >= DELETED_AT_ONCE {
                store.write(std::mem::take(&mut batch))?;
                is_any = true;
            }
        }
        store.checked(marks.stop_key())?;
    }
    if batch.is_empty() { Ok(is_any) } else { store.write(batch).map(|()| true) }
}

/// Deletes a key range. Returns whether it contained a row.
fn delete_range(
    store: &Store,
    table: Table,
    start: &[u8],
    end: &[u8],
    batch: &mut WriteBatch,
) -> Result<bool, DataError> {
    let mut rows = keys_between(store, table, start, end);
    rows.seek_before(end);
    let last = rows.row().map(|(key, _)| key.to_vec());
    store.checked(rows.stop_key())?;
    drop(rows);
    let Some(last) = last else { return Ok(false) };
    // Drop whole files immediately, unless they refer to blobs: RocksDB counts those as garbage only when it compacts
    // the range tombstone. The end bound of this call is inclusive. The tombstone covers the rows in shared files.
    if table != Table::Latest || store.checked(store.blob_bytes_between(start, end))? == 0 {
        store.checked(store.db().delete_file_in_range_cf(store.table(table), start, &last))?;
    }
    batch.delete_range_cf(store.table(table), start, end);
    Ok(true)
}

/// Returns the key ranges that `ranges` does not cover.
fn gaps(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_by(|one, other| one.start().cmp(other.start()));
    let mut gaps = Vec::new();
    // The first key not yet classified, or `None` at the end of the key space.
    let mut from = Some(Bytes::new());
    for range in ranges {
        let Some(begin) = from.take() else { break };
        if begin < *range.start() {
            gaps.extend(KeyRange::new(begin.clone(), range.start().clone()));
        }
        from = (!range.end().is_empty()).then(|| begin.max(range.end().clone()));
    }
    gaps.extend(from.and_then(|begin| KeyRange::new(begin, Bytes::new())));
    gaps
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(start, end).unwrap()
    }

    #[test]
    fn gaps_are_the_keys_that_no_range_covers() {
        assert_eq!(gaps(vec![]), [KeyRange::all()]);
        assert_eq!(gaps(vec![KeyRange::all(), range("b", "c")]), []);
        assert_eq!(gaps(vec![range("m", ""), range("", "m")]), []);
        assert_eq!(
            gaps(vec![range("m", "p"), range("b", "d"), range("c", "e")]),
            [range("", "b"), range("e", "m"), range("p", "")]
        );
        assert_eq!(gaps(vec![range("b", "z"), range("c", "d")]), [range("", "b"), range("z", "")]);
    }
}
