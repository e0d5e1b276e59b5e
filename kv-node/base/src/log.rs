//! The logging macros of the node's layers: those of `tracing`, with targets that begin with `kv_node`.
//!
//! `tracing` uses the module path as the target. Users' log filters and queries name targets, so these must not depend
//! on the crate that holds a module: `kv_node_serving::serve` logs as `kv_node::serve`. The translation happens at
//! compile time. The layers above this one do not depend on `tracing`, so they cannot bypass it.
//!
//! Not here: the output (`telemetry`); the targets of earlier releases (`config::log_filter`).

#[doc(hidden)]
pub use tracing;

/// The beginning of a module path, and its replacement in the log target. The first matching row applies.
const PREFIXES: &[(&str, &str)] = &[
    ("kv_node_admin", "kv_node"),
    ("kv_node_serving", "kv_node"),
    ("kv_node_listeners::http1", "kv_node::listen::etcd::http1"),
    ("kv_node_listeners", "kv_node::listen"),
    ("kv_node_state", "kv_node"),
    ("kv_node_planner::controller", "kv_node::cluster::controller"),
    ("kv_node_planner", "kv_node::catalog"),
    ("kv_node_catalog", "kv_node::catalog"),
    ("kv_node_base", "kv_node"),
];

/// A module with a longer target does not compile.
const TARGET_BYTES_MAX: usize = 80;

/// The log target of a module.
#[doc(hidden)]
pub struct LogTarget {
    bytes: [u8; TARGET_BYTES_MAX],
    length: usize,
}

impl LogTarget {
    /// Translates a module path.
    #[must_use]
    pub const fn of(module: &str) -> Self {
        let empty = Self { bytes: [0; TARGET_BYTES_MAX], length: 0 };
        let mut rows = PREFIXES;
        while let [(prefix, replacement), later @ ..] = rows {
            // `==` and `strip_prefix` are not available in constants.
            if let Some((start, rest)) = module.split_at_checked(prefix.len())
                && start.eq_ignore_ascii_case(prefix)
            {
                return empty.append(replacement).append(rest);
            }
            rows = later;
        }
        empty.append(module)
    }

    const fn append(mut self, text: &str) -> Self {
        let (_, free) = self.bytes.split_at_mut(self.length);
        free.split_at_mut(text.len()).0.copy_from_slice(text.as_bytes());
        self.length += text.len();
        self
    }

    /// Returns the target.
    #[must_use]
    pub const fn as_str(&self) -> &str {
        match str::from_utf8(self.bytes.split_at(self.length).0) {
            Ok(target) => target,
            Err(_) => unreachable!(),
        }
    }
}

/// Logs an event at a level, with the target of the calling module.
#[doc(hidden)]
#[macro_export]
macro_rules! event {
    ($level:ident, $($fields:tt)+) => {{
        const LOG_TARGET: &$crate::log::LogTarget = &$crate::log::LogTarget::of(module_path!());
        $crate::log::tracing::event!(target: LOG_TARGET.as_str(), $crate::log::tracing::Level::$level, { $($fields)+ })
    }};
}

/// As [`tracing::error`], with the [node's target](crate::log).
#[macro_export]
macro_rules! log_error {
    ($($fields:tt)+) => { $crate::event!(ERROR, $($fields)+) };
}

/// As [`tracing::warn`], with the [node's target](crate::log).
#[macro_export]
macro_rules! log_warn {
    ($($fields:tt)+) => { $crate::event!(WARN, $($fields)+) };
}

/// As [`tracing::info`], with the [node's target](crate::log).
#[macro_export]
macro_rules! log_info {
    ($($fields:tt)+) => { $crate::event!(INFO, $($fields)+) };
}

/// As [`tracing::debug`], with the [node's target](crate::log).
#[macro_export]
macro_rules! log_debug {
    ($($fields:tt)+) => { $crate::event!(DEBUG, $($fields)+) };
}

pub use {log_debug as debug, log_error as error, log_info as info, log_warn as warn};

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use parking_lot::Mutex;
    use tracing::{Event, Level, Subscriber};
    use tracing_subscriber::Layer;
    use tracing_subscriber::layer::{Context, SubscriberExt as _};

    use super::LogTarget;
    use crate::config::log_filter;
    use crate::log;

    #[test]
    fn a_target_does_not_name_the_crate_of_its_layer() {
        for (module, target) in [
            ("kv_node", "kv_node"),
            ("kv_node_admin::backups::work", "kv_node::backups::work"),
            ("kv_node_serving::serve", "kv_node::serve"),
            ("kv_node_listeners::http::scrape", "kv_node::listen::http::scrape"),
            ("kv_node_listeners::http1", "kv_node::listen::etcd::http1"),
            ("kv_node_state::cluster::controller::run", "kv_node::cluster::controller::run"),
            ("kv_node_planner::controller::plan", "kv_node::cluster::controller::plan"),
            ("kv_node_planner::edits::settings", "kv_node::catalog::edits::settings"),
            ("kv_node_catalog::current", "kv_node::catalog::current"),
        ] {
            assert_eq!(LogTarget::of(module).as_str(), target);
        }
    }

    /// Records the target and the level of each event.
    #[derive(Clone, Default)]
    struct Recorder(Arc<Mutex<Vec<(&'static str, Level)>>>);

    impl<S: Subscriber> Layer<S> for Recorder {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            self.0.lock().push((event.metadata().target(), *event.metadata().level()));
        }
    }

    #[test]
    fn filters_and_output_see_the_translated_target() {
        let recorder = Recorder::default();
        let filter = log_filter::parse("off,kv_node::log=info").unwrap();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter).with(recorder.clone()), || {
            log::error!("shown");
            log::warn!(shard = 1, "shown");
            log::info!("shown");
            log::debug!("hidden");
        });
        assert_eq!(
            *recorder.0.lock(),
            [Level::ERROR, Level::WARN, Level::INFO].map(|level| ("kv_node::log::tests", level))
        );
    }
}
