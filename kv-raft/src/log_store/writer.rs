//! The Raft log's writer thread, which performs group commit: it writes the queued changes as one record with one
//! fsync, then runs their callbacks.
//!
//! Invariants: callbacks run in order, after the fsync and the update of `ACKNOWLEDGED`; after a failure, every
//! callback gets that error.
//!
//! Not here: queueing changes (`store`); file handling (`disk`).

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};

use super::disk::Disk;
use super::engine::Shared;
use super::error::LogError;
use super::queue::{Action, Change, WriterTask};
use super::shard::ShardLog;
use crate::failpoint;

/// The maximum writes tracked for cache eviction. Beyond it the oldest are evicted early, so tiny entries cannot grow
/// the list.
const EVICTIONS_MAX: usize = 1 << 16;

/// The state of the writer thread.
pub(super) struct Writer {
    shared: Arc<Shared>,
    /// Shared with re-encryption, which writes its records between two batches.
    disk: Arc<Mutex<Disk>>,
    /// The shard and last index of each completed append, oldest first.
    evictable: VecDeque<(Arc<ShardLog>, u64)>,
}

/// Fails the engine if the thread panics, so that no caller waits forever.
struct Unwinding<'a>(&'a Shared);

impl Drop for Unwinding<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.poison("the log writer panicked");
        }
    }
}

/// Runs `work` on the files unless the engine has failed. An error fails the engine before the lock is released, so
/// that no record follows a failed write.
pub(super) fn with_disk<T>(
    shared: &Shared,
    disk: &Mutex<Disk>,
    work: impl FnOnce(&mut Disk) -> Result<T, String>,
) -> Result<T, LogError> {
    let mut disk = disk.lock();
    let _unwinding = Unwinding(shared);
    shared.check()?;
    let result = work(&mut disk).inspect_err(|failure| shared.poison(failure)).map_err(LogError::Poisoned)?;
    shared.position.store(disk.position(), Ordering::Relaxed);
    // Batches and re-encryption take turns, however busy either is.
    MutexGuard::unlock_fair(disk);
    Ok(result)
}

/// Returns false for a batch of only barriers, because all changes before them are already synced.
fn needs_sync(changes: &[Change]) -> bool {
    changes.iter().any(|change| !matches!(change.action, Action::Barrier { .. }))
}

/// The running writer thread.
#[cfg(not(feature = "sim"))]
pub(super) struct WriterHandle(std::thread::JoinHandle<()>);

/// The running writer task of the simulation.
#[cfg(feature = "sim")]
pub(super) struct WriterHandle(pub(super) tokio::task::JoinHandle<()>);

#[cfg(not(feature = "sim"))]
impl WriterHandle {
    /// Waits until the queued changes are written. The queue must be closed.
    pub(super) fn wait(self) {
        let _ = self.0.join();
    }
}

#[cfg(feature = "sim")]
impl WriterHandle {
    /// Simulates a crash, which loses the queued changes.
    pub(super) fn wait(self) {
        self.0.abort();
    }
}

impl Writer {
    #[cfg(not(feature = "sim"))]
    pub(super) fn start(self) -> io::Result<WriterHandle> {
        std::thread::Builder::new().name("log-writer".to_owned()).spawn(move || self.run()).map(WriterHandle)
    }

    #[cfg(feature = "sim")]
    #[expect(clippy::disallowed_methods, reason = "the engine owns it, as it owns the thread")]
    pub(super) fn start(self) -> io::Result<WriterHandle> {
        Ok(WriterHandle(tokio::spawn(self.run())))
    }

    pub(super) fn new(shared: Arc<Shared>, disk: Arc<Mutex<Disk>>) -> Self {
        Self { shared, disk, evictable: VecDeque::new() }
    }

