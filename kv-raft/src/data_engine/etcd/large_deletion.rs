//! Deletes the ranges of an etcd transaction in one pass and in bounded memory, however many keys they have
//! (docs/adr/0110).
//!
//! The pass reads the keys in order, and writes their old versions and index rows to SST files. Range tombstones remove
//! the current versions. Unless they fit into the command's own journal row, the keys follow it in slices, so that
//! watchers can read them in parts:
//!
//! ```text
//! history   a ends at 50, b ends at 50, c ends at 50, ...
//! journal   50: revision 7, a    51: revision 7, b c    52: revision 7, d e
//! ```
//!
//! Invariants: the files are ingested atomically with the chunk's other rows; every version ends at the command's
//! commit, so no timestamp shows a part of the deletion; a slice has only deletions; all rows have the final total of
//! replaced bytes.
//!
//! Not here: choosing the ranges (`state_machine::etcd`); the ingestion (`large_chunk`); native range deletions, which
//! take several commands (`state_machine::range_deletion`).

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kv_proto::ids::{ExtentId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::pb::etcd::etcdserverpb::TxnRequest;
use kv_proto::timestamp::Timestamp;
use rocksdb::ReadOptions;

use super::index_rows::IndexRows;
use super::key_index::extent_of;
use super::shard::EtcdShard;
use crate::command::{LEASED, Lifetime};
use crate::data_engine::file_set::{FileSet, TableFile};
use crate::data_engine::row_cache::CacheWriteGuard;
use crate::data_engine::rows::{self, damaged, read_version};
use crate::data_engine::scan_cursor::after;
use crate::data_engine::{
    ChunkWrites, DataEngine, DataError, LatestRow, LocalReplicaState, Progress, ScratchDir, Store, Table, keys,
};

/// A slice of the journal ends at either limit. They are a part of the log format. Tests use few keys.
const SLICE_KEYS_MAX: usize = if cfg!(any(test, feature = "sim")) { 8 } else { 100_000 };
const SLICE_BYTES_MAX: usize = 16 << 20;

/// The unsorted deletions become a file at this size.
const UNSORTED_BYTES_MAX: usize = if cfg!(any(test, feature = "sim")) { 512 } else { 16 << 20 };

/// A file's index stays in memory until the file ends. But RocksDB may put all files into level 0, so they must be few.
const FILE_BYTES_MAX: u64 = if cfg!(any(test, feature = "sim")) { 16 << 10 } else { 512 << 20 };

const READAHEAD_BYTES: usize = 2 << 20;

/// The pass reports its old versions to the disk account in steps of this size.
const REPORTED_BYTES_MIN: usize = 1 << 20;

/// A range of a large deletion.
#[derive(Debug)]
pub(crate) struct DeletedRange {
    pub(crate) range: KeyRange,
    /// The position of its operation among the transaction's results.
    pub(crate) operation: usize,
    /// The number of keys that [`write`] has deleted.
    pub(crate) keys: i64,
}

impl DataEngine {
    /// Estimates the disk space that a transaction needs as a large deletion. That is the size of its ranges both with and
    /// without compression, because scratch files are uncompressed, and each key gets several rows. Blocking.
    #[must_use]
    pub fn deletion_disk_bytes(&self, shard: ShardId, txn: &TxnRequest) -> u64 {
        let Ok(progress) = self.replica_state(shard).map(|replica| replica.progress()) else { return 0 };
        let Some(etcd) = EtcdShard::of(&progress) else { return 0 };
        let bytes = |range: &KeyRange| {
            let (start, end) = keys::latest_range(extent_of(&progress), range);
            self.store().bytes_between(Table::Latest, &start, &end)
        };
        let ranges = txn.all_deleted_ranges().filter_map(|selection| etcd.encode_range(selection));
        let all = bytes(&progress.range);
        // The ranges may overlap.
        let compressed = ranges.map(|range| bytes(&range)).sum::<u64>().min(all);
        let live_bytes = etcd.revisions.sizes.map_or(0, |sizes| sizes.live_bytes).max(0).cast_unsigned();
        let uncompressed = u128::from(live_bytes) * u128::from(compressed) / u128::from(all.max(1));
        compressed + compressed.max(uncompressed as u64)
    }
}

/// Adds the files that delete the visible keys of `ranges`, except for those that `changed` deletes. Takes over the
/// journal row of `changed`, and updates the key index and `progress`. The caller excludes drains. Blocking.
pub(in crate::data_engine) fn write(
    store: &Store,
    replica: &LocalReplicaState,
    cache: &CacheWriteGuard<'_>,
    files: &mut FileSet,
    changed: &mut ChunkWrites,
    ranges: &mut [DeletedRange],
    progress: &mut Progress,
) -> Result<(), DataError> {
    // The ingestion waits for the earlier writes to be flushed.
    store.begin_flush()?;
    let mut journal = JournalSlices::new(store)?;
    for (_, _, row) in changed.once.extract_if(.., |(table, _, _)| *table == Table::Changes) {
        rows::read_changed_keys(&row.unwrap_or_default())?.into_iter().for_each(|key| journal.begin_with(key));
    }
    let mut pass = Pass {
        store,
        replica,
        cache,
        files,
        journal,
        shard: EtcdShard::of(progress).ok_or_else(|| damaged("etcd call"))?,
        extent: extent_of(progress),
        commit: progress.last_commit,
        already_deleted: changed.latest.iter().map(LatestRow::key).collect(),
        old_versions: AscendingRows::new(Table::History),
        index_rows: AscendingRows::new(Table::History),
        lease_marks: AscendingRows::new(Table::Meta),
        unsorted: Vec::new(),
        unsorted_bytes: 0,
        tombstones: Vec::new(),
        unreported_bytes: 0,
    };
    ranges.sort_by(|one, other| one.range.start().cmp(other.range.start()));
    for range in ranges {
        range.keys = pass.delete_range(&range.range)?;
        replica.deletions.fetch_add(range.keys.cast_unsigned(), Ordering::Relaxed);
    }
    pass.finish(progress)?;
    #[cfg(feature = "sim")]
    crate::simulated::count("large_deletions");
    Ok(())
}

/// The state of the pass over the keys.
struct Pass<'a> {
    store: &'a Store,
    replica: &'a LocalReplicaState,
    cache: &'a CacheWriteGuard<'a>,
    files: &'a mut FileSet,
    journal: JournalSlices,
    shard: EtcdShard,
    extent: ExtentId,
    commit: Timestamp,
    /// Keys of the `latest` table.
    already_deleted: BTreeSet<&'a [u8]>,
    old_versions: AscendingRows,
    index_rows: AscendingRows,
    /// The deletions from the expiry index, under the timestamp of leases.
    lease_marks: AscendingRows,
    /// The other keys to delete from the `meta` table, whose order is not that of the pass.
    unsorted: Vec<Vec<u8>>,
    unsorted_bytes: usize,
    /// The ranges of the `latest` table that have only deleted keys.
    tombstones: Vec<(Bytes, Bytes)>,
    /// The size of the old versions that the disk account still counts as reserved.
    unreported_bytes: usize,
}

