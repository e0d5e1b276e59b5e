//! Spawns tasks without compiling tokio's task machinery for each of them.
//!
//! Not here: blocking work (`blocking`).

use futures::FutureExt as _;
use tokio_util::task::TaskTracker;

/// Adds [`SpawnBoxed::spawn_boxed`] to a task tracker.
pub trait SpawnBoxed {
    /// As [`TaskTracker::spawn`], which generates about 5,000 lines of LLVM IR for each type of future. Boxed futures
    /// share one copy, at the price of an allocation per task (docs/adr/0008).
    fn spawn_boxed(&self, task: impl Future + Send + 'static);
}

impl SpawnBoxed for TaskTracker {
    fn spawn_boxed(&self, task: impl Future + Send + 'static) {
        self.spawn(task.map(drop).boxed());
    }
}
