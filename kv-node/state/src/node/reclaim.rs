//! Returns the space of deleted data. Compacts the replicas of tenants that have a space quota, so that deleted keys stop
//! counting. A read-only node compacts all replicas and shrinks its log, or garbage could keep it full forever.
//!
//! Every node also collects the garbage of its blob files.
//!
//! Followers compact too: the leader's replica is measured, and any of them may become the leader.
//!
//! Not here: which replicas are due (tenants, reclaim); measuring usage (tenants).

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use kv_node_base::log;
use kv_proto::ids::ShardId;
use kv_raft::blocking::spawn_blocking;
use kv_raft::ticks;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::disk::{floor, node_space};
use super::shared::NodeShared;
use super::tenants::measure;
use crate::security::tenants::reclaim::{Candidate, Schedule};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const FAILURE_BACKOFF: Duration = Duration::from_secs(30);

/// A pass starts no further compaction after this time.
const PASS_DURATION_MAX: Duration = Duration::from_secs(2);

/// Fewer bytes of deleted replicas are not worth a compaction. The estimate is rarely zero.
const ORPHANED_BYTES_MIN: u64 = 1 << 20;

/// Runs until cancelled. Closing the data engine aborts a compaction in progress and waits for it.
pub(super) async fn run(shared: Arc<NodeShared>, cancel: CancellationToken) {
    let passes = async {
        let mut schedule = Schedule::default();
        // Unknown, because this job may have been restarted.
        let mut was_full = None;
        let mut should_flush = false;
        loop {
            ticks::sleep(POLL_INTERVAL).await;
            let is_full = shared.is_read_only() && !shared.config.is_in_memory() && !cfg!(feature = "sim");
            if was_full.replace(is_full) != Some(is_full) {
                pause_automatic_compactions(&shared, is_full).await;
                should_flush = is_full;
            }
            schedule.set_read_only(is_full);
            if is_full {
                // A failed write would stop the node, which can still serve reads.
                if is_exhausted(&shared).await {
                    continue;
                }
                shrink_log(&shared, std::mem::take(&mut should_flush)).await;
            }
            let has_orphans = is_full && schedule.may_start_urgent(Instant::now()) && has_orphans(&shared).await;
            let due = schedule.due(&candidates(&shared), Instant::now());
            if has_orphans || !due.is_empty() {
                let start = Instant::now();
                if has_orphans {
                    compact_orphans(&shared).await;
                }
                compact(&shared, &mut schedule, due).await;
                schedule.note_pass(start, Instant::now());
                measure(&shared).await;
            }
        }
    };
    let _: Option<((), ())> = cancel.run_until_cancelled(join(passes, collect_blobs(&shared))).await;
}

async fn collect_blobs(shared: &Arc<NodeShared>) {
    let mut last_failure = None;
    loop {
        ticks::sleep(POLL_INTERVAL).await;
        while shared.host.context().data().may_have_blobs() {
            let step = shared.blocking(collect_blobs_step).await;
            let failure = step.as_ref().err().map(io::Error::kind);
            if let Err(error) = &step
                && failure != last_failure
            {
                log::warn!(%error, "cannot collect the garbage of blob files");
            }
            last_failure = failure;
            // A lack of space is cheap to detect, and may end at any time.
            if failure.is_some_and(|kind| kind != io::ErrorKind::StorageFull) {
                ticks::sleep(FAILURE_BACKOFF).await;
            }
            if !step.unwrap_or(false) {
                break;
            }
        }
    }
}

/// Only a node that is already read-only uses the reserve below `disk_free_min`. Blocking.
fn collect_blobs_step(node: &NodeShared) -> io::Result<bool> {
    let (is_full, reserve) = (node.is_read_only(), node.disk_free_min());
    let free_min = if is_full { compaction_free_min(node).max(floor(reserve)) } else { reserve };
    node.host.context().data().collect_blobs_step(free_min, is_full)
}