impl Pass<'_> {
    /// Returns the number of deleted keys.
    fn delete_range(&mut self, range: &KeyRange) -> Result<i64, DataError> {
        let (start, end) = keys::latest_range(self.extent, range);
        let mut options = ReadOptions::default();
        options.fill_cache(false);
        options.set_readahead_size(READAHEAD_BYTES);
        let mut stored = self.store.scan_with(options, Table::Latest, &start, end.clone());
        let mut deleted = 0;
        // Hidden keys stay, so each of them ends a tombstone.
        let mut tombstone_start = Bytes::from(start);
        let mut has_keys = false;
        while let Some((stored_key, row)) = stored.row()? {
            let key = stored_key.get(keys::ID_BYTES..).ok_or_else(|| damaged("key"))?;
            if !self.shard.is_visible(key) {
                let start = std::mem::replace(&mut tombstone_start, after(stored_key));
                self.tombstones.extend(std::mem::take(&mut has_keys).then(|| (start, stored_key.to_vec().into())));
            } else if !self.already_deleted.contains(stored_key) {
                self.cache.update(stored_key, None);
                self.delete(key, row)?;
                has_keys = true;
                deleted += 1;
            }
            stored.advance();
        }
        self.tombstones.extend(has_keys.then(|| (tombstone_start, end.into())));
        Ok(deleted)
    }

    fn delete(&mut self, key: &[u8], row: &[u8]) -> Result<(), DataError> {
        let Self { store, extent, commit, .. } = *self;
        let (header, value) = read_version(row)?;
        self.old_versions.write(store, self.files, &keys::history(extent, key, commit), Some(row))?;
        for (end, header) in [(commit, Some(header)), (Timestamp::MAX, None)] {
            let (_, index_key, index_row) = IndexRows(extent).version(key, end, header);
            self.index_rows.write(store, self.files, &index_key, index_row.as_deref())?;
        }
        self.unreported_bytes += row.len();
        if self.unreported_bytes >= REPORTED_BYTES_MIN {
            store.disk().note_written(self.replica.shard, std::mem::take(&mut self.unreported_bytes));
        }
        self.replica.key_index.count_deletion(key, commit);
        let user_key = self.shard.decode(key);
        self.shard.revisions.sizes.iter_mut().for_each(|sizes| sizes.replace(user_key, value.len()));
        match header.ends.marked() {
            Some(LEASED) => {
                self.lease_marks.write(store, self.files, &keys::meta_expiry(extent, LEASED, key), None)?;
                self.replica.leased.remove(key);
            }
            Some(expires) => self.delete_unsorted(keys::meta_expiry(extent, expires, key))?,
            None => {}
        }
        if let Lifetime::With(lease) = header.ends {
            self.delete_unsorted(keys::meta_attachment(extent, lease, key))?;
        }
        self.journal.add(store, key)
    }

    fn delete_unsorted(&mut self, key: Vec<u8>) -> Result<(), DataError> {
        self.unsorted_bytes += size_of_val(&key) + key.len();
        self.unsorted.push(key);
        if self.unsorted_bytes >= UNSORTED_BYTES_MAX { self.write_unsorted() } else { Ok(()) }
    }

    fn write_unsorted(&mut self) -> Result<(), DataError> {
        self.unsorted_bytes = 0;
        self.unsorted.sort_unstable();
        let mut rows = AscendingRows::new(Table::Meta);
        self.unsorted.drain(..).try_for_each(|key| rows.write(self.store, self.files, &key, None))?;
        rows.end_file(self.store)
    }

    fn write_tombstones(&mut self) -> Result<(), DataError> {
        let store = self.store;
        let mut latest = AscendingRows::new(Table::Latest);
        let mut headers = AscendingRows::new(Table::Headers);
        for (start, end) in &self.tombstones {
            latest.file(store, self.files)?.delete_range(store, start, end)?;
            if store.may_have_headers() && store.may_have_rows(Table::Headers, start, end)? {
                headers.file(store, self.files)?.delete_range(store, start, end)?;
            }
        }
        latest.end_file(store).and(headers.end_file(store))
    }

    fn finish(mut self, progress: &mut Progress) -> Result<(), DataError> {
        let store = self.store;
        self.write_unsorted()?;
        self.write_tombstones()?;
        for rows in [&mut self.old_versions, &mut self.index_rows, &mut self.lease_marks] {
            rows.end_file(store)?;
        }
        let revisions = self.shard.revisions;
        let index = progress.applied.map_or(0, |applied| applied.index);
        let mut journal = AscendingRows::new(Table::Changes);
        for (slice, position) in self.journal.into_slices(store).zip(self.commit.0..) {
            let key = keys::change(progress.journal.id(), Timestamp(position), index, 0);
            journal.write(store, self.files, &key, Some(&rows::with_journal_revision(&revisions, &slice?)))?;
            progress.last_commit = Timestamp(position);
        }
        progress.last_change = progress.last_commit;
        progress.revisions = Some(revisions);
        journal.end_file(store)
    }
}

