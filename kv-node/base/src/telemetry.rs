//! Logging setup: text or JSON lines on standard error, with a filter that can be changed at runtime.
//!
//! Invariants: a storage failure is logged once, not once per affected shard and request.
//!
//! Not here: metrics (`observe::metrics`), the filter's syntax (`config::log_filter`), panic handling (`panics`).

use std::fmt::Debug;
use std::sync::OnceLock;

use kv_raft::data_engine::DATA_ENGINE_FAILED;
use kv_raft::log_store::LOG_ENGINE_FAILED;
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::{Context, SubscriberExt as _};
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer, Registry, reload};

use crate::config::{Config, LogFormat, log_filter};

/// Why logging could not be set up.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The filter does not parse.
    #[error("log filter {filter:?}: {why}")]
    Filter {
        /// The configured filter.
        filter: String,
        /// The parse error.
        why: String,
    },
    /// The process already has a subscriber.
    #[error("logging is already set up")]
    AlreadySet,
}

/// The Raft library's log target. A filter that names it turns [`QUIET_CONSENSUS`] off.
const CONSENSUS: &str = "openraft";
/// Default filter for openraft. It warns per shard and heartbeat about a node that is down, and two of its modules log
/// an error when a replica stops with a request in flight. The node logs the relevant part of both itself. Errors that
/// explain why a Raft core stopped stay visible.
///
/// Its `management` module logs an error for each change of members that fails, even if the leader has only lost its
/// lease or an earlier change is not committed yet. The caller gets the same error, and retries or reports it.
const QUIET_CONSENSUS: &str = "openraft=error,openraft::raft::raft_inner=off,openraft::core::heartbeat::worker=off,\
                               openraft::raft::api::management=off";

/// Fragments of kv-raft's storage failure messages. After a failure, every shard and request in flight reports one.
const STORAGE_FAILED: [&str; 2] = [LOG_ENGINE_FAILED, DATA_ENGINE_FAILED];
/// The log targets that may report a storage failure.
const STORAGE_FAILURE_TARGETS: [&str; 2] = ["kv_node", "kv_node::run::full_disk"];

/// Drops log lines that only repeat a storage failure.
struct WithoutEchoes;

impl<S: Subscriber> Layer<S> for WithoutEchoes {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let about = event.metadata();
        if *about.level() > Level::WARN || STORAGE_FAILURE_TARGETS.contains(&about.target()) {
            return true;
        }
        let mut echo = Echo(false);
        event.record(&mut echo);
        !echo.0
    }
}

/// Detects whether any field of a log event mentions a storage failure.
struct Echo(bool);

impl Visit for Echo {
    fn record_debug(&mut self, _: &Field, value: &dyn Debug) {
        let text = format!("{value:?}");
        self.0 |= STORAGE_FAILED.iter().any(|failed| text.contains(failed));
    }
}

fn with_quiet_consensus(filter: &str) -> String {
    if filter.contains(CONSENSUS) { filter.to_owned() } else { format!("{filter},{QUIET_CONSENSUS}") }
}

/// The handle for changing the process's log filter; set once logging has started.
static FILTER: OnceLock<reload::Handle<Targets, Registry>> = OnceLock::new();

/// Replaces the log filter. An invalid filter is ignored.
pub fn set_filter(directives: &str) {
    if let (Some(handle), Ok(targets)) = (FILTER.get(), log_filter::parse(&with_quiet_consensus(directives))) {
        // Reloading fails only if another subscriber was installed instead.
        let _ = handle.reload(targets);
    }
}

/// Starts logging to standard error.
pub fn start(config: &Config) -> Result<(), TelemetryError> {
    let targets = log_filter::parse(&with_quiet_consensus(&config.log))
        .map_err(|why| TelemetryError::Filter { filter: config.log.clone(), why })?;
    let (targets, handle) = reload::Layer::new(targets);
    FILTER.get_or_init(|| handle);
    let subscriber = tracing_subscriber::registry().with(targets).with(WithoutEchoes);
    let lines = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    let set = match config.log_format {
        LogFormat::Text => {
            subscriber.with(lines.with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))).try_init()
        }
        LogFormat::Json => subscriber.with(lines.json().flatten_event(true)).try_init(),
    };
    set.map_err(|_| TelemetryError::AlreadySet)
}

/// Installs the node's panic hook: a panic is logged, and aborts the process unless a request or job
/// [contains](kv_raft::panics) it.
pub fn abort_on_panic() {
    std::panic::set_hook(Box::new(crate::panics::hook));
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use kv_raft::data_engine::DataError;
    use kv_raft::log_store::LogError;

    use super::*;

    /// Counts the lines that come through.
    #[derive(Clone, Default)]
    struct Count(Arc<AtomicUsize>);

    impl<S: Subscriber> Layer<S> for Count {
        fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    #[test]
    fn a_failed_change_of_members_is_left_to_its_caller_but_a_failed_core_is_logged() {
        let filter = log_filter::parse(&with_quiet_consensus("info")).unwrap();
        assert!(!filter.would_enable("openraft::raft::api::management", &Level::ERROR));
        assert!(filter.would_enable("openraft::core::raft_core", &Level::ERROR));
    }

    #[test]
    fn a_storage_failure_is_logged_as_one_line() {
        let count = Count::default();
        tracing::subscriber::with_default(
            tracing_subscriber::registry().with(WithoutEchoes).with(count.clone()),
            || {
                let (log, data) = (LogError::Poisoned("full".to_owned()), DataError::Failed("full".to_owned()));
                tracing::error!(target: "openraft::core", "io_completed: {log}, while flushing");
                tracing::error!(why = %data, "a request ended in an internal error");
                tracing::error!(target: "kv_node", why = %log, "the process ends");
                tracing::error!("something else");
            },
        );
        assert_eq!(count.0.load(Ordering::Relaxed), 2, "that of the node, and another fault");
    }
}
