//! The bounded queue of Raft log changes between the replicas and the writer thread.
//!
//! Non-urgent changes, such as a commit index or a purge, do not wake the writer. They are written with the next batch
//! or at the next tick, still in order.
//!
//! Invariants: the queue is FIFO; space is released only after the write, so the bound includes the batch in flight.
//!
//! Not here: writing changes (`disk`).

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::{Duration, Instant};

use kv_proto::ids::ReplicaId;
use openraft::storage::IOFlushed;
#[cfg(not(feature = "sim"))]
use parking_lot::Condvar as Wake;
use parking_lot::Mutex;
#[cfg(feature = "sim")]
use tokio::sync::Notify as Wake;
use tokio::sync::{Semaphore, oneshot};

use super::error::LogError;
use super::shard::ShardLog;
use crate::types::{Entry, LogId, ShardRaft, Vote};

/// The queue's capacity in KiB. Each change counts at least 1, so it holds 64 MiB or 65,536 changes. A disk at 100 MB/s
/// drains that within a second, and more would only hide a slow disk.
const QUEUE_KIB_MAX: usize = 64 << 10;
/// The maximum batch size. Larger batches add latency and save few fsyncs.
const BATCH_KIB_MAX: usize = 8 << 10;
/// The number of non-urgent changes that wakes the writer.
const UNHURRIED_MAX: usize = 1024;
/// The maximum delay of non-urgent changes, and the idle time before the writer syncs `ACKNOWLEDGED`.
const TICK: Duration = Duration::from_secs(1);

const _: () = assert!(BATCH_KIB_MAX < QUEUE_KIB_MAX, "while one batch is written the next gathers");

/// A change to one shard's log.
pub(super) struct Change {
    pub(super) shard: Arc<ShardLog>,
    pub(super) action: Action,
    pub(super) queued: Instant,
    pub(super) kib: usize,
}

/// The kinds of log change. A truncation's `tail` is the resulting last log id.
pub(super) enum Action {
    Append {
        entries: Vec<Entry>,
        generation: u64,
        callback: IOFlushed<ShardRaft>,
    },
    Truncate {
        start: u64,
        tail: Option<LogId>,
        generation: u64,
    },
    Purge {
        upto: LogId,
        generation: u64,
    },
    SaveVote {
        vote: Vote,
        done: Completion,
    },
    SaveCommitted(Option<LogId>),
    SaveOwner(ReplicaId),
    Destroy {
        done: Completion,
    },
    /// Changes nothing: done when everything queued before is durable.
    Barrier {
        done: Completion,
    },
}

/// Reports that a change is durable or has failed.
pub(super) type Completion = oneshot::Sender<Result<(), LogError>>;

impl Action {
    /// Returns whether a caller waits for the change.
    fn is_urgent(&self) -> bool {
        match self {
            Self::Append { .. }
            | Self::Truncate { .. }
            | Self::SaveVote { .. }
            | Self::Destroy { .. }
            | Self::Barrier { .. } => true,
            Self::Purge { .. } | Self::SaveCommitted(_) | Self::SaveOwner(_) => false,
        }
    }
}

#[cfg(feature = "sim")]
impl Change {
    /// Reports to the simulation that the change is durable.
    pub(super) fn report(&self) {
        use crate::simulated::{Event, Write, saw};
        let write = match &self.action {
            Action::Append { entries, .. } => Write::Entries(entries),
            Action::Truncate { start, .. } => Write::Truncated(*start),
            Action::Purge { upto, .. } => Write::Purged(upto),
            Action::SaveVote { vote, .. } => Write::Vote(vote),
            Action::Destroy { .. } => Write::Destroyed,
            Action::SaveCommitted(_) | Action::SaveOwner(_) | Action::Barrier { .. } => return,
        };
        saw(self.shard.shard, Event::Written { replica: self.shard.lock().owner, write });
    }
}

/// The changes that wait for the writer.
pub(super) struct Queue {
    waiting: Mutex<QueueState>,
    wake: Arc<WriterSignal>,
    space: Semaphore,
}

/// The signal for which the writer waits.
#[derive(Default)]
struct WriterSignal(Wake);

impl std::task::Wake for WriterSignal {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

/// Wakes `waker` once this thread's runnable tasks have run, or at once outside a runtime. tokio offers this only
/// through `yield_now`.
fn wake_after_runnable_tasks(waker: &Waker) {
    let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(waker));
}

#[derive(Default)]
struct QueueState {
    changes: VecDeque<Change>,
    urgent: usize,
    closed: bool,
    /// Whether the last batch held urgent changes of several shards.
    is_shared: bool,
}

/// Reserved queue space. Dropping it releases the space, unless a change has taken it.
pub(super) struct QueuePermit<'a> {
    queue: &'a Queue,
    kib: usize,
}

impl QueuePermit<'_> {
    /// Transfers the space to a [`Change::kib`], which the writer releases.
    pub(super) fn take(mut self) -> usize {
        std::mem::take(&mut self.kib)
    }
}