    /// Writes batches until the queue is closed and empty.
    #[cfg(not(feature = "sim"))]
    pub(super) fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        let _unwinding = Unwinding(&shared);
        loop {
            match shared.queue.gather() {
                WriterTask::Batch(changes) => {
                    let timed = needs_sync(&changes).then(|| shared.sync_time.begin());
                    let result = self.write_all(&changes);
                    drop(timed);
                    self.answer_all(changes, &result);
                }
                WriterTask::Idle if shared.sync_time.is_probe_due() => {
                    let _timed = shared.sync_time.begin();
                    self.probe();
                }
                WriterTask::Idle => self.sync_note(),
                WriterTask::Closed => break,
            }
        }
        self.sync_note();
    }

    /// Writes batches as a task, with simulated disk latency.
    #[cfg(feature = "sim")]
    pub(super) async fn run(mut self) {
        use crate::simulated::{Disk, disk};
        let shared = Arc::clone(&self.shared);
        let _unwinding = Unwinding(&shared);
        loop {
            match shared.queue.gather().await {
                WriterTask::Batch(changes) => {
                    let timed = needs_sync(&changes).then(|| shared.sync_time.begin());
                    crate::stall_point!("log.write");
                    disk(Disk::BeforeWrite).await;
                    let result = self.write_all(&changes);
                    disk(Disk::BeforeAnswer).await;
                    drop(timed);
                    self.answer_all(changes, &result);
                }
                WriterTask::Idle if shared.sync_time.is_probe_due() => {
                    let _timed = shared.sync_time.begin();
                    disk(Disk::BeforeWrite).await;
                    self.probe();
                    disk(Disk::BeforeAnswer).await;
                }
                WriterTask::Idle => self.sync_note(),
                WriterTask::Closed => break,
            }
        }
        self.sync_note();
    }

    fn probe(&self) {
        // A failure has poisoned the engine.
        let _ = with_disk(&self.shared, &self.disk, Disk::probe);
    }

    fn sync_note(&mut self) {
        // Batches wait behind this sync if it hangs.
        let _timed = self.shared.sync_time.begin_unrecorded();
        if let Err(failure) = self.disk.lock().sync_note() {
            self.shared.poison(&failure);
        }
    }

    fn write_all(&mut self, changes: &[Change]) -> Result<(), LogError> {
        let started = Instant::now();
        match self.shared.failure() {
            Some(failure) => Err(LogError::Poisoned(failure)),
            None => self.write(changes, started),
        }
    }

    fn answer_all(&mut self, changes: Vec<Change>, result: &Result<(), LogError>) {
        let kib = changes.iter().map(|change| change.kib).sum();
        failpoint!("log.answer");
        for change in changes {
            self.answer(change, result.clone());
        }
        self.shared.queue.release(kib);
        self.evict();
    }

    fn write(&mut self, changes: &[Change], started: Instant) -> Result<(), LogError> {
        let mut entries = 0;
        for Change { action, queued, .. } in changes {
            if let Action::Append { entries: appended, .. } = action {
                entries += appended.len() as u64;
                self.shared.metrics.queue.observe(started.saturating_duration_since(*queued).as_secs_f64());
            }
        }
        self.shared.metrics.batch_entries.observe(entries as f64);
        if !needs_sync(changes) {
            return Ok(());
        }
        let started = Instant::now();
        let written = with_disk(&self.shared, &self.disk, |disk| self.commit(disk, changes));
        let metrics = &self.shared.metrics;
        metrics.synced(started.elapsed());
        metrics.entries.inc_by(entries);
        if let Ok(bytes) = &written {
            metrics.batch_bytes.observe(*bytes as f64);
        }
        #[cfg(feature = "sim")]
        if written.is_ok() {
            changes.iter().for_each(Change::report);
        }
        written.map(|_| ())
    }

    /// Writes and syncs one record.
    fn commit(&self, disk: &mut Disk, changes: &[Change]) -> Result<usize, String> {
        #[cfg(test)]
        self.shared.fault.before_write()?;
        failpoint!("log.write", "a failpoint".to_owned());
        disk.write(changes)
    }

    fn answer(&mut self, change: Change, result: Result<(), LogError>) {
        let Change { shard, action, .. } = change;
        let durable = result.is_ok();
        match action {
            Action::Append { entries, generation, callback } => {
                if let (true, Some(last)) = (durable, entries.last()) {
                    shard.completed(generation, last.log_id.index + 1);
                    self.evictable.push_back((shard, last.log_id.index));
                }
                callback.io_completed(result.map_err(io::Error::from));
            }
            Action::Truncate { start, generation, .. } if durable => shard.completed(generation, start),
            Action::Purge { upto, generation, .. } if durable => shard.completed(generation, upto.index + 1),
            Action::SaveVote { done, .. } | Action::Destroy { done } | Action::Barrier { done } => {
                // The caller may have stopped waiting.
                let _ = done.send(result);
            }
            Action::Truncate { .. } | Action::Purge { .. } | Action::SaveCommitted(_) | Action::SaveOwner(_) => {}
        }
    }

    /// Evicts the oldest cached entries across all shards until the cache fits its budget.
    fn evict(&mut self) {
        while self.shared.cached.over_budget() || self.evictable.len() > EVICTIONS_MAX {
            let Some((shard, through)) = self.evictable.pop_front() else { break };
            self.shared.cached.remove(shard.evict(through));
        }
        self.shared.metrics.cache_bytes.set(i64::try_from(self.shared.cached.bytes()).unwrap_or(i64::MAX));
    }
}
