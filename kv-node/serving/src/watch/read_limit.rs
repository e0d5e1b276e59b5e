//! Limits the blocking reads that watches run at once, and reserves memory for each.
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

use kv_memory::{Account, Class, Owner};
use kv_raft::blocking::spawn_blocking;
use tokio::sync::Semaphore;
use tokio::task::JoinError;

/// A first-come, first-served limit on concurrent blocking reads.
pub(super) struct ReadLimit {
    permits: Arc<Semaphore>,
    pub(super) reads_max: usize,
    memory: Account,
    /// The most that one read returns.
    read_bytes: usize,
}

impl ReadLimit {
    /// Allows one read for every two CPUs, and at least one.
    pub(super) fn half_of_cpus(memory: &Account, read_bytes: usize) -> Self {
        let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self::new((cpus / 2).max(1), memory.clone(), read_bytes)
    }

    fn new(reads_max: usize, memory: Account, read_bytes: usize) -> Self {
        Self { permits: Arc::new(Semaphore::new(reads_max)), reads_max, memory, read_bytes }
    }

    /// Waits for a permit and for memory, then runs `read` on a blocking thread. The caller must charge or drop the
    /// result before it waits again.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        // Without an owner, because a read that waited for its tenant would keep the permit from the other tenants.
        let mut charge = self.memory.charge(Class::Reads, Owner::default());
        charge.resize(self.read_bytes).await;
        let finished = spawn_blocking(move || {
            let _permit = permit;
            (read(), charge)
        });
        finished.await.map(|(result, _charge)| result)
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn a_cancelled_read_keeps_its_permit_and_its_memory_until_its_thread_finishes() {
        let memory = Account::new(1 << 20);
        let limit = ReadLimit::new(1, memory.clone(), 1000);
        let (finish, finished) = oneshot::channel::<()>();
        assert!(limit.run(move || finished.blocking_recv()).now_or_never().is_none());
        assert_eq!(limit.permits.available_permits(), 0);
        assert_eq!(memory.used(Class::Reads), 1000);
        finish.send(()).unwrap();
        assert_eq!(limit.run(|| 7).await.unwrap(), 7);
    }
}
