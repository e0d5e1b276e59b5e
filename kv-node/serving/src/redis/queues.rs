//! Per-shard FIFO queues for Redis jobs (commands or MULTI/EXEC transactions) and batches of jobs.
//!
//! A queue exists exactly while a task is draining it.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use kv_redis::node::ShardQueueId;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::contention::group_commit::GroupCommit;

struct Queue<T> {
    items: VecDeque<T>,
    /// The length at which the draining task wants to be woken.
    awaited: Option<(usize, oneshot::Sender<()>)>,
}

pub(super) struct Queues<T> {
    /// The queues, or `None` after shutdown. They are bounded because each item holds part of the memory budget.
    queues: Mutex<Option<BTreeMap<ShardQueueId, Queue<T>>>>,
    group_commit: Mutex<GroupCommit>,
}

impl<T> Default for Queues<T> {
    fn default() -> Self {
        Self { queues: Mutex::new(Some(BTreeMap::new())), group_commit: Mutex::default() }
    }
}

impl<T> Queues<T> {
    /// Appends an item. Returns true if the queue is new, in which case the caller must start a task to drain it.
    pub(super) fn push(&self, queue_id: ShardQueueId, item: T) -> bool {
        let mut queues = self.queues.lock();
        let Some(queues) = queues.as_mut() else { return false };
        let is_first = !queues.contains_key(&queue_id);
        let Queue { items, awaited } =
            queues.entry(queue_id).or_insert_with(|| Queue { items: VecDeque::new(), awaited: None });
        items.push_back(item);
        if let Some((_, wake)) = awaited.take_if(|(length, _)| items.len() >= *length) {
            let _ = wake.send(());
        }
        is_first
    }

    /// Waits briefly for successors of the items that a cross-shard transaction of this `duration` has just answered.
    pub(super) async fn await_returning(&self, queue_id: ShardQueueId, answered: usize, duration: Duration) {
        let (wake, woken) = oneshot::channel();
        let delay = {
            let mut queues = self.queues.lock();
            let Some(queue) = queues.as_mut().and_then(|queues| queues.get_mut(&queue_id)) else { return };
            let Some(delay) = self.group_commit.lock().delay(answered, queue.items.len(), duration) else { return };
            queue.awaited = Some((delay.length, wake));
            delay
        };
        let has_timed_out = timeout(delay.timeout, woken).await.is_err();
        self.group_commit.lock().note_end(has_timed_out);
    }

    /// Puts `left` back at the front, then takes items while `fits` accepts them, and at least one. Returns `None` if
    /// the queue is empty, and the draining task must then exit.
    pub(super) fn next(
        &self,
        queue_id: ShardQueueId,
        left: Vec<T>,
        mut fits: impl FnMut(&T) -> bool,
    ) -> Option<Vec<T>> {
        let mut queues = self.queues.lock();
        let queues = queues.as_mut()?;
        let queue = &mut queues.get_mut(&queue_id)?.items;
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
        if let Some(queue) = self.queues.lock().as_mut().and_then(|queues| queues.get_mut(&queue_id)) {
            queue.items.retain_mut(passes);
        }
    }

    /// Drops all queued items, and any that are pushed later.
    pub(super) fn close(&self) {
        self.queues.lock().take();
    }
}
