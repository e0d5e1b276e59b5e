//! Runs the requests of one bulk job within its congestion window, and repeats those that an overloaded node refused.
//!
//! Invariants:
//! - a write is repeated only if it is known not to be applied, so no earlier attempt can overtake a later write;
//! - when a request finally times out, those that wait for the window fail with it instead of timing out one by one.
//!
//! Not here: the size of the window (`window`); dividing writes and scans into requests (`bulk`); the attempts of one
//! request (`execute`).

use std::sync::Arc;
use std::time::Duration;

use kv_proto::errors::{Explained, Outcome};
use kv_proto::limits::{BATCH_BYTES_MAX, BATCH_OPERATIONS_MAX, ENTRY_OVERHEAD_BYTES, TIMEOUT_MS_MAX};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::window::{WINDOW_BYTES_MIN, Window};
use crate::connection::{CallError, ConnectionError};
use crate::error::{Error, Result};
use crate::maintenance::pause_for_disk_space;
use crate::service_error::ServiceError;

/// What each entry counts in addition to its key and value, so that batches of tiny entries adapt to a slow CPU too.
pub const ENTRY_COST_BYTES: usize = 64;

const _: () = assert!(ENTRY_COST_BYTES >= ENTRY_OVERHEAD_BYTES, "a batch within its cost fits into one request");

/// How many times more groups a job keeps in progress if its latency is long and does not depend on size.
const FIXED_LATENCY_GROUPS_FACTOR: usize = 4;

const TIMEOUT_MAX: Duration = Duration::from_millis(TIMEOUT_MS_MAX as u64);

/// A job whose requests are all refused with `OVERLOADED` fails after this many times its timeout: a minute by default.
const OVERLOADED_TIMEOUTS_MAX: u32 = 12;

/// The least pause before a refused request is repeated.
const OVERLOADED_BACKOFF_MIN: Duration = Duration::from_millis(100);

/// The longest retry delay of a rate limit. A full space quota asks for more.
const RATE_LIMIT_DELAY_MAX: Duration = Duration::from_secs(1);

/// Limits the size of a bulk job's requests and its bytes in flight by the latency that it sees. Clones share the
/// limit. Reads and writes have different latencies, so each need a limiter of their own.
#[derive(Clone, Debug)]
pub struct Limiter(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    timeout: Duration,
    state: Mutex<State>,
    /// Held by the request that is next to be admitted, so that small requests do not starve a large one.
    queue: tokio::sync::Mutex<()>,
    released: Notify,
}

#[derive(Debug, Default)]
struct State {
    window: Window,
    in_flight: usize,
    senders: usize,
    /// The size of the last response to a read, which predicts the next one.
    read_bytes: Option<usize>,
    /// The last success, or the end of the last pause for disk space. A stall counts from here.
    stall_start: Option<Instant>,
    /// The number of requests that have finally failed for lack of time, and the error of the last one.
    failures: u64,
    failure: Option<Error>,
}

impl Limiter {
    /// Creates a limiter whose requests have this timeout, extended by a multiple of the recent latency up to a minute.
    #[must_use]
    pub fn new(timeout: Duration) -> Self {
        let queue = tokio::sync::Mutex::new(());
        Self(Arc::new(Shared { timeout, state: Mutex::default(), queue, released: Notify::new() }))
    }

    /// Returns the size that the caller's next request should have, counting [`ENTRY_COST_BYTES`] for each entry. It
    /// may exceed the limits of a request.
    #[must_use]
    pub fn batch_bytes(&self) -> usize {
        let state = self.0.state.lock();
        state.window.batch_bytes(state.senders + 1)
    }

    /// Returns how many groups the caller should keep in progress, given the number that keeps a fast cluster busy.
    #[must_use]
    pub fn concurrent_groups(&self, usual: usize) -> usize {
        let is_slow = self.0.state.lock().window.has_long_fixed_latency();
        if is_slow { usual.saturating_mul(FIXED_LATENCY_GROUPS_FACTOR) } else { usual }
    }

