//! Repeats an administrative change whose outcome is unknown, so that a failover of the catalog does not end a long job.
//!
//! Invariant: once an attempt may have been applied, every error has [`Outcome::Unknown`].
//!
//! Not here: the retries within one call (`admin`), which stop at an unknown outcome.

use std::time::Duration;

use kv_proto::errors::{Outcome, ServiceError};
use tokio::time::{Instant, sleep};

use crate::error::{Error, Result};

const REPEAT_BACKOFF: Duration = Duration::from_millis(100);

/// Sends a change. Once its outcome is unknown, sends it again until the cluster decides, or `timeout` has passed since
/// the first attempt. The change must be idempotent, or have a condition that makes the cluster refuse it a second time.
///
/// # Errors
/// The error of the last attempt. A refusal with an unknown outcome may be the effect of an earlier attempt.
pub async fn repeat_after_unknown_outcome<T, F: Future<Output = Result<T>>>(
    timeout: Duration,
    send: impl Fn() -> F,
) -> Result<T> {
    let until = Instant::now() + timeout;
    let mut may_be_applied = false;
    loop {
        let error = match send().await {
            Ok(response) => return Ok(response),
            Err(error) => error,
        };
        let is_undecided = error.outcome() == Outcome::Unknown || (may_be_applied && error.is_transient());
        if !is_undecided || Instant::now() > until {
            return Err(if may_be_applied { error.with_outcome(Outcome::Unknown) } else { error });
        }
        may_be_applied = true;
        sleep(REPEAT_BACKOFF).await;
    }
}

/// Returns whether the cluster refused a change because of its state, which an earlier attempt may have caused.
#[must_use]
pub fn is_refused_repeat(error: &Error) -> bool {
    error.outcome() == Outcome::Unknown
        && error.service().is_some_and(|error| matches!(error.latest().error, ServiceError::Refused { .. }))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::service_error::ServiceError;

    /// Returns the number of attempts, and the outcome of the error. The last result repeats.
    async fn run(results: &[&Result<()>]) -> (usize, Option<Outcome>) {
        let sent = Cell::new(0);
        let send = || {
            let index = sent.replace(sent.get() + 1).min(results.len() - 1);
            std::future::ready(results[index].clone())
        };
        let result = repeat_after_unknown_outcome(Duration::from_secs(1), send).await;
        (sent.get(), result.err().map(|error| error.outcome()))
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_unknown_outcome_starts_repeats_and_no_later_error_hides_it() {
        let timed_out = |outcome| -> Result<()> {
            Err(Error::DeadlineExceeded { timeout: Duration::ZERO, attempts: 1, outcome, last: None })
        };
        let unknown = timed_out(Outcome::Unknown);
        let unsent = timed_out(Outcome::NotApplied);
        let refused = Err(Error::foreseen(ServiceError::Refused { why: "no".to_owned(), force: String::new() }));
        assert_eq!(run(&[&unsent]).await, (1, Some(Outcome::NotApplied)));
        assert_eq!(run(&[&unknown, &unsent, &Ok(())]).await, (3, None));
        assert_eq!(run(&[&unknown, &refused]).await, (2, Some(Outcome::Unknown)));
        assert_eq!(run(&[&unknown, &unsent]).await.1, Some(Outcome::Unknown));
    }
}
