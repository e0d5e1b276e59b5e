//! Read-ahead: loads the rows that a log entry or a batch is about to read into the caches, on several threads at once.
//!
//! Applying an entry and evaluating Redis commands read one key after another. With reads of 1 ms, 64 uncached keys
//! would take 64 ms. A [`ReadAhead`] collects those keys first, and reads them in about 1 ms (docs/adr/0137).
//!
//! Invariants: it is only a hint, so a skipped key or a failed read changes no result; rows enter the row cache as they
//! do for a get; at most one of its threads reads without a turn of the [`ReadScheduler`].
//!
//! Not here: the keys of an entry (`state_machine::entry_reads`); the order of turns (kv-node-state, `work`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use kv_proto::ids::ShardId;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use rocksdb::{ErrorKind, ReadOptions, ReadTier};

use super::DataEngine;
use super::cache_stats::thread_block_lookups;
use super::error::DataError;
use super::options::{BLOB_BYTES_MIN, Table, block_cache_bytes};
use super::read::ReadView;
use super::store::Store;
use super::write_buffer::Buffered;
use crate::blocking::{off_async_threads, spawn_blocking};

/// The most threads of one read-ahead, which is half of a node's turns.
const THREADS_MAX: usize = 64;

/// The most keys that a thread reads in one turn.
const SLICE_KEYS_MAX: usize = 16;

/// Up to this many neighbouring keys share a thread, because several threads would each read their common block.
const NEIGHBOURS_MAX: usize = 8;

/// A thread gets keys for at least this time, because a shorter wait costs less than the handoff to another thread.
const SLICE_MICROS_MIN: u64 = 200;

/// The time of a read until one has been measured. The simulation never measures it.
const READ_MICROS_ASSUMED: u64 = 1000;

/// More keys gain no concurrency, and delay the first result.
const WINDOW_KEYS_MAX: usize = 1024;

/// The size of a block, because larger rows are stored in blob files.
const BLOCK_BYTES: usize = BLOB_BYTES_MIN;

/// The memory of a thread that reads small rows: a compressed block, the same block decompressed, and the row.
const SMALL_READ_BYTES: usize = 4 * BLOCK_BYTES;

/// One read-ahead loads at most 1/N of the block cache, so that it does not evict its own blocks before their use.
const CACHE_DIVISOR: usize = 2;

/// [`ReadView::cold_keys`] examines all keys only if one in this many is not cached.
const SAMPLE_STRIDE: usize = 16;

/// More keys are examined off the async threads.
pub(crate) const INLINE_KEYS_MAX: usize = 256;

/// Shares a node's disk and memory between read-ahead and other reads.
pub trait ReadScheduler: Send + Sync + 'static {
    /// Runs `read` on a blocking thread, once the shard's tenant has a turn and `bytes_max` of memory. Returns `None` if
    /// the node is stopping. Dropping the future gives up the wait.
    fn run(&self, shard: ShardId, bytes_max: usize, read: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, Option<()>>;
}

/// The state that all read-aheads of an engine share.
pub(super) struct Readers {
    scheduler: Box<dyn ReadScheduler>,
    loaded_keys: Counter,
    /// A moving average of the time to read an uncached key.
    read_micros: AtomicU64,
}

/// The part of a row that will be read. The two differ only for values in blob files.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowPart {
    /// Its commit timestamp, expiry and size.
    Header,
    /// The whole row.
    Value,
}

/// The uncached keys that will soon be read. They must belong to one engine and one keyspace.
#[derive(Default)]
pub struct ReadAhead {
    keys: BTreeMap<Bytes, (ReadView, RowPart)>,
}

/// The keys that one thread reads in one turn.
type Slice = Vec<(Bytes, (ReadView, RowPart))>;

/// The work that the threads of a read-ahead share.
struct Slices {
    unread: VecDeque<Slice>,
    running: usize,
    cache_bytes_left: usize,
}

impl DataEngine {
    /// Switches read-ahead on. Only the first call has an effect. The scheduler must not keep a view of this engine.
    pub fn enable_read_ahead(&self, scheduler: impl ReadScheduler, loaded_keys: Counter) {
        let readers = Readers { scheduler: Box::new(scheduler), loaded_keys, read_micros: READ_MICROS_ASSUMED.into() };
        let _ = self.store().readers().set(readers);
    }

    pub(crate) fn reads_ahead(&self) -> bool {
        self.store().readers().get().is_some()
    }
}

/// Returns the number of blocks that this thread has read from disk so far.
pub(crate) fn thread_disk_reads() -> u64 {
    thread_block_lookups().misses
}

