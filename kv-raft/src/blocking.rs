//! Runs blocking work on tokio's blocking pool, or inline after a random delay in the deterministic simulation
//! (`cfg(kv_sim)`).
//!
//! Not here: the Raft log's dedicated writer thread (`log_store::writer`).

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;

/// As [`tokio::task::spawn_blocking`]. The work inherits the caller's [panic scope](crate::panics), and a contained
/// panic is the error of the handle. Work that this crate starts is storage work, which inherits no scope.
#[cfg(not(kv_sim))]
#[track_caller]
pub fn spawn_blocking<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    let scope = crate::panics::containing_scope(std::panic::Location::caller().file());
    tokio::task::spawn_blocking(move || {
        let _scope = crate::panics::enter(scope);
        run()
    })
}

/// Runs the work after a random delay. A simulated crash during the delay cancels it.
#[cfg(kv_sim)]
#[expect(clippy::disallowed_methods, reason = "stands for a thread of the pool, which has no owner either")]
pub fn spawn_blocking<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
    tokio::spawn(async move {
        crate::simulated::disk(crate::simulated::Disk::Work).await;
        run()
    })
}

/// Runs blocking work on this thread, while its other tasks move to another. A single-threaded runtime just runs it.
pub fn off_async_threads<T>(run: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(run),
        Ok(_) | Err(_) => run(),
    }
}
