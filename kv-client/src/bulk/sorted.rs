//! Fills an empty key range in key order, so that replicas build sorted files and ingest them, instead of passing each
//! row through RocksDB's memtable and compactions.
//!
//! Replicas ingest only batches that arrive in ascending order, so the groups of a [`SortedWriter`] take turns. A group
//! gives its turn up, and is written like any other, if its values are large or if round trips take most of the time,
//! as on slow disks or over a long distance.
//!
//! Invariants: a batch asks for ingestion only while no other such batch of its writer is in flight. Keys that are out
//! of order or that exist cost only speed.
//!
//! Not here: sorting (the callers); dividing a group into batches (`bulk`).

use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tokio::task::unconstrained;

use super::limiter::Limiter;
use super::{GROUP_FULL_BYTES, GROUP_WRITES_MAX, GroupReport, write_batches};
use crate::keyspace::Keyspace;
use crate::requests::Batch;

/// Replicas store rows of this size in blob files, and do not ingest them.
const LARGE_ROW_BYTES: u64 = 8 << 10;

/// With a shorter round trip, one full batch at a time is fast enough, however much of its latency is waiting.
const LONG_ROUND_TRIP_MIN: Duration = Duration::from_millis(10);

/// Groups stop taking turns after this many large batches in a row that mostly waited for their round trip.
const WAITING_BATCHES_MAX: u32 = 3;

/// Returns whether entries with this total size are small enough to gain from a [`SortedWriter`].
#[must_use]
pub fn is_worth_sorting(entries: u64, bytes: u64) -> bool {
    bytes < entries.saturating_mul(LARGE_ROW_BYTES)
}

/// Writes groups of puts whose keys ascend in the order of a scan. Writers of different shards may run in parallel.
#[derive(Debug)]
pub struct SortedWriter {
    limiter: Limiter,
    keyspace: Keyspace,
    /// Held by the group whose turn it is. The lock is fair, so groups get it in the order in which they asked.
    latencies: Mutex<Latencies>,
}

impl SortedWriter {
    /// Creates a writer whose requests share the limiter's window.
    #[must_use]
    pub fn new(limiter: Limiter, keyspace: Keyspace) -> Self {
        Self { limiter, keyspace, latencies: Mutex::default() }
    }

    /// Like [`Limiter::write_all`]. Keep several groups in progress: they are sent in the order of their first poll.
    pub async fn write<T>(
        &self,
        writes: &[T],
        size: impl Fn(&T) -> usize,
        add: impl Fn(Batch, &T) -> Batch,
    ) -> GroupReport {
        let bytes = writes.iter().map(&size).sum::<usize>() as u64;
        // A task that yields before it has queued could be overtaken.
        let (sender, latencies) = self.limiter.sender_after(unconstrained(self.latencies.lock())).await;
        let turn = Turn { limiter: &self.limiter, latencies }.if_useful();
        let turn = turn.filter(|_| is_worth_sorting(writes.len() as u64, bytes));
        write_batches(&sender, &self.keyspace, writes, size, add, turn).await
    }
}

/// A group's right to send batches that ask for ingestion. The next group waits until it is dropped.
pub(super) struct Turn<'a> {
    limiter: &'a Limiter,
    latencies: MutexGuard<'a, Latencies>,
}

impl Turn<'_> {
    /// Records an applied batch. Returns the turn unless concurrent batches would be faster.
    pub(super) fn after_batch(mut self, writes: usize, bytes: usize, latency: Duration) -> Option<Self> {
        self.latencies.on_batch(writes, bytes, latency, self.limiter.window().base());
        self.if_useful()
    }

    fn if_useful(self) -> Option<Self> {
        let is_slow = self.latencies.is_mostly_waiting() || self.limiter.window().has_long_fixed_latency();
        (!is_slow).then_some(self)
    }
}

/// Detects that the latency of large batches is mostly their round trip, which concurrent batches would share.
#[derive(Debug, Default)]
struct Latencies {
    waiting_batches: u32,
}

impl Latencies {
    /// `base` is the lowest latency of any batch.
    fn on_batch(&mut self, writes: usize, bytes: usize, latency: Duration, base: Duration) {
        // A small batch always takes little longer than its round trip.
        if writes >= GROUP_WRITES_MAX || bytes >= GROUP_FULL_BYTES / 2 {
            let has_waited = base >= LONG_ROUND_TRIP_MIN && latency / 2 <= base;
            self.waiting_batches = if has_waited { self.waiting_batches + 1 } else { 0 };
        }
    }

    fn is_mostly_waiting(&self) -> bool {
        self.waiting_batches >= WAITING_BATCHES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_stop_taking_turns_only_if_large_batches_mostly_wait_for_a_long_round_trip() {
        let is_waiting = |writes, bytes, latencies_ms: &[u64], base_ms| {
            let mut latencies = Latencies::default();
            for ms in latencies_ms {
                latencies.on_batch(writes, bytes, Duration::from_millis(*ms), Duration::from_millis(base_ms));
            }
            latencies.is_mostly_waiting()
        };
        assert!(is_waiting(GROUP_WRITES_MAX, 1, &[70, 60, 80], 50));
        assert!(is_waiting(1000, GROUP_FULL_BYTES, &[70, 60, 80], 50));
        assert!(!is_waiting(GROUP_WRITES_MAX, 1, &[70, 60, 300, 80], 50), "a busy cluster");
        assert!(!is_waiting(GROUP_WRITES_MAX, 1, &[3, 3, 3], 2), "a short round trip");
        assert!(!is_waiting(30, 32 << 10, &[50, 50, 50], 50), "small batches");
    }

    #[test]
    fn large_rows_are_not_worth_sorting() {
        assert!(is_worth_sorting(1000, 1 << 20));
        assert!(!is_worth_sorting(32, 1 << 20) && !is_worth_sorting(0, 0));
    }
}
