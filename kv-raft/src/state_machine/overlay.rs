//! The state that a command sees while a batch (chunk) of log entries is applied: the stored data, overlaid with the
//! writes of earlier commands in the chunk.
//!
//! As an optimization, the overlay records writes only if some command in the chunk reads keys.
//!
//! Not here: client reads (`data_engine::read`).

use std::borrow::Cow;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;
use kv_proto::ids::{ExtentId, LeaseId, ShardId};
use kv_proto::key_range::KeyRange;
use kv_proto::timestamp::Timestamp;

use super::decide::{Version, View};
use super::session::Sessions;
use super::transactions::Transactions;
use crate::blocking::off_async_threads;
use crate::command::{Lifetime, Versioned};
use crate::data_engine::rows::{VersionHeader, damaged, read_version};
use crate::data_engine::{
    Areas, Buffered, DataError, EtcdShard, LocalReplicaState, PinnedSnapshots, RowHeader, RowValue, Store, Table, keys,
};

/// The writes of earlier commands in the chunk. `None` is a deletion.
type Written<'a> = BTreeMap<&'a [u8], Option<Stored<'a>>>;

/// A version written earlier in the chunk. An unchanged value is the one from before the chunk.
type Stored<'a> = (RowHeader, RowValue<'a>);

/// Receives a key and its header, and returns whether the iteration ends.
type Visitor<'v> = &'v mut dyn FnMut(&[u8], RowHeader) -> bool;

/// The stored state combined with the current chunk's writes.
pub(crate) struct Overlay<'a, 's> {
    store: &'s Store,
    replica_state: &'s LocalReplicaState,
    areas: &'s Areas,
    sessions: &'s mut Sessions,
    transactions: &'s mut Transactions,
    /// The pinned snapshots.
    pins: PinnedSnapshots,
    /// Whether the current command keeps the versions that it replaces.
    keeps_history: bool,
    /// The commit timestamp of the previous command.
    last_commit: Timestamp,
    /// None if no command of the chunk reads.
    written: Option<Written<'a>>,
    /// Whether a later command may read the writes of the current one.
    is_recording: bool,
    /// Headers that were read ahead for the current command, in key order.
    preloaded: Vec<(&'a [u8], VersionHeader)>,
    /// The index after the last preloaded header that was found. Commands usually ask for them in order.
    next_preloaded: Cell<usize>,
    /// One key with its current version, until the next write.
    prefetched: Option<(Bytes, Option<Versioned>)>,
}

impl<'a, 's> Overlay<'a, 's> {
    pub(crate) fn new(
        store: &'s Store,
        replica_state: &'s LocalReplicaState,
        areas: &'s Areas,
        sessions: &'s mut Sessions,
        transactions: &'s mut Transactions,
        reads: bool,
    ) -> Self {
        let pins = PinnedSnapshots::default();
        let keeps_history = false;
        Self {
            store,
            replica_state,
            areas,
            sessions,
            transactions,
            pins,
            keeps_history,
            last_commit: Timestamp(0),
            written: reads.then(Written::new),
            is_recording: true,
            preloaded: Vec::new(),
            next_preloaded: Cell::new(0),
            prefetched: None,
        }
    }

    /// Prepares to evaluate a command at `commit`, after one at `last_commit`.
    pub(crate) fn begin(&mut self, last_commit: Timestamp, commit: Timestamp) {
        self.last_commit = last_commit;
        self.keeps_history = self.replica_state.keeps_history(&self.pins, commit);
        self.preloaded.clear();
    }

    /// Reads a key once for a command that will compare it, replace it and keep its old version.
    pub(super) fn prefetch(&mut self, key: Bytes) -> Result<(), DataError> {
        let version = self.owned_version(&key)?;
        self.prefetched = Some((key, version));
        Ok(())
    }

    /// Returns the current version of a key. Its value shares no memory with other rows.
    pub(super) fn owned_version(&self, key: &[u8]) -> Result<Option<Versioned>, DataError> {
        match self.prefetched(key) {
            Some(version) => Ok(version.cloned()),
            None => self.read_value(key, |header, value| header.with_value(Bytes::copy_from_slice(value))),
        }
    }

    fn prefetched(&self, key: &[u8]) -> Option<Option<&Versioned>> {
        self.prefetched.as_ref().filter(|(own, _)| own == key).map(|(_, version)| version.as_ref())
    }

