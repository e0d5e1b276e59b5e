//! Lets a message wait for the input that other connections received before it.
//!
//! A client may send SUBSCRIBE without waiting for the reply, and then PUBLISH on another connection. Redis runs both in
//! the order of arrival. Here the runtime wakes the two tasks in that order, but may run them in any.
//!
//! The technique is the grace period of read-copy-update. From its wake-up until the end of its next poll, a task holds
//! the current epoch. A barrier starts a new epoch, and waits until no task holds an earlier one.
//!
//! Not here: the order within one connection (`pipeline`).

use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Wake, Waker};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::{Mutex, RwLock};
use tokio::sync::oneshot;
use tokio::time::timeout;

/// How long a message waits for a connection that is busy, for example with copying a large value. It is below the
/// timeout of a relay request, after which the message would be lost.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(1);

/// The current epoch of a node's connections.
#[derive(Clone, Default)]
pub(crate) struct Arrivals(Arc<RwLock<Arc<Epoch>>>);

/// Once an epoch has ended, it holds its barrier's sender and the next epoch, so that barriers open in order.
#[derive(Default)]
struct Epoch(OnceLock<(oneshot::Sender<()>, Arc<Epoch>)>);

impl Drop for Epoch {
    /// Drops a long chain without recursion.
    fn drop(&mut self) {
        let mut end = self.0.take();
        while let Some((_, next)) = end {
            end = Arc::into_inner(next).and_then(|mut next| next.0.take());
        }
    }
}

/// The waker of one connection.
struct ConnectionWaker {
    arrivals: Arrivals,
    /// `None` before the first poll and after the last, when a wake-up must not hold an epoch.
    task: Mutex<Option<Task>>,
}

struct Task {
    waker: Waker,
    epoch: Option<Arc<Epoch>>,
}

impl Wake for ConnectionWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if let Some(task) = &mut *self.task.lock() {
            task.epoch.get_or_insert_with(|| Arc::clone(&self.arrivals.0.read()));
            task.waker.wake_by_ref();
        }
    }
}

/// Detaches a waker from its task when the task ends, because copies of the waker can outlive it.
struct Attachment(Arc<ConnectionWaker>);

impl Attachment {
    /// Returns the epoch that the coming poll must hold.
    fn begin_poll(&self, waker: &Waker) -> Option<Arc<Epoch>> {
        let mut task = self.0.task.lock();
        let task = task.get_or_insert_with(|| Task { waker: waker.clone(), epoch: None });
        task.waker.clone_from(waker);
        task.epoch.take()
    }
}

impl Drop for Attachment {
    fn drop(&mut self) {
        let _task = self.0.task.lock().take();
    }
}

impl Arrivals {
    /// Wraps the task of a connection, so that barriers wait for it. It must be polled whenever it is woken.
    pub(crate) fn track(&self, mut task: BoxFuture<'static, ()>) -> BoxFuture<'static, ()> {
        let attachment = Attachment(Arc::new(ConnectionWaker { arrivals: self.clone(), task: Mutex::default() }));
        let waker = Waker::from(Arc::clone(&attachment.0));
        Box::pin(poll_fn(move |context| {
            let _epoch = attachment.begin_poll(context.waker());
            task.poll_unpin(&mut Context::from_waker(&waker))
        }))
    }

    /// Returns a future that completes once every connection that has been woken so far has run, or after a timeout.
    pub(crate) fn barrier(&self) -> impl Future<Output = ()> + use<> {
        let (sender, dropped) = oneshot::channel();
        let next = Arc::<Epoch>::default();
        let ended = std::mem::replace(&mut *self.0.write(), Arc::clone(&next));
        ended.0.get_or_init(|| (sender, next));
        timeout(BARRIER_TIMEOUT, dropped).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use tokio::task::unconstrained;

    use super::*;

    /// Returns a tracked task that has been polled once and then woken.
    fn woken(arrivals: &Arrivals) -> BoxFuture<'static, ()> {
        let (sender, receiver) = oneshot::channel::<()>();
        let mut task = arrivals.track(receiver.then(|_| std::future::pending()).boxed());
        assert!((&mut task).now_or_never().is_none());
        drop(sender);
        task
    }

    #[tokio::test(start_paused = true)]
    async fn a_barrier_waits_for_the_tasks_that_were_woken_before_it_and_no_others() {
        let arrivals = Arrivals::default();
        let (mut polled, cancelled) = (woken(&arrivals), woken(&arrivals));
        let mut barriers: Vec<_> = (0..100_000).map(|_| unconstrained(arrivals.barrier()).boxed()).collect();
        let _later = woken(&arrivals);
        drop(cancelled);
        assert!(barriers.iter_mut().all(|barrier| barrier.now_or_never().is_none()));
        assert!((&mut polled).now_or_never().is_none());
        assert!(barriers.into_iter().all(|barrier| barrier.now_or_never().is_some()));
    }

    #[tokio::test(start_paused = true)]
    async fn a_barrier_gives_up_on_a_task_that_does_not_run() {
        let arrivals = Arrivals::default();
        let _stuck = woken(&arrivals);
        let began = tokio::time::Instant::now();
        arrivals.barrier().await;
        assert_eq!(began.elapsed(), BARRIER_TIMEOUT);
    }
}
