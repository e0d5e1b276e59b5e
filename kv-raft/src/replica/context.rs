//! The resources that all replicas of a node share: log store, data engine, transport, clock, metrics and Raft
//! settings.
//!
//! Invariants: there is one context per process; the first fatal error is kept and reported to all waiters.
//!
//! Not here: the periodic tasks (`maintenance`).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_proto::ids::{ReplicaId, ShardId};
use kv_proto::timestamp::Timestamp;
use openraft::{Config, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::errors::StartError;
use super::load;
use super::pacing::{self, Pacer};
use super::purge::{self, PurgeCandidates};
use super::replica_set::{Listing, ReplicaSet, StartLocks};
use super::slow_replies::SlowReplies;
use super::{Replica, maintenance, orphan_logs};
use crate::clock::{Clock, millis};
use crate::data_engine::{DataEngine, DataError};
use crate::failure::Failure;
use crate::grouping::Grouping;
use crate::log_store::LogEngine;
use crate::metrics::RaftMetrics;
use crate::opaque::Opaque;
use crate::tasks::SpawnBoxed as _;
use crate::timeline::Timeline;
use crate::timing::Timing;
use crate::transport::{Inbound, Transport};

/// The number of batches of expired keys by which a subscriber may lag.
const EXPIRED_UNREAD: usize = 64;

/// The number of shards that may hold a large scan of expired keys in memory at once.
const LARGE_EXPIRY_SCANS_MAX: usize = 2;

/// Selects shards by their ids.
type ShardFilter = Box<dyn Fn(ShardId) -> bool + Send + Sync>;
type ExpiryClassifier = Arc<dyn Fn(&Bytes, &Bytes, Timestamp) -> bool + Send + Sync>;

/// A key that a leader has removed on expiry.
#[derive(Clone, Debug)]
pub struct ExpiredKey {
    /// The encoded key.
    pub key: Bytes,
    /// Whether the key held a collection that ended with its last element, and not by a TTL of its own.
    pub is_emptied: bool,
}

/// The components of a [`RaftContext`].
pub struct ContextParts {
    /// The logs of all replicas.
    pub log: LogEngine,
    /// The data of all replicas.
    pub data: DataEngine,
    /// The transport to other nodes.
    pub transport: Transport,
    /// The clock that assigns timestamps to commands.
    pub clock: Clock,
    /// The metrics.
    pub metrics: Arc<RaftMetrics>,
    /// The timeouts and size limits.
    pub timing: Timing,
}

/// The resources that all replicas of a node share. Clones refer to the same context.
#[derive(Clone)]
pub struct RaftContext {
    shared: Opaque<Shared>,
}

pub(super) struct Shared {
    pub(super) log: LogEngine,
    pub(super) data: DataEngine,
    pub(super) transport: Transport,
    pub(super) clock: Clock,
    pub(super) metrics: Arc<RaftMetrics>,
    pub(super) timing: Timing,
    pub(super) started: Instant,
    pub(super) cancel: CancellationToken,
    /// One checksum is computed at a time.
    pub(super) checking: tokio::sync::Semaphore,
    /// The read rate limit of checksums, in bytes per second.
    check_rate: AtomicU64,
    pub(super) expired_keys: broadcast::Sender<Arc<[ExpiredKey]>>,
    /// The shards whose expired keys go to subscribers; all shards if it is not set.
    expiry_filter: OnceLock<ShardFilter>,
    pub(super) expiry_classifier: OnceLock<ExpiryClassifier>,
    /// Whether clients wait for the notifications about expired keys.
    pub(super) hurries_expiry: AtomicBool,
    pub(super) large_expiry_scans: tokio::sync::Semaphore,
    pub(super) replicas: ReplicaSet<Replica>,
    pub(super) start_locks: StartLocks,
    pub(super) surplus: PurgeCandidates,
    /// The groups in which leaders confirm their reads.
    pub(super) read_groups: Grouping,
    pub(super) slow_replies: SlowReplies,
    pub(super) pacer: Pacer,
    /// Bytes that went into the log since the process began.
    log_bytes: AtomicU64,
    /// The node's recent CPU usage, in cores.
    cores_used: Mutex<f64>,
    failure: Failure,
    /// Set at [`DiskSpace::Critical`] and below.
    refuses_entries: AtomicBool,
    /// Set at [`DiskSpace::None`].
    is_disk_exhausted: AtomicBool,
    tasks: TaskTracker,
}

/// The level of free space on a node's disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskSpace {
    /// There is enough space.
    Plenty,
    /// The node should not lead any shard, and reports this to its peers.
    Low,
    /// Followers also reject snapshots and entries, so that the engines never hit a full disk. Leaders retry until
    /// there is space. The rest of the disk is a reserve for the entries of the catalog, and for those of a leader that
    /// is short of space itself. Such a leader proposes only writes that free space, except while it is `Low` and
    /// transferring its leadership: then it still accepts all writes.
    Critical,
    /// Followers reject all entries. Heartbeats and votes still work.
    None,
}

