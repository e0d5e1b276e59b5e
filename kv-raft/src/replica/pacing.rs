//! Applies flow control: publishes this node's write rates, and makes writes wait at their leader.
//!
//! Invariants: without pressure a regular write costs one atomic load, and an idle node measures nothing; the catalog
//! and a replica's own commands, such as expiry, are never paced; a write that is rejected was not proposed.
//!
//! Not here: the rates and the order of writes (`flow`).

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kv_proto::ids::{ClientId, NodeId, ShardId};
use openraft::EntryPayload;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant as Deadline, sleep, timeout_at};

use super::Replica;
use super::context::Shared;
use super::quorum::{has_majority, node_of};
use crate::command::Command;
use crate::flow::backlog::{Backlog, Pressure, RateController, Urgency};
use crate::flow::queue::{FairQueue, Ticket};
use crate::flow::{WriteClass, WriteRates};
use crate::ticks;
use crate::types::{Entry, Membership};

/// How often the backlog is measured while it can change quickly.
const MEASURE_INTERVAL: Duration = Duration::from_millis(100);

/// The backlog is measured after this many bytes of log and copies, and after fewer once per [`LIGHT_MEASURE_INTERVAL`].
const MEASURE_BYTES: u64 = 256 << 10;
const LIGHT_MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// How often waiting writes are admitted.
const ADMIT_INTERVAL: Duration = Duration::from_millis(10);

/// A node warns once regular writes have been paced for this long, and reports the end after as long without pacing.
const WARN_AFTER: Duration = Duration::from_secs(10);

/// The bytes that a write costs besides its keys and values.
const WRITE_OVERHEAD_BYTES: u64 = 64;

/// The most that a write is charged for copies. Their size is an estimate, which only admitted writes can correct.
const COPIED_BYTES_MAX: u64 = 8 << 20;

/// An overwhelmed follower still accepts appends below this size, so that it serves quiet shards.
const REFUSED_APPEND_BYTES: usize = if cfg!(feature = "sim") { 1 << 10 } else { 64 << 10 };

/// A write that waits for flow control.
#[derive(Clone, Copy, Debug)]
pub struct PacedWrite {
    /// Its priority.
    pub class: WriteClass,
    /// Its client, if it has a session.
    pub client: Option<ClientId>,
    /// The size of its keys and values.
    pub bytes: u64,
    /// The number of stored values that it may copy.
    pub copied_values: u64,
    /// The time at which it is rejected if it is still waiting.
    pub wait_until: Deadline,
}

/// The unit of fairness. The size class keeps a client's small writes from waiting behind its own large ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Writer {
    shard: ShardId,
    client: Option<ClientId>,
    size_class: u32,
}

/// Writes of one class wait in one queue for each node that limits them.
type Lane = (NodeId, WriteClass);

/// The flow control state of a node.
#[derive(Default)]
pub(super) struct Pacer {
    lanes: Mutex<BTreeMap<Lane, FairQueue<Writer, oneshot::Sender<()>>>>,
    /// Signals a write that has to wait.
    waiting: Notify,
    /// The count of logged and copied bytes from which large appends are refused, or 0 if they are not.
    pub(super) refuse_from: AtomicU64,
    /// The count of logged and copied bytes from which the backlog is measured without waiting for the interval.
    burst_from: AtomicU64,
    /// Signals that writes have reached `burst_from`.
    burst: Notify,
}

/// Removes a write from its queue when its request ends.
struct WaitGuard<'a> {
    pacer: &'a Pacer,
    lane: Lane,
    ticket: Ticket,
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        if let Some(queue) = self.pacer.lanes.lock().get_mut(&self.lane) {
            queue.cancel(self.ticket);
        }
    }
}

/// Returns the size of the values that the patches of an entry yield.
fn patched_bytes(entry: &Entry) -> usize {
    let EntryPayload::Normal(batch) = &entry.payload else { return 0 };
    batch.decode().map_or(0, |(_, commands)| commands.iter().map(Command::patched_bytes).sum())
}

