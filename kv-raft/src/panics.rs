//! Panic containment: the scopes in which a panic fails one request or job instead of ending the process.
//!
//! A panic is fatal by default. [`contain`] and [`contain_future`] mark the current thread while they run their work,
//! and the node's panic hook asks [`containing_scope`] whether to let the panic unwind to them or to abort.
//!
//! Invariants: a spawned task does not inherit a scope, so the tasks of consensus and storage have none; a panic that a
//! source file of consensus or storage reports is fatal in any scope; the simulation contains nothing, so that every
//! panic fails its run.
//!
//! Not here: the hook, the metric, and the error that a client gets (kv-node, panics).

use std::any::Any;
use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::task::Poll;

/// Libraries whose panics are failures of consensus or storage.
const CRITICAL_CRATES: [&str; 2] = ["openraft", "rocksdb"];

thread_local! {
    static CURRENT: Cell<Option<Scope>> = const { Cell::new(None) };
}

/// The kind of work that a contained panic fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// A gRPC or HTTP request, or one call or watch of a stream.
    Request,
    /// A Redis command or connection.
    Redis,
    /// A background job.
    Job,
}

/// The work panicked, and the process continues. The panic hook has logged the cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a bug in the node caused a panic; see the node's log, and please report it")]
pub struct Panicked;

/// Converts the payload of a panic that was caught within a scope.
impl From<Box<dyn Any + Send>> for Panicked {
    fn from(payload: Box<dyn Any + Send>) -> Self {
        if cfg!(feature = "sim") { resume_unwind(payload) } else { Self }
    }
}

/// Restores the thread's previous scope when it is dropped. Must not be held across an `await`.
#[must_use]
pub struct ScopeGuard(Option<Scope>);

impl Drop for ScopeGuard {
    #[inline]
    fn drop(&mut self) {
        CURRENT.set(self.0);
    }
}

/// Sets the scope of this thread; `None` makes panics fatal.
#[inline]
pub fn enter(scope: Option<Scope>) -> ScopeGuard {
    ScopeGuard(CURRENT.replace(scope))
}

/// Runs `work` so that a panic in it is an error. Unwinding releases everything that `work` owns.
#[inline]
pub fn contain<T>(scope: Scope, work: impl FnOnce() -> T) -> Result<T, Panicked> {
    let _scope = enter(Some(scope));
    catch_unwind(AssertUnwindSafe(work)).map_err(Panicked::from)
}

/// [`contain`] for a future. For shared state, a panic has the effect of cancelling the future.
pub async fn contain_future<T>(scope: Scope, work: impl Future<Output = T>) -> Result<T, Panicked> {
    let mut work = pin!(work);
    poll_fn(|context| match contain(scope, || work.as_mut().poll(context)) {
        Ok(polled) => polled.map(Ok),
        Err(panicked) => Poll::Ready(Err(panicked)),
    })
    .await
}

/// The scope that contains a panic of this thread in the source file `file`; `None` if that panic must end the process.
#[must_use]
pub fn containing_scope(file: &str) -> Option<Scope> {
    CURRENT.get().filter(|_| !is_critical(file))
}

/// Whether a source file, as the compiler names it, belongs to consensus or storage.
fn is_critical(file: &str) -> bool {
    let own_directory = file!().trim_end_matches("panics.rs");
    let is_critical_crate = |directory: &str| CRITICAL_CRATES.iter().any(|name| directory.starts_with(name));
    // The sources of a dependency are in `.../NAME-VERSION/src`.
    let package = file.rsplit_once("/src/").and_then(|(package, _)| package.rsplit('/').next());
    file.starts_with(own_directory) || package.is_some_and(is_critical_crate)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    const HANDLER: &str = "kv-node/serving/src/serve.rs";

    #[test]
    fn a_scope_ends_with_its_work_even_if_that_panics() {
        assert_eq!(containing_scope(HANDLER), None);
        let outer = contain(Scope::Request, || {
            assert_eq!(contain(Scope::Redis, || containing_scope(HANDLER)), Ok(Some(Scope::Redis)));
            assert_eq!(contain::<()>(Scope::Redis, || panic!("expected")), Err(Panicked));
            containing_scope(HANDLER)
        });
        assert_eq!(outer, Ok(Some(Scope::Request)));
        assert_eq!(containing_scope(HANDLER), None);
    }

    #[test]
    fn a_panic_in_consensus_or_storage_is_fatal_in_any_scope() {
        let _scope = enter(Some(Scope::Request));
        for file in [
            file!(),
            "kv-raft/src/data_engine/scan.rs",
            "/cargo/registry/src/index/openraft-0.10.0/src/raft/mod.rs",
            "/cargo/registry/src/index/rocksdb-0.25.0/src/db.rs",
        ] {
            assert_eq!(containing_scope(file), None, "{file}");
        }
        for file in [HANDLER, "kv-node/redis/values/src/round.rs", "/rocksdb/registry/src/index/jiff-1.1.1/src/lib.rs"]
        {
            assert_eq!(containing_scope(file), Some(Scope::Request), "{file}");
        }
    }

    #[tokio::test]
    async fn a_future_that_panics_releases_its_resources() {
        let held = Arc::new(());
        let own = Arc::clone(&held);
        let work = async move {
            let _own = own;
            tokio::task::yield_now().await;
            panic!("expected");
        };
        assert_eq!(contain_future::<()>(Scope::Job, work).await, Err(Panicked));
        assert_eq!(Arc::strong_count(&held), 1);
    }

    #[tokio::test]
    async fn tasks_and_blocking_work_of_this_crate_inherit_no_scope() {
        let tasks = tokio_util::task::TaskTracker::new();
        let work = async {
            let task = tasks.spawn(async { containing_scope(HANDLER) });
            let blocking = crate::blocking::spawn_blocking(|| containing_scope(HANDLER));
            (task.await.unwrap(), blocking.await.unwrap(), containing_scope(HANDLER))
        };
        assert_eq!(contain_future(Scope::Request, work).await, Ok((None, None, Some(Scope::Request))));
    }
}
