//! Shares a node's work among tenants by its cost. A keyspace without a tenant counts as a tenant of its own.
//!
//! Requests and disk reads add their cost to their tenant's counter, and all counters are halved whenever one reaches
//! [`WINDOW_COST`]. A tenant is *quiet* while it has a small part of the busiest tenant's cost. Its shards then do not
//! wait for group commit, and the scans of the other tenants get few threads.
//!
//! Invariants: the next point read or scan belongs to the waiting tenant with the lowest cost; a tenant's reads of one
//! kind start in order; scans never make its point reads wait for a turn; a tenant that works alone is not slowed.
//!
//! Not here: memory (kv-memory); running the reads (`disk_reads`); rate limits (`security::tenants`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Maximum number of concurrent disk reads. Well below the runtime's 512 blocking threads, so that Raft always finds
/// one.
pub(crate) const READS_MAX: usize = 128;

/// A tenant's concurrent scans while no quiet tenant is active.
const SCANS_MAX: usize = READS_MAX / 4;

/// The unit of cost is one key of a request, or this much time of a disk read.
const COST_UNIT: Duration = Duration::from_micros(10);

const WINDOW_COST: u32 = 4096;

/// A quiet tenant has less than 1/N of the busiest tenant's cost.
const QUIET_DIVISOR: u32 = 8;

/// How long a quiet tenant counts as active after a request.
const ACTIVE_PERIOD: Duration = Duration::from_secs(1);

/// Tenants whose ids are equal modulo this number share a counter, which saves every request a lookup.
const COUNTERS: usize = 1024;

/// A kind of blocking work for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadKind {
    /// Reads the keys that the request names.
    Point,
    /// Reads a range, which can take a CPU for a second.
    Scan,
    /// Reads a page of history for a watch that is behind.
    Replay,
    /// Reads single values for a watch. Live watches need them, so they do not queue behind replays.
    Lookup,
    /// Encodes a large response.
    Encoding,
}

impl ReadKind {
    /// Returns whether all tenants share a few threads for this kind. With a thread for each shard, one watch would take
    /// the CPUs from Raft's heartbeats. Tenants get these threads in rotation, because a busy tenant might never have
    /// the lowest cost.
    fn is_cpu_bound(self) -> bool {
        !matches!(self, Self::Point | Self::Scan)
    }

    /// Returns the group whose running reads are limited together.
    fn group(self, tenant: u32) -> Option<(u32, Self)> {
        (self != Self::Point).then_some((if self.is_cpu_bound() { 0 } else { tenant }, self))
    }
}

/// The recent cost of each tenant, and the queue for disk reads.
pub struct WorkQueue {
    costs: [AtomicU32; COUNTERS],
    highest_cost: AtomicU32,
    last_quiet_request: Mutex<Option<Instant>>,
    /// The threads for each CPU-bound kind, and for a tenant's scans while a quiet tenant is active.
    threads: usize,
    reads: Mutex<Reads>,
}

#[derive(Default)]
struct Reads {
    running: usize,
    /// The running reads of each [group](ReadKind::group).
    groups: BTreeMap<(u32, ReadKind), usize>,
    /// The tenant at which the rotation of each CPU-bound kind continues.
    rotations: BTreeMap<ReadKind, u32>,
    /// Bounded by the memory for admitted requests and for watches.
    waiting: BTreeMap<(u32, ReadKind), VecDeque<oneshot::Sender<Turn>>>,
}

/// The right to run one disk read. Dropping it starts the next.
pub(crate) struct Turn {
    queue: Arc<WorkQueue>,
    tenant: u32,
    kind: ReadKind,
}

impl WorkQueue {
    pub(crate) fn new(threads: usize) -> Arc<Self> {
        Arc::new(Self {
            costs: [const { AtomicU32::new(0) }; COUNTERS],
            highest_cost: AtomicU32::new(0),
            last_quiet_request: Mutex::default(),
            threads: threads.clamp(1, SCANS_MAX),
            reads: Mutex::default(),
        })
    }

    /// Returns how many reads of one CPU-bound kind run at once.
    pub fn threads(&self) -> usize {
        self.threads
    }

