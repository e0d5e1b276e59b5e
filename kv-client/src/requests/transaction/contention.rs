//! The error of a transaction whose conflicts have used up its time. No I/O.
//!
//! Not here: reducing contention (`rerun`).

use kv_proto::errors::{Outcome, ServiceError as WireError};
use tonic::Code;

use crate::connection::{CallError, ConnectionError};
use crate::error::Error;
use crate::execute::Deadline;
use crate::service_error::ServiceError;

/// The conflicts of a transaction's earlier runs.
#[derive(Clone, Copy)]
pub(super) struct Contention {
    pub(super) deadline: Deadline,
    pub(super) conflicts: u32,
}

impl Contention {
    /// Returns the error of a transaction whose deadline has passed after this many runs.
    pub(super) fn timed_out(self, runs: u32) -> Error {
        self.error(runs, None)
    }

    /// Adds the conflicts to the error of a request that ran out of the transaction's time. Other errors are unchanged.
    pub(super) fn explain(self, error: Error) -> Error {
        if self.conflicts == 0 || error.outcome() == Outcome::Unknown {
            return error;
        }
        let leaves_no_time =
            |error: &ServiceError| error.retry_after().is_some_and(|wait| wait >= self.deadline.remaining());
        let last = match error {
            Error::DeadlineExceeded { last, .. } => last.map(|last| *last),
            Error::Service { error, .. } if leaves_no_time(&error) => Some(error.into()),
            Error::Service { .. } | Error::Connection { .. } | Error::Usage { .. } => return error,
        };
        self.error(self.conflicts + 1, last.filter(|last| !is_timeout(last)))
    }

    fn error(self, runs: u32, cause: Option<CallError>) -> Error {
        let last = (self.conflicts > 0).then(|| {
            let times = if self.conflicts == 1 { "1 run".to_owned() } else { format!("{} runs", self.conflicts) };
            let cause = cause.map(|cause| format!("; its last request failed: {cause}")).unwrap_or_default();
            let message = format!(
                "the transaction conflicted with concurrent writes in {times}: reduce contention on its keys, or use add \
                 for counters{cause}"
            );
            Box::new(ServiceError::Foreign { code: Code::Aborted, message }.into())
        });
        Error::DeadlineExceeded { timeout: self.deadline.timeout, attempts: runs, outcome: Outcome::NotApplied, last }
    }
}

/// Returns whether an error says only that the time ran out.
fn is_timeout(error: &CallError) -> bool {
    match error {
        CallError::Service(error) => matches!(error.latest().error, WireError::DeadlineExceeded { .. }),
        CallError::Connection(error) => matches!(error, ConnectionError::TimedOut { .. }),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kv_proto::ids::ShardId;
    use tokio::time::Instant;

    use super::*;

    #[test]
    fn only_an_unapplied_timeout_after_a_conflict_is_blamed_on_contention() {
        let deadline = Deadline { at: Instant::now(), timeout: Duration::from_secs(5) };
        let explained = |conflicts, error: &Error| Contention { deadline, conflicts }.explain(error.clone());
        let timeout = |outcome, last: CallError| Error::DeadlineExceeded {
            timeout: Duration::ZERO,
            attempts: 1,
            outcome,
            last: Some(Box::new(last)),
        };
        let silent = || CallError::from(ConnectionError::TimedOut { address: "n1:1".into(), sent: true });
        let no_leader = ServiceError::NoLeader { shard: ShardId(7), retry_after: Duration::from_millis(50) };
        for (conflicts, error) in [
            (0, timeout(Outcome::NotApplied, silent())),
            (3, timeout(Outcome::Unknown, silent())),
            (3, Error::foreseen(ServiceError::invalid("key", "is empty"))),
        ] {
            assert_eq!(explained(conflicts, &error), error);
        }
        let text = explained(3, &timeout(Outcome::NotApplied, silent())).to_string();
        assert!(
            text.contains("5s") && text.contains("concurrent writes in 3 runs") && !text.contains("n1:1"),
            "{text}"
        );
        for error in [timeout(Outcome::NotApplied, no_leader.clone().into()), Error::foreseen(no_leader.clone())] {
            let text = explained(1, &error).to_string();
            assert!(text.contains("in 1 run:") && text.contains(&no_leader.to_string()), "{text}");
        }
    }
}