impl Shared {
    /// Returns the bytes that this node has logged, and those that its commands have copied.
    fn written_bytes(&self) -> u64 {
        self.log_bytes() + self.data.copied_bytes()
    }

    /// Triggers an early measurement of the backlog, because a burst can fill all memtables within [`MEASURE_INTERVAL`].
    pub(super) fn signal_burst(&self) {
        if self.written_bytes() >= self.pacer.burst_from.load(Ordering::Relaxed) {
            self.pacer.burst.notify_one();
        }
    }

    /// Fails if this node must not take an append of `bytes` for a data shard. It catches up once it has recovered.
    pub(super) fn check_backlog(&self, entries: &[Entry], bytes: usize) -> Result<(), String> {
        if (1..=self.written_bytes()).contains(&self.pacer.refuse_from.load(Ordering::Relaxed))
            && bytes + entries.iter().map(patched_bytes).sum::<usize>() >= REFUSED_APPEND_BYTES
        {
            #[cfg(feature = "sim")]
            crate::simulated::count("refused_appends");
            return Err("flushes or compactions are far behind: large entries are rejected until they catch up".into());
        }
        Ok(())
    }
}

impl Replica {
    /// Returns whether a write of this class must pass [`Replica::pace`].
    #[must_use]
    pub fn is_paced(&self, class: WriteClass) -> bool {
        class == WriteClass::Bulk || self.context.transport.is_any_paced()
    }

    /// Waits until the shard's nodes can absorb a write. Returns the limiting node if the write has waited in vain.
    pub async fn pace(&self, write: PacedWrite) -> Result<(), NodeId> {
        if write.class == WriteClass::Bulk {
            self.await_lagging_followers(write.bytes, write.wait_until).await;
        }
        let transport = &self.context.transport;
        let membership = self.raft.server_metrics().borrow_watched().membership_config.clone();
        // A follower with a full disk may be unable to compact, and must not hold up the deletions that make room.
        let is_awaited =
            |node| write.class == WriteClass::Regular || node == transport.node() || transport.has_room(node);
        let rates = |node| transport.write_rates(node).filter(|_| is_awaited(node));
        let Some((rate, node)) = bottleneck(membership.membership(), self.replica.0, write.class, rates) else {
            return Ok(());
        };
        let copied_bytes = self.context.data.bytes_per_copy(self.shard).saturating_mul(write.copied_values);
        let bytes = write.bytes.saturating_add(copied_bytes.min(COPIED_BYTES_MAX) + WRITE_OVERHEAD_BYTES);
        let writer = Writer { shard: self.shard, client: write.client, size_class: bytes.ilog2() / 2 };
        let (pacer, lane) = (&self.context.pacer, (node, write.class));
        let (admit, mut admitted) = oneshot::channel();
        let ticket = {
            let now = Instant::now();
            let mut lanes = pacer.lanes.lock();
            let queue = lanes.entry(lane).or_insert_with(|| FairQueue::new(now));
            let ticket = queue.push(writer, bytes, admit);
            queue.advance(rate, now, |admit| _ = admit.send(()));
            ticket
        };
        if admitted.try_recv().is_ok() {
            return Ok(());
        }
        let _guard = WaitGuard { pacer, lane, ticket };
        let metrics = &self.context.metrics;
        metrics.paced_writes.inc();
        pacer.waiting.notify_one();
        #[cfg(feature = "sim")]
        crate::simulated::count("delayed_writes");
        if let Ok(Ok(())) = timeout_at(write.wait_until, admitted).await {
            return Ok(());
        }
        metrics.rejected_paced_writes.inc();
        #[cfg(feature = "sim")]
        crate::simulated::count("rejected_writes");
        Err(node)
    }
}

