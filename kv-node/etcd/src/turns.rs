//! Limits the calls that one store has in progress on a node, so that a busy store leaves the node's request budget and
//! disk reads to the others. Further calls wait for their turn, in order.
//!
//! Invariants: the queues are bounded; scans never make other calls wait; lease renewals, status reads and the watch
//! feed need no turn.
//!
//! Not here: the memory of responses (`budget`); a tenant's rate limit, and write pacing (kv-node).

use kv_proto::pb::etcd::shard::Call;
use kv_proto::pb::etcd::shard::call::Kind;
use prost::Message as _;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

use crate::budget::Budget;
use crate::error::Error;

/// A store's concurrent small calls. That fills the log entries of its shard.
pub(crate) const CALLS_MAX: usize = 1024;

/// A store's calls may hold 1/N of the etcd budget, which is by default an eighth of the node's request budget.
const BUDGET_DIVISOR: usize = 32;

/// A store's concurrent scans, a quarter of the node's disk reads.
pub(crate) const SCANS_MAX: usize = 32;

/// The small calls, and the scans, that may wait.
pub(crate) const WAITING_MAX: usize = 8 * CALLS_MAX;

struct Lane {
    running: Semaphore,
    waiting: Semaphore,
}

impl Lane {
    fn new(running_max: usize) -> Self {
        Self { running: Semaphore::new(running_max), waiting: Semaphore::new(WAITING_MAX) }
    }

    async fn enter(&self, weight: u32, deadline: Instant) -> Option<SemaphorePermit<'_>> {
        if let Ok(turn) = self.running.try_acquire_many(weight) {
            return Some(turn);
        }
        let _place = self.waiting.try_acquire_many(weight).ok()?;
        // Boxed to keep the future of every call small.
        Box::pin(timeout_at(deadline, self.running.acquire_many(weight))).await.ok()?.ok()
    }
}

/// The calls of one store.
pub(crate) struct Turns {
    calls: Lane,
    scans: Lane,
    /// A call counts once more for each multiple of this size.
    small_bytes: usize,
}

impl Turns {
    pub(crate) fn new(budget: &Budget) -> Self {
        let small_bytes = budget.size().div_ceil(BUDGET_DIVISOR * CALLS_MAX).max(1);
        Self { calls: Lane::new(CALLS_MAX), scans: Lane::new(SCANS_MAX), small_bytes }
    }

    /// Waits for a call's turn, which lasts until the result is dropped.
    pub(crate) async fn take(&self, call: &Call, deadline: Instant) -> Result<Option<SemaphorePermit<'_>>, Error> {
        let (lane, weight) = match &call.kind {
            Some(Kind::Renew(_) | Kind::Status(_)) => return Ok(None),
            Some(Kind::Events(events)) if events.is_continuation || events.wait_ms == 0 => return Ok(None),
            Some(Kind::Events(_)) => (&self.scans, 1),
            Some(Kind::Page(page)) if !page.range_end.is_empty() => (&self.scans, 1),
            _ => (&self.calls, (1 + call.encoded_len() / self.small_bytes).min(CALLS_MAX) as u32),
        };
        lane.enter(weight, deadline).await.map(Some).ok_or(Error::TooManyRequests)
    }
}
