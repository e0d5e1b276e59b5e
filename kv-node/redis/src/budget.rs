//! The memory budgets for the requests and replies of all Redis connections of a node. A connection that finds a budget
//! exhausted waits, which pushes back on its socket.
//!
//! Connections that each hold a part of what they need would deadlock. Each budget therefore has an *overdraft*, with
//! which one connection at a time may exceed it. That also serves a request or reply larger than the budget.
//!
//! Invariants: while connections wait for a budget, a client that holds a part of it must keep sending or reading, at a
//! rate in proportion to that part.
//!
//! Not here: which bytes a connection reserves (`connection::wire`).

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, Sleep, sleep};

/// Memory is reserved in steps of this size.
pub(crate) const STEP_BYTES: usize = 64 << 10;

/// The part of each buffer that is not charged, so that small commands never wait.
const FREE_BYTES: usize = 2 * STEP_BYTES;

/// How long a client may hold up others without moving its [`required_bytes`].
const STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// A client must move the memory that it holds within this many stall timeouts.
const STALL_TIMEOUTS_MAX: usize = 8;

/// The most that a client must move per stall timeout: 2.5 Mbit/s, which leaves a margin on a link of 4 Mbit/s.
const REQUIRED_BYTES_MAX: usize = 3 << 20;

/// A node's budgets for connection buffers.
pub struct BufferBudgets {
    pub(crate) requests: Arc<Budget>,
    /// Separate, so that large requests cannot starve ordinary ones.
    pub(crate) large_requests: Arc<Budget>,
    /// Separate, so that clients that do not read cannot starve requests.
    pub(crate) replies: Arc<Budget>,
    /// A larger request or transaction is refused.
    pub(crate) request_bytes_max: usize,
}

impl BufferBudgets {
    /// Creates budgets of `bytes` for requests and the same for replies. The overdraft serves a request or transaction
    /// of up to `request_bytes_max`.
    #[must_use]
    pub fn new(bytes: usize, request_bytes_max: usize) -> Self {
        let [requests, large_requests, replies] = [bytes / 2, bytes / 2, bytes].map(Budget::new);
        Self { requests, large_requests, replies, request_bytes_max }
    }

    #[cfg(test)]
    fn all(&self) -> [&Budget; 3] {
        [&self.requests, &self.large_requests, &self.replies]
    }

    /// Returns whether no connection holds any memory.
    #[cfg(test)]
    pub(crate) fn is_unused(&self) -> bool {
        let is_unused =
            |one: &&Budget| one.steps.available_permits() + one.overdraft.available_permits() > one.steps_max;
        self.all().iter().all(is_unused)
    }

    /// Returns the number of connections that wait for memory.
    #[cfg(test)]
    pub(crate) fn waiters(&self) -> usize {
        self.all().iter().map(|one| one.waiters.load(Ordering::Relaxed)).sum()
    }
}

pub(crate) struct Budget {
    steps: Arc<Semaphore>,
    steps_max: usize,
    overdraft: Arc<Semaphore>,
    waiters: AtomicUsize,
}

enum Grant {
    Steps(OwnedSemaphorePermit),
    Overdraft(OwnedSemaphorePermit),
}

/// Counts a connection among the waiters of a budget until it is dropped.
struct Waiter(Arc<Budget>);

impl Drop for Waiter {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Budget {
    fn new(bytes: usize) -> Arc<Self> {
        let steps_max = (bytes / STEP_BYTES).min(Semaphore::MAX_PERMITS);
        let [steps, overdraft] = [steps_max, 1].map(|permits| Arc::new(Semaphore::new(permits)));
        Arc::new(Self { steps, steps_max, overdraft, waiters: AtomicUsize::new(0) })
    }