/// Returns the rate of a shard's writes and the node that sets it, or `None` if they are unlimited. `rates` is `None`
/// for a node that is down.
fn bottleneck(
    membership: &Membership,
    leader: u64,
    class: WriteClass,
    rates: impl Fn(NodeId) -> Option<WriteRates>,
) -> Option<(NonZeroU64, NodeId)> {
    let rate_of = |member| rates(node_of(membership, member)?).map(|rates| rates.of(class));
    let limit_of = |member| Some((rate_of(member)??, node_of(membership, member)?));
    if class == WriteClass::Bulk {
        return membership.nodes().filter_map(|(member, _)| limit_of(*member)).min();
    }
    let quorum_absorbs = |rate: NonZeroU64| {
        has_majority(membership, |voter| rate_of(voter).is_some_and(|limit| limit.is_none_or(|limit| limit >= rate)))
    };
    let limits = membership.voter_ids().filter_map(limit_of);
    let of_quorum = limits.filter(|(rate, _)| quorum_absorbs(*rate)).max().filter(|_| !quorum_absorbs(NonZeroU64::MAX));
    of_quorum.into_iter().chain(limit_of(leader)).min()
}

/// Admits waiting writes at the current rates until shutdown.
pub(super) async fn admit(shared: Arc<Shared>) {
    let pacer = &shared.pacer;
    let admit_all = async {
        loop {
            pacer.waiting.notified().await;
            let mut is_any_waiting = true;
            while is_any_waiting {
                sleep(ADMIT_INTERVAL).await;
                is_any_waiting = false;
                for ((node, class), queue) in pacer.lanes.lock().iter_mut() {
                    let admit = |admit: oneshot::Sender<()>| _ = admit.send(());
                    match shared.transport.write_rates(*node).and_then(|rates| rates.of(*class)) {
                        Some(rate) => queue.advance(rate, Instant::now(), admit),
                        None => queue.drain().for_each(admit),
                    }
                    is_any_waiting |= !queue.is_empty();
                }
            }
        }
    };
    shared.cancel.run_until_cancelled(admit_all).await;
}

/// Measures this node's backlog and publishes its write rates until shutdown.
pub(super) async fn measure(shared: Arc<Shared>) {
    let mut controller = RateController::new(Instant::now());
    let mut warning = PacingWarning::default();
    let mut pressure = Pressure::default();
    let (mut measured_bytes, mut measured_at) = (0, Instant::now());
    let mut ticks = ticks::interval(MEASURE_INTERVAL);
    loop {
        let burst_bytes = (shared.data.flush_bytes() / 2).max(MEASURE_BYTES);
        shared.pacer.burst_from.store(measured_bytes + burst_bytes, Ordering::Relaxed);
        tokio::select! {
            biased;
            () = shared.cancel.cancelled() => return,
            _ = ticks.tick() => {}
            () = shared.pacer.burst.notified() => {}
        }
        let written = shared.written_bytes() - measured_bytes;
        let may_have_changed = written > 0 || controller.is_busy() || warning.is_active;
        let is_due = may_have_changed && measured_at.elapsed() >= LIGHT_MEASURE_INTERVAL;
        if !(is_due || written >= MEASURE_BYTES || pressure.urgency != Urgency::None) {
            continue;
        }
        let data = shared.data.clone();
        let Ok(backlog) = crate::blocking::spawn_blocking(move || data.backlog()).await else { continue };
        (measured_bytes, measured_at) = (measured_bytes + written, Instant::now());
        pressure = controller.update(backlog, shared.data.flush_bytes(), measured_at);
        shared.transport.set_write_rates(pressure.rates);
        let refuse_from = pressure.append_bytes_max.map_or(0, |bytes| (measured_bytes + bytes).max(1));
        shared.pacer.refuse_from.store(refuse_from, Ordering::Relaxed);
        shared.data.set_urgent(pressure.urgency);
        if warning.update(pressure.rates.regular.is_some(), measured_at) {
            log_change(warning.is_active, backlog);
        }
    }
}

