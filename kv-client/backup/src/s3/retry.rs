//! Retries a request while the store is unavailable, with exponential backoff, and reports the wait.
//!
//! Every request of a backup can be repeated: a conditional write that was applied is recognised by its content
//! (target).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::failure::{Failure, Kind};

/// A request is retried for this long after its first failure.
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);

/// Replaces [`RETRY_TIMEOUT`] as long as every failure suggests a mistyped endpoint.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(5);

/// An attempt ends when no data moves for this long. The limit doubles after each stall, for stores that are only slow.
const STALL_TIMEOUT_MIN: Duration = Duration::from_secs(30);
const STALL_TIMEOUT_MAX: Duration = Duration::from_secs(180);

/// Shorter outages are not reported: S3 fails single requests routinely.
const REPORT_DELAY: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// A request that begins this soon after another was given up gets one attempt, so that a cleanup does not wait all
/// over again.
const FAIL_FAST_PERIOD: Duration = Duration::from_secs(5);

/// Receives messages for the user about a store that is unavailable.
pub(crate) type Reporter = Arc<dyn Fn(&str) + Send + Sync>;

/// How long to wait for a bucket that has not accepted a connection yet: a wrong port looks like a server that is
/// restarting. A host name that has never resolved fails within seconds in both cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Startup {
    /// As long as for any outage. For unattended jobs.
    Wait,
    /// A few seconds. For interactive commands.
    FailFast,
}

/// The retry state that all requests to one store share.
pub(super) struct Retrier {
    report: Reporter,
    startup: Startup,
    /// An attempt has ended in a way that does not suggest a mistyped endpoint.
    is_endpoint_confirmed: AtomicBool,
    outage: Mutex<Outage>,
}

#[derive(Default)]
struct Outage {
    reported_at: Option<Instant>,
    given_up_at: Option<Instant>,
}

impl Retrier {
    pub(super) fn new(report: Reporter, startup: Startup) -> Self {
        Self { report, startup, is_endpoint_confirmed: AtomicBool::new(false), outage: Mutex::default() }
    }

