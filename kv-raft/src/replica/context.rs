//! What the replicas of a node share.
//!
//! Invariants: one context per process; the first failure stays and is told to whoever waits for it.
//!
//! Not here: the work done on a schedule (maintenance).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use kv_proto::ids::{ReplicaId, ShardId};
use openraft::{Config, SnapshotPolicy};
use parking_lot::{Mutex, RwLock};
use tokio::sync::broadcast;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::errors::StartError;
use super::load;
use super::purge::{self, Surplus};
use super::{Replica, maintenance, unborn};
use crate::clock::{Clock, millis};
use crate::data_engine::{DataEngine, DataError};
use crate::failure::Failure;
use crate::log_store::LogEngine;
use crate::metrics::RaftMetrics;
use crate::timeline::Timeline;
use crate::timing::Timing;
use crate::transport::{Inbound, Transport};

/// Lists of expired keys that a listener may be behind.
const EXPIRED_UNREAD: usize = 64;

/// What a context is made of.
pub struct ContextParts {
    /// The logs of all replicas.
    pub log: LogEngine,
    /// The data of all replicas.
    pub data: DataEngine,
    /// The way to other nodes.
    pub transport: Transport,
    /// Stamps commands.
    pub clock: Clock,
    /// Counts.
    pub metrics: Arc<RaftMetrics>,
    /// Times and sizes.
    pub timing: Timing,
}

/// What the replicas of a node share; clones share it.
#[derive(Clone)]
pub struct RaftContext {
    shared: Arc<Shared>,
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
    /// Bytes that may be read for it each second.
    check_rate: AtomicU64,
    pub(super) expired_keys: broadcast::Sender<Arc<[Bytes]>>,
    replicas: RwLock<BTreeMap<ShardId, Registered>>,
    pub(super) surplus: Surplus,
    /// Bytes that went into the log since the process began.
    log_bytes: AtomicU64,
    /// That the node took lately.
    cores_used: Mutex<f64>,
    failure: Failure,
    /// Set while the disk is so full that followers here take no entries.
    refuses_entries: AtomicBool,
    tasks: TaskTracker,
}

/// How much the disk of a node still takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Room {
    /// Nothing to fear.
    Plenty,
    /// The node should lead nothing: its peers are told.
    Low,
    /// Followers here also refuse entries and snapshots, so that the engines never meet a full disk; heartbeats and votes
    /// are answered. Leaders send them again and again until there is room.
    None,
}