    /// Returns how many of the entries with these sizes the caller's next request should hold, and their cost in bytes.
    pub fn next_batch(&self, sizes: impl IntoIterator<Item = usize>) -> (usize, usize) {
        first_batch(sizes, self.batch_bytes())
    }

    /// Sends a request of this size once the window has room. `request` gets the timeout to use, and is called again
    /// after an overloaded node has refused the request.
    ///
    /// # Errors
    /// If the request fails, or another one times out while this one waits.
    pub async fn run<T, F: IntoFuture<Output = Result<T>>>(
        &self,
        bytes: usize,
        request: impl Fn(Duration) -> F,
    ) -> Result<T> {
        let sender = self.sender();
        loop {
            let permit = sender.admit(bytes).await?;
            match request(permit.timeout).await {
                Ok(response) => {
                    permit.succeed();
                    return Ok(response);
                }
                Err(error) => permit.fail(error).await?,
            }
        }
    }

    /// Sends a read once the window has room. `request` gets the size that the response should have and the timeout to
    /// use, and returns the response with its actual size. A read that times out is repeated with the smallest size.
    ///
    /// # Errors
    /// If the request fails, or another one times out while this one waits.
    pub async fn read<T, F: Future<Output = Result<(T, usize)>>>(
        &self,
        request: impl Fn(usize, Duration) -> F,
    ) -> Result<T> {
        let sender = self.sender();
        loop {
            let expected = self.0.state.lock().read_bytes.unwrap_or(WINDOW_BYTES_MIN);
            let permit = sender.admit(expected).await?;
            let asked = sender.batch_bytes();
            match request(asked, permit.timeout).await {
                Ok((response, bytes)) => {
                    self.0.state.lock().read_bytes = Some(bytes);
                    permit.succeed_with(bytes);
                    return Ok(response);
                }
                Err(error) if asked > WINDOW_BYTES_MIN && is_too_slow(&error) => {
                    self.0.state.lock().window.on_timeout();
                }
                Err(error) => permit.fail(error).await?,
            }
        }
    }

    pub(super) fn window(&self) -> Window {
        self.0.state.lock().window
    }

    /// Returns a sender once `turn` is ready. Meanwhile it takes no share of the window, but like a request that waits
    /// for the window, it fails if another one times out.
    pub(super) async fn sender_after<T>(&self, turn: impl Future<Output = T>) -> (Sender<'_>, T) {
        let failures = self.0.state.lock().failures;
        let turn = turn.await;
        let mut sender = self.sender();
        sender.failures = failures;
        (sender, turn)
    }

    pub(super) fn sender(&self) -> Sender<'_> {
        let mut state = self.0.state.lock();
        state.senders += 1;
        Sender { shared: &self.0, failures: state.failures, began: Instant::now() }
    }
}

/// Returns the number and the cost of the first entries that fit into `bytes_max` and into one request; at least one.
pub(super) fn first_batch(sizes: impl IntoIterator<Item = usize>, bytes_max: usize) -> (usize, usize) {
    let mut count = 0;
    let mut bytes = 0;
    for size in sizes.into_iter().take(BATCH_OPERATIONS_MAX) {
        let total = bytes + size + ENTRY_COST_BYTES;
        if count > 0 && total > bytes_max.min(BATCH_BYTES_MAX) {
            break;
        }
        count += 1;
        bytes = total;
    }
    (count, bytes)
}

/// Returns how long to pause if the error is an overloaded node's refusal, after which a request can be repeated.
fn overload_backoff(error: &Error) -> Option<Duration> {
    let Some(refusal @ ServiceError::Overloaded { retry_after, .. }) = error.service() else { return None };
    // Only an operator can help with a full space quota, so the error must reach one.
    let passes = Explained::from(refusal.clone()).error.is_node_overload() || *retry_after <= RATE_LIMIT_DELAY_MAX;
    (passes && error.outcome() == Outcome::NotApplied).then(|| OVERLOADED_BACKOFF_MIN.max(*retry_after))
}