impl RaftContext {
    /// Validates the timing and starts the periodic tasks.
    pub fn new(parts: ContextParts) -> Result<Self, String> {
        parts.timing.check()?;
        let ContextParts { log, data, transport, clock, metrics, timing } = parts;
        log.share_metrics(&metrics);
        transport.report_sync_time(log.sync_time());
        let shared = Arc::new(Shared {
            log,
            data,
            transport,
            clock,
            metrics,
            check_rate: timing.check_bytes_per_second.into(),
            expired_keys: broadcast::Sender::new(EXPIRED_UNREAD),
            expiry_filter: OnceLock::new(),
            expiry_classifier: OnceLock::new(),
            hurries_expiry: AtomicBool::new(false),
            start_locks: StartLocks::default(),
            large_expiry_scans: tokio::sync::Semaphore::new(LARGE_EXPIRY_SCANS_MAX),
            timing,
            started: Instant::now(),
            cancel: CancellationToken::new(),
            checking: tokio::sync::Semaphore::new(1),
            replicas: ReplicaSet::new(),
            surplus: PurgeCandidates::default(),
            read_groups: Grouping::of_reads(),
            slow_replies: SlowReplies::default(),
            pacer: Pacer::default(),
            log_bytes: AtomicU64::new(0),
            cores_used: Mutex::default(),
            failure: Failure::default(),
            refuses_entries: AtomicBool::new(false),
            is_disk_exhausted: AtomicBool::new(false),
            tasks: TaskTracker::new(),
        });
        #[cfg(feature = "sim")]
        {
            let registry = shared.transport.registry().clone();
            crate::simulated::began(move || registry.clear());
        }
        shared.tasks.spawn_boxed(maintenance::watch_storage(Arc::clone(&shared)));
        shared.tasks.spawn_boxed(maintenance::beat(Arc::clone(&shared)));
        shared.tasks.spawn_boxed(maintenance::watch_elections(Arc::clone(&shared)));
        shared.tasks.spawn_boxed(maintenance::flush(Arc::clone(&shared)));
        shared.tasks.spawn_boxed(maintenance::expire(Arc::clone(&shared)));
        shared.tasks.spawn_boxed(purge::run(Arc::clone(&shared)));
        shared.tasks.spawn_boxed(maintenance::follow_nodes(Arc::clone(&shared)));
        shared.tasks.spawn_boxed(maintenance::follow_fitness(Arc::clone(&shared)));
        shared.tasks.spawn_boxed(maintenance::follow_suspects(Arc::clone(&shared)));
        shared.tasks.spawn_boxed(pacing::admit(Arc::clone(&shared)));
        shared.tasks.spawn_boxed(pacing::measure(Arc::clone(&shared)));
        if shared.timing.hibernate_after.is_some() {
            shared.tasks.spawn_boxed(maintenance::hibernate_idle(Arc::clone(&shared)));
        }
        if let Some(interval) = shared.timing.check_interval {
            shared.tasks.spawn_boxed(maintenance::compare(Arc::clone(&shared), interval));
        }
        Ok(Self { shared: shared.into() })
    }

