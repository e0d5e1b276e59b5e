//! The periodic tasks for all replicas of a node: heartbeats, flushes, expiry, consistency checks, hibernation, and
//! recovery from a missing leader or quorum.
//!
//! Invariants: each task has one timer for all replicas; frequent tasks skip the dormant replicas (`replica_set`).
//!
//! Not here: the hibernation protocol (`hibernation`); log purging (`purge`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kv_proto::timestamp::Timestamp;
use tokio::time::{MissedTickBehavior, interval};

use super::Replica;
use super::checks::paced_interval;
use super::context::Shared;
use crate::timing::FLUSH_BYTES_DEFAULT;
use crate::{disk_space, failpoint, ticks};

/// How often to check whether a flush is due.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A flush above the default size takes at most 1/N of the free disk space. Compacting level 0 needs space for twelve
/// flushes, and cannot be aborted.
const FLUSH_DISK_DIVISOR: u64 = 64;

/// How often to check for expired keys. Read results do not depend on it.
const EXPIRY_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// How often all replicas are scanned for work that will be due before the next scan.
const SCAN_INTERVAL_MS: u64 = 30_000;

/// The lower bound on the interval of polling for due consistency checks.
const CHECK_POLL_INTERVAL_MIN: Duration = Duration::from_millis(50);
const CHECK_POLL_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Fails the context when an engine fails.
pub(super) async fn watch_storage(shared: Arc<Shared>) {
    let failed = async {
        tokio::select! {
            reason = shared.log.failed() => format!("log engine: {reason}"),
            reason = shared.data.failed() => format!("data engine: {reason}"),
        }
    };
    if let Some(reason) = shared.cancel.run_until_cancelled(failed).await {
        shared.fail(&reason);
    }
}

/// Flushes after the flush interval or after enough log bytes, but never without changes.
pub(super) async fn flush(shared: Arc<Shared>) {
    let mut ticks = ticks::interval(FLUSH_POLL_INTERVAL.min(shared.timing.flush_interval));
    let mut flushed_at = Instant::now();
    let mut flushed_bytes = 0;
    // Entries that were in the log at the last flush, but not yet applied, need another one.
    let mut has_leftovers = false;
    let mut flush_bytes = resize_flushes(&shared).await;
    while shared.cancel.run_until_cancelled(ticks.tick()).await.is_some() {
        let written = shared.log_bytes().saturating_sub(flushed_bytes);
        let due = flushed_at.elapsed() >= shared.timing.flush_interval
            && (written > 0 || has_leftovers || shared.data.has_unflushed_rows());
        if !due && written < flush_bytes {
            continue;
        }
        flushed_bytes = shared.log_bytes();
        if let Err(error) = flush_once(&shared).await {
            shared.fail(&format!("flush: {error}"));
            return;
        }
        flush_bytes = resize_flushes(&shared).await;
        flushed_at = Instant::now();
        has_leftovers = shared.replicas().iter().any(|replica| has_unflushed_entries(replica));
    }
}

/// Returns the growth of the log that triggers the next flush, and sizes the levels for it.
async fn resize_flushes(shared: &Shared) -> u64 {
    let bytes_max = shared.timing.flush_log_bytes;
    if bytes_max <= FLUSH_BYTES_DEFAULT {
        return bytes_max;
    }
    let data = shared.data.clone();
    let resize = move || {
        let bytes = fitting_flush_bytes(bytes_max, disk_space::space(data.dir()).map_or(0, |space| space.free));
        data.set_flush_bytes(bytes);
        bytes
    };
    crate::blocking::spawn_blocking(resize).await.unwrap_or(FLUSH_BYTES_DEFAULT)
}

/// Returns the size of flushes on a disk with this much free space. It changes in powers of two, and so rarely.
fn fitting_flush_bytes(bytes_max: u64, free_bytes: u64) -> u64 {
    let fitting = (free_bytes / FLUSH_DISK_DIVISOR).max(FLUSH_BYTES_DEFAULT);
    bytes_max.min(1 << fitting.ilog2())
}

fn has_unflushed_entries(replica: &Replica) -> bool {
    replica.log.bounds().last_log_id.is_some_and(|last| last.index > replica.durable.load(Ordering::Acquire))
}

/// Makes the applied data durable and notifies openraft, so that the logs can be purged.
pub(super) async fn flush_once(shared: &Shared) -> Result<(), String> {
    let flushed = shared.data.flush().await.map_err(|e| e.to_string())?;
    failpoint!("purge.flushed", await);
    for (shard, applied) in flushed {
        let Some(replica) = shared.replica(shard) else { continue };
        if replica.durable.fetch_max(applied.index, Ordering::AcqRel) < applied.index {
            // Fails only if the replica is stopping.
            let _ = replica.raft.trigger().snapshot().await;
        }
        shared.surplus.add(shard);
    }
    Ok(())
}

/// Runs `work` once per `period` until shutdown.
async fn repeat(shared: &Shared, period: Duration, mut work: impl FnMut()) {
    let mut ticks = ticks::interval(period);
    while shared.cancel.run_until_cancelled(ticks.tick()).await.is_some() {
        work();
    }
}

/// Sends the heartbeats of all shards led here, together.
pub(super) async fn beat(shared: Arc<Shared>) {
    repeat(&shared, shared.timing.heartbeat, || shared.awake().iter().for_each(|replica| replica.beat())).await;
}

/// Hibernates idle shards.
pub(super) async fn hibernate_idle(shared: Arc<Shared>) {
    let Some(after) = shared.timing.hibernate_after else { return };
    repeat(&shared, after / 2, || shared.awake().iter().for_each(|replica| replica.consider_hibernation(after))).await;
}

