//! The write buffer collects a replica's applied changes in memory, and drains them into RocksDB in sorted batches.
//!
//! Sorted memtable inserts are several times faster than random ones, and rows that are overwritten in the buffer are
//! never written. After a crash, the Raft log restores the lost rows.
//!
//! A batch stays readable here until RocksDB has it, while the next batch collects. Point reads check the buffer first,
//! and scans drain it first. The batches of a bulk load go to a sorted run instead, which counts as a part of the buffer
//! until RocksDB has ingested it.
//!
//! Invariants: a batch holds all buffered changes and their progress, so RocksDB always shows the state at some applied
//! entry; a row leaves the buffer only after RocksDB has it and the row cache is updated; all buffers together
//! exceed their budget by at most a twelfth, and one chunk of entries per replica.
//!
//! Not here: producing the rows (`state_machine::apply`); writing them (`write_batch`, `sorted_run`).

use std::borrow::Borrow;
use std::collections::{BTreeMap, HashSet};
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use foldhash::quality::RandomState;
use kv_proto::ids::{ClientId, ExtentId};
use kv_proto::timestamp::Timestamp;
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

use super::error::DataError;
use super::etcd::key_index::IndexChange;
use super::options::Table;
use super::replica_state::{LocalReplicaState, Progress};
use super::rows::VersionHeader;
use super::sorted_run::{RunKeys, SortedRun};
use super::store::Store;
use super::{keys, rows};
use crate::command::{LEASED, Lifetime};

/// The bytes per row besides its key and value: its hash slot, allocator rounding and its slot during sorting.
const ROW_OVERHEAD: usize = 144;

/// The rows of this many drains count as recent. A memtable holds at least twice as many.
const RECENT_DRAINS: usize = 2;

/// A replica's buffer is negligible below 1/N of an equal share of one drain.
const NEGLIGIBLE_DIVISOR: usize = 4;

/// A pending change to the `latest` table. It is a single allocation, because one thread creates it and another frees
/// it.
#[derive(Clone, Debug)]
pub(crate) struct LatestRow {
    /// The key, followed by the row or by the deletion timestamp.
    bytes: Bytes,
    key_bytes: u32,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Written,
    /// A lease renewal, which keeps the commit timestamp.
    Renewed,
    Deleted,
}

impl LatestRow {
    /// Creates the row for a put.
    pub(crate) fn new(extent: ExtentId, key: &[u8], stamp: VersionHeader, value: &[u8]) -> Self {
        let row_bytes = rows::version_bytes(stamp, value);
        Self::made(extent, key, Kind::Written, row_bytes, |bytes| rows::write_version(bytes, stamp, value))
    }

    /// Creates the row for a put from an encoded version.
    pub(super) fn encoded(extent: ExtentId, key: &[u8], row: &[u8]) -> Self {
        Self::made(extent, key, Kind::Written, row.len(), |bytes| bytes.extend_from_slice(row))
    }

    /// Creates the row for a deletion at `commit`.
    pub(crate) fn deleted(extent: ExtentId, key: &[u8], commit: Timestamp) -> Self {
        let commit = commit.0.to_be_bytes();
        Self::made(extent, key, Kind::Deleted, commit.len(), |bytes| bytes.extend_from_slice(&commit))
    }

    /// Creates the row for a lease renewal, which watchers do not see.
    pub(crate) fn renewed(extent: ExtentId, key: &[u8], stamp: VersionHeader, value: &[u8]) -> Self {
        Self { kind: Kind::Renewed, ..Self::new(extent, key, stamp, value) }
    }

    fn made(extent: ExtentId, key: &[u8], kind: Kind, rest: usize, write: impl FnOnce(&mut Vec<u8>)) -> Self {
        let mut bytes = Vec::with_capacity(keys::latest_bytes(key) + rest);
        keys::write_latest(&mut bytes, extent, key);
        let key_bytes = u32::try_from(bytes.len()).expect("a key is bounded far below u32");
        write(&mut bytes);
        Self { bytes: bytes.into(), key_bytes, kind }
    }

    pub(crate) fn is_renewed(&self) -> bool {
        self.kind == Kind::Renewed
    }

    /// Returns the commit timestamp if this is a deletion.
    pub(super) fn deleted_at(&self) -> Option<Timestamp> {
        let commit = self.parts().1.first_chunk().filter(|_| self.kind == Kind::Deleted);
        commit.map(|commit| Timestamp(u64::from_be_bytes(*commit)))
    }