    /// Calls `attempt` with its stall timeout until it succeeds, fails permanently, or has failed for
    /// [`RETRY_TIMEOUT`].
    pub(super) async fn run<T, F>(&self, attempt: impl Fn(Duration) -> F) -> Result<T, Failure>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let started_at = Instant::now();
        let fails_fast = self.outage.lock().given_up_at.is_some_and(|at| at.elapsed() < FAIL_FAST_PERIOD);
        let mut first_failure_at: Option<Instant> = None;
        let mut backoff = BACKOFF_MIN;
        let mut stall_timeout = STALL_TIMEOUT_MIN;
        loop {
            let failure = match attempt(stall_timeout).await {
                Ok(response) => {
                    self.succeeded(first_failure_at.is_some());
                    return Ok(response);
                }
                Err(failure) => failure,
            };
            let (retry_timeout, advice) = if self.suspects_endpoint(failure.kind) {
                (STARTUP_TIMEOUT, " (check AWS_ENDPOINT_URL and AWS_REGION)")
            } else {
                (RETRY_TIMEOUT, "")
            };
            if fails_fast || !failure.kind.is_retryable() {
                return Err(failure);
            }
            if failure.kind == Kind::Stalled {
                stall_timeout = (stall_timeout * 2).min(STALL_TIMEOUT_MAX);
            }
            let failing_for = first_failure_at.get_or_insert_with(Instant::now).elapsed();
            if failing_for >= retry_timeout {
                self.outage.lock().given_up_at = Some(Instant::now());
                return Err(
                    failure.context(&format!("the store was unavailable for {} s{advice}", failing_for.as_secs()))
                );
            }
            if started_at.elapsed() >= REPORT_DELAY {
                self.report_wait(&failure, retry_timeout.saturating_sub(failing_for));
            }
            sleep(backoff.mul_f64(0.5 + rand::random::<f64>() / 2.0)).await;
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Records a failure, and returns whether all attempts so far suggest a mistyped endpoint.
    fn suspects_endpoint(&self, kind: Kind) -> bool {
        let is_suspect = kind == Kind::Unresolved || (kind == Kind::Unreachable && self.startup == Startup::FailFast);
        let was_confirmed = self.is_endpoint_confirmed.fetch_or(!is_suspect, Ordering::Relaxed);
        is_suspect && !was_confirmed
    }

    fn succeeded(&self, was_retried: bool) {
        self.is_endpoint_confirmed.store(true, Ordering::Relaxed);
        let was_reported = {
            let mut outage = self.outage.lock();
            outage.given_up_at = None;
            was_retried && outage.reported_at.take().is_some()
        };
        if was_reported {
            (self.report)("the store is available again");
        }
    }

    fn report_wait(&self, failure: &Failure, remaining: Duration) {
        {
            let mut outage = self.outage.lock();
            if outage.reported_at.is_some_and(|at| at.elapsed() < REPORT_INTERVAL) {
                return;
            }
            outage.reported_at = Some(Instant::now());
        }
        (self.report)(&format!("the store is unavailable, retrying for up to {} s: {failure}", remaining.as_secs()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retrier() -> (Retrier, Arc<Mutex<Vec<String>>>) {
        let messages = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&messages);
        (Retrier::new(Arc::new(move |message: &str| sink.lock().push(message.to_owned())), Startup::Wait), messages)
    }

    /// A request to a store that fails for this many seconds. Returns its result and the seconds that it took.
    async fn request(retrier: &Retrier, kind: Kind, outage_seconds: f64) -> (Result<(), Failure>, u64) {
        let start = Instant::now();
        let attempt = |_| async move {
            let is_over = start.elapsed().as_secs_f64() >= outage_seconds;
            if is_over { Ok(()) } else { Err(Failure { kind, message: "the cause".to_owned() }) }
        };
        (retrier.run(attempt).await, start.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_requests_outlast_an_outage_of_five_minutes_and_report_it_together() {
        let (retrier, messages) = retrier();
        request(&retrier, Kind::Transient, 0.2).await.0.unwrap();
        assert!(messages.lock().is_empty());
        let requests = (0..8).map(|_| request(&retrier, Kind::Transient, 299.0));
        for (result, seconds) in futures::future::join_all(requests).await {
            assert!(result.is_ok() && seconds <= 305, "{result:?} after {seconds} s");
        }
        let messages = messages.lock();
        assert!((9..=11).contains(&messages.len()), "{messages:?}");
        assert!(messages[0].ends_with("the cause") && messages.last().unwrap().contains("available again"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_longer_outage_fails_with_its_cause_and_the_cleanup_does_not_wait_again() {
        let (retrier, _) = retrier();
        let (result, seconds) = request(&retrier, Kind::Transient, 999.0).await;
        assert!(result.unwrap_err().message.ends_with("the cause") && (300..=305).contains(&seconds));
        assert!(matches!(request(&retrier, Kind::Transient, 999.0).await, (Err(_), 0)));
        sleep(FAIL_FAST_PERIOD).await;
        request(&retrier, Kind::Transient, 200.0).await.0.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn an_endpoint_that_may_be_mistyped_fails_within_seconds_unless_it_has_responded() {
        let cases = [
            (Startup::FailFast, Kind::Unresolved, false),
            (Startup::FailFast, Kind::Unreachable, false),
            (Startup::FailFast, Kind::Transient, true),
            (Startup::Wait, Kind::Unresolved, false),
            (Startup::Wait, Kind::Unreachable, true),
        ];
        for (startup, kind, waits) in cases {
            let new = || Retrier::new(Arc::new(|_: &str| {}), startup);
            request(&new(), kind, 9.0).await.0.unwrap();
            let (result, seconds) = request(&new(), kind, 299.0).await;
            assert!(result.is_ok() == waits && (waits || seconds <= 15), "{startup:?} {kind:?}: {seconds} s");

            let confirmed = new();
            request(&confirmed, kind, 0.0).await.0.unwrap();
            request(&confirmed, kind, 299.0).await.0.unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_is_not_retried() {
        for kind in [Kind::Rejected, Kind::Permanent] {
            assert!(matches!(request(&retrier().0, kind, 9.0).await, (Err(_), 0)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_store_that_takes_minutes_to_respond_gets_the_time() {
        let attempt = |limit| async move {
            let response = tokio::time::timeout(limit, sleep(Duration::from_secs(170))).await;
            response.map_err(|_| Failure { kind: Kind::Stalled, message: String::new() })
        };
        retrier().0.run(attempt).await.unwrap();
    }
}
