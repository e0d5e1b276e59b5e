//! Owns the tasks of the Redis service. A panic ends only its own task, and a shutdown cancels all tasks and waits for
//! them.

use std::sync::Arc;

use kv_raft::panics::{Scope, contain_future};
use kv_redis::node::ShardQueueId;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// A set of tasks that stop together. Clones share the set.
#[derive(Clone, Default)]
pub(super) struct Tasks {
    pub(super) tracker: TaskTracker,
    pub(super) stop: CancellationToken,
}

impl Tasks {
    pub(super) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(contain_future(Scope::Redis, work)));
    }

    /// Starts the task that drains a shard queue. A panic drops the items that the task has taken, which leaves their
    /// outcome unknown. The task then restarts, because no other task is started while the queue exists.
    pub(super) fn spawn_queue_task<T, F>(
        &self,
        owner: &Arc<T>,
        queue_id: ShardQueueId,
        work: fn(Arc<T>, ShardQueueId) -> F,
    ) where
        T: Send + Sync + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        let owner = Arc::clone(owner);
        self.tracker.spawn(self.stop.clone().run_until_cancelled_owned(async move {
            while contain_future(Scope::Redis, work(Arc::clone(&owner), queue_id)).await.is_err() {
                tokio::task::yield_now().await;
            }
        }));
    }

    /// Cancels all tasks, and waits until they have ended.
    pub(super) async fn shut_down(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}
