//! The handle to a node's shared Raft log: opens and verifies the directory, provides each replica's log, reports
//! failure and closes.
//!
//! Invariants: a directory has one engine; a failure is permanent and wakes all waiters.
//!
//! Not here: openraft's storage interface (`store`).

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use kv_proto::ids::{ReplicaId, ShardId};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::disk::Disk;
use super::error::{LogError, OpenError};
use super::metrics::LogMetrics;
use super::options::Sizes;
use super::queue::{Action, Change, Completion, Queue, QueuePermit, WakeGuard};
use super::read::Files;
use super::replay;
use super::shard::{ShardLog, State};
use super::store::LogStore;
use super::sync_time::SyncTime;
use super::writer::{self, Writer, WriterHandle};
use crate::encryption::BytesByKey;
use crate::failpoint;
use crate::failure::Failure;
use crate::metrics::RaftMetrics;
use crate::storage::Storage;

/// The records that one step of re-encryption writes, each with about 256 KiB of entries.
const REENCRYPT_RECORDS_MAX: usize = 16;

/// The options for opening a log engine.
#[derive(Clone, Debug)]
pub struct LogOptions {
    /// The total memory for cached entries, the output buffer and the entry index, in bytes. At least 1 MiB is used.
    pub memory_bytes: usize,
    /// The metrics to update.
    pub metrics: Arc<LogMetrics>,
}

/// The logs of all replicas of a node. Clones share one engine.
#[derive(Clone)]
pub struct LogEngine(Arc<Inner>);

struct Inner {
    dir: PathBuf,
    shared: Arc<Shared>,
    writer: Mutex<Option<WriterHandle>>,
    /// The writer owns the files, so that they close when it ends.
    disk: Weak<Mutex<Disk>>,
    memory_budget: Option<u64>,
}

/// The state that the handles share with the writer thread.
pub(super) struct Shared {
    pub(super) queue: Queue,
    pub(super) metrics: Arc<LogMetrics>,
    pub(super) cached: CacheBudget,
    /// Sequence of the last record that is durable.
    pub(super) position: Arc<AtomicU64>,
    pub(super) sync_time: Arc<SyncTime>,
    shards: Mutex<BTreeMap<ShardId, Arc<ShardLog>>>,
    pub(super) files: Arc<Files>,
    failure: Failure,
    #[cfg(test)]
    pub(super) fault: Arc<super::tests::Fault>,
    #[cfg(test)]
    pub(super) syncs: Arc<AtomicUsize>,
}

/// Bytes of recent entries in memory, over all shards.
#[derive(Debug)]
pub(super) struct CacheBudget {
    bytes: AtomicUsize,
    /// The configured size.
    budget: usize,
    /// The size that applies now, which is at most `budget`.
    limit: AtomicUsize,
}

