//! Counts the cache hits and misses of point reads: in the row cache, and below it in RocksDB's block cache.
//!
//! RocksDB's `Statistics` would slow down every operation. Its thread-local `PerfContext` counts blocks in any case, so
//! a read compares these counts before and after its lookup.
//!
//! Not here: the caches themselves (`row_cache`, `options`).

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use rocksdb::perf::{PerfContext, PerfMetric};

use super::DataEngine;

/// Threads count in different stripes, so that they rarely share a CPU cache line.
const STRIPES: usize = 16;

static NEXT_STRIPE: AtomicUsize = AtomicUsize::new(0);

thread_local! {
    static STRIPE: usize = NEXT_STRIPE.fetch_add(1, Ordering::Relaxed) % STRIPES;
    static PERF_CONTEXT: PerfContext = PerfContext::default();
}

/// The lookups in one cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheLookups {
    /// Lookups that the cache served.
    pub hits: u64,
    /// Lookups that went to the next layer.
    pub misses: u64,
}

/// The cache lookups of point reads since the engine was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CacheStats {
    /// One lookup for each read that the write buffer did not serve.
    pub rows: CacheLookups,
    /// One lookup for each index, filter or data block that a miss of the row cache needed.
    pub blocks: CacheLookups,
}

#[derive(Default)]
#[repr(align(64))]
struct Stripe {
    row_hits: AtomicU64,
    row_misses: AtomicU64,
    block_hits: AtomicU64,
    block_misses: AtomicU64,
}

/// The counters behind [`CacheStats`].
#[derive(Default)]
pub(super) struct CacheCounters(Box<[Stripe; STRIPES]>);

impl CacheCounters {
    /// Counts a read that the row cache served.
    pub(super) fn hit(&self) {
        self.stripe().row_hits.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts reads that RocksDB served. `before` is the result of [`thread_block_lookups`] before those reads.
    pub(super) fn miss(&self, reads: u64, before: CacheLookups) {
        let after = thread_block_lookups();
        let stripe = self.stripe();
        stripe.row_misses.fetch_add(reads, Ordering::Relaxed);
        stripe.block_hits.fetch_add(after.hits.saturating_sub(before.hits), Ordering::Relaxed);
        stripe.block_misses.fetch_add(after.misses.saturating_sub(before.misses), Ordering::Relaxed);
    }

    fn stripe(&self) -> &Stripe {
        self.0.get(STRIPE.with(|stripe| *stripe)).expect("a thread's stripe is below STRIPES")
    }

    fn sum(&self, counter: fn(&Stripe) -> &AtomicU64) -> u64 {
        self.0.iter().map(|stripe| counter(stripe).load(Ordering::Relaxed)).sum()
    }
}

/// Returns the block cache lookups of this thread so far.
pub(super) fn thread_block_lookups() -> CacheLookups {
    PERF_CONTEXT.with(|context| CacheLookups {
        hits: context.metric(PerfMetric::BlockCacheHitCount),
        misses: context.metric(PerfMetric::BlockReadCount),
    })
}

impl DataEngine {
    /// Returns the cache lookups of point reads.
    #[must_use]
    pub fn cache_stats(&self) -> CacheStats {
        let counters = &self.store().rows().counters;
        CacheStats {
            rows: CacheLookups {
                hits: counters.sum(|stripe| &stripe.row_hits),
                misses: counters.sum(|stripe| &stripe.row_misses),
            },
            blocks: CacheLookups {
                hits: counters.sum(|stripe| &stripe.block_hits),
                misses: counters.sum(|stripe| &stripe.block_misses),
            },
        }
    }
}