    fn parts(&self) -> (&[u8], &[u8]) {
        self.bytes.split_at(self.key_bytes as usize)
    }

    pub(super) fn key(&self) -> &[u8] {
        self.parts().0
    }

    pub(super) fn shared_key(&self) -> Bytes {
        self.bytes.slice(..self.key_bytes as usize)
    }

    /// Returns the size of the key and the row.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    pub(super) fn row(&self) -> Option<&[u8]> {
        (self.kind != Kind::Deleted).then(|| self.parts().1)
    }

    pub(super) fn shared_row(&self) -> Option<Bytes> {
        self.row().map(|row| self.bytes.slice_ref(row))
    }
}

/// Rows are found by their keys.
impl Borrow<[u8]> for LatestRow {
    fn borrow(&self) -> &[u8] {
        self.key()
    }
}

impl PartialEq for LatestRow {
    fn eq(&self, other: &Self) -> bool {
        self.key() == other.key()
    }
}

impl Eq for LatestRow {}

impl Hash for LatestRow {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key().hash(state);
    }
}

/// The writes of one chunk of entries.
#[derive(Debug, Default)]
pub(crate) struct ChunkWrites {
    /// Changes to the `latest` table, in order.
    pub(crate) latest: Vec<LatestRow>,
    /// The RocksDB keys of ranges in which `latest` deletes every row.
    pub(crate) deleted_ranges: Vec<(Vec<u8>, Vec<u8>)>,
    /// Whether the changes to `latest` belong to a sorted bulk load.
    pub(crate) is_bulk_load: bool,
    /// Rows that are not read until they are in RocksDB, in order. `None` deletes the row.
    pub(crate) once: Vec<(Table, Vec<u8>, Option<Vec<u8>>)>,
    /// The changes for the key index of an etcd keyspace, in order.
    pub(crate) indexed: Vec<IndexChange>,
    /// The earliest expiry time among the written keys.
    pub(crate) first_expiry: Option<Timestamp>,
    /// The latest one, or zero.
    pub(crate) last_expiry: Timestamp,
    /// The changed leases and attached keys, with their new expiry.
    pub(crate) leased: Vec<(Bytes, Lifetime)>,
    /// The changed sessions. `None` deletes the session.
    pub(crate) sessions: Vec<(ClientId, Option<Vec<u8>>)>,
    /// Whether the membership changed.
    pub(crate) membership: bool,
    /// The log index of the first check that quarantined the replica.
    pub(crate) quarantined: Option<u64>,
}

impl ChunkWrites {
    /// Returns the encoded keys that get a value.
    pub(crate) fn put_keys(&self) -> impl Iterator<Item = &[u8]> {
        self.latest.iter().filter(|row| row.row().is_some()).filter_map(|row| row.key().get(keys::ID_BYTES..))
    }

    /// Returns the encoded keys that get a value or lose it.
    pub(crate) fn written_keys(&self) -> impl Iterator<Item = &[u8]> + Clone {
        self.latest.iter().filter_map(|row| row.key().get(keys::ID_BYTES..))
    }

    /// Records a written key if it is a lease or attached to one.
    pub(crate) fn note_leased(&mut self, key: &[u8], ends: Lifetime) {
        if ends.marked() == Some(LEASED) {
            self.leased.push((Bytes::copy_from_slice(key), ends));
        }
    }
}

/// The combined writes of several chunks.
#[derive(Default)]
pub(super) struct BufferedWrites {
    pub(super) latest: HashSet<LatestRow, RandomState>,
    pub(super) deleted_ranges: Vec<(Vec<u8>, Vec<u8>)>,
    /// Whether any change to `latest` is not a part of a sorted bulk load.
    pub(super) has_ordinary_rows: bool,
    pub(super) once: Vec<(Table, Vec<u8>, Option<Vec<u8>>)>,
    pub(super) indexed: Vec<IndexChange>,
    pub(super) sessions: BTreeMap<ClientId, Option<Vec<u8>>>,
    pub(super) membership: bool,
    pub(super) quarantined: Option<u64>,
    /// The progress after the last chunk, or `None` if the batch is empty.
    pub(super) progress: Option<Arc<Progress>>,
    pub(super) bytes: usize,
}