impl CacheBudget {
    pub(super) fn add(&self, bytes: usize) {
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn remove(&self, bytes: usize) {
        self.bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    pub(super) fn over_budget(&self) -> bool {
        self.bytes() > self.limit.load(Ordering::Relaxed)
    }
}

impl Shared {
    /// Returns the reason if the engine has failed.
    pub(super) fn failure(&self) -> Option<String> {
        self.failure.reason()
    }

    /// Fails the engine permanently. The first reason is kept.
    pub(super) fn poison(&self, reason: &str) {
        self.failure.set(reason);
        self.shards.lock().values().for_each(|shard| shard.wake());
    }

    pub(super) fn check(&self) -> Result<(), LogError> {
        self.failure().map_or(Ok(()), |failure| Err(LogError::Poisoned(failure)))
    }

    fn shard(&self, shard: ShardId) -> Option<Arc<ShardLog>> {
        self.shards.lock().get(&shard).cloned()
    }

    /// Queues a change and waits until it is durable.
    pub(super) async fn answered<'q>(
        &'q self,
        shard: &Arc<ShardLog>,
        queue: impl FnOnce(Completion, QueuePermit<'_>) -> Result<WakeGuard<'q>, LogError>,
    ) -> Result<(), LogError> {
        self.check()?;
        let space = self.queue.reserve(0).await?;
        let (done, answer) = oneshot::channel();
        drop(queue(done, space)?);
        let answer = answer.await;
        answer.unwrap_or_else(|_| self.check().and(Err(LogError::NoLog(shard.shard))))
    }

    /// Waits until the log of a shard is durable through an index.
    async fn durable(&self, shard: &ShardLog, index: u64) -> Result<(), LogError> {
        while shard.durable_end() <= index {
            let changed = shard.changed();
            tokio::pin!(changed);
            changed.as_mut().enable();
            self.check()?;
            if shard.is_destroyed() {
                return Err(LogError::NoLog(shard.shard));
            }
            if self.files.is_closed() {
                return Err(LogError::Closed);
            }
            if shard.durable_end() <= index {
                changed.await;
            }
        }
        Ok(())
    }
}

impl LogEngine {
    /// Opens or creates a log directory and verifies it. Blocking: reads the whole log once.
    pub fn open(dir: &Path, options: LogOptions) -> Result<Self, OpenError> {
        Self::open_on(&Storage::default(), dir, options)
    }

    /// Like [`LogEngine::open`], with storage keys or in memory. A log in memory starts empty and touches no file.
    pub fn open_on(storage: &Storage, dir: &Path, options: LogOptions) -> Result<Self, OpenError> {
        let sizes = Sizes::of(options.memory_bytes);
        Self::open_sized(storage, dir, options, sizes)
    }

    pub(super) fn open_sized(
        storage: &Storage,
        dir: &Path,
        options: LogOptions,
        sizes: Sizes,
    ) -> Result<Self, OpenError> {
        let files = Arc::new(Files::default());
        let (found, shards) = replay::open(storage, dir, sizes, &files)?;
        let log = |(shard, (state, points))| (shard, Arc::new(ShardLog::new(shard, state, points)));
        let cache_budget = found.dir.sizes.entries;
        let disk = Disk::new(Arc::clone(&files), found);
        let shared = Arc::new(Shared {
            queue: Queue::new(),
            metrics: options.metrics,
            position: Arc::new(AtomicU64::new(disk.position())),
            sync_time: Arc::default(),
            cached: CacheBudget { bytes: AtomicUsize::new(0), budget: cache_budget, limit: cache_budget.into() },
            shards: Mutex::new(shards.into_iter().map(log).collect()),
            files,
            failure: Failure::default(),
            #[cfg(test)]
            fault: Arc::default(),
            #[cfg(test)]
            syncs: Arc::clone(&disk.syncs),
        });
        let disk = Arc::new(Mutex::new(disk));
        let writer = Writer::new(Arc::clone(&shared), Arc::clone(&disk)).start().map_err(OpenError::io(dir))?;
        #[cfg(feature = "sim")]
        shared.shards.lock().values().for_each(|shard| shard.report());
        Ok(Self(Arc::new(Inner {
            dir: dir.to_owned(),
            shared,
            writer: Mutex::new(Some(writer)),
            disk: Arc::downgrade(&disk),
            memory_budget: matches!(storage, Storage::Memory).then_some(options.memory_bytes as u64),
        })))
    }

    /// Returns a replica's existing log, or an empty one. Fails while the shard's log belongs to another replica.
    pub fn store(&self, shard: ShardId, replica: ReplicaId) -> Result<LogStore, LogError> {
        let shared = &self.0.shared;
        shared.check()?;
        let mut shards = shared.shards.lock();
        let log =
            shards.entry(shard).or_insert_with(|| Arc::new(ShardLog::new(shard, State::default(), Arc::default())));
        let log = Arc::clone(log);
        drop(shards);
        let mut state = log.lock_live()?;
        let _due = match state.owner {
            Some(held) if held != replica => return Err(LogError::OtherReplica { shard, held, asked: replica }),
            Some(_) => None,
            None => {
                // No need to wait: the owner becomes durable with the first vote or entry, and the log is empty until
                // then.
                let due = shared.queue.push(Change::unhurried(&log, Action::SaveOwner(replica)))?;
                state.owner = Some(replica);
                Some(due)
            }
        };
        drop(state);
        Ok(LogStore::new(self.clone(), log))
    }

    /// Returns the shards that have a log, each with the replica that owns it.
    #[must_use]
    pub fn shards(&self) -> BTreeMap<ShardId, ReplicaId> {
        let shards = self.0.shared.shards.lock();
        shards.iter().filter_map(|(shard, log)| Some((*shard, log.lock().owner?))).collect()
    }

    /// Returns the log directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.0.dir
    }

    /// Returns the memory budget of a log in memory, or `None` for a log on disk.
    pub(crate) fn memory_budget(&self) -> Option<u64> {
        self.0.memory_budget
    }

    /// Returns the number of shards that have a log.
    pub(crate) fn shard_count(&self) -> usize {
        self.0.shared.shards.lock().len()
    }

    /// Returns the bytes in segments and spares under each storage key. The log no longer needs an inactive key that is
    /// absent, even after a power loss. Blocking: waits for the current write.
    pub fn bytes_by_key(&self) -> io::Result<BytesByKey> {
        Ok(self.0.with_disk(|disk| Ok(disk.bytes_by_key()))?)
    }

    /// Rewrites a few MiB of entries to free the segments that are not under the active key. Returns false if there
    /// were no such segments. Blocking. Appends wait for each record, so the calling thread needs normal priority.
    pub fn reencrypt_step(&self) -> io::Result<bool> {
        let mut records = 0;
        while records < REENCRYPT_RECORDS_MAX && self.0.with_disk(Disk::reencrypt)? {
            records += 1;
        }
        Ok(records > 0)
    }

    /// Frees disk space that the log normally keeps for speed: spare files, and segments with few live entries. Rewrites
    /// at most a few MiB. Blocking, like [`Self::reencrypt_step`].
    pub fn shrink_step(&self) -> io::Result<()> {
        let mut records = 0;
        while records < REENCRYPT_RECORDS_MAX && self.0.with_disk(Disk::shrink)? {
            records += 1;
        }
        Ok(())
    }

    /// Returns the durable position: a counter that increases with every write and never decreases, even across
    /// crashes.
    #[must_use]
    pub fn position(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.0.shared.position)
    }