impl RaftContext {
    /// Checks the timing and begins the work that is done for all replicas on a schedule.
    pub fn new(parts: ContextParts) -> Result<Self, String> {
        parts.timing.check()?;
        let ContextParts { log, data, transport, clock, metrics, timing } = parts;
        log.share_metrics(&metrics);
        let shared = Arc::new(Shared {
            log,
            data,
            transport,
            clock,
            metrics,
            check_rate: timing.check_bytes_per_second.into(),
            expired_keys: broadcast::Sender::new(EXPIRED_UNREAD),
            timing,
            started: Instant::now(),
            cancel: CancellationToken::new(),
            checking: tokio::sync::Semaphore::new(1),
            replicas: RwLock::default(),
            surplus: Surplus::default(),
            log_bytes: AtomicU64::new(0),
            cores_used: Mutex::default(),
            failure: Failure::default(),
            refuses_entries: AtomicBool::new(false),
            tasks: TaskTracker::new(),
        });
        #[cfg(kv_sim)]
        {
            let registry = shared.transport.registry().clone();
            crate::simulated::began(move || registry.clear());
        }
        shared.tasks.spawn(maintenance::watch_storage(Arc::clone(&shared)));
        shared.tasks.spawn(maintenance::beat(Arc::clone(&shared)));
        shared.tasks.spawn(maintenance::watch_elections(Arc::clone(&shared)));
        shared.tasks.spawn(maintenance::flush(Arc::clone(&shared)));
        shared.tasks.spawn(maintenance::expire(Arc::clone(&shared)));
        shared.tasks.spawn(purge::run(Arc::clone(&shared)));
        shared.tasks.spawn(maintenance::follow_nodes(Arc::clone(&shared)));
        if shared.timing.hibernate_after.is_some() {
            shared.tasks.spawn(maintenance::put_to_sleep(Arc::clone(&shared)));
        }
        if let Some(interval) = shared.timing.check_interval {
            shared.tasks.spawn(maintenance::compare(Arc::clone(&shared), interval));
        }
        Ok(Self { shared })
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

    /// Deletes the logs that destructions cut short left behind; one whose replica was not destroyed is refused.
    pub async fn delete_left_over_logs(&self) -> Result<(), StartError> {
        let (log, data) = (&self.shared.log, &self.shared.data);
        let held: BTreeSet<ShardId> = data.replicas().into_iter().map(|record| record.shard).collect();
        let orphans: BTreeMap<_, _> = log.shards().into_iter().filter(|(shard, _)| !held.contains(shard)).collect();
        let expected = orphan_logs::expected(log, data, &orphans).await?;
        for (shard, replica) in orphans.into_iter().filter(|(shard, _)| !expected.contains(shard)) {
            // The data of any other replica is there before its log, and its destruction is noted before the log goes.
            if data.tombstone(shard)?.is_none_or(|destroyed| destroyed < replica) {
                let (folder, data) = (log.dir().to_owned(), data.dir().to_owned());
                return Err(StartError::DataLost { shard, replica, folder, data });
            }
            tracing::info!(%shard, %replica, "deleting the log a destroyed replica left behind");
            log.destroy(shard).await?;
        }
        Ok(())
    }

    /// The way to other nodes.
    #[must_use]
    pub fn transport(&self) -> &Transport {
        &self.shared.transport
    }

    /// What requests may have waited for lately.
    #[must_use]
    pub fn timeline(&self) -> &Timeline {
        &self.shared.metrics.timeline
    }

    /// Changes how many bytes a second are sent as snapshots, and read by checks that begin from now on.
    pub fn set_rates(&self, snapshots: u64, checks: u64) {
        self.shared.transport.set_snapshot_rate(snapshots);
        self.shared.check_rate.store(checks, Ordering::Relaxed);
    }

    /// Encoded keys that have expired, as the leaders on this node remove them from now on.
    #[must_use]
    pub fn expired_keys(&self) -> broadcast::Receiver<Arc<[Bytes]>> {
        self.shared.expired_keys.subscribe()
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

    /// Makes what is applied durable now, so that the log can be purged up to it.
    pub async fn flush(&self) -> Result<(), String> {
        maintenance::flush_once(&self.shared).await
    }

    /// The cluster's feature level, as far as this node has noted it.
    #[must_use]
    pub fn level(&self) -> u32 {
        self.shared.data.level()
    }

    /// Takes in the cluster's feature level, and the one that is on its way, which is noted for good first. If this process does
    /// not know it, that is a failure of the node, which must end.
    pub async fn follow_level(&self, level: u32, next: u32) -> Result<(), String> {
        let data = self.shared.data.clone();
        if next > data.noted_level() {
            let noted = crate::blocking::spawn_blocking(move || data.note_level(next)).await;
            let noted = noted.unwrap_or_else(|stopped| Err(DataError::Failed(stopped.to_string())));
            noted.map_err(|error| error.to_string()).inspect_err(|why| self.shared.fail(why))?;
        }
        self.shared.data.set_level(level);
        // Whoever does not know the next one ends as soon as it hears of it.
        self.shared.transport.set_level(next);
        Ok(())
    }

    /// Whether the disk has room for the entries of other leaders.
    #[must_use]
    pub fn takes_entries(&self) -> bool {
        !self.shared.refuses_entries.load(Ordering::Acquire)
    }

    /// Tells how much the disk still takes; replicas and peers go by it at once.
    pub fn set_room(&self, room: Room) {
        self.shared.transport.set_full(room != Room::Plenty);
        self.shared.refuses_entries.store(room == Room::None, Ordering::Release);
    }

    /// Whether followers here refuse entries because the disk is full.
    #[must_use]
    pub fn refuses_entries(&self) -> bool {
        self.shared.refuses_entries.load(Ordering::Acquire)
    }

    /// Takes in what the replicas did in the time since the last call, and how much processor time the node took for it, if that is
    /// known: see [`Replica::load`].
    pub fn measure(&self, over: Duration, processor: Option<Duration>) {
        let mut cores_used = self.shared.cores_used.lock();
        *cores_used = load::measure(&self.shared.replicas(), over, processor, *cores_used);
    }

    /// Cores that the node took lately, as an average like those of its replicas.
    #[must_use]
    pub fn cores_used(&self) -> f64 {
        *self.shared.cores_used.lock()
    }

    /// The running replicas that do not sleep: only these can have transactions that go on.
    #[must_use]
    pub fn awake(&self) -> Vec<Arc<Replica>> {
        self.shared.awake()
    }

    /// Ends the scheduled work; replicas are stopped before, transport and engines after.
    pub async fn shutdown(&self) {
        self.shared.cancel.cancel();
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }

    pub(super) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }
}

/// A running replica, and whether it sleeps.
struct Registered {
    replica: Weak<Replica>,
    hibernated: Arc<AtomicBool>,
}

impl Registered {
    fn get(&self) -> Option<Arc<Replica>> {
        self.replica.upgrade()
    }
}

impl Shared {
    pub(super) fn check_rate(&self) -> u64 {
        self.check_rate.load(Ordering::Relaxed)
    }

