//! A cache of recently read latest versions. A hit saves a point read the search of RocksDB's memtables and blocks.
//!
//! A writer closes the replica's [`CacheGate`], updates the cached rows that it will change, writes to RocksDB and
//! reopens the gate. As with a seqlock, a reader caches a row only if the gate stayed open throughout its read.
//!
//! Invariants: a cached row equals the row in RocksDB, or the row that is being written there; the total weight stays
//! within the capacity.
//!
//! Not here: the block cache (`options`); the read path (`read`); changes that have not reached RocksDB
//! (`write_buffer`).

use std::hash::BuildHasher as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Buf as _, BufMut as _, Bytes};
use foldhash::quality::RandomState;
use parking_lot::RwLock;
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use super::cache_stats::CacheCounters;

/// The bytes per row besides its key and content: its cache slot, its share of the slots of recently evicted rows, its
/// reference counts and allocator rounding.
const ROW_OVERHEAD: u64 = 128;

/// Larger rows are not cached, because copying them costs as much as finding them.
const ROW_BYTES_MAX: usize = 16 << 10;

/// The typical row size, used only to estimate the number of entries.
const ROW_BYTES_USUAL: u64 = ROW_OVERHEAD + 128;

/// The minimum number of independently locked partitions, the same on every machine. Only a cache of a few hundred rows
/// has fewer.
const PARTS_MIN: usize = 16;

/// The maximum size of a partition, because eviction may scan all its rows under its lock.
const PART_BYTES_MAX: usize = 2 << 20;

/// The seeded hash of a key with its extent prefix. Keys with the same hash evict each other.
type KeyHash = u64;

/// The length of the key (2 bytes), the key and the stored row. With one allocation, a hit touches little memory.
type CachedRow = Arc<[u8]>;

const _: () = assert!(ROW_BYTES_MAX <= u16::MAX as usize);

/// Returns `None` if the row is too large to cache.
fn cached_row(key: &[u8], row: &[u8]) -> Option<CachedRow> {
    let bytes = Some(key.len() + row.len()).filter(|bytes| *bytes <= ROW_BYTES_MAX)?;
    let mut cached: CachedRow = std::iter::repeat_n(0, size_of::<u16>() + bytes).collect();
    let mut rest = Arc::get_mut(&mut cached)?;
    rest.put_u16_ne(key.len() as u16);
    rest.put_slice(key);
    rest.put_slice(row);
    Some(cached)
}

#[derive(Clone, Debug)]
struct Weight;

impl Weighter<KeyHash, CachedRow> for Weight {
    fn weight(&self, _: &KeyHash, row: &CachedRow) -> u64 {
        ROW_OVERHEAD + row.len() as u64
    }
}

/// The row cache that all replicas of a node share.
pub(crate) struct RowCache {
    rows: Cache<KeyHash, CachedRow, Weight, RandomState>,
    hasher: RandomState,
    /// Updated by the read path, which may look up a row twice for one read.
    pub(super) counters: CacheCounters,
}

/// Keeps a replica's reads from filling the cache while they overlap a write.
#[derive(Debug, Default)]
pub(crate) struct CacheGate(RwLock<Writes>);

#[derive(Debug, Default)]
struct Writes {
    /// Incremented at the start and end of each write, so it is odd during a write.
    sequence: u64,
    /// Whether any row of the replica was ever cached. If not, writes skip the cache.
    remembers: AtomicBool,
}

/// The gate's write counter at the start of a read.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CacheTicket(u64);

impl CacheGate {
    /// Makes the writes of a split child update the cache, because its parent may have cached its rows.
    pub(crate) fn expect_rows(&self) {
        self.0.read().remembers.store(true, Ordering::Relaxed);
    }

    /// Returns a ticket, or `None` during a write. Take it before reading RocksDB.
    pub(crate) fn ticket(&self) -> Option<CacheTicket> {
        let sequence = self.0.read().sequence;
        sequence.is_multiple_of(2).then_some(CacheTicket(sequence))
    }
}

