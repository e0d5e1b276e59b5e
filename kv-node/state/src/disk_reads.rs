//! Runs a node's disk reads, and batches its concurrent gets that have missed the caches.
//!
//! Handing a get to a blocking thread and back costs more CPU time than the search in RocksDB. So the gets that are
//! queued at the same time, by any client and for any shard, share a thread and one `MultiGet`. A thread reads its keys
//! one after another. The batch size therefore follows the time that batches take, by additive increase and
//! multiplicative decrease (AIMD), and on a slow disk each get has its own thread.
//!
//! Invariants: a get waits neither for a timer nor for a running batch; each read holds a turn until its thread has
//! finished, also in a batch; the most that it can return is reserved before it starts, and until its caller has it.
//!
//! Not here: the order of turns (`work`); deadlines and errors (`requests::local`); the lookups (kv-raft,
//! `data_engine::multi_get`).

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use kv_memory::{Account, Charge, Class, Owner};
use kv_raft::blocking::spawn_blocking;
use kv_raft::command::Versioned;
use kv_raft::data_engine::{DataError, PointRead};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio_util::sync::CancellationToken;

use crate::work::{ReadKind, Turn, WorkQueue};

/// The most gets in a batch, and so the most that one unexpectedly slow read delays.
const BATCH_GETS_MAX: usize = 16;

/// The time that a batch may take, divided by the node's `sizing_threads`. Within it, the turns allow 64,000
/// gets per second for each of those threads, so that batching does not limit the throughput of a larger machine.
const BATCH_TIME: Duration = Duration::from_millis(2);

/// What a disk read needs before it starts.
#[derive(Clone, Copy, Debug)]
pub struct ReadPlan {
    /// The tenant that pays for it.
    pub tenant: u32,
    /// Its queue.
    pub kind: ReadKind,
    /// The most that it can return.
    pub bytes_max: usize,
}

/// The disk reads of a node. Tests replace the types of a get and its result.
pub struct DiskReads<Get = PointRead, Found = Result<Option<Versioned>, DataError>> {
    work: Arc<WorkQueue>,
    memory: Account,
    /// Bounded by the turns.
    queue: Mutex<Vec<Queued<Get, Found>>>,
    queued: Notify,
    /// Reads a batch, and returns the results in its order.
    read: fn(&[Get]) -> Vec<Found>,
    batch_time: Duration,
    batch_limit: AtomicUsize,
}

struct Queued<Get, Found> {
    get: Get,
    result: oneshot::Sender<(Found, Charge)>,
    turn: Turn,
    memory: Charge,
}

impl<Get: Send + 'static, Found: Send + 'static> DiskReads<Get, Found> {
    pub(crate) fn new(read: fn(&[Get]) -> Vec<Found>, sizing_threads: usize, memory: Account) -> Self {
        Self {
            work: WorkQueue::new(sizing_threads),
            memory,
            queue: Mutex::default(),
            queued: Notify::new(),
            read,
            batch_time: BATCH_TIME / u32::try_from(sizing_threads).unwrap_or(u32::MAX).max(1),
            batch_limit: AtomicUsize::new(1),
        }
    }

    /// Returns the queue in which the reads wait.
    #[must_use]
    #[inline]
    pub fn work(&self) -> &WorkQueue {
        &self.work
    }

    /// The turn comes first, so that only reads that are about to start reserve memory.
    async fn admit(&self, ReadPlan { tenant, kind, bytes_max }: ReadPlan) -> Option<(Turn, Charge)> {
        let turn = self.work.turn(tenant, kind).await?;
        let tenant = match kind {
            ReadKind::Point => tenant,
            // A tenant's scans have an owner of their own, so that its point reads do not queue behind them.
            ReadKind::Scan => !tenant,
            // A read that waited for its tenant's memory would keep one of few threads from the other tenants.
            ReadKind::Replay | ReadKind::Lookup | ReadKind::Encoding => 0,
        };
        let mut memory = self.memory.charge(Class::Reads, Owner { tenant, client: 0 });
        memory.resize(bytes_max).await;
        Some((turn, memory))
    }