    pub(super) fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub(super) fn replica(&self, shard: ShardId) -> Option<Arc<Replica>> {
        self.replicas.read().get(&shard).and_then(Registered::get)
    }

    pub(super) fn replicas(&self) -> Vec<Arc<Replica>> {
        self.replicas.read().values().filter_map(Registered::get).collect()
    }

    /// Those that do not sleep; a sleeping one costs a look at its flag.
    pub(super) fn awake(&self) -> Vec<Arc<Replica>> {
        let replicas = self.replicas.read();
        let awake = replicas.values().filter(|registered| !registered.hibernated.load(Ordering::Relaxed));
        awake.filter_map(Registered::get).collect()
    }

    /// False if the shard has a running replica.
    pub(super) fn register(&self, replica: &Arc<Replica>) -> bool {
        let free = self.transport.registry().insert(replica.shard(), Arc::clone(replica) as Arc<dyn Inbound>);
        if free {
            let registered =
                Registered { replica: Arc::downgrade(replica), hibernated: Arc::clone(replica.sleep.hibernated()) };
            self.replicas.write().insert(replica.shard(), registered);
        }
        free
    }

    pub(super) fn unregister(&self, shard: ShardId, replica: ReplicaId) {
        self.transport.registry().remove(shard, replica);
        let mut replicas = self.replicas.write();
        if replicas.get(&shard).and_then(Registered::get).is_none_or(|held| held.replica() == replica) {
            replicas.remove(&shard);
        }
    }

    /// Sticky; the first reason stays. Whoever runs the node tells it, once.
    pub(super) fn fail(&self, reason: &str) {
        self.failure.set(reason);
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure.reason()
    }

    /// Refuses what a follower would have to write, while there is no room.
    pub(super) fn check_room(&self) -> Result<(), String> {
        let refuses = self.refuses_entries.load(Ordering::Acquire);
        if refuses { Err("the disk is full: it takes no entries until there is room".to_owned()) } else { Ok(()) }
    }

    pub(super) fn count_log_bytes(&self, bytes: usize) {
        self.log_bytes.fetch_add(u64::try_from(bytes).unwrap_or(0), Ordering::Relaxed);
    }

    pub(super) fn log_bytes(&self) -> u64 {
        self.log_bytes.load(Ordering::Relaxed)
    }

    /// openraft's settings. See the reasons beside each; what is not named keeps its default.
    pub(super) fn raft_config(&self, shard: ShardId, stand: bool) -> Result<Config, String> {
        let timing = &self.timing;
        let config = Config {
            cluster_name: format!("shard {shard}"),
            // The time limit of an answer to openraft, which would also send heartbeats that seldom: see replica/quorum.
            heartbeat_interval: millis(timing.heartbeat_answer()),
            enable_heartbeat: false,
            election_timeout_min: millis(timing.election_min),
            election_timeout_max: millis(timing.election_max),
            enable_pre_vote: Some(true),
            enable_elect: stand,
            // Partial partitions would deadlock elections; but see replica/quorum, which knows when a shard slept.
            quorum_loss_probe_interval: None,
            // With applied data that may lag the log, a leader restored without an election serves stale reads.
            enable_leader_restore: Some(false),
            // Only the flush job says up to where the log may be purged, and only `purge` has it purged.
            snapshot_policy: SnapshotPolicy::Never,
            max_in_snapshot_log_to_keep: u64::MAX,
            replication_lag_threshold: timing.log_entries_kept,
            // Stages of the last entries are recorded only by a feature that is not built in; their places are made anyway.
            log_stage_capacity: Some(1),
            backoff: "50ms 100ms 200ms ..400ms".to_owned(),
            ..Config::default()
        };
        let mut config = config.validate().map_err(|e| e.to_string())?;
        // Entries prove as much as heartbeats do. Half, since a heartbeat that came late must not cost the next. Set after the
        // check, which takes heartbeats to be as far apart as their answers may take.
        config.heartbeat_min_interval = Some(millis(timing.heartbeat / 2));
        Ok(config)
    }
}
