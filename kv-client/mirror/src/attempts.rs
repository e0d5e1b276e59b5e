//! Repeats a batch that an overloaded standby refuses, with a heartbeat before each repeat, so that no other process
//! takes over meanwhile.
//!
//! A heartbeat changes the version on which the batch depends, so the two cannot be in flight together. An attempt
//! therefore gets a short timeout first, and the full one only if it was slow rather than refused.
//!
//! Invariants: all attempts are conditional on the version of the replication state, so at most one is applied.
//!
//! Not here: the contents of batches and heartbeats (`writer`).

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use kv_client::latest::bulk::Limiter;
use kv_client::{BatchResult, Error, Outcome, Result, ServiceError, Timestamp};

/// Leaves time for a pause and a heartbeat before another process takes over.
const SHORT_TIMEOUT: Duration = Duration::from_secs(7);

/// A request to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attempt {
    /// Rewrites the state that precedes the batch.
    Heartbeat,
    /// The batch, with this timeout.
    Batch(Duration),
}

/// Sends a batch of this size that replaces the state of this `version` with `stored`. `send` must make each request
/// conditional on the version that it gets.
pub(crate) async fn send_with_heartbeats<F: IntoFuture<Output = Result<BatchResult>>>(
    limiter: &Limiter,
    bytes: usize,
    version: Timestamp,
    stored: &[u8],
    send: impl Fn(Attempt, Timestamp) -> F,
) -> Result<BatchResult> {
    let version = &AtomicU64::new(version.0);
    let is_repeat = &AtomicBool::new(false);
    let is_in_doubt = &AtomicBool::new(false);
    let send = &send;
    let attempt = move |timeout: Duration| async move {
        let mut current = Timestamp(version.load(Ordering::Relaxed));
        if is_repeat.swap(true, Ordering::Relaxed) {
            match send(Attempt::Heartbeat, current).await {
                Ok(BatchResult::Applied { version: written, .. }) => current = written,
                failed => return failed,
            }
            version.store(current.0, Ordering::Relaxed);
            is_in_doubt.store(false, Ordering::Relaxed);
        }
        match send(Attempt::Batch(SHORT_TIMEOUT), current).await {
            Err(error) if needs_more_time(&error) => is_in_doubt.store(true, Ordering::Relaxed),
            ended => return ended,
        }
        send(Attempt::Batch(timeout), current).await
    };
    let result = limiter.run(bytes, attempt).await?;
    // The state names its owner, so only the attempt that timed out can have written this value.
    if let BatchResult::Refused { current: Some(entry), .. } = &result
        && is_in_doubt.load(Ordering::Relaxed)
        && entry.value == *stored
    {
        return Ok(BatchResult::Applied { version: entry.version, deleted: 0 });
    }
    Ok(result)
}

fn needs_more_time(error: &Error) -> bool {
    let is_overloaded = matches!(error.service(), Some(ServiceError::Overloaded { .. }));
    error.outcome() == Outcome::Unknown || (matches!(error, Error::DeadlineExceeded { .. }) && !is_overloaded)
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::future::ready;

    use bytes::Bytes;
    use kv_client::Entry;

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);
    const SHORT: Attempt = Attempt::Batch(SHORT_TIMEOUT);

    fn applied(version: u64) -> BatchResult {
        BatchResult::Applied { version: Timestamp(version), deleted: 0 }
    }

    fn refused(state: &'static [u8]) -> BatchResult {
        let entry = Entry { key: Bytes::new(), value: Bytes::from_static(state), version: Timestamp(9) };
        BatchResult::Refused { condition: 0, current: Some(entry) }
    }

    fn overloaded() -> Error {
        let error = ServiceError::Overloaded { queue: "writes".to_owned(), retry_after: Duration::ZERO };
        Error::Service { error, outcome: Outcome::NotApplied, attempts: 1 }
    }

    /// Sends a batch at version 1, and checks its requests. Each row has a request, its version and its response.
    async fn run(script: Vec<(Attempt, u64, Result<BatchResult>)>) -> BatchResult {
        let script = RefCell::new(script.into_iter());
        let send = |attempt: Attempt, version: Timestamp| {
            let (expected, expected_version, response) = script.borrow_mut().next().unwrap();
            assert_eq!((attempt, version.0), (expected, expected_version));
            ready(response)
        };
        let result = send_with_heartbeats(&Limiter::new(TIMEOUT), 1, Timestamp(1), b"own", send).await.unwrap();
        assert_eq!(script.into_inner().count(), 0);
        result
    }

    #[tokio::test]
    async fn a_refused_batch_is_repeated_after_a_heartbeat_with_its_version() {
        let script =
            vec![(SHORT, 1, Err(overloaded())), (Attempt::Heartbeat, 1, Ok(applied(2))), (SHORT, 2, Ok(applied(3)))];
        assert_eq!(run(script).await, applied(3));
    }

    #[tokio::test]
    async fn a_batch_is_not_repeated_after_a_takeover() {
        let script = vec![(SHORT, 1, Err(overloaded())), (Attempt::Heartbeat, 1, Ok(refused(b"other")))];
        assert_eq!(run(script).await, refused(b"other"));
    }

    #[tokio::test]
    async fn a_slow_batch_gets_the_full_timeout_and_recognises_its_earlier_attempt() {
        let slow =
            Error::DeadlineExceeded { timeout: SHORT_TIMEOUT, attempts: 1, outcome: Outcome::Unknown, last: None };
        let script = |last: BatchResult| vec![(SHORT, 1, Err(slow.clone())), (Attempt::Batch(TIMEOUT), 1, Ok(last))];
        assert_eq!(run(script(applied(2))).await, applied(2));
        assert_eq!(run(script(refused(b"own"))).await, applied(9));
        assert_eq!(run(script(refused(b"other"))).await, refused(b"other"));
    }
}