fn candidates(shared: &NodeShared) -> Vec<Candidate> {
    let view = shared.view.load();
    let is_in_memory = shared.config.is_in_memory();
    let is_read_only = shared.is_read_only();
    if !is_in_memory && !is_read_only && !view.policies().tenants().any(|tenant| tenant.bytes > 0) {
        return Vec::new();
    }
    let now = std::time::Instant::now();
    let is_at_quota = |shard: ShardId| {
        let policy = view.policies().of(view.shard(shard)?.keyspace().0)?;
        let tenant = policy.tenant.as_ref().filter(|tenant| tenant.bytes > 0)?;
        Some(shared.quotas.is_full(tenant, now))
    };
    let candidate = |shard: ShardId| {
        let is_full = is_read_only || is_at_quota(shard).or(is_in_memory.then_some(false))?;
        Some(Candidate { shard, churn: shared.host.context().data().churn(shard)?, is_full })
    };
    shared.host.replicas().into_iter().filter_map(|replica| candidate(replica.shard())).collect()
}

async fn is_exhausted(shared: &Arc<NodeShared>) -> bool {
    shared.blocking(node_space).await.is_ok_and(|space| space.free < floor(shared.disk_free_min()))
}

/// On a full disk, the compactions of this job replace RocksDB's own.
async fn pause_automatic_compactions(shared: &NodeShared, is_paused: bool) {
    let data = shared.host.context().data().clone();
    if let Err(error) = spawn_blocking(move || data.pause_automatic_compactions(is_paused)).await {
        log::debug!(%error, is_paused, "the automatic compactions were not switched");
    }
}

/// Only flushed entries can be purged. Further flushes come at their usual times, because each adds a file that RocksDB
/// must compact.
async fn shrink_log(shared: &Arc<NodeShared>, should_flush: bool) {
    // Each engine reports its own failure.
    if should_flush && let Err(error) = shared.host.context().flush().await {
        log::debug!(%error, "the data was not flushed");
    }
    if let Err(error) = shared.blocking(|shared| shared.host.context().log().shrink_step()).await {
        log::debug!(%error, "the log was not shrunk");
    }
}

/// Returns the free disk space at which a compaction gives up. It leaves room for the deletions that go on meanwhile,
/// but gets at least half of what the next flush leaves, because deletions free nothing without it. Blocking.
fn compaction_free_min(shared: &NodeShared) -> u64 {
    let unflushed = shared.host.context().data().unflushed_bytes();
    let free = node_space(shared).map_or(u64::MAX, |space| space.free.saturating_sub(unflushed));
    (2 * floor(shared.disk_free_min())).min(free / 2)
}

async fn has_orphans(shared: &NodeShared) -> bool {
    let data = shared.host.context().data().clone();
    spawn_blocking(move || data.orphaned_bytes()).await.is_ok_and(|bytes| bytes >= ORPHANED_BYTES_MIN)
}

async fn compact_orphans(shared: &Arc<NodeShared>) {
    let node = Arc::clone(shared);
    let compact = move || node.host.context().data().compact_orphaned(compaction_free_min(&node));
    if let Ok(Err(error)) = spawn_blocking(compact).await {
        log::debug!(%error, "the rows of deleted replicas were not compacted");
    }
}

async fn compact(shared: &Arc<NodeShared>, schedule: &mut Schedule, due: Vec<ShardId>) {
    let start = Instant::now();
    // A memory node reserves the space for compactions. The simulation allows no thread that would watch the disk.
    let is_guarded = !shared.config.is_in_memory() && !cfg!(feature = "sim");
    for shard in due {
        let node = Arc::clone(shared);
        let compact = move || {
            node.host.context().data().compact_while_free(shard, is_guarded.then(|| compaction_free_min(&node)))
        };
        match spawn_blocking(compact).await {
            Ok(Ok((churn, true))) => schedule.note_compacted(shard, churn, Instant::now()),
            Ok(Ok((churn, false))) => {
                if schedule.note_aborted(shard, churn, Instant::now()) {
                    log::warn!(
                        %shard,
                        "too little disk space to compact a replica, so its deleted data stays: grow the disk or \
                         remove other files until 200 MiB are free, or delete more data"
                    );
                }
            }
            // The replica was removed, or the engine failed, which the engine reports.
            Ok(Err(error)) => log::debug!(%shard, %error, "a replica was not compacted"),
            Err(error) => log::debug!(%shard, %error, "a compaction was cancelled"),
        }
        if start.elapsed() >= PASS_DURATION_MAX {
            break;
        }
    }
}
