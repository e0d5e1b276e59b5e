//! Panic handling: the panic hook, its metric, and the restart of background jobs.
//!
//! Invariants: every panic is logged. A contained panic is counted and fails its request or job. Any other panic aborts
//! the process, and the next start replays the log.
//!
//! Not here: which panics are contained (kv-raft, panics).

use std::backtrace::Backtrace;
use std::io::Write as _;
use std::panic::PanicHookInfo;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use kv_proto::errors::{Outcome, ServiceError};
use kv_raft::panic_failpoint;
use kv_raft::panics::{Panicked, Scope, contain_future, containing_scope};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::registry::Registry;
use tokio_util::sync::CancellationToken;

use crate::log;
use crate::stalls;
use crate::version;

/// Resolving a backtrace is slow, and a client may repeat a request that panics. So at most one is logged per interval.
const BACKTRACE_INTERVAL: Duration = Duration::from_secs(60);

/// The delay before a job that panicked is restarted. It doubles with each panic, up to the maximum.
const RESTART_DELAY_MIN: Duration = Duration::from_secs(1);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(60);

/// Process-wide, like the hook that counts.
static PANICS: LazyLock<Family<[(&str, &str); 1], Counter>> = LazyLock::new(Family::default);

static LAST_BACKTRACE: Mutex<Option<Instant>> = Mutex::new(None);

fn label(scope: Scope) -> &'static str {
    match scope {
        Scope::Request => "request",
        Scope::Redis => "redis",
        Scope::Job => "job",
    }
}

fn counter(scope: Scope) -> Counter {
    PANICS.get_or_create(&[("scope", label(scope))]).clone()
}

/// Registers `kv_panics_total`. Every series starts at zero, so that an alert sees the first increase.
pub fn register(registry: &mut Registry) {
    for scope in [Scope::Request, Scope::Redis, Scope::Job] {
        counter(scope);
    }
    registry.register("kv_panics", "Panics that failed a request or background job, but not the node", PANICS.clone());
}

/// The panic hook of a node.
pub(crate) fn hook(info: &PanicHookInfo<'_>) {
    let version = version::current();
    let Some(scope) = info.location().and_then(|location| containing_scope(location.file())) else {
        let backtrace = Backtrace::force_capture();
        log::error!(%info, %backtrace, version, "panic: the process aborts; a restart replays the log");
        // In case logging is not set up yet, or the line is filtered out.
        let _ = writeln!(std::io::stderr(), "kv-node {version}: {info}");
        std::process::abort();
    };
    counter(scope).inc();
    let backtrace = is_backtrace_due().then(|| tracing::field::display(Backtrace::force_capture()));
    let scope = label(scope);
    log::error!(%info, scope, backtrace, version, "panic: one request or job fails, and the node continues");
}

fn is_backtrace_due() -> bool {
    let mut last = LAST_BACKTRACE.lock();
    let is_due = last.is_none_or(|last| last.elapsed() >= BACKTRACE_INTERVAL);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

/// The error of a request whose handler panicked. The handler may have proposed a write before, so the outcome is
/// unknown.
pub fn error(panicked: Panicked) -> ServiceError {
    ServiceError::Internal { why: panicked.to_string(), outcome: Outcome::Unknown }
}

/// Runs a background job until it returns, and restarts it with exponential backoff if it panics.
///
/// A job that reads the catalog may panic on every node and after every restart. The backoff keeps such a job cheap
/// until an operator has corrected the record.
pub async fn supervise<S: Clone, F: Future<Output = ()>>(
    name: &'static str,
    state: S,
    cancel: CancellationToken,
    job: impl Fn(S, CancellationToken) -> F,
) {
    let mut delay = RESTART_DELAY_MIN;
    loop {
        let began = tokio::time::Instant::now();
        let work = job(state.clone(), cancel.clone());
        let work = async move {
            panic_failpoint!("job.start", name);
            work.await;
        };
        if contain_future(Scope::Job, work).await.is_ok() {
            return;
        }
        if began.elapsed() > RESTART_DELAY_MAX {
            delay = RESTART_DELAY_MIN;
        }
        stalls::record(name, Some("it keeps panicking; the node's log has the details"));
        log::warn!(job = name, ?delay, "a background job is restarted after a panic");
        if cancel.run_until_cancelled(tokio::time::sleep(delay)).await.is_none() {
            return;
        }
        delay = (delay * 2).min(RESTART_DELAY_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_job_that_panics_is_restarted_with_backoff_until_it_returns() {
        let began = tokio::time::Instant::now();
        let starts = Mutex::new(Vec::new());
        let job = |(), _| async {
            starts.lock().push(began.elapsed().as_secs());
            assert!(starts.lock().len() > 8, "expected");
        };
        supervise("test", (), CancellationToken::new(), job).await;
        assert_eq!(*starts.lock(), [0, 1, 3, 7, 15, 31, 63, 123, 183]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_job_is_not_restarted() {
        let job = |(), cancel: CancellationToken| async move {
            cancel.cancel();
            panic!("expected");
        };
        let began = tokio::time::Instant::now();
        supervise("test", (), CancellationToken::new(), job).await;
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}
