//! Limits the blocking reads that watches run at once.
//!
//! Replaying history is mostly CPU-bound. With a thread for each shard, one watch would take the CPUs from Raft's
//! heartbeats and cause elections.
//!
//! Invariants: a read holds its permit until its thread finishes, even if the watch has ended; no permit is held while
//! a client is slow to receive.
//!
//! Not here: the limit on the disk reads of requests (`node::shared`).

use std::num::NonZero;
use std::sync::Arc;

use kv_raft::blocking::spawn_blocking;
use tokio::sync::Semaphore;
use tokio::task::JoinError;

/// A first-come, first-served limit on concurrent blocking reads.
pub(super) struct ReadLimit {
    permits: Arc<Semaphore>,
    pub(super) reads_max: usize,
}

impl ReadLimit {
    /// Allows one read for every two CPUs, and at least one.
    pub(super) fn half_of_cpus() -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self::new((cpus / 2).max(1))
    }

    fn new(reads_max: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(reads_max)), reads_max }
    }

    /// Waits for a permit, then runs `read` on a blocking thread.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        spawn_blocking(move || {
            let _permit = permit;
            read()
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_cancelled_read_keeps_its_permit_until_its_thread_finishes() {
        let limit = ReadLimit::new(1);
        let (finish, finished) = oneshot::channel::<()>();
        assert!(limit.run(move || finished.blocking_recv()).now_or_never().is_none());
        assert_eq!(limit.permits.available_permits(), 0);
        finish.send(()).unwrap();
        assert_eq!(limit.run(|| 7).await.unwrap(), 7);
    }
}