    /// Returns the index through which a shard's log must be purged to fit in about `budget` bytes, or `None` if it
    /// fits.
    #[must_use]
    pub fn excess(&self, shard: ShardId, budget: u64) -> Option<u64> {
        self.0.shared.shard(shard)?.lock().excess(budget)
    }

    /// Returns the approximate size of a shard's entries after `index`.
    #[must_use]
    pub fn bytes_after(&self, shard: ShardId, index: u64) -> u64 {
        self.0.shared.shard(shard).map_or(0, |log| log.lock().bytes_after(index))
    }

    /// Returns a handle for waiting on one shard's log without repeated lookups.
    pub fn log_wait(&self, shard: ShardId) -> Result<LogWait, LogError> {
        let log = self.0.shared.shard(shard).ok_or(LogError::NoLog(shard))?;
        Ok(LogWait { shared: Arc::clone(&self.0.shared), log })
    }

    /// Erases the log and the state of a shard; durable when it returns. Harmless for a shard without a log.
    pub async fn destroy(&self, shard: ShardId) -> Result<(), LogError> {
        let shared = &self.0.shared;
        let Some(log) = shared.shard(shard) else { return Ok(()) };
        let destroyed = shared.answered(&log, |done, space| {
            let mut shards = shared.shards.lock();
            shared.cached.remove(log.destroy());
            // A new log of the shard queues behind this.
            shards.remove(&shard);
            shared.queue.push(Change::new(&log, Action::Destroy { done }, space.take()))
        });
        let destroyed = destroyed.await;
        log.wake();
        destroyed
    }

    /// Also records fsync times in the metrics of request stages.
    pub(crate) fn share_metrics(&self, metrics: &Arc<RaftMetrics>) {
        self.0.shared.metrics.share(metrics);
    }

