//! A latch for a fatal error: it stores the first reason and wakes all waiting tasks.
//!
//! Not here: the causes and handling of failures (`log_store`, `data_engine`, `replica`).

use tokio::sync::SetOnce;

/// The first fatal error, if any. Checking it is cheap, because every write does so.
#[derive(Debug, Default)]
pub(crate) struct Failure(SetOnce<String>);

impl Failure {
    /// Records a failure. Returns true if it is the first.
    pub(crate) fn set(&self, reason: &str) -> bool {
        self.0.set(reason.to_owned()).is_ok()
    }

    pub(crate) fn reason(&self) -> Option<String> {
        self.0.get().cloned()
    }

    /// Completes with the reason of the first failure.
    pub(crate) async fn wait(&self) -> String {
        self.0.wait().await.clone()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn the_first_failure_reason_is_kept_and_reported() {
        let failure = Failure::default();
        assert_eq!(failure.wait().now_or_never(), None);
        assert!(failure.set("the disk is gone"));
        assert!(!failure.set("so is the rest"));
        assert_eq!(failure.reason().as_deref(), Some("the disk is gone"));
        assert_eq!(failure.wait().now_or_never().as_deref(), Some("the disk is gone"));
    }
}
