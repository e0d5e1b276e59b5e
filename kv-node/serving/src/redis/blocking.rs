//! Runs synchronous work that waits for asynchronous reads, as the evaluation of Redis commands does.
//!
//! A node blocks a thread of tokio's pool. The deterministic simulation (the feature `sim`) has only one thread, so it runs
//! the work as a stackful coroutine, which is suspended while it waits.
//!
//! Not here: blocking work that waits for no future (kv-raft, `blocking`); limits on evaluations (`execute::threads`).

#[cfg(not(feature = "sim"))]
pub(super) use kv_raft::blocking::spawn_blocking;

#[cfg(feature = "sim")]
pub(super) use self::coroutine::{block_on, spawn_blocking};

/// Blocks this thread until the future completes.
#[cfg(not(feature = "sim"))]
pub(super) fn block_on<T>(runtime: &tokio::runtime::Handle, future: impl Future<Output = T>) -> T {
    kv_raft::blocking::off_async_threads(|| runtime.block_on(future))
}

#[cfg(feature = "sim")]
mod coroutine {
    use std::cell::RefCell;
    use std::future::poll_fn;
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use generator::Gn;
    use tokio::runtime::Handle;
    use tokio::sync::oneshot;
    use tokio::task::JoinHandle;

    /// The stack of a thread of tokio's pool.
    const STACK_WORDS: usize = (2 << 20) / size_of::<usize>();

    thread_local! {
        /// The waker of the task that last resumed a coroutine.
        static WAKER: RefCell<Waker> = RefCell::new(Waker::noop().clone());
    }

    /// Runs the work after the random delay of all blocking work. A simulated crash unwinds its stack.
    #[expect(clippy::disallowed_methods, reason = "stands for a thread of the pool, which has no owner either")]
    pub(crate) fn spawn_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> JoinHandle<T> {
        tokio::spawn(async move {
            let _ = kv_raft::blocking::spawn_blocking(|| ()).await;
            let (sender, mut result) = oneshot::channel();
            // Inside an async block, the compiler cannot prove that the concrete type is `Send`.
            let mut coroutine: Box<dyn Iterator<Item = ()> + Send> =
                Box::new(Gn::<()>::new_opt(STACK_WORDS, move || drop(sender.send(work()))));
            poll_fn(|context| {
                WAKER.set(context.waker().clone());
                coroutine.next();
                result.try_recv().map_or(Poll::Pending, Poll::Ready)
            })
            .await
        })
    }

    /// Suspends the calling coroutine until the future completes.
    #[expect(deprecated, reason = "the replacement needs a handle, which every command would have to pass along")]
    pub(crate) fn block_on<T>(_: &Handle, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            let waker = WAKER.with_borrow(Waker::clone);
            match future.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(output) => return output,
                Poll::Pending => generator::yield_with(()),
            }
        }
    }
}