    /// Saves the current command the lookups of these keys, which are in key order.
    pub(crate) fn preload(&mut self, headers: Vec<(&'a [u8], VersionHeader)>) {
        self.preloaded = headers;
    }

    fn preloaded(&self, key: &[u8]) -> Option<VersionHeader> {
        let next = self.next_preloaded.get();
        let is_next = self.preloaded.get(next).is_some_and(|(own, _)| *own == key);
        let at = if is_next { next } else { self.preloaded.binary_search_by_key(&key, |(own, _)| own).ok()? };
        self.next_preloaded.set(at + 1);
        self.preloaded.get(at).map(|(_, stamp)| *stamp)
    }

    pub(crate) fn pins_mut(&mut self) -> &mut PinnedSnapshots {
        &mut self.pins
    }

    /// Makes a write visible to later commands.
    pub(crate) fn record(&mut self, key: &'a [u8], version: Option<Stored<'a>>) {
        self.prefetched = None;
        if let Some(written) = self.written.as_mut().filter(|_| self.is_recording) {
            written.insert(key, version);
        }
    }

    /// Stops recording writes, once the chunk's last command has been evaluated.
    pub(crate) fn end_reads(&mut self) {
        self.is_recording = false;
    }

    /// Returns a key's current value, relative to the state before the chunk.
    pub(super) fn chunk_value(&self, key: &[u8]) -> RowValue<'a> {
        self.earlier(key).flatten().map_or(RowValue::Unchanged, |(_, value)| *value)
    }

    /// Returns the header of a key's current version, without reading a blob.
    pub(super) fn header(&self, key: &[u8]) -> Result<Option<RowHeader>, DataError> {
        match self.earlier(key) {
            Some(version) => Ok(version.map(|(header, _)| *header)),
            None => self.stored(key, RowHeader::of_row, |key| self.store.header(key)),
        }
    }

    /// Returns whether any replica of this node may have a value of the size of a blob.
    pub(super) fn may_have_large_values(&self) -> bool {
        self.store.may_have_headers()
    }

    /// Returns the size of a key's value before the chunk. A small one may count as 0, which saves a disk read.
    pub(super) fn large_value_bytes(&self, key: &[u8]) -> Result<usize, DataError> {
        if !self.may_have_large_values() {
            return Ok(0);
        }
        let header = self.stored(key, RowHeader::of_row, |key| self.store.large_header(key))?;
        Ok(header.map_or(0, |header| header.value_bytes))
    }

    pub(crate) fn sessions_mut(&mut self) -> &mut Sessions {
        self.sessions
    }

    pub(crate) fn transactions_mut(&mut self) -> &mut Transactions {
        self.transactions
    }

    fn earlier(&self, key: &[u8]) -> Option<Option<&Stored<'a>>> {
        self.written.as_ref().and_then(|written| written.get(key)).map(Option::as_ref)
    }

    /// Returns the chunk's earlier writes in `range`.
    fn written_within(&self, range: &KeyRange) -> impl Iterator<Item = (&'a [u8], &Option<Stored<'a>>)> {
        let end = if range.end().is_empty() { Bound::Unbounded } else { Bound::Excluded(range.end().as_ref()) };
        let bounds = (Bound::Included(range.start().as_ref()), end);
        self.written
            .iter()
            .flat_map(move |written| written.range::<[u8], _>(bounds))
            .map(|(key, version)| (*key, version))
    }

    /// Visits the keys of a range in order, without reading blobs, until `ends` returns true.
    pub(crate) fn walk_headers(&self, range: &KeyRange, fills_cache: bool, ends: Visitor<'_>) -> Result<(), DataError> {
        // The write buffer is unordered, so drain it first.
        self.replica_state.write_out(self.store)?;
        for (extent, stretch) in self.areas.within(range) {
            if self.walk_in(extent, &stretch, fills_cache, ends)? {
                break;
            }
        }
        Ok(())
    }

    /// Visits the keys of a range in one extent. Returns whether `ends` stopped the iteration.
    fn walk_in(
        &self,
        extent: ExtentId,
        range: &KeyRange,
        fills_cache: bool,
        ends: Visitor<'_>,
    ) -> Result<bool, DataError> {
        let (start, end) = keys::latest_range(extent, range);
        let mut stored = self.store.scan_headers(Table::Latest, &start, &end, fills_cache);
        let mut earlier = self.written_within(range).peekable();
        loop {
            let (key, header) = stored.header()?.unzip();
            let found = key.map(|key| key.get(keys::ID_BYTES..).ok_or_else(|| damaged("key"))).transpose()?;
            let is_earlier = earlier.peek().is_some_and(|(key, _)| found.is_none_or(|found| *key <= found));
            if is_earlier && let Some((key, version)) = earlier.next() {
                if found == Some(key) {
                    stored.advance();
                }
                if version.is_some_and(|(header, _)| ends(key, header)) {
                    return Ok(true);
                }
            } else if let Some((key, header)) = found.zip(header) {
                if ends(key, header) {
                    return Ok(true);
                }
                stored.advance();
            } else {
                return Ok(false);
            }
        }
    }

