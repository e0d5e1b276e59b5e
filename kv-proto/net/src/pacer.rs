//! Spreads a burst of work, such as thousands of TLS handshakes, over many rounds of the async scheduler.
//!
//! The scheduler runs ready tasks in order, so a burst would delay every heartbeat and request behind it. A pacer lets a
//! few tasks pass, and then yields to other tasks and to I/O. It uses no timer, so an otherwise idle node runs at full
//! speed.
//!
//! Invariants: the newest waiter passes first. In arrival order, an overloaded node would serve only clients that have
//! already timed out.

use std::future::poll_fn;
use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;

use tokio::sync::Notify;

/// Lets a limited number of tasks pass per scheduler round.
#[derive(Debug)]
pub struct Pacer {
    per_round: NonZeroUsize,
    passed: AtomicUsize,
    /// A LIFO lock, which is free while it stores a notification.
    lock: Notify,
}

/// Releases the lock, also if its holder is cancelled.
struct LockGuard<'a>(&'a Notify);

impl Drop for LockGuard<'_> {
    fn drop(&mut self) {
        self.0.notify_last();
    }
}

impl Pacer {
    /// Creates a pacer that lets `per_round` tasks pass between two yields, and at least one.
    #[must_use]
    pub fn new(per_round: usize) -> Self {
        let lock = Notify::new();
        lock.notify_last();
        Self { per_round: NonZeroUsize::new(per_round).unwrap_or(NonZeroUsize::MIN), passed: AtomicUsize::new(0), lock }
    }

    /// Waits until the caller may do its work. Cancel safe.
    pub async fn wait(&self) {
        self.lock.notified().await;
        let _guard = LockGuard(&self.lock);
        if self.passed.fetch_add(1, Ordering::Relaxed) % self.per_round == 0 {
            tokio::task::yield_now().await;
        }
    }

    /// Polls `work` at once, and waits before every further poll.
    pub async fn pace<F: Future + Unpin>(&self, work: &mut F) -> F::Output {
        loop {
            // Polls once, and then sleeps until the work wakes the task.
            let mut is_polled = false;
            let step = poll_fn(|context| {
                if std::mem::replace(&mut is_polled, true) {
                    return Poll::Ready(None);
                }
                Pin::new(&mut *work).poll(context).map(Some)
            });
            if let Some(output) = step.await {
                return output;
            }
            self.wait().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Waker};

    use super::*;

    #[tokio::test]
    async fn a_burst_passes_newest_first_and_yields_between_rounds() {
        let pacer = Pacer::new(3);
        let mut waiters: Vec<_> = (0..6).map(|_| Box::pin(pacer.wait())).collect();
        let mut passes =
            |number: usize| waiters[number].as_mut().poll(&mut Context::from_waker(Waker::noop())).is_ready();
        assert!((0..6).all(|number| !passes(number)));
        assert!(passes(0) && !passes(1) && passes(5) && passes(4));
        assert!(!passes(3) && !passes(2), "the round is over");
        assert!(passes(3) && passes(2) && passes(1));
    }

    #[tokio::test]
    async fn cancelled_waiters_do_not_block_others() {
        let pacer = Pacer::new(100);
        let mut context = Context::from_waker(Waker::noop());
        let mut waiters = [(); 3].map(|()| Box::pin(pacer.wait()));
        assert!(waiters.iter_mut().all(|waiter| waiter.as_mut().poll(&mut context).is_pending()));
        let [holder, mut oldest, newest] = waiters;
        drop(holder);
        drop(newest);
        assert!(oldest.as_mut().poll(&mut context).is_ready());
    }
}