    /// Completes once a replica or the storage of this node has failed, with the reason: the process must end.
    pub async fn failed(&self) -> String {
        self.shared.failure.wait().await
    }

    /// The data of all replicas.
    #[must_use]
    pub fn data(&self) -> &DataEngine {
        &self.shared.data
    }

    /// The logs of all replicas.
    #[must_use]
    pub fn log(&self) -> &LogEngine {
        &self.shared.log
    }

    /// Deletes the logs that interrupted replica removals left behind. Fails on a log without data whose replica was
    /// never destroyed.
    pub async fn delete_left_over_logs(&self) -> Result<(), StartError> {
        let log = &self.shared.log;
        let data = &self.shared.data;
        let held: BTreeSet<ShardId> = data.replicas().into_iter().map(|record| record.shard).collect();
        let orphans: BTreeMap<_, _> = log.shards().into_iter().filter(|(shard, _)| !held.contains(shard)).collect();
        let expected = orphan_logs::expected(log, data, &orphans).await?;
        for (shard, replica) in orphans.into_iter().filter(|(shard, _)| !expected.contains(shard)) {
            // Except for a split child, a replica's data is created before its log, and its tombstone is written before
            // the log is deleted.
            if !data.was_destroyed(shard, replica)? {
                let folder = log.dir().to_owned();
                let data = data.dir().to_owned();
                return Err(StartError::DataLost { shard, replica, folder, data });
            }
            tracing::info!(%shard, %replica, "deleting the leftover log of a destroyed replica");
            log.destroy(shard).await?;
        }
        Ok(())
    }

    /// Returns the transport to other nodes.
    #[must_use]
    pub fn transport(&self) -> &Transport {
        &self.shared.transport
    }

    /// Returns the recent events that can explain slow requests.
    #[must_use]
    pub fn timeline(&self) -> &Timeline {
        &self.shared.metrics.timeline
    }

    /// Sets the rate limits, in bytes per second, of outgoing snapshots and of future consistency checks.
    pub fn set_rates(&self, snapshots: u64, checks: u64) {
        self.shared.transport.set_snapshot_rate(snapshots);
        self.shared.check_rate.store(checks, Ordering::Relaxed);
    }

    /// Subscribes to the encoded keys that this node's leaders remove on expiry.
    #[must_use]
    pub fn expired_keys(&self) -> broadcast::Receiver<Arc<[ExpiredKey]>> {
        self.shared.expired_keys.subscribe()
    }

    /// Limits [`RaftContext::expired_keys`] to the shards that `filter` accepts, because a leader must read each key
    /// that it reports. Only the first call has an effect.
    pub fn filter_expired_keys(&self, filter: impl Fn(ShardId) -> bool + Send + Sync + 'static) {
        let _ = self.shared.expiry_filter.set(Box::new(filter));
    }

    /// Sets the function that derives [`ExpiredKey::is_emptied`] from the encoded key, its value and its expiry. Values
    /// are too large to queue for subscribers. Only the first call has an effect.
    pub fn classify_expired_keys(
        &self,
        is_emptied: impl Fn(&Bytes, &Bytes, Timestamp) -> bool + Send + Sync + 'static,
    ) {
        let _ = self.shared.expiry_classifier.set(Arc::new(is_emptied));
    }

    /// Sets whether leaders remove the expired keys that they report in the largest commands, so that subscribers learn
    /// of them sooner.
    pub fn hurry_expiry(&self, hurries: bool) {
        self.shared.hurries_expiry.store(hurries, Ordering::Relaxed);
    }

