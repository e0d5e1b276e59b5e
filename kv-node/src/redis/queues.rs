//! What waits in each lane. A lane has an entry exactly while a task works on it.

use std::collections::{HashMap, VecDeque};

use kv_redis::node::Lane;
use parking_lot::Mutex;

/// Bounded by the budget that each item holds a part of. None once it is closed.
pub(super) struct Queues<T>(Mutex<Option<HashMap<Lane, VecDeque<T>>>>);

impl<T> Default for Queues<T> {
    fn default() -> Self {
        Self(Mutex::new(Some(HashMap::new())))
    }
}

impl<T> Queues<T> {
    /// True if a task must begin to work on the lane.
    pub(super) fn push(&self, lane: Lane, item: T) -> bool {
        let mut lanes = self.0.lock();
        let Some(lanes) = lanes.as_mut() else { return false };
        let is_first = !lanes.contains_key(&lane);
        lanes.entry(lane).or_default().push_back(item);
        is_first
    }

    /// For the lane's task: what it has left over goes first, then the next items while `fits` says so, and at least one. None ends the task.
    pub(super) fn next(&self, lane: Lane, left: Vec<T>, mut fits: impl FnMut(&T) -> bool) -> Option<Vec<T>> {
        let mut lanes = self.0.lock();
        let lanes = lanes.as_mut()?;
        let queue = lanes.get_mut(&lane)?;
        left.into_iter().rev().for_each(|item| queue.push_front(item));
        if queue.is_empty() {
            lanes.remove(&lane);
            return None;
        }
        let count = queue.iter().take_while(|item| fits(item)).count().max(1);
        Some(queue.drain(..count).collect())
    }

    /// Drops what waits in a lane and does not pass.
    pub(super) fn retain(&self, lane: Lane, passes: impl FnMut(&T) -> bool) {
        if let Some(queue) = self.0.lock().as_mut().and_then(|lanes| lanes.get_mut(&lane)) {
            queue.retain(passes);
        }
    }

    /// Drops what waits, and whatever comes.
    pub(super) fn close(&self) {
        self.0.lock().take();
    }
}