impl ReadAhead {
    /// Adds an encoded key, unless it is cached or outside the view's range. Never blocks.
    pub fn add(&mut self, view: &ReadView, key: &[u8], part: RowPart) {
        if let Some((_, known)) = self.keys.get_mut(key) {
            *known = part.max(*known);
        } else if view.needs_disk(key, part) {
            self.keys.insert(Bytes::copy_from_slice(key), (view.clone(), part));
        }
    }

    /// Returns the number of uncached keys.
    #[must_use]
    pub fn len(&self) -> usize {
        self.keys.len()
    }

    /// Returns whether all keys are cached.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    /// Returns whether the caller should use these keys before it reads further ones ahead.
    #[must_use]
    pub fn is_full(&self) -> bool {
        // A key may need a partition of its filter besides its block.
        let keys_max = |view: &ReadView| (cache_bytes_max(view.store()) / (2 * BLOCK_BYTES)).min(WINDOW_KEYS_MAX);
        self.first_view().is_some_and(|view| self.len() >= keys_max(view))
    }

    /// Loads the keys, for a caller that would otherwise read them itself without a turn. One thread therefore needs
    /// none, and a busy node delays the caller no more than it would without read-ahead.
    pub fn load(self) -> BoxFuture<'static, ()> {
        self.run(false).boxed()
    }

    /// Loads the keys, for a caller whose own reads wait for turns.
    pub fn load_in_turns(self) -> BoxFuture<'static, ()> {
        self.run(true).boxed()
    }

    fn first_view(&self) -> Option<&ReadView> {
        self.keys.values().next().map(|(view, _)| view)
    }

    async fn run(self, first_needs_turn: bool) {
        let Some(view) = self.first_view().cloned() else { return };
        let store = view.store();
        let Some(readers) = store.readers().get() else { return };
        let unread = self.into_slices(readers.read_micros.load(Ordering::Relaxed));
        let thread_count = unread.len().min(THREADS_MAX);
        let slices = Arc::new(Mutex::new(Slices { unread, running: 0, cache_bytes_left: cache_bytes_max(store) }));
        let bytes_max = if store.may_have_large_rows() { kv_proto::etcd::VALUE_BYTES_MAX } else { SMALL_READ_BYTES };
        let start = |needs_turn: bool| {
            let slices = Arc::clone(&slices);
            let read = move || read_next_slice(&slices);
            let done = if needs_turn {
                readers.scheduler.run(view.replica_state().shard, bytes_max, Box::new(read))
            } else {
                spawn_blocking(read).map(Result::ok).boxed()
            };
            async move { done.await.map(|()| needs_turn) }
        };
        let mut threads = FuturesUnordered::new();
        for number in 0..thread_count {
            threads.push(start(first_needs_turn || number > 0));
        }
        while let Some(Some(needs_turn)) = threads.next().await {
            let (unread, running) = {
                let slices = slices.lock();
                (slices.unread.len(), slices.running)
            };
            if unread + running == 0 {
                // This gives up the turns that have not come yet.
                return;
            }
            if unread > 0 && (!needs_turn || unread + running > threads.len()) {
                threads.push(start(needs_turn));
            }
        }
    }

    fn into_slices(self, read_micros: u64) -> VecDeque<Slice> {
        let lengths = slice_lengths(self.keys.keys().map(Bytes::as_ref), read_micros);
        let mut keys = self.keys.into_iter();
        lengths.into_iter().map(|length| keys.by_ref().take(length).collect()).collect()
    }
}

fn cache_bytes_max(store: &Store) -> usize {
    block_cache_bytes(store.options()) / CACHE_DIVISOR
}

/// Divides sorted keys among threads, on a disk whose reads take `read_micros`.
fn slice_lengths<'k>(keys: impl ExactSizeIterator<Item = &'k [u8]>, read_micros: u64) -> Vec<usize> {
    let worth_a_thread = (SLICE_MICROS_MIN / read_micros.max(1)) as usize;
    let share = keys.len().div_ceil(THREADS_MAX).max(worth_a_thread).min(SLICE_KEYS_MAX);
    let mut lengths = Vec::new();
    let mut previous_stem = None;
    for key in keys {
        let stem = key.split_last().map(|(_, stem)| stem);
        let length_max = if stem == previous_stem { share.max(NEIGHBOURS_MAX) } else { share };
        match lengths.last_mut() {
            Some(length) if *length < length_max => *length += 1,
            Some(_) | None => lengths.push(1),
        }
        previous_stem = stem;
    }
    lengths
}

