//! Lets the commands that wait for one rate limit ask for it in the order of their arrival. If all asked at once, some
//! would lose every race until their time is up.
//!
//! Not here: the limits themselves (`Caller::admit`); how long a command waits (`session`).

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

/// A fair lock, whose holder asks for the limit.
type Queue = tokio::sync::Mutex<()>;

/// The queue of each limit that has waiters.
#[derive(Default)]
pub(crate) struct LimitQueues(Mutex<HashMap<String, Weak<Queue>>>);

impl LimitQueues {
    /// Returns the queue of the limit with this description.
    pub(crate) fn of(&self, limit: &str) -> Arc<Queue> {
        let mut queues = self.0.lock();
        queues.get(limit).and_then(Weak::upgrade).unwrap_or_else(|| {
            queues.retain(|_, queue| queue.strong_count() > 0);
            let queue = Arc::default();
            queues.insert(limit.to_owned(), Arc::downgrade(&queue));
            queue
        })
    }
}
