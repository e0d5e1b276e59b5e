//! Runs blocking work on tokio's blocking pool, or inline after a random delay in the deterministic simulation
//! (the feature `sim`).
//!
//! Not here: the Raft log's dedicated writer thread (`log_store::writer`).

use std::any::Any;
use std::marker::PhantomData;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinError, JoinHandle};

/// The result of any blocking work. With one type for all work and all results, tokio's task machinery is compiled once
/// (docs/adr/0008).
type AnyResult = Box<dyn Any + Send>;

/// The pending result of [`spawn_blocking`]. The work continues if this is dropped.
pub struct BlockingTask<T> {
    handle: JoinHandle<AnyResult>,
    result: PhantomData<fn() -> T>,
}

impl<T: 'static> Future for BlockingTask<T> {
    type Output = Result<T, JoinError>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.handle).poll(context).map_ok(|result| *result.downcast().expect("the work returns a T"))
    }
}

/// As [`tokio::task::spawn_blocking`]. The work inherits the caller's [panic scope](crate::panics), and a contained
/// panic is the error of the task. Work that this crate starts is storage work, which inherits no scope.
#[track_caller]
pub fn spawn_blocking<T: Send + 'static>(run: impl FnOnce() -> T + Send + 'static) -> BlockingTask<T> {
    BlockingTask { handle: spawn_any(Box::new(move || Box::new(run()))), result: PhantomData }
}

#[cfg(not(feature = "sim"))]
#[track_caller]
fn spawn_any(run: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
    let scope = crate::panics::containing_scope(std::panic::Location::caller().file());
    tokio::task::spawn_blocking(move || {
        let _scope = crate::panics::enter(scope);
        run()
    })
}

/// Runs the work after a random delay. A simulated crash during the delay cancels it.
#[cfg(feature = "sim")]
#[expect(clippy::disallowed_methods, reason = "stands for a thread of the pool, which has no owner either")]
fn spawn_any(run: Box<dyn FnOnce() -> AnyResult + Send>) -> JoinHandle<AnyResult> {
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