    /// The node's clock.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.shared.clock
    }

    /// The running replicas, by shard.
    #[must_use]
    pub fn replicas(&self) -> Vec<Arc<Replica>> {
        self.shared.replicas()
    }

    /// Returns the size of the entries that this process has logged.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.shared.log_bytes()
    }

    /// Flushes the applied data now, so that the logs can be purged.
    pub async fn flush(&self) -> Result<(), String> {
        maintenance::flush_once(&self.shared).await
    }

    /// Returns the feature level that is active on this node.
    #[must_use]
    pub fn level(&self) -> u32 {
        self.shared.data.level()
    }

    /// Persists the cluster's upcoming feature level `next`, then activates `level`. An unsupported level is fatal for
    /// the node.
    pub async fn follow_level(&self, level: u32, next: u32) -> Result<(), String> {
        let data = self.shared.data.clone();
        if next > data.noted_level() {
            let noted = crate::blocking::spawn_blocking(move || data.note_level(next)).await;
            let noted = noted.unwrap_or_else(|stopped| Err(DataError::Failed(stopped.to_string())));
            noted.map_err(|error| error.to_string()).inspect_err(|why| self.shared.fail(why))?;
        }
        self.shared.data.set_level(level);
        // A node that does not support the next level exits as soon as it learns of it.
        self.shared.transport.set_level(next);
        Ok(())
    }

    /// Returns whether the disk has space for entries from other leaders.
    #[must_use]
    pub fn takes_entries(&self) -> bool {
        !self.shared.refuses_entries.load(Ordering::Acquire)
    }

    /// Sets the level of free disk space, which takes effect immediately for replicas and peers.
    pub fn set_room(&self, room: DiskSpace) {
        self.shared.transport.set_full(room != DiskSpace::Plenty);
        self.shared.refuses_entries.store(room >= DiskSpace::Critical, Ordering::Release);
        self.shared.is_disk_exhausted.store(room == DiskSpace::None, Ordering::Release);
    }

    /// Whether followers here refuse entries because the disk is full.
    #[must_use]
    pub fn refuses_entries(&self) -> bool {
        self.shared.refuses_entries.load(Ordering::Acquire)
    }

    /// Updates [`Replica::load`] from the work done since the last call, `over` ago, and from the node's CPU time if it
    /// is known.
    pub fn measure(&self, over: Duration, cpu_time: Option<Duration>) {
        let mut cores_used = self.shared.cores_used.lock();
        let replicas = self.shared.replicas();
        *cores_used = load::measure(&replicas, over, cpu_time, *cores_used);
        // Reads cause load without waking a replica.
        for replica in replicas.iter().filter(|replica| replica.has_load()) {
            self.shared.replicas.start_polling(replica.shard);
        }
    }

    /// Returns the node's CPU usage in cores, as a moving average like that of its replicas.
    #[must_use]
    pub fn cores_used(&self) -> f64 {
        *self.shared.cores_used.lock()
    }

    /// Returns the running replicas that are not hibernated. Only these can have unresolved transactions.
    #[must_use]
    pub fn awake(&self) -> Vec<Arc<Replica>> {
        self.shared.awake()
    }

    /// Returns the running replicas that are not dormant. They include all that are awake or quarantined, and all
    /// leaders with leases or with keys attached to leases.
    #[must_use]
    pub fn polled(&self) -> Vec<Arc<Replica>> {
        self.shared.replicas.polled()
    }

    /// Lists the running replicas, without the dormant ones if the caller's last listing had the current `version`.
    #[must_use]
    pub fn replicas_since(&self, version: u64) -> Listing<Replica> {
        self.shared.replicas.since(version)
    }

    /// Stops the periodic tasks. Stop the replicas before, and the transport and engines after.
    pub async fn shutdown(&self) {
        self.shared.cancel.cancel();
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }

    pub(super) fn shared(&self) -> &Opaque<Shared> {
        &self.shared
    }
}

