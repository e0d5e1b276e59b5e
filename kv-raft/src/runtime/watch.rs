//! A watch channel for few receivers. tokio's spreads its receivers over eight wait lists and locks all of them on
//! every send. openraft sends on about ten channels per log entry, most of which have no waiting receiver, so this
//! channel has one list.
//!
//! Invariants: the version changes only under the value's write lock; a receiver sees the last value before it sees
//! that the channel is closed.
//!
//! Not here: the watches that clients open on keys (kv-node).

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use openraft::async_runtime::watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender};
use openraft::{OptionalSend, OptionalSync};
use parking_lot::{RwLock, RwLockReadGuard};
use tokio::sync::Notify;
use tokio::task::coop::cooperative;

/// Names the channel's types for openraft.
pub struct CompactWatch;

impl Watch for CompactWatch {
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = RwLockReadGuard<'a, T>;
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;

    fn channel<T: OptionalSend + OptionalSync>(value: T) -> (Sender<T>, Receiver<T>) {
        let channel = Arc::new(Channel {
            value: RwLock::new(value),
            version: AtomicU64::new(0),
            senders: AtomicUsize::new(1),
            receivers: AtomicUsize::new(0),
            changed: Notify::new(),
        });
        let receiver = Receiver::new(&channel, 0);
        (Sender { channel }, receiver)
    }
}

struct Channel<T> {
    value: RwLock<T>,
    /// The number of changes to the value.
    version: AtomicU64,
    senders: AtomicUsize,
    receivers: AtomicUsize,
    /// Notified after each change, and when the last sender is dropped.
    changed: Notify,
}

/// The sending half. Dropping its last clone closes the channel.
pub struct Sender<T> {
    channel: Arc<Channel<T>>,
}

impl<T: OptionalSend + OptionalSync> WatchSender<CompactWatch, T> for Sender<T> {
    fn send(&self, mut value: T) -> Result<(), SendError<T>> {
        if self.channel.receivers.load(Ordering::SeqCst) == 0 {
            return Err(SendError(value));
        }
        // Swap, so that the old value is dropped outside the lock.
        self.send_if_modified(|current| {
            std::mem::swap(current, &mut value);
            true
        });
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        let mut value = self.channel.value.write();
        if !modify(&mut value) {
            return false;
        }
        self.channel.version.fetch_add(1, Ordering::SeqCst);
        drop(value);
        self.channel.changed.notify_waiters();
        true
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.channel.value.read()
    }

    fn subscribe(&self) -> Receiver<T> {
        Receiver::new(&self.channel, self.channel.version.load(Ordering::SeqCst))
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.channel.senders.fetch_add(1, Ordering::SeqCst);
        Self { channel: Arc::clone(&self.channel) }
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.channel.senders.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.channel.changed.notify_waiters();
        }
    }
}

/// The receiving half.
pub struct Receiver<T> {
    channel: Arc<Channel<T>>,
    seen_version: u64,
}

impl<T> Receiver<T> {
    fn new(channel: &Arc<Channel<T>>, seen_version: u64) -> Self {
        channel.receivers.fetch_add(1, Ordering::SeqCst);
        Self { channel: Arc::clone(channel), seen_version }
    }

    async fn next_version(&mut self) -> Result<(), RecvError> {
        loop {
            // The order matters: `notified` receives every notification after its creation, and the version is final
            // once the channel is closed.
            let notified = self.channel.changed.notified();
            let is_closed = self.channel.senders.load(Ordering::SeqCst) == 0;
            let version = self.channel.version.load(Ordering::SeqCst);
            if version != self.seen_version {
                self.seen_version = version;
                return Ok(());
            }
            if is_closed {
                return Err(RecvError(()));
            }
            notified.await;
        }
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<CompactWatch, T> for Receiver<T> {
    fn changed(&mut self) -> impl Future<Output = Result<(), RecvError>> + Send {
        // A loop over a busy or closed channel must yield to other tasks.
        cooperative(self.next_version())
    }

    fn borrow_watched(&self) -> RwLockReadGuard<'_, T> {
        self.channel.value.read()
    }

    fn borrow_and_update(&mut self) -> RwLockReadGuard<'_, T> {
        let value = self.channel.value.read();
        self.seen_version = self.channel.version.load(Ordering::SeqCst);
        value
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        Self::new(&self.channel, self.seen_version)
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.channel.receivers.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use openraft::rt::testing::Suite;

    use crate::runtime::RaftRuntime;

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn the_channel_passes_the_conformance_suite_of_openraft() {
        Suite::<RaftRuntime>::test_watch_init_value().await;
        Suite::<RaftRuntime>::test_watch_overwrite_init_value().await;
        Suite::<RaftRuntime>::test_watch_send_error_no_receiver().await;
        Suite::<RaftRuntime>::test_watch_send_if_modified().await;
        Suite::<RaftRuntime>::test_watch_wait_until_ge().await;
        Suite::<RaftRuntime>::test_watch_wait_until().await;
        Suite::<RaftRuntime>::test_watch_changed_marks_as_seen().await;
        Suite::<RaftRuntime>::test_watch_borrow_and_update_marks_seen().await;
        Suite::<RaftRuntime>::test_watch_changed_returns_immediately_when_unseen().await;
        Suite::<RaftRuntime>::test_watch_multiple_borrow_then_changed().await;
        Suite::<RaftRuntime>::test_watch_wait_loop_pattern().await;
        Suite::<RaftRuntime>::test_watch_multiple_receivers().await;
        Suite::<RaftRuntime>::test_watch_subscribe().await;
        Suite::<RaftRuntime>::test_watch_send_if_different().await;
        Suite::<RaftRuntime>::test_watch_send_if_greater().await;
    }
}