/// Reads the next slice, if another thread has not taken it. Blocking.
fn read_next_slice(slices: &Mutex<Slices>) {
    let slice = {
        let mut slices = slices.lock();
        let Some(slice) = slices.unread.pop_front() else { return };
        slices.running += 1;
        slice
    };
    for (position, (key, (view, part))) in slice.into_iter().enumerate() {
        let Some(readers) = view.store().readers().get() else { break };
        let (began, blocks_before) = (Instant::now(), thread_disk_reads());
        // The caller's own read reports an error.
        let value_bytes = view.load_row(&key, part).unwrap_or(0);
        let blocks = thread_disk_reads().saturating_sub(blocks_before) as usize;
        readers.loaded_keys.inc();
        // Later keys may share the block of the first.
        if position == 0 && blocks > 0 && !cfg!(feature = "sim") {
            // A race with another thread loses one sample.
            let average = (3 * readers.read_micros.load(Ordering::Relaxed) + began.elapsed().as_micros() as u64) / 4;
            readers.read_micros.store(average, Ordering::Relaxed);
        }
        let mut slices = slices.lock();
        slices.cache_bytes_left = slices.cache_bytes_left.saturating_sub(blocks * BLOCK_BYTES + value_bytes);
        if slices.cache_bytes_left == 0 {
            slices.unread.clear();
            break;
        }
    }
    slices.lock().running -= 1;
}

impl ReadView {
    /// Returns the uncached ones of these encoded keys, or none if a sample of them is cached. An async thread may call
    /// it: its tasks move away while many keys are examined.
    #[must_use]
    pub fn cold_keys<'k>(&self, keys: impl Iterator<Item = &'k [u8]> + Clone, part: RowPart) -> ReadAhead {
        let mut cold = ReadAhead::default();
        // The sample starts at the second key, because a single key gains nothing.
        if keys.clone().skip(1).step_by(SAMPLE_STRIDE).any(|key| self.needs_disk(key, part)) {
            let is_few = keys.clone().nth(INLINE_KEYS_MAX).is_none();
            let add_all = || keys.for_each(|key| cold.add(self, key, part));
            if is_few { add_all() } else { off_async_threads(add_all) }
        }
        cold
    }

    /// Returns whether read-ahead is on, and would save a read of this key the disk.
    fn needs_disk(&self, key: &[u8], part: RowPart) -> bool {
        let store = self.store();
        if store.readers().get().is_none() || self.within(key).is_err() {
            return false;
        }
        let key = self.latest_key(key);
        let buffered = self.replica_state().write_buffer.read().get(&key);
        if !matches!(buffered, Buffered::Absent) || store.rows().get(&key).is_some() {
            return false;
        }
        let mut cached = ReadOptions::default();
        cached.set_read_tier(ReadTier::BlockCache);
        let exists = |table| store.db().get_pinned_cf_opt(store.table(table), &key, &cached).map(|row| row.is_some());
        let header =
            if part == RowPart::Header && store.may_have_headers() { exists(Table::Headers) } else { Ok(false) };
        let found = if matches!(header, Ok(false)) { exists(Table::Latest) } else { header };
        found.is_err_and(|error| error.kind() == ErrorKind::Incomplete)
    }

    /// Reads a row into the caches, and returns the size of the value that it has read. Blocking.
    fn load_row(&self, key: &[u8], part: RowPart) -> Result<usize, DataError> {
        if part == RowPart::Header && self.store().large_header(&self.latest_key(key))?.is_some() {
            return Ok(0);
        }
        Ok(self.latest_row(key, ReadTier::All)?.flatten().map_or(0, |row| row.value.len()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lengths(numbers: impl Iterator<Item = u32>, read_micros: u64) -> Vec<usize> {
        let keys: Vec<_> = numbers.map(|number| format!("k{number:09}")).collect();
        slice_lengths(keys.iter().map(String::as_bytes), read_micros)
    }

    fn scattered(count: u32) -> impl Iterator<Item = u32> {
        (0..count).map(|number| number * 1000)
    }

    #[test]
    fn keys_get_a_thread_each_on_a_slow_disk_and_share_threads_on_a_fast_one() {
        assert_eq!(lengths(scattered(64), 500), [1; 64]);
        assert_eq!(lengths(scattered(64), 25), [8; 8]);
        assert_eq!(lengths(scattered(64), 0), [SLICE_KEYS_MAX; 4]);
    }

    #[test]
    fn many_keys_are_divided_evenly_into_bounded_turns() {
        assert_eq!(lengths(scattered(256), 500), [4; THREADS_MAX]);
        assert_eq!(lengths(scattered(4096), 500), [SLICE_KEYS_MAX; 256]);
    }

    #[test]
    fn neighbouring_keys_share_a_thread() {
        assert_eq!(lengths((0..20).chain([500]), 500), [8, 2, 8, 2, 1]);
    }
}