fn log_change(is_paced: bool, Backlog { memtables, level0_files, debt_bytes }: Backlog) {
    if is_paced {
        tracing::warn!(
            memtables,
            level0_files,
            debt_bytes,
            "flushes and compactions cannot keep up, so writes are paced: give the node more CPU or a faster disk, or \
             add nodes"
        );
    } else {
        tracing::info!("flushes and compactions have caught up: writes are no longer paced");
    }
}

/// Debounces the warning, because pacing starts and stops with every compaction.
#[derive(Default)]
struct PacingWarning {
    is_active: bool,
    /// When the current period of pacing began, and when pacing was last seen in it.
    period: Option<(Instant, Instant)>,
}

impl PacingWarning {
    /// Returns whether the warning has begun or ended.
    fn update(&mut self, is_paced: bool, now: Instant) -> bool {
        self.period = self.period.filter(|(_, last)| now - *last < WARN_AFTER);
        if is_paced {
            self.period = Some((self.period.map_or(now, |(first, _)| first), now));
        }
        let is_active = self.period.is_some_and(|(first, last)| last - first >= WARN_AFTER);
        std::mem::replace(&mut self.is_active, is_active) != is_active
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::types::Member;

    const DOWN: Option<u64> = None;
    const FREE: Option<u64> = Some(0);

    /// Node 1 leads, nodes 1 to 3 vote, and node 4 is a learner. Returns the rate and the limiting node.
    fn limit(class: WriteClass, rates: [Option<u64>; 4]) -> Option<(u64, u64)> {
        let nodes: BTreeMap<_, _> = (1..=4).map(|node| (node, Member { node })).collect();
        let membership = Membership::new(vec![BTreeSet::from([1, 2, 3])], nodes).unwrap();
        let rates =
            |node: NodeId| rates[usize::try_from(node.0).unwrap() - 1].map(|rate| WriteRates::from_wire([rate; 2]));
        bottleneck(&membership, 1, class, rates).map(|(rate, node)| (rate.get(), node.0))
    }

    #[test]
    fn regular_writes_follow_the_leader_and_a_quorum() {
        let limit = |rates| limit(WriteClass::Regular, rates);
        assert_eq!(limit([FREE, FREE, Some(5), Some(1)]), None);
        assert_eq!(limit([FREE, Some(7), Some(5), Some(1)]), Some((7, 2)));
        assert_eq!(limit([FREE, DOWN, Some(5), FREE]), Some((5, 3)));
        assert_eq!(limit([Some(3), FREE, FREE, FREE]), Some((3, 1)));
        assert_eq!(limit([Some(9), Some(7), Some(5), FREE]), Some((7, 2)));
        assert_eq!(limit([FREE, DOWN, DOWN, Some(1)]), None);
    }

    #[test]
    fn bulk_writes_follow_the_slowest_live_replica() {
        let limit = |rates| limit(WriteClass::Bulk, rates);
        assert_eq!(limit([FREE, FREE, DOWN, FREE]), None);
        assert_eq!(limit([FREE, FREE, Some(5), DOWN]), Some((5, 3)));
        assert_eq!(limit([Some(9), FREE, Some(5), Some(1)]), Some((1, 4)));
    }

    #[test]
    fn intermittent_pacing_causes_one_warning_and_a_brief_one_none() {
        let changes = |is_paced: fn(u64) -> bool| {
            let (mut warning, start) = (PacingWarning::default(), Instant::now());
            let changed = |second: &u64| warning.update(is_paced(*second), start + Duration::from_secs(*second));
            (0..100).filter(changed).collect::<Vec<_>>()
        };
        assert_eq!(changes(|second| second < 5), [0_u64; 0]);
        assert_eq!(changes(|second| second <= 60 && second % 4 == 0), [12, 70]);
    }
}