    /// Runs a read on a blocking thread of its own. Returns `None` if the read panicked or the runtime is stopping.
    /// The caller must charge or drop the result before it waits again.
    pub async fn alone<T: Send + 'static>(
        &self,
        plan: ReadPlan,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let (turn, memory) = self.admit(plan).await?;
        let read = move || {
            let began = Instant::now();
            let found = read();
            turn.record(began.elapsed());
            (found, memory)
        };
        Some(spawn_blocking(read).await.ok()?.0)
    }

    /// Reads a key in the next batch. Returns `None` if the runtime is stopping.
    pub async fn batched(&self, plan: ReadPlan, get: Get) -> Option<Found> {
        let (turn, memory) = self.admit(plan).await?;
        let (result, found) = oneshot::channel();
        let is_first = {
            let mut queue = self.queue.lock();
            queue.push(Queued { get, result, turn, memory });
            queue.len() == 1
        };
        if is_first {
            self.queued.notify_one();
        }
        Some(found.await.ok()?.0)
    }

    /// Starts the batches until cancelled. A get cannot start its own batch, because it may be cancelled first.
    pub(crate) async fn dispatch(self: Arc<Self>, cancel: CancellationToken) {
        while cancel.run_until_cancelled(self.queued.notified()).await.is_some() {
            // Let runnable tasks add more gets. This is free if there are none.
            tokio::task::yield_now().await;
            let mut queue = std::mem::take(&mut *self.queue.lock());
            queue.retain(|queued| !queued.result.is_closed());
            let limit = self.batch_limit.load(Ordering::Relaxed);
            let mut queue = queue.into_iter();
            while queue.len() > 0 {
                let batch: Vec<_> = queue.by_ref().take(limit).collect();
                let reads = Arc::clone(&self);
                drop(spawn_blocking(move || reads.read_batch(batch)));
            }
        }
    }

    fn read_batch(&self, batch: Vec<Queued<Get, Found>>) {
        let (gets, waiters): (Vec<_>, Vec<_>) =
            batch.into_iter().map(|Queued { get, result, turn, memory }| (get, (result, turn, memory))).unzip();
        let began = Instant::now();
        let results = (self.read)(&gets);
        let elapsed = began.elapsed();
        let each = elapsed / u32::try_from(gets.len()).unwrap_or(u32::MAX).max(1);
        // A race with another batch loses one step.
        let limit = next_limit(self.batch_limit.load(Ordering::Relaxed), gets.len(), elapsed, self.batch_time);
        self.batch_limit.store(limit, Ordering::Relaxed);
        drop(gets);
        for ((result, turn, memory), found) in waiters.into_iter().zip(results) {
            turn.record(each);
            // The request may have timed out.
            let _ = result.send((found, memory));
        }
    }
}

