//! The ids of a stream's cancelled calls, on their way to the node.
//!
//! Invariants: only calls that the transport has taken are added, so the list stops growing when the transport stalls.

use std::task::Context;

use futures::task::AtomicWaker;
use parking_lot::Mutex;

/// The cancellations that the next message of a stream carries.
#[derive(Default)]
pub(super) struct Cancellations {
    ids: Mutex<Vec<u64>>,
    sender: AtomicWaker,
}

impl Cancellations {
    pub(super) fn add(&self, id: u64) {
        self.ids.lock().push(id);
        self.sender.wake();
    }

    /// Removes all ids, and wakes the task when there are more.
    pub(super) fn take(&self, context: &Context<'_>) -> Vec<u64> {
        self.sender.register(context.waker());
        std::mem::take(&mut *self.ids.lock())
    }
}