/// Rows of one table in ascending order, which become any number of files.
struct AscendingRows {
    table: Table,
    file: Option<TableFile>,
}

impl AscendingRows {
    fn new(table: Table) -> Self {
        Self { table, file: None }
    }

    fn file(&mut self, store: &Store, files: &mut FileSet) -> Result<&mut TableFile, DataError> {
        Ok(match &mut self.file {
            Some(file) => file,
            // zstd would double the time of the pass.
            none => none.insert(files.open(store, self.table, false)?),
        })
    }

    fn write(&mut self, store: &Store, files: &mut FileSet, key: &[u8], row: Option<&[u8]>) -> Result<(), DataError> {
        let file = self.file(store, files)?;
        file.write(store, key, row)?;
        if file.bytes() >= FILE_BYTES_MAX { self.end_file(store) } else { Ok(()) }
    }

    fn end_file(&mut self, store: &Store) -> Result<(), DataError> {
        self.file.take().map_or(Ok(()), |mut file| file.finish(store))
    }
}

/// The deleted keys in the form of journal rows. A row starts with a total that is known only after the pass, so full
/// slices wait in scratch files.
struct JournalSlices {
    directory: ScratchDir,
    /// The keys of the command's own edits.
    first: Vec<u8>,
    /// The sizes of the files.
    full: Vec<usize>,
    last: Vec<u8>,
    last_keys: usize,
}

impl JournalSlices {
    fn new(store: &Store) -> Result<Self, DataError> {
        let directory = store.checked(ScratchDir::new(store, "journal"))?;
        Ok(Self { directory, first: Vec::new(), full: Vec::new(), last: Vec::new(), last_keys: 0 })
    }

    fn begin_with(&mut self, key: &[u8]) {
        rows::write_changed_key(&mut self.first, key);
    }

    fn add(&mut self, store: &Store, key: &[u8]) -> Result<(), DataError> {
        if self.last_keys >= SLICE_KEYS_MAX || self.last.len() >= SLICE_BYTES_MAX {
            let mut file = store.checked(self.directory.create(self.full.len() as u32))?;
            store.checked(file.append(&self.last).and_then(|()| file.close()))?;
            self.full.push(self.last.len());
            self.last.clear();
            self.last_keys = 0;
        }
        rows::write_changed_key(&mut self.last, key);
        self.last_keys += 1;
        Ok(())
    }

    fn into_slices(self, store: &Store) -> impl Iterator<Item = Result<Vec<u8>, DataError>> {
        let Self { directory, mut first, full, mut last, .. } = self;
        if full.is_empty() {
            first.append(&mut last);
        }
        let read = move |(bytes, number)| store.checked(store.checked(directory.open(number))?.read_at(0, bytes));
        [Ok(first)].into_iter().chain(full.into_iter().zip(0..).map(read)).chain((!last.is_empty()).then_some(Ok(last)))
    }
}