/// Returns the size limit of the next batches, after a batch of `gets` has taken `elapsed`.
fn next_limit(limit: usize, gets: usize, elapsed: Duration, allowed: Duration) -> usize {
    let fits_one_more = elapsed.as_nanos() * (gets as u128 + 1) <= allowed.as_nanos() * gets as u128;
    if elapsed > allowed {
        (limit / 2).max(1)
    } else if gets >= limit && fits_one_more {
        (limit + 1).min(BATCH_GETS_MAX)
    } else {
        limit
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use futures::future::join_all;
    use futures::poll;

    use super::*;
    use crate::work::READS_MAX;

    const GET: ReadPlan = ReadPlan { tenant: 1, kind: ReadKind::Point, bytes_max: 1 << 20 };

    /// A get that returns its number and the size of its batch, after it has passed its barrier.
    type TestGet = (usize, Option<Arc<Barrier>>);
    type TestReads = Arc<DiskReads<TestGet, (usize, usize)>>;

    fn read(gets: &[TestGet]) -> Vec<(usize, usize)> {
        for barrier in gets.iter().filter_map(|(_, barrier)| barrier.as_ref()) {
            barrier.wait();
        }
        gets.iter().map(|(number, _)| (*number, gets.len())).collect()
    }

    async fn with_limit(limit: usize, test: impl AsyncFnOnce(&TestReads)) {
        let reads = Arc::new(DiskReads::new(read, 1, Account::new(1 << 30)));
        reads.batch_limit.store(limit, Ordering::Relaxed);
        let cancel = CancellationToken::new();
        let test = async {
            test(&reads).await;
            cancel.cancel();
        };
        tokio::join!(test, Arc::clone(&reads).dispatch(cancel.clone()));
    }

    #[tokio::test]
    async fn concurrent_gets_share_batches_and_a_lone_get_waits_for_none() {
        with_limit(4, async |reads| {
            let found = join_all((0..6).map(|number| reads.batched(GET, (number, None)))).await;
            assert_eq!(found, [(0, 4), (1, 4), (2, 4), (3, 4), (4, 2), (5, 2)].map(Some));
            assert_eq!(reads.batched(GET, (6, None)).await, Some((6, 1)));
        })
        .await;
    }

    #[tokio::test]
    async fn a_blocked_read_delays_only_its_own_batch() {
        with_limit(2, async |reads| {
            let barrier = Arc::new(Barrier::new(2));
            let mut blocked = Box::pin(reads.batched(GET, (0, Some(Arc::clone(&barrier)))));
            let mut beside = Box::pin(reads.batched(GET, (1, None)));
            assert!(poll!(&mut blocked).is_pending() && poll!(&mut beside).is_pending());
            for number in 2..5 {
                assert_eq!(reads.batched(GET, (number, None)).await, Some((number, 1)));
            }
            barrier.wait();
            assert_eq!((blocked.await, beside.await), (Some((0, 2)), Some((1, 2))));
        })
        .await;
    }

    #[tokio::test]
    async fn gets_beyond_the_turns_stay_unqueued_and_abandoned_gets_are_not_read() {
        with_limit(BATCH_GETS_MAX, async |reads| {
            let mut gets: Vec<_> = (0..=READS_MAX).map(|number| Box::pin(reads.batched(GET, (number, None)))).collect();
            for get in &mut gets {
                assert!(poll!(tokio::task::unconstrained(get)).is_pending());
            }
            assert_eq!(reads.queue.lock().len(), READS_MAX);
            let last = gets.pop().unwrap();
            drop(gets);
            assert_eq!(last.await, Some((READS_MAX, 1)));
        })
        .await;
    }

    #[tokio::test]
    async fn a_read_starts_only_when_its_largest_result_fits() {
        with_limit(BATCH_GETS_MAX, async |reads| {
            let plan = ReadPlan { bytes_max: 100 << 20, ..GET };
            let found = join_all((0..20).map(|number| reads.batched(plan, (number, None)))).await;
            // Two fit the tenant's limit, and one has the overdraft.
            assert_eq!(found.iter().map(|found| found.unwrap().1).max(), Some(3));
            assert_eq!(reads.memory.used(Class::Reads), 0);
        })
        .await;
    }

    #[tokio::test]
    async fn a_cancelled_read_keeps_its_turn_and_its_memory_until_its_thread_finishes() {
        with_limit(1, async |reads| {
            let plan = ReadPlan { kind: ReadKind::Replay, ..GET };
            let (finish, finished) = oneshot::channel::<()>();
            assert!(poll!(Box::pin(reads.alone(plan, move || finished.blocking_recv()))).is_pending());
            let mut next = Box::pin(reads.alone(plan, || 7));
            assert!(poll!(&mut next).is_pending());
            assert_eq!(reads.memory.used(Class::Reads), plan.bytes_max);
            finish.send(()).unwrap();
            assert_eq!(next.await, Some(7));
        })
        .await;
    }

    #[test]
    fn batches_grow_on_a_fast_disk_and_end_on_a_slow_one() {
        let settled = |limit, gets_max: usize, read_micros: u64| {
            (0..100).fold(limit, |limit: usize, _| {
                let gets = limit.min(gets_max);
                next_limit(limit, gets, Duration::from_micros(read_micros * gets as u64), BATCH_TIME)
            })
        };
        assert_eq!([20, 250, 1000, 1500].map(|micros| settled(1, READS_MAX, micros)), [BATCH_GETS_MAX, 8, 2, 1]);
        assert_eq!(settled(BATCH_GETS_MAX, READS_MAX, 10_000), 1);
        assert_eq!(settled(1, 1, 20), 2, "lone gets say nothing about larger batches");
    }
}