/// A write under way: the gate is closed until this is dropped.
pub(crate) struct CacheWriteGuard<'a> {
    cache: &'a RowCache,
    gate: &'a CacheGate,
    may_have_rows: bool,
}

impl RowCache {
    /// Creates a cache with a capacity of `bytes`.
    pub(crate) fn new(bytes: usize) -> Self {
        let usual = bytes / usize::try_from(ROW_BYTES_USUAL).unwrap_or(1);
        let options = OptionsBuilder::new()
            .weight_capacity(bytes as u64)
            .estimated_items_capacity(usual)
            .shards(PARTS_MIN.max(bytes.div_ceil(PART_BYTES_MAX)))
            .build()
            .expect("all required options are set");
        let rows = Cache::with_options(options, Weight, RandomState::default(), DefaultLifecycle::default());
        Self { rows, hasher: RandomState::default(), counters: CacheCounters::default() }
    }

    /// Changes the capacity, and evicts the rows that no longer fit.
    pub(super) fn set_capacity(&self, bytes: usize) {
        self.rows.set_capacity(bytes as u64);
    }

    /// Returns the cached row for a key of the `latest` table.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Bytes> {
        let cached = self.rows.get(&self.hasher.hash_one(key))?;
        let (key_bytes, rest) = cached.split_first_chunk()?;
        if rest.get(..usize::from(u16::from_ne_bytes(*key_bytes)))? != key {
            return None;
        }
        let mut row = Bytes::from_owner(cached);
        row.advance(size_of::<u16>() + key.len());
        Some(row)
    }

    /// Returns whether the rows take up at most half of the capacity.
    #[cfg(feature = "sim")]
    pub(super) fn is_half_empty(&self) -> bool {
        self.rows.weight() <= self.rows.capacity() / 2
    }

    /// Caches a row that was read after the ticket was taken, unless a write has started since.
    pub(crate) fn remember(&self, gate: &CacheGate, ticket: Option<CacheTicket>, key: &[u8], row: &[u8]) {
        let Some(cached) = ticket.and_then(|_| cached_row(key, row)) else { return };
        // Hold the lock until the row is inserted, so that the next write finds it.
        let writes = gate.0.read();
        if ticket.is_some_and(|CacheTicket(sequence)| sequence == writes.sequence) {
            writes.remembers.store(true, Ordering::Relaxed);
            self.rows.insert(self.hasher.hash_one(key), cached);
        }
    }

    /// Closes the gate of a replica; one write at a time.
    pub(crate) fn begin_write<'a>(&'a self, gate: &'a CacheGate) -> CacheWriteGuard<'a> {
        let mut writes = gate.0.write();
        assert!(writes.sequence.is_multiple_of(2), "a replica has one writer at a time");
        writes.sequence += 1;
        let may_have_rows = *writes.remembers.get_mut();
        CacheWriteGuard { cache: self, gate, may_have_rows }
    }
}

impl CacheWriteGuard<'_> {
    /// Replaces a row if it is cached, or removes it for `None`. Call it for each changed row before the write. This
    /// does not count as a use, so a row that is no longer read is evicted as usual.
    pub(crate) fn update(&self, key: &[u8], row: Option<&[u8]>) {
        let RowCache { rows, hasher, .. } = self.cache;
        let hash = self.may_have_rows.then(|| hasher.hash_one(key));
        let Some(hash) = hash.filter(|hash| rows.contains_key(hash)) else { return };
        let cached = row.and_then(|row| cached_row(key, row));
        if cached.is_none_or(|cached| rows.replace(hash, cached, true).is_err()) {
            rows.remove(&hash);
        }
    }
}