/// Returns whether a request timed out at a node that it had reached, which a smaller request may not.
fn is_too_slow(error: &Error) -> bool {
    let Error::DeadlineExceeded { last: Some(last), .. } = error else { return false };
    matches!(
        **last,
        CallError::Connection(ConnectionError::TimedOut { sent: true, .. } | ConnectionError::Lost { sent: true, .. })
            | CallError::Service(ServiceError::DeadlineExceeded { .. })
    )
}

/// A task that sends requests one after another.
pub(super) struct Sender<'a> {
    shared: &'a Shared,
    /// The number of failures before this sender began, which do not concern it.
    failures: u64,
    began: Instant,
}

impl Sender<'_> {
    fn batch_bytes(&self) -> usize {
        let state = self.shared.state.lock();
        state.window.batch_bytes(state.senders)
    }

    /// Waits until the window has room for a request of this size.
    async fn admit(&self, bytes: usize) -> Result<Permit<'_>> {
        self.admit_batch(|_| (1, bytes)).await.map(|(_, permit)| permit)
    }

    /// Waits until the window has room for a batch, and returns its number of entries. `choose` gets the size to aim at,
    /// and returns the number of entries and their cost. It is called again whenever the window may have changed,
    /// because a size chosen before the wait would be a round trip out of date.
    pub(super) async fn admit_batch(&self, choose: impl Fn(usize) -> (usize, usize)) -> Result<(usize, Permit<'_>)> {
        let _first = self.shared.queue.lock().await;
        loop {
            let (count, bytes) = choose(self.batch_bytes());
            if let Some(permit) = self.try_admit(bytes)? {
                return Ok((count, permit));
            }
            self.shared.released.notified().await;
        }
    }

    fn try_admit(&self, bytes: usize) -> Result<Option<Permit<'_>>> {
        let mut state = self.shared.state.lock();
        if let Some(error) = state.failure.as_ref().filter(|_| state.failures > self.failures) {
            return Err(error.clone().with_outcome(Outcome::NotApplied));
        }
        if !state.window.admits(state.in_flight, bytes) {
            return Ok(None);
        }
        let ahead = state.in_flight;
        state.in_flight += bytes;
        let timeout = (self.shared.timeout + state.window.timeout_extension()).min(TIMEOUT_MAX);
        Ok(Some(Permit { sender: self, bytes, ahead, sent: Instant::now(), timeout }))
    }
}

impl Drop for Sender<'_> {
    fn drop(&mut self) {
        self.shared.state.lock().senders -= 1;
    }
}

/// The room of one request in the window, until it is dropped.
pub(super) struct Permit<'a> {
    sender: &'a Sender<'a>,
    bytes: usize,
    /// The bytes of the other requests that were in flight when this one was admitted.
    ahead: usize,
    sent: Instant,
    pub(super) timeout: Duration,
}

