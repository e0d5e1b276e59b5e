//! The named checks behind the `/readyz` readiness probe.
//!
//! Invariants: the node is ready if no check fails. A node that may not lead, or refuses writes, is still ready.
//!
//! Not here: liveness (`/livez` succeeds as long as the process runs).

use std::collections::BTreeMap;

use parking_lot::RwLock;
use tokio::sync::Notify;

/// The result of a readiness check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Check {
    /// The check passes.
    Passed,
    /// The check passes, with a warning for operators.
    Warned(String),
    /// The check fails, for this reason.
    Failed(String),
}

/// The readiness checks of a node.
#[derive(Debug, Default)]
pub struct Readiness {
    checks: RwLock<BTreeMap<&'static str, Check>>,
    changed: Notify,
    /// The result of the check that only `/readyz?rejoined` includes.
    rejoined: RwLock<Option<Check>>,
}

impl Readiness {
    /// Sets a check's result, replacing the previous one.
    pub fn set(&self, name: &'static str, check: Check) {
        if self.checks.write().insert(name, check.clone()) != Some(check) {
            self.changed.notify_one();
        }
    }

    /// Completes once a result has changed since this last completed. Supports a single waiter.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Sets a check's result unless it has one.
    pub fn set_if_new(&self, name: &'static str, check: Check) {
        self.checks.write().entry(name).or_insert(check);
        self.changed.notify_one();
    }

    /// Sets the result of the additional check of `/readyz?rejoined`.
    pub fn set_rejoined(&self, check: Check) {
        *self.rejoined.write() = Some(check);
    }

    /// Returns the result of the additional check of `/readyz?rejoined`, which fails until it is set.
    #[must_use]
    pub fn rejoined(&self) -> Check {
        self.rejoined.read().clone().unwrap_or_else(|| Check::Failed("it has not reached the cluster yet".to_owned()))
    }

    /// Whether there is at least one check and none fails.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        let checks = self.checks.read();
        !checks.is_empty() && checks.values().all(|check| !matches!(check, Check::Failed(_)))
    }

    /// Returns all results, sorted by name.
    #[must_use]
    pub fn report(&self) -> Vec<(&'static str, Check)> {
        self.checks.read().iter().map(|(name, check)| (*name, check.clone())).collect()
    }

    /// Returns the reason of the first failing check, if any.
    #[must_use]
    pub fn why_not(&self) -> Option<String> {
        let failed = |check: &Check| match check {
            Check::Failed(why) => Some(why.clone()),
            Check::Passed | Check::Warned(_) => None,
        };
        self.checks.read().values().find_map(failed)
    }
}
