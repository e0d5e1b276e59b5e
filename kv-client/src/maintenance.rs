//! Marks the requests of bulk tools such as backups and imports. Flow control gives their writes only the spare write
//! rate, and `kvctl advise` does not blame an application for them.
//!
//! A tool may also let its bulk writes wait for a full disk, which an operator can empty meanwhile.
//!
//! Not here: trace ids, which are scoped in the same way (`trace`).

use std::cell::Cell;
use std::time::Duration;

use kv_proto::errors::Outcome;
use tokio::time::{Instant, sleep};

use crate::error::Error;
use crate::service_error::ServiceError;

/// How often a tool reports that it still waits for disk space.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The least pause before a write that a full disk has refused is repeated.
const DISK_BACKOFF_MIN: Duration = Duration::from_secs(1);

struct DiskWait {
    report: Box<dyn Fn(&Error) + Send>,
    reported: Cell<Option<Instant>>,
}

tokio::task_local! {
    static IS_MAINTENANCE: ();
    static DISK_WAIT: DiskWait;
}

/// Runs `work` with all its requests marked as maintenance, except those of tasks that it spawns.
pub fn as_maintenance<W: Future>(work: W) -> impl Future<Output = W::Output> {
    IS_MAINTENANCE.scope((), work)
}

/// Returns whether the current task runs inside [`as_maintenance`].
pub(crate) fn is_maintenance() -> bool {
    IS_MAINTENANCE.try_with(|()| ()).is_ok()
}

/// Runs `work` with its bulk writes waiting without a time limit while they are refused with `READ_ONLY`. Calls `report`
/// with the refusal at most once a minute.
pub fn waiting_for_disk_space<W: Future>(
    report: impl Fn(&Error) + Send + 'static,
    work: W,
) -> impl Future<Output = W::Output> {
    DISK_WAIT.scope(DiskWait { report: Box::new(report), reported: Cell::new(None) }, work)
}

/// Returns whether the current task runs inside [`waiting_for_disk_space`].
pub(crate) fn waits_for_disk_space() -> bool {
    DISK_WAIT.try_with(|_| ()).is_ok()
}

/// Reports a full disk's refusal if a report is due. Returns whether the current task waits for space.
pub(crate) fn report_disk_wait(refusal: &Error) -> bool {
    let report = |wait: &DiskWait| {
        if wait.reported.get().is_none_or(|at| at.elapsed() >= REPORT_INTERVAL) {
            wait.reported.set(Some(Instant::now()));
            (wait.report)(refusal);
        }
    };
    DISK_WAIT.try_with(report).is_ok()
}

/// Pauses and returns true if a full disk has refused a write, and the current task waits for space.
pub async fn pause_for_disk_space(error: &Error) -> bool {
    let Some(ServiceError::ReadOnly { retry_after, .. }) = error.service() else { return false };
    let waits = error.outcome() == Outcome::NotApplied && report_disk_wait(error);
    if waits {
        sleep(DISK_BACKOFF_MIN.max(*retry_after)).await;
    }
    waits
}