impl Drop for CacheWriteGuard<'_> {
    fn drop(&mut self) {
        self.gate.0.write().sequence += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(commit: u64, bytes: usize) -> Vec<u8> {
        [commit.to_be_bytes().to_vec(), vec![b'v'; bytes]].concat()
    }

    fn commit(cache: &RowCache, key: &[u8]) -> Option<u64> {
        cache.get(key).map(|mut row| row.get_u64())
    }

    #[test]
    fn a_row_is_not_returned_for_another_key_with_the_same_hash() {
        let (cache, gate) = (RowCache::new(1 << 20), CacheGate::default());
        cache.remember(&gate, gate.ticket(), b"ab", b"cd");
        let cached = cache.rows.get(&cache.hasher.hash_one(b"ab".as_slice())).unwrap();
        for other in [b"a".as_slice(), b"ax", b"abc"] {
            cache.rows.insert(cache.hasher.hash_one(other), Arc::clone(&cached));
            assert_eq!(cache.get(other), None);
        }
        assert_eq!(cache.get(b"ab").unwrap(), "cd");
    }

    #[test]
    fn a_row_is_found_under_its_key_until_it_is_deleted() {
        let (cache, gate) = (RowCache::new(1 << 20), CacheGate::default());
        cache.remember(&gate, gate.ticket(), b"a", &row(1, 10));
        cache.remember(&gate, gate.ticket(), b"b", &row(2, 10));
        assert_eq!(commit(&cache, b"a"), Some(1));
        assert_eq!(commit(&cache, b"c"), None);
        let writing = cache.begin_write(&gate);
        writing.update(b"a", None);
        assert_eq!((commit(&cache, b"a"), commit(&cache, b"b")), (None, Some(2)));
    }

    #[test]
    fn a_write_replaces_only_cached_rows_and_removes_those_that_no_longer_fit() {
        for (cache_bytes, grown_bytes) in [(1 << 20, ROW_BYTES_MAX), (4 << 10, 8 << 10)] {
            let (cache, gate) = (RowCache::new(cache_bytes), CacheGate::default());
            for key in [b"a", b"b"] {
                cache.remember(&gate, gate.ticket(), key, &row(1, 10));
                assert_eq!(commit(&cache, key), Some(1));
            }
            let writing = cache.begin_write(&gate);
            writing.update(b"a", Some(&row(2, 20)));
            writing.update(b"b", Some(&row(2, grown_bytes)));
            writing.update(b"c", Some(&row(2, 10)));
            assert_eq!([b"a", b"b", b"c"].map(|key| commit(&cache, key)), [Some(2), None, None]);
        }
    }

    #[test]
    fn a_row_read_before_or_during_a_write_is_not_cached() {
        let (cache, gate) = (RowCache::new(1 << 20), CacheGate::default());
        let before = gate.ticket();
        let writing = cache.begin_write(&gate);
        writing.update(b"a", None);
        let during = gate.ticket();
        assert!(before.is_some() && during.is_none());
        cache.remember(&gate, before, b"a", &row(1, 10));
        assert_eq!(commit(&cache, b"a"), None, "the write is under way");
        drop(writing);
        for ticket in [before, during] {
            cache.remember(&gate, ticket, b"a", &row(1, 10));
            assert_eq!(commit(&cache, b"a"), None, "{ticket:?}");
        }
        cache.remember(&gate, gate.ticket(), b"a", &row(2, 10));
        assert_eq!(commit(&cache, b"a"), Some(2));
    }

    #[test]
    fn a_write_to_one_replica_does_not_block_caching_for_another() {
        let (cache, one, other) = (RowCache::new(1 << 20), CacheGate::default(), CacheGate::default());
        let ticket = one.ticket();
        drop(cache.begin_write(&other));
        cache.remember(&one, ticket, b"a", &row(1, 10));
        assert_eq!(commit(&cache, b"a"), Some(1));
    }

    #[test]
    fn the_cache_stays_within_its_capacity_and_skips_large_rows() {
        let (cache, gate) = (RowCache::new(1 << 20), CacheGate::default());
        for number in 0..20_000_u32 {
            cache.remember(&gate, gate.ticket(), &number.to_be_bytes(), &row(1, 100));
        }
        let weight = cache.rows.weight();
        assert!((1 << 19..=1 << 20).contains(&weight), "{weight}");
        cache.remember(&gate, gate.ticket(), b"large", &row(1, ROW_BYTES_MAX));
        assert_eq!(commit(&cache, b"large"), None);
    }
}