    /// Limits the cache of recent entries to a percentage of its configured size. The next write evicts the rest.
    pub fn limit_cache(&self, percent: u8) {
        let cached = &self.0.shared.cached;
        cached.limit.store(cached.budget.saturating_mul(percent.into()) / 100, Ordering::Relaxed);
    }

    /// Returns the median duration of the last syncs, or the duration of a sync that hangs.
    #[must_use]
    pub fn typical_sync_time(&self) -> std::time::Duration {
        self.0.shared.sync_time.typical()
    }

    /// Returns the measurement of the log's sync time.
    pub(crate) fn sync_time(&self) -> Arc<SyncTime> {
        Arc::clone(&self.0.shared.sync_time)
    }

    /// Completes once storage has failed, with the reason: the process must end.
    pub async fn failed(&self) -> String {
        self.0.shared.failure.wait().await
    }

    /// Why storage failed, if it has.
    #[must_use]
    pub fn poisoned(&self) -> Option<String> {
        self.0.shared.failure()
    }

    /// Writes the queued changes and closes the files. Later operations fail. Idempotent.
    pub async fn close(&self) {
        failpoint!("log.close");
        #[cfg(feature = "sim")]
        self.0.write_out().await;
        let inner = Arc::clone(&self.0);
        // The thread only ends after its last write; a panic in it has poisoned the engine already.
        let _ = crate::blocking::spawn_blocking(move || inner.shut()).await;
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.0.shared
    }

    #[cfg(test)]
    pub(crate) fn fault(&self) -> &super::tests::Fault {
        &self.0.shared.fault
    }
}

impl Inner {
    /// Runs `work` on the files between two batches of the writer.
    fn with_disk<T>(&self, work: impl FnOnce(&mut Disk) -> Result<T, String>) -> Result<T, LogError> {
        // Closing waits for this lock, so the files are never in use afterwards.
        let running = self.writer.lock();
        let disk = running.as_ref().and_then(|_| self.disk.upgrade()).ok_or(LogError::Closed)?;
        writer::with_disk(&self.shared, &disk, work)
    }

    /// Closes the queue and waits for the simulated writer task to finish.
    #[cfg(feature = "sim")]
    async fn write_out(&self) {
        self.shared.queue.close();
        let writer = self.writer.lock().take();
        if let Some(WriterHandle(task)) = writer {
            let _ = task.await;
        }
    }

    fn shut(&self) {
        self.shared.queue.close();
        if let Some(writer) = self.writer.lock().take() {
            writer.wait();
        }
        self.shared.files.close();
        self.shared.shards.lock().values().for_each(|shard| shard.wake());
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shut();
    }
}

impl fmt::Debug for LogEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogEngine").field("failure", &self.poisoned()).finish_non_exhaustive()
    }
}

/// Waits for one shard's log to be durable.
#[derive(Clone)]
pub struct LogWait {
    shared: Arc<Shared>,
    log: Arc<ShardLog>,
}

impl LogWait {
    /// Waits until the log is durable through an index. An atomic load when it is.
    pub async fn wait_durable(&self, index: u64) -> Result<(), LogError> {
        self.shared.durable(&self.log, index).await
    }

    /// Waits until all previously queued changes are durable, including non-urgent ones.
    pub async fn wait_written(&self) -> Result<(), LogError> {
        let Self { shared, log } = self;
        let barrier =
            |done, space: QueuePermit<'_>| shared.queue.push(Change::new(log, Action::Barrier { done }, space.take()));
        shared.answered(log, barrier).await
    }
}

impl fmt::Debug for LogWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogWait").field("shard", &self.log.shard).finish_non_exhaustive()
    }
}

impl Change {
    pub(super) fn new(shard: &Arc<ShardLog>, action: Action, kib: usize) -> Self {
        Self { shard: Arc::clone(shard), action, queued: Instant::now(), kib }
    }

    /// Creates a change that reserves no queue space. Each shard has at most one.
    pub(super) fn unhurried(shard: &Arc<ShardLog>, action: Action) -> Self {
        Self::new(shard, action, 0)
    }
}