/// Starts the due consistency checks of the shards that this node leads.
pub(super) async fn compare(shared: Arc<Shared>, check: Duration) {
    let period = (check / 16).clamp(CHECK_POLL_INTERVAL_MIN, CHECK_POLL_INTERVAL_MAX);
    // The size of all replicas is costly to measure, so it is refreshed only twice per interval.
    let mut measured_at = Instant::now();
    let mut bytes = 0;
    let poll = || {
        let replicas = shared.replicas();
        if measured_at.elapsed() >= check / 2 {
            measured_at = Instant::now();
            let sizes = replicas.iter().map(|replica| (replica, shared.data.estimated_bytes(replica.shard)));
            bytes = sizes.map(|(replica, stored_bytes)| replica.checks.expected_bytes(stored_bytes)).sum();
        }
        let paced = paced_interval(check, bytes, shared.check_rate());
        replicas.iter().for_each(|replica| replica.consider_check(check, paced));
    };
    repeat(&shared, period, poll).await;
}

/// Expires keys and leases, and applies retention settings, on the shards that this node leads. Starts to build missing
/// key indexes, and decides which replicas are dormant.
pub(super) async fn expire(shared: Arc<Shared>) {
    // The period that the last scan covers. A clock that steps out of it causes another scan.
    let mut scanned = 0..0;
    let poll = || {
        let Some(now_ms) = shared.clock.millis() else { return };
        let must_scan = !scanned.contains(&now_ms);
        if must_scan {
            scanned = now_ms..now_ms + SCAN_INTERVAL_MS;
        }
        let next_scan = Timestamp::from_millis(scanned.end);
        if must_scan {
            for replica in shared.replicas().iter().filter(|replica| needs_polls(replica, next_scan)) {
                shared.replicas.start_polling(replica.shard);
            }
        }
        let now = Timestamp::from_millis(now_ms);
        for replica in shared.replicas.polled() {
            replica.consider_expired(now);
            replica.consider_leases(now);
            replica.consider_retention(now);
            replica.consider_key_index();
        }
        shared.replicas.retain_polled(|replica| needs_polls(replica, next_scan));
    };
    repeat(&shared, EXPIRY_POLL_INTERVAL, poll).await;
}

/// Returns whether a replica has something to report, or may have work by the time `until`.
fn needs_polls(replica: &Replica, until: Timestamp) -> bool {
    !replica.is_hibernated()
        || replica.is_quarantined()
        || replica.has_load()
        || replica.may_expire_keys(until)
        || replica.tracks_leases()
        || replica.retention_work(until).is_some()
        || replica.unindexed_view().is_some()
}

/// Unblocks elections in which the only viable candidate is unfit to lead, or in which voters still hear a leader that
/// has lost its quorum. Completes interrupted changes of voters, whose shards never hibernate.
pub(super) async fn watch_elections(shared: Arc<Shared>) {
    // The replicas count these polls as election timeouts, so none may come early.
    let mut polls = interval(shared.timing.election_max);
    polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    while shared.cancel.run_until_cancelled(polls.tick()).await.is_some() {
        for replica in shared.awake() {
            replica.consider_standing();
            replica.consider_silence();
            replica.consider_disk_wait();
            replica.consider_joint_configuration();
        }
    }
}

/// Wakes the affected hibernated replicas when a node fails, returns or restarts.
pub(super) async fn follow_nodes(shared: Arc<Shared>) {
    let mut alive = shared.transport.watch_alive();
    while let Some(Ok(())) = shared.cancel.run_until_cancelled(alive.changed()).await {
        let now = alive.borrow_and_update().clone();
        for replica in shared.replicas() {
            replica.nodes_changed(&now);
        }
    }
}

/// Replaces the leaders on unfit nodes: this node's leaders give up their shards, and its followers wake.
pub(super) async fn follow_fitness(shared: Arc<Shared>) {
    let transport = &shared.transport;
    let mut changes = transport.watch_fitness();
    loop {
        // The decision also depends on elections, voters and liveness, which only matter on an impaired node.
        let has_changed = tokio::select! {
            biased;
            () = shared.cancel.cancelled() => return,
            Ok(()) = changes.changed() => true,
            () = tokio::time::sleep(shared.timing.election_max), if transport.is_impaired() => false,
        };
        let alive = transport.watch_alive().borrow().clone();
        for replica in shared.replicas() {
            replica.consider_fitness();
            if has_changed {
                replica.set_elections();
                replica.nodes_changed(&alive);
            }
        }
    }
}

/// Starts early elections in the shards whose leaders are on a newly suspected node.
pub(super) async fn follow_suspects(shared: Arc<Shared>) {
    let transport = &shared.transport;
    let mut changes = transport.watch_suspects();
    let mut known = Vec::new();
    while let Some(Ok(())) = shared.cancel.run_until_cancelled(changes.changed()).await {
        let peers = transport.peers().into_iter().map(|peer| peer.node);
        let suspects: Vec<_> = peers.filter(|node| transport.is_suspected(*node)).collect();
        for node in suspects.iter().filter(|node| !known.contains(*node)) {
            shared.metrics.peer_suspicions.inc();
            tracing::info!(peer = %node, "node is suspected to have stopped: its connections closed and cannot be reopened");
        }
        if !suspects.is_empty() {
            shared.replicas().into_iter().for_each(Replica::consider_failover);
        }
        known = suspects;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_flushes_shrink_to_the_default_on_a_full_disk() {
        let flush_mib = |max_mib: u64, free_gib: u64| fitting_flush_bytes(max_mib << 20, free_gib << 30) >> 20;
        assert_eq!([1000, 16, 15, 8, 7, 0].map(|free_gib| flush_mib(256, free_gib)), [256, 256, 128, 128, 64, 64]);
        assert_eq!(flush_mib(96, 1000), 96);
    }
}
