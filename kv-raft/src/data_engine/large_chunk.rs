//! Writes a chunk of log entries whose values are too large for the write buffer, in bounded memory.
//!
//! A command of a few kilobytes can change the expiry of hundreds of large values, and its limit comes from the memory
//! of the leader. Beyond a size that follows from this node's memory, a chunk's rows omit their values. The values are
//! then copied one at a time into a sorted run, so they pass neither a write batch nor the memtable (docs/adr/0078).
//!
//! Invariants: the run is ingested atomically with the chunk's other rows and its applied log id; until then RocksDB
//! has the state before the chunk, from which the unchanged values are read.
//!
//! Not here: waiting for memory before a chunk (`state_machine::footprint`); the files (`sorted_run`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::error::DataError;
use super::etcd::large_deletion::{self, DeletedRange};
use super::file_set::FileSet;
use super::keys;
use super::options::Table;
use super::replica_state::{LocalReplicaState, Progress};
use super::rows::{self, MembershipRow, damaged, read_version};
use super::sorted_run::SortedRun;
use super::store::Store;
use super::write_buffer::{BufferedWrites, ChunkWrites, LatestRow, in_key_order};

/// A chunk may always pass this much through the write buffer. Only commands that rewrite stored values exceed it.
const BUFFERED_BYTES_MIN: usize = 16 << 20;

/// With more write memory, a chunk may pass 1/N of it through the write buffer, which is less than a memtable.
const BUFFERED_DIVISOR: usize = 4;

/// The value that a write gives its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowValue<'a> {
    /// A value from a command.
    New(&'a [u8]),
    /// The value that the key had before. The write changes only the header.
    Unchanged,
}

/// Counts the values that a chunk writes, and remembers those that its rows omit.
#[derive(Debug)]
pub(crate) struct ChunkValues<'a> {
    bytes: usize,
    buffered_bytes_max: usize,
    held_bytes_max: usize,
    /// The last value of each key whose row has an empty one, by its key in the `latest` table.
    omitted: BTreeMap<Bytes, RowValue<'a>>,
}

impl<'a> ChunkValues<'a> {
    /// Begins a chunk. Watchers read the rows from memory, so they hold whatever this node would accept as the leader.
    pub(crate) fn new(store: &Store, replica_state: &LocalReplicaState) -> Self {
        let buffered_bytes_max = (store.options().write_buffer_bytes / BUFFERED_DIVISOR).max(BUFFERED_BYTES_MIN);
        let watched_bytes = if replica_state.change_buffer.is_followed() { store.rewrite_bytes_max() } else { 0 };
        let held_bytes_max = buffered_bytes_max.saturating_add(watched_bytes);
        Self { bytes: 0, buffered_bytes_max, held_bytes_max, omitted: BTreeMap::new() }
    }

    /// Returns the memory that a chunk needs to copy values of this size: for its rows, and for their write batch.
    pub(crate) fn memory_bytes(&self, copied_bytes: usize) -> usize {
        copied_bytes.min(self.held_bytes_max) + copied_bytes.min(self.buffered_bytes_max)
    }

    /// Returns whether the next row must omit its value.
    pub(crate) fn is_full(&self) -> bool {
        self.bytes > self.held_bytes_max
    }

    /// Counts the value of a row.
    pub(crate) fn add(&mut self, row: &LatestRow, value: RowValue<'a>, value_bytes: usize) {
        if self.is_full() {
            self.omitted.insert(row.shared_key(), value);
        }
        self.bytes += value_bytes;
    }

    /// Returns whether any row omits its value.
    pub(crate) fn has_omitted(&self) -> bool {
        !self.omitted.is_empty()
    }

    /// Returns whether the chunk needs [`LocalReplicaState::write_large_chunk`].
    pub(crate) fn is_large(&self) -> bool {
        self.bytes > self.buffered_bytes_max
    }

    /// Returns a row with its value, if it omits one. Blocking.
    fn restore(&self, store: &Store, key: &[u8], row: &[u8]) -> Result<Option<Vec<u8>>, DataError> {
        let (stamp, _) = read_version(row)?;
        match self.omitted.get(key) {
            None => Ok(None),
            Some(RowValue::New(value)) => Ok(Some(rows::version(stamp, value))),
            Some(RowValue::Unchanged) => {
                let found = store.get(Table::Latest, key, |old| Ok(rows::version(stamp, read_version(old)?.1)))?;
                found.ok_or_else(|| damaged("rewritten key")).map(Some)
            }
        }
    }
}

impl LocalReplicaState {
    /// Writes the earlier chunks and then this one to RocksDB, durably. If the chunk is a large deletion, it also deletes
    /// the remaining keys of `ranges`, and then lets `complete` add the rows that depend on their number. Returns the
    /// resulting progress. The caller holds the writer lock. Blocking.
    pub(crate) fn write_large_chunk(
        &self,
        store: &Store,
        mut changed: ChunkWrites,
        values: &ChunkValues<'_>,
        ranges: &mut [DeletedRange],
        mut progress: Progress,
        complete: impl FnOnce(&[DeletedRange], &mut ChunkWrites),
    ) -> Result<Arc<Progress>, DataError> {
        self.write_out(store)?;
        let drains = self.write_buffer.exclude_drains();
        let writing = store.rows().begin_write(&self.gate);
        let mut files = FileSet::new(store)?;
        if !ranges.is_empty() {
            large_deletion::write(store, self, &writing, &mut files, &mut changed, ranges, &mut progress)?;
            complete(ranges, &mut changed);
        }
        let progress = Arc::new(progress);
        // The deleted ranges need no tombstones, because each of their keys has one.
        let mut writes = BufferedWrites::default();
        writes.add(changed, Arc::clone(&progress));
        let latest = in_key_order(&writes.latest);
        let mut run = SortedRun::begin(store, files, Arc::clone(&progress), None)?;
        for row in &latest {
            let restored = row.row().map(|bytes| values.restore(store, row.key(), bytes)).transpose()?.flatten();
            run.replace(store, row.key(), restored.as_deref().or(row.row()))?;
            self.deletions.fetch_add(u64::from(row.row().is_none()), Ordering::Relaxed);
        }
        run.defer_other_tables(&writes);
        if writes.membership {
            let row = rows::encode(&MembershipRow::from(progress.membership.as_ref()));
            run.defer(Table::Meta, keys::meta_membership(self.shard), Some(row));
        }
        if let Some(checked) = writes.quarantined {
            run.defer(Table::Meta, keys::meta_quarantine(self.shard), Some(checked.to_be_bytes().to_vec()));
        }
        latest.iter().for_each(|row| writing.update(row.key(), None));
        self.add_run(store, drains, run, &writes, &latest).map(|()| progress)
    }
}