    /// Records a request with this many keys. Returns whether its tenant is quiet.
    #[inline]
    pub fn record_request(&self, tenant: u32, keys: usize) -> bool {
        self.add_cost(tenant, keys.max(1));
        let is_quiet = self.is_quiet(tenant);
        if is_quiet {
            *self.last_quiet_request.lock() = Some(Instant::now());
        }
        is_quiet
    }

    /// Returns whether a tenant has recently done little work beside a busy one.
    #[inline]
    pub fn is_quiet(&self, tenant: u32) -> bool {
        self.cost(tenant).load(Ordering::Relaxed) < self.highest_cost.load(Ordering::Relaxed) / QUIET_DIVISOR
    }

    /// Returns whether a quiet tenant has recently made a request.
    fn has_quiet_tenant(&self) -> bool {
        self.last_quiet_request.lock().is_some_and(|at| at.elapsed() < ACTIVE_PERIOD)
    }

    #[inline]
    #[expect(clippy::indexing_slicing, reason = "the index is a remainder")]
    fn cost(&self, tenant: u32) -> &AtomicU32 {
        &self.costs[tenant as usize % COUNTERS]
    }

    /// Concurrent calls may lose some cost, which only blurs the shares.
    #[inline]
    fn add_cost(&self, tenant: u32, cost: usize) {
        let counter = self.cost(tenant);
        let total = counter.load(Ordering::Relaxed) + cost.min(WINDOW_COST as usize / 2) as u32;
        counter.store(total, Ordering::Relaxed);
        if total >= WINDOW_COST {
            self.costs.iter().for_each(|cost| cost.store(cost.load(Ordering::Relaxed) / 2, Ordering::Relaxed));
            self.highest_cost.store(total / 2, Ordering::Relaxed);
        } else if total > self.highest_cost.load(Ordering::Relaxed) {
            self.highest_cost.store(total, Ordering::Relaxed);
        }
    }

    /// Waits for a turn to read from disk. Returns `None` only if the queue was dropped.
    pub(crate) async fn turn(self: &Arc<Self>, tenant: u32, kind: ReadKind) -> Option<Turn> {
        let turn = {
            let mut reads = self.reads.lock();
            if kind == ReadKind::Point && reads.running < READS_MAX && reads.waiting.is_empty() {
                reads.running += 1;
                return Some(Turn { queue: Arc::clone(self), tenant, kind });
            }
            let (sender, turn) = oneshot::channel();
            reads.waiting.entry((tenant, kind)).or_default().push_back(sender);
            turn
        };
        self.start_reads();
        turn.await.ok()
    }

    fn start_reads(self: &Arc<Self>) {
        while let Some((tenant, kind, waiter)) = self.next_read() {
            // If the waiter has just gone, the turn ends here.
            let _ = waiter.send(Turn { queue: Arc::clone(self), tenant, kind });
        }
    }

    /// Removes the waiter that may start now, and counts its read as running.
    fn next_read(&self) -> Option<(u32, ReadKind, oneshot::Sender<Turn>)> {
        let Reads { running, groups, rotations, waiting } = &mut *self.reads.lock();
        while *running < READS_MAX {
            let may_start = |(tenant, kind): &&(u32, ReadKind)| {
                let in_group = kind.group(*tenant).and_then(|group| groups.get(&group));
                in_group.is_none_or(|reads| *reads < self.reads_max(*tenant, *kind))
            };
            let rank = |(tenant, kind): &&(u32, ReadKind)| {
                if kind.is_cpu_bound() {
                    (0, tenant.wrapping_sub(rotations.get(kind).copied().unwrap_or(0)))
                } else {
                    (1, self.cost(*tenant).load(Ordering::Relaxed))
                }
            };
            let (tenant, kind) = *waiting.keys().filter(may_start).min_by_key(rank)?;
            let queue = waiting.get_mut(&(tenant, kind))?;
            let waiter = queue.pop_front()?;
            if queue.is_empty() {
                waiting.remove(&(tenant, kind));
            }
            if !waiter.is_closed() {
                *running += 1;
                if let Some(group) = kind.group(tenant) {
                    *groups.entry(group).or_default() += 1;
                    rotations.insert(kind, tenant.wrapping_add(1));
                }
                return Some((tenant, kind, waiter));
            }
        }
        None
    }

