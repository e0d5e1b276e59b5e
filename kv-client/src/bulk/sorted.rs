//! Fills an empty key range in key order, so that replicas build sorted files and ingest them, instead of passing each
//! row through RocksDB's memtable and compactions.
//!
//! Replicas ingest only batches that arrive in nearly ascending order, so the groups of a [`SortedWriter`] take turns.
//! A group passes the turn on when it sends its last batch, and a sliding window bounds how far later groups can
//! overtake it. A group gives its turn up, and is written like any other, if its values are large or if round trips
//! take most of the time, as on slow disks or over a long distance.
//!
//! Invariants: the batches that ask for ingestion are first sent in key order, and those in flight belong to at most
//! [`GROUPS_IN_FLIGHT_MAX`] consecutive groups. Keys that are out of order or that exist cost only speed.
//!
//! Not here: sorting (the callers); dividing a group into batches (`bulk`).

use std::collections::VecDeque;
use std::time::Duration;

use tokio::sync::{Mutex, MutexGuard};
use tokio::task::unconstrained;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::limiter::Limiter;
use super::{GROUP_FULL_BYTES, GROUP_WRITES_MAX, GroupReport, write_batches};
use crate::keyspace::Keyspace;
use crate::requests::Batch;

/// Replicas store rows of this size in blob files, and do not ingest them.
const LARGE_ROW_BYTES: u64 = 8 << 10;

/// One group is sent while another is replicated and a third is applied. The reorder buffer of a replica holds the two
/// that may overtake the first.
const GROUPS_IN_FLIGHT_MAX: usize = 3;

/// With a shorter round trip, a few full batches at a time are fast enough, however much of their latency is waiting.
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
    turns: Turns,
}

impl SortedWriter {
    /// Creates a writer whose requests share the limiter's window.
    #[must_use]
    pub fn new(limiter: Limiter, keyspace: Keyspace) -> Self {
        Self { limiter, keyspace, turns: Turns::default() }
    }

    /// Like [`Limiter::write_all`]. Keep several groups in progress: they are sent in the order of their first poll.
    pub async fn write<T>(
        &self,
        writes: &[T],
        size: impl Fn(&T) -> usize,
        add: impl Fn(Batch, &T) -> Batch,
    ) -> GroupReport {
        let bytes = writes.iter().map(&size).sum::<usize>() as u64;
        let (sender, turn) = self.limiter.sender_after(self.turns.next(&self.limiter)).await;
        let turn = turn.if_useful().filter(|_| is_worth_sorting(writes.len() as u64, bytes));
        write_batches(&sender, &self.keyspace, writes, size, add, turn).await
    }
}

/// The order in which the groups of one writer are sent.
#[derive(Debug, Default)]
struct Turns {
    /// A token for each of the latest groups, oldest first, which is cancelled when the group ends. The group whose
    /// turn it is holds the lock. The lock is fair, so groups get it in the order in which they asked.
    recent: Mutex<VecDeque<CancellationToken>>,
    latencies: parking_lot::Mutex<Latencies>,
}

impl Turns {
    /// Waits until all earlier groups are sent, and the window has moved past the oldest of them.
    async fn next<'a>(&'a self, limiter: &'a Limiter) -> Turn<'a> {
        // A task that yields before it has queued could be overtaken.
        let mut recent = unconstrained(self.recent.lock()).await;
        if let Some(oldest) = recent.front().filter(|_| recent.len() == GROUPS_IN_FLIGHT_MAX) {
            oldest.cancelled().await;
            recent.pop_front();
        }
        let ended = CancellationToken::new();
        recent.push_back(ended.clone());
        Turn { limiter, latencies: &self.latencies, lock: Some(recent), _in_flight: ended.drop_guard() }
    }
}

/// A group's right to send batches that ask for ingestion. The group counts as in flight until this is dropped.
pub(super) struct Turn<'a> {
    limiter: &'a Limiter,
    latencies: &'a parking_lot::Mutex<Latencies>,
    lock: Option<MutexGuard<'a, VecDeque<CancellationToken>>>,
    _in_flight: DropGuard,
}

impl Turn<'_> {
    /// Lets the next group begin. Call it when this group sends its last batch.
    pub(super) fn pass_on(&mut self) {
        self.lock = None;
    }

    /// Records an applied batch. Returns the turn unless unordered batches would be faster.
    pub(super) fn after_batch(self, writes: usize, bytes: usize, latency: Duration) -> Option<Self> {
        let base = self.limiter.window().base();
        self.latencies.lock().on_batch(writes, bytes, latency, base);
        self.if_useful()
    }

    fn if_useful(self) -> Option<Self> {
        let is_mostly_waiting = self.latencies.lock().is_mostly_waiting();
        let is_slow = is_mostly_waiting || self.limiter.window().has_long_fixed_latency();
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
    use std::task::Poll;

    use futures::poll;

    use super::*;

    #[tokio::test]
    async fn groups_start_in_order_and_at_most_two_overtake_an_unfinished_one() {
        let limiter = Limiter::new(Duration::ZERO);
        let turns = Turns::default();
        let mut groups: VecDeque<_> = (0..=GROUPS_IN_FLIGHT_MAX).map(|_| Box::pin(turns.next(&limiter))).collect();
        let mut in_flight = Vec::new();
        for _ in 0..GROUPS_IN_FLIGHT_MAX {
            let Poll::Ready(mut turn) = poll!(groups.pop_front().unwrap()) else { panic!("the window has room") };
            for later in &mut groups {
                assert!(poll!(later).is_pending());
            }
            turn.pass_on();
            in_flight.push(turn);
        }
        let mut last = groups.pop_front().unwrap();
        in_flight.truncate(1);
        assert!(poll!(&mut last).is_pending(), "the first group is still in flight");
        in_flight.clear();
        assert!(poll!(&mut last).is_ready());
    }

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
