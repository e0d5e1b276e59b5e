//! Per-shard FIFO queues for Redis jobs (commands or MULTI/EXEC transactions) and batches of jobs.
//!
//! A queue exists exactly while a task is draining it.

use std::collections::{BTreeMap, VecDeque};

use kv_redis::node::ShardQueueId;
use parking_lot::Mutex;

/// The queues, or `None` after shutdown. They are bounded because each item holds part of the memory budget.
pub(super) struct Queues<T>(Mutex<Option<BTreeMap<ShardQueueId, VecDeque<T>>>>);

impl<T> Default for Queues<T> {
    fn default() -> Self {
        Self(Mutex::new(Some(BTreeMap::new())))
    }
}

impl<T> Queues<T> {
    /// Appends an item. Returns true if the queue is new, in which case the caller must start a task to drain it.
    pub(super) fn push(&self, queue_id: ShardQueueId, item: T) -> bool {
        let mut queues = self.0.lock();
        let Some(queues) = queues.as_mut() else { return false };
        let is_first = !queues.contains_key(&queue_id);
        queues.entry(queue_id).or_default().push_back(item);
        is_first
    }

    /// Puts `left` back at the front, then takes items while `fits` accepts them, and at least one. Returns `None` if
    /// the queue is empty, and the draining task must then exit.
    pub(super) fn next(
        &self,
        queue_id: ShardQueueId,
        left: Vec<T>,
        mut fits: impl FnMut(&T) -> bool,
    ) -> Option<Vec<T>> {
        let mut queues = self.0.lock();
        let queues = queues.as_mut()?;
        let queue = queues.get_mut(&queue_id)?;
        left.into_iter().rev().for_each(|item| queue.push_front(item));
        if queue.is_empty() {
            queues.remove(&queue_id);
            return None;
        }
        let count = queue.iter().take_while(|item| fits(item)).count().max(1);
        Some(queue.drain(..count).collect())
    }

    /// Removes the items of one queue for which `passes` returns false.
    pub(super) fn retain(&self, queue_id: ShardQueueId, passes: impl FnMut(&mut T) -> bool) {
        if let Some(queue) = self.0.lock().as_mut().and_then(|queues| queues.get_mut(&queue_id)) {
            queue.retain_mut(passes);
        }
    }

    /// Drops all queued items, and any that are pushed later.
    pub(super) fn close(&self) {
        self.0.lock().take();
    }
}