impl Shared {
    /// Returns whether a subscriber wants the expired keys of this shard.
    pub(super) fn reports_expiry(&self, shard: ShardId) -> bool {
        self.expired_keys.receiver_count() > 0 && self.expiry_filter.get().is_none_or(|accepts| accepts(shard))
    }

    pub(super) fn check_rate(&self) -> u64 {
        self.check_rate.load(Ordering::Relaxed)
    }

    pub(super) fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn replica(&self, shard: ShardId) -> Option<Arc<Replica>> {
        self.replicas.get(shard)
    }

    pub(super) fn replicas(&self) -> Vec<Arc<Replica>> {
        self.replicas.all()
    }

    /// Returns the replicas that are not hibernated.
    pub(super) fn awake(&self) -> Vec<Arc<Replica>> {
        let mut replicas = self.replicas.polled();
        replicas.retain(|replica| !replica.is_hibernated());
        replicas
    }

    /// Registers a replica. Returns false if the shard already has a running one.
    pub(super) fn register(&self, replica: &Arc<Replica>) -> bool {
        let free = self.transport.registry().insert(replica.shard(), Arc::clone(replica) as Arc<dyn Inbound>);
        if free {
            self.replicas.insert(replica.shard(), replica);
        }
        free
    }

    pub(super) fn unregister(&self, shard: ShardId, replica: ReplicaId) {
        self.transport.registry().remove(shard, replica);
        self.replicas.remove(shard, |held| held.replica() == replica);
    }

    /// Records a fatal error. The first reason is kept, and the node reports it once.
    pub(super) fn fail(&self, reason: &str) {
        self.failure.set(reason);
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure.reason()
    }

    /// Fails while the disk is too full for a follower to write.
    pub(super) fn check_room(&self, may_use_reserve: impl FnOnce() -> bool) -> Result<(), String> {
        let refuses = self.refuses_entries.load(Ordering::Acquire)
            && (self.is_disk_exhausted.load(Ordering::Acquire) || !may_use_reserve());
        if refuses { Err("the disk is full: entries are rejected until space is freed".to_owned()) } else { Ok(()) }
    }

    pub(super) fn count_log_bytes(&self, bytes: usize) {
        self.log_bytes.fetch_add(u64::try_from(bytes).unwrap_or(0), Ordering::Relaxed);
        self.signal_burst();
    }

    pub(super) fn log_bytes(&self) -> u64 {
        self.log_bytes.load(Ordering::Relaxed)
    }

    /// Returns openraft's configuration. Unlisted settings keep their defaults.
    pub(super) fn raft_config(&self, shard: ShardId) -> Result<Config, String> {
        let timing = &self.timing;
        let config = Config {
            cluster_name: format!("shard {shard}"),
            // `replica::quorum` triggers the heartbeats of all shards together, so that they share messages.
            enable_heartbeat: false,
            heartbeat_interval: millis(timing.heartbeat),
            // When one follower needs a heartbeat, this spares those that have acknowledged a recent append.
            heartbeat_min_interval: Some(millis(timing.heartbeat_gap())),
            election_timeout_min: millis(timing.election_min),
            election_timeout_max: millis(timing.election_max),
            enable_pre_vote: Some(true),
            // `replica::elections` enables them.
            enable_elect: false,
            // Followers then apply only what the leader has applied, so a read at the leader never waits for its disk.
            // The read index of `replica::confirm` depends on it.
            enable_relaxed_read: Some(true),
            // Without probing, a partial partition can block elections. `replica::quorum` does it instead, and allows
            // for hibernation.
            quorum_loss_probe_interval: None,
            // A restarted leader would campaign at once, and its higher term would depose the leader that replaced it.
            enable_leader_restore: Some(false),
            // Only the flush task decides how far the log may be purged, and only `purge` triggers it.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            replication_lag_threshold: timing.log_entries_kept,
            backoff: Some("50ms 100ms 200ms ..400ms".to_owned()),
            ..Config::default()
        };
        config.validate().map_err(|e| e.to_string())
    }
}