impl BufferedWrites {
    pub(super) fn add(&mut self, changed: ChunkWrites, progress: Arc<Progress>) {
        let ChunkWrites { latest, deleted_ranges, is_bulk_load, once, sessions, membership, quarantined, .. } = changed;
        self.has_ordinary_rows |= !is_bulk_load && !latest.is_empty();
        self.deleted_ranges.extend(deleted_ranges);
        for row in latest {
            self.bytes += row.bytes.len();
            match self.latest.replace(row) {
                Some(before) => self.bytes -= before.bytes.len(),
                None => self.bytes += ROW_OVERHEAD,
            }
        }
        for (_, key, row) in &once {
            self.bytes += ROW_OVERHEAD + key.len() + row.as_ref().map_or(0, Vec::len);
        }
        self.once.extend(once);
        // The drain makes about two index rows of each change.
        self.bytes += changed.indexed.iter().map(|change| 2 * (ROW_OVERHEAD + change.key.len())).sum::<usize>();
        self.indexed.extend(changed.indexed);
        for (client, row) in sessions {
            self.bytes += row.as_ref().map_or(0, Vec::len);
            match self.sessions.insert(client, row) {
                Some(before) => self.bytes -= before.map_or(0, |row| row.len()),
                None => self.bytes += ROW_OVERHEAD,
            }
        }
        self.membership |= membership;
        self.quarantined = self.quarantined.or(quarantined);
        self.progress = Some(progress);
    }
}

/// Sorts rows by key. Keys are scattered in memory, and most differ soon after their common prefix, so those bytes are
/// read once per key instead of once per comparison.
pub(super) fn in_key_order(rows: &HashSet<LatestRow, RandomState>) -> Vec<&LatestRow> {
    let any = rows.iter().next().map_or(&[][..], LatestRow::key);
    let equal = |row: &LatestRow| any.iter().zip(row.key()).take_while(|(one, other)| one == other).count();
    let common = rows.iter().map(equal).min().unwrap_or(0);
    let mut sorted: Vec<_> = rows.iter().map(|row| (head(row.key().get(common..).unwrap_or_default()), row)).collect();
    sorted.sort_unstable_by(|(head, row), (other_head, other)| {
        head.cmp(other_head).then_with(|| row.key().cmp(other.key()))
    });
    sorted.into_iter().map(|(_, row)| row).collect()
}

/// Returns the first 16 bytes, padded with zeros, as a number with the same sort order.
fn head(key: &[u8]) -> u128 {
    let mut head = [0; 16];
    head.iter_mut().zip(key).for_each(|(to, from)| *to = *from);
    u128::from_be_bytes(head)
}

/// A replica's applied changes that are not yet in RocksDB.
#[derive(Default)]
pub(crate) struct WriteBuffer {
    rows: RwLock<Rows>,
    /// The unfinished sorted run. The lock serializes drains.
    run: Mutex<Option<SortedRun>>,
}

#[derive(Default)]
struct Rows {
    gathering: BufferedWrites,
    writing: Option<Arc<BufferedWrites>>,
    /// The keys of the unfinished sorted run.
    run_keys: Option<RunKeys>,
    /// The number of drains started.
    begun: u64,
    /// The row count of the last batch. The next batch reserves as many, to avoid rehashing.
    usual: usize,
    /// The commit timestamp of the last added chunk.
    last_commit: Timestamp,
    /// The values of `last_commit` when the latest drains began, newest first.
    drained_commits: [Timestamp; RECENT_DRAINS + 1],
}

impl Rows {
    fn is_empty(&self) -> bool {
        self.gathering.progress.is_none() && self.writing.is_none() && self.run_keys.is_none()
    }
}

/// What the write buffer has for a key of the `latest` table.
pub(crate) enum Buffered {
    /// The row, or `None` for a deletion.
    Row(Option<Bytes>),
    /// The row may be in the unfinished sorted run, which is not readable. Drain the buffer, and then read RocksDB.
    InSortedRun,
    /// RocksDB is up to date.
    Absent,
}

/// A read lock on the write buffer. It blocks applying, so hold it briefly.
pub(crate) struct WriteBufferGuard<'a>(RwLockReadGuard<'a, Rows>);