    fn reads_max(&self, tenant: u32, kind: ReadKind) -> usize {
        if kind.is_cpu_bound() || (self.has_quiet_tenant() && !self.is_quiet(tenant)) {
            self.threads
        } else {
            SCANS_MAX
        }
    }
}

impl Turn {
    /// Adds the time that the read took to its tenant's cost.
    pub(crate) fn record(&self, elapsed: Duration) {
        self.queue.add_cost(self.tenant, elapsed.div_duration_f32(COST_UNIT) as usize);
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        let mut reads = self.queue.reads.lock();
        reads.running -= 1;
        if let Some(group) = self.kind.group(self.tenant)
            && let Some(running @ 2..) = reads.groups.remove(&group)
        {
            reads.groups.insert(group, running - 1);
        }
        drop(reads);
        self.queue.start_reads();
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const BUSY: u32 = 1;
    const QUIET: u32 = 2;

    fn all_turns(queue: &Arc<WorkQueue>, tenant: u32, kind: ReadKind) -> Vec<Turn> {
        std::iter::from_fn(|| tokio::task::unconstrained(queue.turn(tenant, kind)).now_or_never()?).collect()
    }

    #[tokio::test]
    async fn a_tenant_is_quiet_only_beside_a_much_busier_one() {
        let queue = WorkQueue::new(1);
        assert!((0..10_000).all(|_| !queue.record_request(BUSY, 1)), "a tenant that works alone");
        assert!(queue.record_request(QUIET, 1));
        for _ in 0..10_000 {
            (1..=20).for_each(|tenant| _ = queue.record_request(tenant, 1));
        }
        assert!((1..=20).all(|tenant| !queue.is_quiet(tenant)), "tenants with equal shares");
    }

    #[tokio::test(start_paused = true)]
    async fn scans_leave_turns_to_point_reads_and_yield_to_a_quiet_tenant() {
        let queue = WorkQueue::new(2);
        let scans = all_turns(&queue, BUSY, ReadKind::Scan);
        assert_eq!([scans.len(), all_turns(&queue, BUSY, ReadKind::Point).len()], [SCANS_MAX, READS_MAX - SCANS_MAX]);
        scans.into_iter().for_each(|turn| turn.record(Duration::from_millis(50)));
        queue.record_request(QUIET, 1);
        assert_eq!([BUSY, QUIET].map(|tenant| all_turns(&queue, tenant, ReadKind::Scan).len()), [2, SCANS_MAX]);
        tokio::time::sleep(ACTIVE_PERIOD).await;
        assert_eq!(all_turns(&queue, BUSY, ReadKind::Scan).len(), SCANS_MAX);
    }

    #[tokio::test]
    async fn tenants_get_the_threads_for_replays_in_rotation_regardless_of_their_cost() {
        let queue = WorkQueue::new(1);
        queue.record_request(BUSY, 1000);
        let running = all_turns(&queue, QUIET, ReadKind::Replay);
        assert_eq!([running.len(), all_turns(&queue, QUIET, ReadKind::Lookup).len()], [1, 1]);
        let order = Mutex::new(Vec::new());
        let replay = async |tenant| {
            let _turn = queue.turn(tenant, ReadKind::Replay).await;
            order.lock().push(tenant);
        };
        let mut replays = futures::future::join_all([QUIET, QUIET, QUIET, BUSY, BUSY].map(replay));
        assert!((&mut replays).now_or_never().is_none() && order.lock().is_empty());
        drop(running);
        replays.await;
        assert_eq!(*order.lock(), [BUSY, QUIET, BUSY, QUIET, QUIET]);
    }

    #[tokio::test]
    async fn the_tenant_with_the_lowest_cost_reads_next() {
        let queue = WorkQueue::new(1);
        queue.record_request(BUSY, 100);
        let mut running = all_turns(&queue, BUSY, ReadKind::Point);
        let [mut earlier, mut later] = [BUSY, QUIET].map(|tenant| queue.turn(tenant, ReadKind::Point).boxed());
        assert!((&mut earlier).now_or_never().is_none() && (&mut later).now_or_never().is_none());
        running.pop();
        let turn = later.await;
        assert!((&mut earlier).now_or_never().is_none());
        drop(turn);
        assert!(earlier.await.is_some());
    }
}