    /// Waits until a reservation of `held` steps can grow to `wanted`, or gets the overdraft.
    async fn grant(self: Arc<Self>, held: usize, wanted: usize) -> Option<Grant> {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        let _waiter = Waiter(Arc::clone(&self));
        let steps = Arc::clone(&self.steps).acquire_many_owned((wanted - held) as u32);
        tokio::select! {
            biased;
            steps = steps, if wanted <= self.steps_max => steps.ok().map(Grant::Steps),
            overdraft = Arc::clone(&self.overdraft).acquire_owned() => overdraft.ok().map(Grant::Overdraft),
        }
    }
}

fn steps_for(bytes: usize) -> usize {
    bytes.saturating_sub(FREE_BYTES).div_ceil(STEP_BYTES)
}

/// Returns how much a client that holds this much memory must send or read per [`STALL_TIMEOUT`].
fn required_bytes(held_bytes: usize) -> usize {
    (held_bytes / STALL_TIMEOUTS_MAX).clamp(STEP_BYTES, REQUIRED_BYTES_MAX)
}

/// One connection's part of a budget. All calls must pass the same budget.
#[derive(Default)]
pub(crate) struct Reservation {
    steps: Option<OwnedSemaphorePermit>,
    overdraft: Option<OwnedSemaphorePermit>,
    waiting: Option<BoxFuture<'static, Option<Grant>>>,
    held_bytes: usize,
    stall: Stall,
}

/// A client's progress towards its [`required_bytes`]. The time for which the node itself pauses does not count.
#[derive(Default)]
struct Stall {
    /// Runs from the start of a wait for the client until the next byte moves.
    timer: Option<Pin<Box<Sleep>>>,
    /// The total time of the earlier waits.
    waited: Duration,
    moved_bytes: usize,
}

impl Reservation {
    fn held_steps(&self) -> usize {
        self.steps.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    fn add(&mut self, more: OwnedSemaphorePermit) {
        match &mut self.steps {
            Some(steps) => steps.merge(more),
            None => self.steps = Some(more),
        }
    }

    /// Returns whether this many bytes are reserved without the overdraft.
    pub(crate) fn covers(&self, bytes: usize) -> bool {
        steps_for(bytes) <= self.held_steps()
    }

    pub(crate) fn has_overdraft(&self) -> bool {
        self.overdraft.is_some()
    }

    /// Passes the overdraft to the next connection that waits for it.
    pub(crate) fn release_overdraft(&mut self) {
        self.overdraft = None;
    }

    /// Resizes the reservation without waiting. Returns whether the connection may hold this many bytes.
    pub(crate) fn try_fit(&mut self, budget: &Budget, bytes: usize) -> bool {
        let (held, wanted) = (self.held_steps(), steps_for(bytes));
        if wanted < held {
            drop(self.steps.as_mut().and_then(|steps| steps.split(held - wanted)));
        } else if wanted > held
            && let Ok(more) = Arc::clone(&budget.steps).try_acquire_many_owned((wanted - held) as u32)
        {
            self.add(more);
        }
        if self.covers(bytes) {
            self.overdraft = None;
        } else if self.overdraft.is_none() {
            self.overdraft = Arc::clone(&budget.overdraft).try_acquire_owned().ok();
        }
        let fits = self.covers(bytes) || self.has_overdraft();
        if fits {
            self.waiting = None;
            self.held_bytes = bytes;
        }
        if wanted == 0 || !fits {
            self.stall = Stall::default();
        }
        fits
    }

    /// Like [`Self::try_fit`], but wakes the task when it is this connection's turn.
    pub(crate) fn poll_fit(&mut self, budget: &Arc<Budget>, bytes: usize, context: &mut Context<'_>) -> bool {
        while !self.try_fit(budget, bytes) {
            let held = self.held_steps();
            let waiting = self.waiting.get_or_insert_with(|| Arc::clone(budget).grant(held, steps_for(bytes)).boxed());
            let Poll::Ready(grant) = waiting.poll_unpin(context) else { return false };
            self.waiting = None;
            match grant {
                Some(Grant::Steps(more)) => self.add(more),
                Some(Grant::Overdraft(overdraft)) => self.overdraft = Some(overdraft),
                None => return false,
            }
        }
        true
    }

    /// Records that the client has sent or read this many bytes.
    pub(crate) fn note_moved(&mut self, bytes: usize) {
        self.stall.moved_bytes += bytes;
        if self.stall.moved_bytes >= required_bytes(self.held_bytes) {
            self.stall = Stall::default();
        } else if let Some(timer) = self.stall.timer.take() {
            let left = timer.deadline().saturating_duration_since(Instant::now());
            self.stall.waited = STALL_TIMEOUT.saturating_sub(left);
        }
    }

    /// Returns whether the client must be disconnected because it holds up others. Call this while waiting for the
    /// client.
    pub(crate) fn poll_stalled(&mut self, budget: &Budget, context: &mut Context<'_>) -> bool {
        while self.held_steps() > 0 || self.has_overdraft() {
            let left = STALL_TIMEOUT.saturating_sub(self.stall.waited);
            let timer = self.stall.timer.get_or_insert_with(|| Box::pin(sleep(left)));
            if !left.is_zero() && timer.poll_unpin(context).is_pending() {
                break;
            }
            self.stall = Stall::default();
            if budget.waiters.load(Ordering::Relaxed) > usize::from(self.waiting.is_some()) {
                return true;
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns a budget and a reservation that has its overdraft.
    fn overdrawn(held_bytes: usize, waiters: usize) -> (Arc<Budget>, Reservation) {
        let budget = Budget::new(0);
        budget.waiters.store(waiters, Ordering::Relaxed);
        let mut reservation = Reservation::default();
        assert!(reservation.try_fit(&budget, held_bytes));
        (budget, reservation)
    }

    async fn is_stalled(reservation: &mut Reservation, budget: &Budget) -> bool {
        poll_fn(|context| Poll::Ready(reservation.poll_stalled(budget, context))).await
    }

    /// Returns whether a client that moves this much per second is disconnected within a minute.
    async fn is_disconnected(held_bytes: usize, bytes_per_second: usize, waiters: usize) -> bool {
        let (budget, mut reservation) = overdrawn(held_bytes, waiters);
        for _ in 0..60 {
            if is_stalled(&mut reservation, &budget).await {
                return true;
            }
            sleep(SECOND).await;
            reservation.note_moved(bytes_per_second);
        }
        false
    }

    #[tokio::test(start_paused = true)]
    async fn the_required_rate_grows_with_the_memory_but_stays_below_four_megabits() {
        assert!(!is_disconnected(4 << 20, 64 << 10, 1).await);
        assert!(is_disconnected(16 << 20, 64 << 10, 1).await);
        assert!(!is_disconnected(512 << 20, 450_000, 1).await);
        assert!(!is_disconnected(512 << 20, 1, 0).await, "no other connection waits");
    }

    #[tokio::test(start_paused = true)]
    async fn a_pause_of_the_node_does_not_count_against_the_client() {
        let (budget, mut reservation) = overdrawn(16 << 20, 1);
        assert!(!is_stalled(&mut reservation, &budget).await);
        reservation.note_moved(1);
        sleep(2 * STALL_TIMEOUT).await;
        assert!(!is_stalled(&mut reservation, &budget).await);
        sleep(STALL_TIMEOUT + SECOND).await;
        assert!(is_stalled(&mut reservation, &budget).await);
    }
}