impl WriteBufferGuard<'_> {
    /// Returns an upper bound on the commit timestamps of readable rows, except those installed from a snapshot.
    pub(crate) fn last_commit(&self) -> Timestamp {
        self.0.last_commit
    }

    /// Returns whether a version was drained so recently that it is probably still in a memtable.
    pub(super) fn is_recent(&self, commit: Timestamp) -> bool {
        commit > self.0.drained_commits[RECENT_DRAINS]
    }

    /// Looks up a key of the `latest` table.
    pub(crate) fn get(&self, key: &[u8]) -> Buffered {
        let Rows { gathering, writing, run_keys, .. } = &*self.0;
        match (gathering.latest.get(key).or_else(|| writing.as_ref()?.latest.get(key)), run_keys) {
            (Some(row), _) => Buffered::Row(row.shared_row()),
            (None, Some(keys)) if keys.may_contain(key) => Buffered::InSortedRun,
            (None, _) => Buffered::Absent,
        }
    }
}

impl WriteBuffer {
    pub(crate) fn read(&self) -> WriteBufferGuard<'_> {
        WriteBufferGuard(self.rows.read())
    }

    /// Adds the writes of a chunk. Calls must be serialized and in log order.
    pub(crate) fn add(&self, store: &Store, changed: ChunkWrites, progress: Arc<Progress>) {
        let mut rows = self.rows.write();
        let before = rows.gathering.bytes;
        if rows.gathering.latest.is_empty() && !changed.latest.is_empty() {
            let usual = rows.usual;
            rows.gathering.latest.reserve(usual);
        }
        rows.last_commit = progress.last_commit;
        rows.gathering.add(changed, progress);
        store.write_buffer().changed(before, rows.gathering.bytes);
    }

    /// Takes the lock that serializes drains, for [`LocalReplicaState::add_run`]. Blocking.
    pub(super) fn exclude_drains(&self) -> MutexGuard<'_, Option<SortedRun>> {
        self.run.lock()
    }

    /// Returns the batch to write. If the write fails, the engine fails and the batch stays readable.
    fn begin(&self) -> Option<Arc<BufferedWrites>> {
        let mut rows = self.rows.write();
        if rows.writing.is_none() && rows.gathering.progress.is_some() {
            rows.usual = rows.gathering.latest.len();
            rows.writing = Some(Arc::new(std::mem::take(&mut rows.gathering)));
            rows.begun += 1;
            rows.drained_commits.rotate_right(1);
            rows.drained_commits[0] = rows.last_commit;
        }
        rows.writing.clone()
    }
}

impl LocalReplicaState {
    /// Drains the write buffer. On return, RocksDB contains everything that was applied before the call. Blocking.
    pub(crate) fn write_out(&self, store: &Store) -> Result<(), DataError> {
        self.drain(store, Drain::Completely)
    }

    /// Frees the memory of the write buffer. The rows of a bulk load may stay in its sorted run. Blocking.
    pub(crate) fn make_room(&self, store: &Store) -> Result<(), DataError> {
        self.drain(store, Drain::Memory)
    }

    /// Runs `work` while RocksDB has all drained rows, and no drain can add others. Blocking.
    pub(super) fn between_drains<T>(
        &self,
        store: &Store,
        work: impl FnOnce() -> Result<T, DataError>,
    ) -> Result<T, DataError> {
        let mut run = self.write_buffer.run.lock();
        self.settle(store, &mut run)?;
        store.check_healthy()?;
        work()
    }

    /// Adds a complete run of `writes` to the drained buffer, and ingests it. `latest` are their changes to that table.
    /// Meanwhile, reads of its keys wait. Blocking.
    pub(super) fn add_run(
        &self,
        store: &Store,
        mut run: MutexGuard<'_, Option<SortedRun>>,
        mut complete: SortedRun,
        writes: &BufferedWrites,
        latest: &[&LatestRow],
    ) -> Result<(), DataError> {
        complete.defer_index(&self.key_index, writes, latest)?;
        let mut rows = self.write_buffer.rows.write();
        assert!(rows.is_empty(), "the buffer was drained under the writer lock");
        rows.last_commit = complete.last_commit();
        rows.run_keys = Some(complete.keys());
        drop(rows);
        *run = Some(complete);
        self.settle(store, &mut run)
    }