impl Drop for QueuePermit<'_> {
    fn drop(&mut self) {
        self.queue.release(self.kib);
    }
}

/// Wakes the writer on drop, if necessary. Drop it after releasing the locks for the change: the writer needs them, and
/// on a machine with few cores it may preempt their holder.
#[must_use = "dropping it immediately may wake the writer while locks are held"]
pub(super) struct WakeGuard<'a> {
    signal: Option<&'a Arc<WriterSignal>>,
    /// Whether other shards are likely to append soon, and can share the fsync.
    is_deferred: bool,
}

impl Drop for WakeGuard<'_> {
    fn drop(&mut self) {
        let Some(signal) = self.signal else { return };
        if self.is_deferred {
            wake_after_runnable_tasks(&Arc::clone(signal).into());
        } else {
            signal.0.notify_one();
        }
    }
}

/// The writer's next task.
pub(super) enum WriterTask {
    /// Changes to write.
    Batch(Vec<Change>),
    /// No change arrived for a tick.
    Idle,
    /// The queue is closed and empty.
    Closed,
}

impl Queue {
    pub(super) fn new() -> Self {
        Self { waiting: Mutex::default(), wake: Arc::default(), space: Semaphore::new(QUEUE_KIB_MAX) }
    }

    /// Waits for space.
    pub(super) async fn reserve(&self, bytes: usize) -> Result<QueuePermit<'_>, LogError> {
        let kib = (1 + bytes / 1024).min(BATCH_KIB_MAX);
        let permits = u32::try_from(kib).map_err(|_| LogError::Closed)?;
        self.space.acquire_many(permits).await.map_err(|_| LogError::Closed)?.forget();
        Ok(QueuePermit { queue: self, kib })
    }

    /// Adds a change whose space was reserved. Refused (and dropped) once closed.
    pub(super) fn push(&self, change: Change) -> Result<WakeGuard<'_>, LogError> {
        let mut waiting = self.waiting.lock();
        if waiting.closed {
            return Err(LogError::Closed);
        }
        waiting.urgent += usize::from(change.action.is_urgent());
        waiting.changes.push_back(change);
        let due = waiting.urgent == 1 || waiting.changes.len() == UNHURRIED_MAX;
        Ok(WakeGuard { signal: due.then_some(&self.wake), is_deferred: waiting.is_shared })
    }

    /// Waits for changes and takes them, in order, up to the bound of a batch.
    #[cfg(not(feature = "sim"))]
    pub(super) fn gather(&self) -> WriterTask {
        let mut waiting = self.waiting.lock();
        if !waiting.is_due() {
            self.wake.0.wait_while_for(&mut waiting, |waiting| !waiting.is_due(), TICK);
        }
        waiting.gathered()
    }

    /// Waits asynchronously for the next batch, because the simulation has no threads.
    #[cfg(feature = "sim")]
    pub(super) async fn gather(&self) -> WriterTask {
        let due = async {
            while !self.waiting.lock().is_due() {
                self.wake.0.notified().await;
            }
        };
        let _ = tokio::time::timeout(TICK, due).await;
        self.waiting.lock().gathered()
    }

    /// Releases the space of completed changes.
    pub(super) fn release(&self, kib: usize) {
        self.space.add_permits(kib);
    }

    /// Rejects new changes. Queued changes are still written.
    pub(super) fn close(&self) {
        self.waiting.lock().closed = true;
        self.space.close();
        self.wake.0.notify_one();
    }
}

impl QueueState {
    fn gathered(&mut self) -> WriterTask {
        if self.changes.is_empty() {
            return if self.closed { WriterTask::Closed } else { WriterTask::Idle };
        }
        let mut kib = 0;
        let mut batch = Vec::with_capacity(self.changes.len());
        while self.changes.front().is_some_and(|change| kib == 0 || kib + change.kib <= BATCH_KIB_MAX) {
            let Some(change) = self.changes.pop_front() else { break };
            kib += change.kib;
            self.urgent -= usize::from(change.action.is_urgent());
            batch.push(change);
        }
        let mut shards = batch.iter().filter(|change| change.action.is_urgent()).map(|change| change.shard.shard);
        self.is_shared = shards.next().is_some_and(|first| shards.any(|shard| shard != first));
        WriterTask::Batch(batch)
    }

    fn is_due(&self) -> bool {
        self.closed || self.urgent > 0 || self.changes.len() >= UNHURRIED_MAX
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use super::*;

    #[derive(Default)]
    struct Flag(AtomicBool);

    impl std::task::Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::SeqCst);
        }
    }

    #[tokio::test]
    async fn tokio_defers_the_wake_and_does_not_lose_it() {
        let flag = Arc::new(Flag::default());
        wake_after_runnable_tasks(&Arc::clone(&flag).into());
        assert!(!flag.0.load(Ordering::SeqCst));
        tokio::task::yield_now().await;
        assert!(flag.0.load(Ordering::SeqCst));
    }
}