impl Permit<'_> {
    pub(super) fn succeed(self) {
        let bytes = self.bytes;
        self.succeed_with(bytes);
    }

    fn succeed_with(self, bytes: usize) {
        let now = Instant::now();
        let mut state = self.sender.shared.state.lock();
        state.window.on_response(self.ahead + bytes, now - self.sent);
        state.stall_start = Some(now);
    }

    /// Records a failure. Returns after a pause if the request should be repeated, and otherwise returns the error.
    pub(super) async fn fail(self, error: Error) -> Result<()> {
        if pause_for_disk_space(&error).await {
            self.sender.shared.state.lock().stall_start = Some(Instant::now());
            return Ok(());
        }
        let Some(backoff) = self.backoff(&error) else { return Err(error) };
        tracing::debug!(%error, "repeating a bulk request");
        sleep(backoff).await;
        Ok(())
    }

    fn backoff(&self, error: &Error) -> Option<Duration> {
        if !error.is_transient() {
            return None;
        }
        let Sender { shared, began, .. } = *self.sender;
        let mut state = shared.state.lock();
        let stalled = state.stall_start.map_or(began, |start| start.max(began)).elapsed();
        let backoff = overload_backoff(error);
        if backoff.is_some() {
            state.window.on_refusal();
        } else {
            state.window.on_timeout();
        }
        let backoff = backoff.filter(|backoff| stalled + *backoff < shared.timeout * OVERLOADED_TIMEOUTS_MAX);
        if backoff.is_none() {
            state.failures += 1;
            state.failure = Some(error.clone());
        }
        backoff
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.sender.shared.state.lock().in_flight -= self.bytes;
        self.sender.shared.released.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};

    use futures::future::join_all;

    use super::*;
    use crate::maintenance::waiting_for_disk_space;

    const TIMEOUT: Duration = Duration::from_secs(5);

    fn overloaded(outcome: Outcome) -> Error {
        let error = ServiceError::Overloaded { queue: "writes".to_owned(), retry_after: Duration::from_secs(1) };
        Error::Service { error, outcome, attempts: 1 }
    }

    async fn time_out<T>(timeout: Duration, outcome: Outcome) -> Result<T> {
        sleep(timeout).await;
        let error = ServiceError::DeadlineExceeded { stage: "propose".to_owned(), outcome };
        Err(Error::DeadlineExceeded { timeout, attempts: 1, outcome, last: Some(Box::new(error.into())) })
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_request_is_repeated_until_the_job_has_stalled_for_twelve_timeouts() {
        for (overload_seconds, succeeds) in [(50, true), (70, false)] {
            let ends = Instant::now() + Duration::from_secs(overload_seconds);
            let request =
                |_| async move { if Instant::now() < ends { Err(overloaded(Outcome::NotApplied)) } else { Ok(()) } };
            assert_eq!(Limiter::new(TIMEOUT).run(1, request).await.is_ok(), succeeds);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_by_an_overloaded_node_shrinks_the_window() {
        let limiter = Limiter::new(TIMEOUT);
        limiter.run(WINDOW_BYTES_MIN, |_| async { Ok(()) }).await.unwrap();
        assert!(limiter.batch_bytes() > WINDOW_BYTES_MIN);
        let is_overloaded = Cell::new(true);
        let request = |_| {
            let result = if is_overloaded.replace(false) { Err(overloaded(Outcome::NotApplied)) } else { Ok(()) };
            async move { result }
        };
        limiter.run(1, request).await.unwrap();
        assert_eq!(limiter.batch_bytes(), WINDOW_BYTES_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_for_disk_space_does_not_count_as_a_stall() {
        for (overload_seconds, succeeds) in [(50, true), (70, false)] {
            let freed = Instant::now() + Duration::from_secs(600);
            let ends = freed + Duration::from_secs(overload_seconds);
            let request = |_| async move {
                if Instant::now() < freed {
                    let error = ServiceError::ReadOnly { why: "the disk is full".to_owned(), retry_after: TIMEOUT };
                    return Err(Error::Service { error, outcome: Outcome::NotApplied, attempts: 1 });
                }
                if Instant::now() < ends { Err(overloaded(Outcome::NotApplied)) } else { Ok(()) }
            };
            let limiter = Limiter::new(TIMEOUT);
            assert_eq!(waiting_for_disk_space(|_| {}, limiter.run(1, request)).await.is_ok(), succeeds);
        }
    }

    #[test]
    fn a_rate_limit_is_waited_for_and_a_full_space_quota_is_not() {
        let backoff = |seconds| {
            let error = kv_proto::errors::ServiceError::quota_exceeded("a limit", Duration::from_secs(seconds)).into();
            overload_backoff(&Error::Service { error, outcome: Outcome::NotApplied, attempts: 1 })
        };
        assert_eq!((backoff(1), backoff(10)), (Some(Duration::from_secs(1)), None));
    }

    #[tokio::test(start_paused = true)]
    async fn a_write_with_an_unknown_outcome_is_not_repeated() {
        let began = Instant::now();
        let result = Limiter::new(TIMEOUT).run(1, |_| async { Err::<(), _>(overloaded(Outcome::Unknown)) }).await;
        assert_eq!((result, began.elapsed()), (Err(overloaded(Outcome::Unknown)), Duration::ZERO));
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_requests_fail_unsent_when_another_times_out() {
        let limiter = Limiter::new(TIMEOUT);
        let began = Instant::now();
        let write = |_| limiter.run(WINDOW_BYTES_MIN, |timeout| time_out::<()>(timeout, Outcome::Unknown));
        let results = join_all((0..3).map(write)).await;
        let outcomes: Vec<_> = results.into_iter().map(|result| result.unwrap_err().outcome()).collect();
        assert_eq!(outcomes, [Outcome::Unknown, Outcome::NotApplied, Outcome::NotApplied]);
        assert_eq!(began.elapsed(), TIMEOUT);
        assert_eq!(limiter.run(1, |_| async { Ok(()) }).await, Ok(()), "a later request is sent");
    }

    #[tokio::test(start_paused = true)]
    async fn the_timeout_grows_with_the_latency() {
        let limiter = Limiter::new(TIMEOUT);
        let write = |timeout| async move {
            sleep(Duration::from_secs(2)).await;
            Ok(timeout)
        };
        assert_eq!(limiter.run(1, write).await, Ok(TIMEOUT));
        assert_eq!(limiter.run(1, write).await, Ok(Duration::from_secs(13)));
    }

    #[tokio::test(start_paused = true)]
    async fn more_groups_are_in_progress_only_with_a_long_fixed_latency() {
        for (millis, groups) in [([5, 5], 3), ([500, 2000], 3), ([500, 500], 12)] {
            let limiter = Limiter::new(TIMEOUT);
            for millis in millis {
                let write = |_| async move {
                    sleep(Duration::from_millis(millis)).await;
                    Ok(())
                };
                limiter.run(limiter.batch_bytes(), write).await.unwrap();
            }
            assert_eq!(limiter.concurrent_groups(3), groups, "{millis:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiting_batch_gets_the_size_of_the_window_that_admits_it() {
        let limiter = &Limiter::new(TIMEOUT);
        let write = |_| async move {
            let sender = limiter.sender();
            let (bytes, permit) = sender.admit_batch(|bytes| (bytes, bytes)).await.unwrap();
            sleep(Duration::from_secs(2)).await;
            permit.succeed();
            bytes >> 10
        };
        assert_eq!(join_all((0..3).map(write)).await, [32, 128, 2048]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_that_times_out_is_repeated_once_with_the_smallest_size() {
        let limiter = Limiter::new(TIMEOUT);
        let sizes = RefCell::new(Vec::new());
        let is_hung = Cell::new(false);
        let read = |bytes, timeout| {
            sizes.borrow_mut().push(bytes / WINDOW_BYTES_MIN);
            let is_hung = is_hung.get();
            async move { if is_hung { time_out(timeout, Outcome::NotApplied).await } else { Ok(((), bytes)) } }
        };
        limiter.read(read).await.unwrap();
        limiter.read(read).await.unwrap();
        is_hung.set(true);
        limiter.read(read).await.unwrap_err();
        assert_eq!(*sizes.borrow(), [1, 4, 16, 1]);
    }

    #[test]
    fn a_batch_fits_into_one_request_and_is_never_empty() {
        assert_eq!(first_batch([936, 936, 936], 2000), (2, 2000));
        assert_eq!(first_batch([5000, 1], 2000).0, 1);
        assert_eq!(first_batch([1; 5000], usize::MAX).0, BATCH_OPERATIONS_MAX);
        assert_eq!(first_batch([1 << 20; 5], usize::MAX).0, 3);
    }
}