    /// Visits the visible keys of a lease in an etcd keyspace in order, with the sizes of their values, until `ends`
    /// returns true. Blocking.
    pub(super) fn walk_attached(
        &self,
        shard: &EtcdShard,
        lease: LeaseId,
        ends: &mut dyn FnMut(&[u8], usize) -> bool,
    ) -> Result<(), DataError> {
        self.replica_state.write_out(self.store)?;
        let extent = self.areas.of(&shard.encode(&[]));
        let (start, end) = keys::attachments_from(extent, lease, &[]);
        let mut stored = self.store.scan(Table::Meta, &start, &end);
        let written = self.written.iter().flatten().filter_map(|(key, version)| Some((*key, version.as_ref()?)));
        let mut earlier = written
            .filter(|(key, (header, _))| header.stamp.ends == Lifetime::With(lease) && shard.is_visible(key))
            .peekable();
        loop {
            let found = stored.row()?.map(|(key, _)| keys::attached_key(key));
            while let Some((key, (header, _))) = earlier.next_if(|(key, _)| found.is_none_or(|found| *key < found)) {
                if ends(key, header.value_bytes) {
                    return Ok(());
                }
            }
            let Some(key) = found else { return Ok(()) };
            if self.earlier(key).is_none() {
                let header = self.store.header(&keys::latest(extent, key))?.ok_or_else(|| damaged("key of a lease"))?;
                if ends(key, header.value_bytes) {
                    return Ok(());
                }
            }
            stored.advance();
        }
    }

    /// Passes the current version of a key to `read`, without copying its value. A row from RocksDB is cached, because
    /// a value that one command patches or copies is often the subject of the next.
    pub(super) fn read_value<T>(
        &self,
        key: &[u8],
        read: impl Fn(VersionHeader, &[u8]) -> T,
    ) -> Result<Option<T>, DataError> {
        if let Some(version) = self.prefetched(key) {
            return Ok(version.map(|version| read(VersionHeader::of(version), &version.value)));
        }
        match self.earlier(key) {
            Some(None) => Ok(None),
            Some(Some((header, RowValue::New(value)))) => Ok(Some(read(header.stamp, value))),
            Some(Some((header, RowValue::Unchanged))) => self.read_stored_value(key, |_, old| read(header.stamp, old)),
            None => self.read_stored_value(key, read),
        }
    }

    /// Like [`Overlay::read_value`], but ignores the writes of the chunk.
    fn read_stored_value<T>(
        &self,
        key: &[u8],
        read: impl Fn(VersionHeader, &[u8]) -> T,
    ) -> Result<Option<T>, DataError> {
        let read = |row: &[u8]| read_version(row).map(|(stamp, value)| read(stamp, value));
        self.stored(key, read, |key| {
            let gate = &self.replica_state.gate;
            let ticket = gate.ticket();
            self.store.get(Table::Latest, key, |row| {
                self.store.rows().remember(gate, ticket, key, row);
                read(row)
            })
        })
    }

    /// Reads the row that earlier chunks left: with `in_memory` from the write buffer or the row cache, or with `stored`
    /// from RocksDB.
    fn stored<T>(
        &self,
        key: &[u8],
        in_memory: impl FnOnce(&[u8]) -> Result<T, DataError>,
        stored: impl FnOnce(&[u8]) -> Result<Option<T>, DataError>,
    ) -> Result<Option<T>, DataError> {
        let key = keys::latest(self.areas.of(key), key);
        let found = self.replica_state.write_buffer.read().get(&key);
        match found {
            Buffered::Row(row) => return row.map(|row| in_memory(&row)).transpose(),
            Buffered::InSortedRun => off_async_threads(|| self.replica_state.write_out(self.store))?,
            Buffered::Absent => {}
        }
        match self.store.rows().get(&key) {
            Some(row) => in_memory(&row).map(Some),
            None => stored(&key),
        }
    }
}

impl View for Overlay<'_, '_> {
    type Error = DataError;

    fn stamp(&self, key: &[u8]) -> Result<Option<VersionHeader>, DataError> {
        if let Some(version) = self.prefetched(key) {
            return Ok(version.map(VersionHeader::of));
        }
        if let Some(stamp) = self.preloaded(key) {
            return Ok(Some(stamp));
        }
        if let Some(version) = self.earlier(key) {
            return Ok(version.map(|(header, _)| header.stamp));
        }
        let stored = |key: &[u8]| Ok(self.store.header(key)?.map(|header| header.stamp));
        self.stored(key, |row| Ok(read_version(row)?.0), stored)
    }

    fn version(&self, key: &[u8]) -> Result<Option<Version<'_>>, DataError> {
        if let Some(Some((header, RowValue::New(value)))) = self.earlier(key) {
            return Ok(Some(Version { stamp: header.stamp, value: Cow::Borrowed(value) }));
        }
        self.read_value(key, |stamp, value| Version { stamp, value: Cow::Owned(value.to_vec()) })
    }

    fn walk(&self, range: &KeyRange, ends: &mut dyn FnMut(&[u8], VersionHeader) -> bool) -> Result<(), DataError> {
        self.walk_headers(range, true, &mut |key, header| ends(key, header.stamp))
    }

    fn sessions(&self) -> &Sessions {
        self.sessions
    }

    fn transactions(&self) -> &Transactions {
        self.transactions
    }

    fn shard(&self) -> ShardId {
        self.replica_state.shard
    }

    fn last_commit(&self) -> Timestamp {
        self.last_commit
    }

    fn keeps_history(&self) -> bool {
        self.keeps_history
    }
}