    fn drain(&self, store: &Store, drain: Drain) -> Result<(), DataError> {
        let begun = {
            let rows = self.write_buffer.rows.read();
            if rows.is_empty() {
                let was_busy = rows.usual > 0;
                drop(rows);
                if was_busy {
                    self.write_buffer.rows.write().usual = 0;
                }
                return Ok(());
            }
            rows.begun
        };
        let mut run = self.write_buffer.run.lock();
        // The previous lock holder may have written these rows already.
        let written_meanwhile = {
            let rows = self.write_buffer.rows.read();
            rows.begun > begun && rows.writing.is_none()
        };
        if !written_meanwhile && let Some(writing) = self.write_buffer.begin() {
            let rows = in_key_order(&writing.latest);
            // A run that is ingested at once would be a small file.
            let may_begin_run = drain == Drain::Memory;
            if !SortedRun::take(&mut run, store, self.shard, &writing, &rows, may_begin_run)? {
                self.finish_run(store, &mut run)?;
                self.write_batch(store, &writing, rows)?;
            } else if let Some(run) = run.as_mut() {
                run.defer_index(&self.key_index, &writing, &rows)?;
            }
            let mut buffered = self.write_buffer.rows.write();
            let earlier_keys = std::mem::replace(&mut buffered.run_keys, run.as_ref().map(SortedRun::keys));
            let written = buffered.writing.take();
            drop(buffered);
            store.write_buffer().changed(writing.bytes, 0);
            // Free the rows outside the lock.
            drop((written, writing, earlier_keys));
        }
        if drain == Drain::Completely || run.as_ref().is_none_or(|run| run.is_full(store)) {
            self.settle(store, &mut run)?;
        }
        store.check_healthy()
    }

    /// Ends the sorted run, and then rebalances the key index, which needs all drained rows in RocksDB.
    fn settle(&self, store: &Store, run: &mut Option<SortedRun>) -> Result<(), DataError> {
        self.finish_run(store, run)?;
        self.key_index.rebalance(store)
    }

    /// If the ingestion fails, the engine fails and the run's keys stay unreadable.
    fn finish_run(&self, store: &Store, run: &mut Option<SortedRun>) -> Result<(), DataError> {
        if let Some(run) = run.take() {
            let pending = self.empty_ranges.begin_ingestion(run.keys().span().as_ref());
            run.ingest(store, self.shard)?;
            drop(pending);
            let keys = self.write_buffer.rows.write().run_keys.take();
            // Free the rows outside the lock.
            drop(keys);
        }
        Ok(())
    }
}

/// How far a drain goes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Drain {
    /// Until RocksDB has all rows.
    Completely,
    /// Until the rows have left memory.
    Memory,
}

/// The memory budget that all write buffers of a node share.
#[derive(Debug)]
pub(crate) struct WriteBufferBudget {
    bytes: AtomicUsize,
    /// A third of the budget. One third holds the rows being drained, one their RocksDB batch, and one the rows applied
    /// meanwhile.
    third: usize,
}

impl WriteBufferBudget {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { bytes: AtomicUsize::new(0), third: bytes_max / 3 }
    }

    fn changed(&self, before: usize, after: usize) {
        if after >= before {
            self.bytes.fetch_add(after - before, Ordering::Relaxed);
        } else {
            self.bytes.fetch_sub(before - after, Ordering::Relaxed);
        }
    }

    /// Returns the size of the rows that one drain usually writes.
    pub(super) fn drain_bytes(&self) -> usize {
        self.third
    }

    /// Returns the total buffered bytes.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns whether a background drain should start.
    pub(crate) fn is_due(&self) -> bool {
        self.bytes() >= self.third
    }

    /// Returns whether draining this one of so many buffers would free next to nothing.
    pub(super) fn is_negligible(&self, buffer: &WriteBuffer, buffers: usize) -> bool {
        let Rows { gathering, writing, .. } = &*buffer.rows.read();
        let bytes = gathering.bytes + writing.as_ref().map_or(0, |writing| writing.bytes);
        bytes < self.third / NEGLIGIBLE_DIVISOR / buffers.max(1)
    }

    /// Returns whether the buffers need backpressure.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes() >= self.third * 2
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn rows_are_written_in_key_order_regardless_of_shared_prefixes(
            common in proptest::collection::vec(any::<u8>(), 0..20),
            ends in proptest::collection::vec(proptest::collection::vec(0_u8..3, 0..40), 0..60),
        ) {
            let row = |end: Vec<u8>| LatestRow::deleted(ExtentId(1), &[common.as_slice(), &end].concat(), Timestamp(1));
            let rows: HashSet<_, RandomState> = ends.into_iter().map(row).collect();
            let mut expected: Vec<_> = rows.iter().map(LatestRow::key).collect();
            expected.sort_unstable();
            prop_assert_eq!(in_key_order(&rows).into_iter().map(LatestRow::key).collect::<Vec<_>>(), expected);
        }
    }
}
