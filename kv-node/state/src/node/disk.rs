//! Monitors the free space and inodes of the data directory, so that the node refuses writes before the disk is full.
//! The disk of a memory node is a share of its memory budget.
//!
//! The space below `disk_free_min` is a reserve, which fewer writes may use as it shrinks:
//!
//! | free space | accepted |
//! |---|---|
//! | below `disk_free_min` | deletions, snapshots and the catalog's changes |
//! | below half of it | the same, except changes of the expiry and deletions that keep old versions |
//! | below the [`floor`] | nothing |
//!
//! The space that accepted deletions have yet to fill counts as used for the first row. It never counts for the others,
//! which stop the replication of all shards.
//!
//! Invariants: the thresholds have hysteresis, so the state does not flap; the disk is polled again before writes could
//! fill it to the next threshold.
//!
//! Not here: the effect on requests (`admission`), leadership (`cluster::host::leading`) and replication (kv-raft);
//! recovering from a disk that filled up anyway (`run::full_disk`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kv_node_base::config::Config;
use kv_node_base::log;
use kv_node_base::stalls;
use kv_proto::limits::{disk_critical_level, disk_resume_level};
use kv_raft::disk_space::{Space, floor, space};
use kv_raft::replica::DiskSpace;
use kv_raft::ticks;
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use crate::admission::{DiskUse, ReadOnly};
use crate::observe::readiness::{Check, Readiness};

/// Upper bound on the bytes per second that the log, flushes and compactions write together.
const FILLS_PER_SECOND: u64 = 4 << 30;

/// Poll interval near a threshold. The writes of one interval use only part of the remaining space.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Minimum number of free inodes, on file systems that limit them. A node has a few hundred files.
const FILES_MIN: u64 = 256;

const RETENTION_ADVICE: &str = "Old versions keep their space until snapshots have expired and the retention has \
     passed: `kvctl keyspace update NAME --retention 0s` drops them (1s for an etcd keyspace)";

/// One reading of the disk.
#[derive(Clone, Copy, Debug)]
pub struct Measurement {
    space: Space,
    /// The current value of `disk_free_min`.
    free_min: u64,
    /// Data that the next flush writes.
    unflushed: u64,
    /// The space that accepted deletions have yet to fill.
    reserved: u64,
}

/// Reads the node's disk, and lets the heartbeats report its free space. Blocking.
pub fn measure(node: &NodeShared) -> std::io::Result<Measurement> {
    let data = node.host.context().data();
    let free_min = node.disk_free_min();
    data.disk().set_free_min(free_min);
    let unflushed = data.unflushed_bytes();
    let space = node_space(node)?;
    node.host.context().transport().set_free_bytes(space.free.saturating_sub(unflushed));
    // Read last, so that a deletion which writes meanwhile does not count twice and make the node read-only.
    let reserved = data.disk().reserved_bytes();
    Ok(Measurement { space, free_min, unflushed, reserved })
}

/// Returns the space for a node's files, on disk or in memory. Blocking.
pub fn node_space(node: &NodeShared) -> std::io::Result<Space> {
    if !node.config.is_in_memory() {
        return space(&node.config.data_dir);
    }
    let context = node.host.context();
    let used: u64 =
        context.log().bytes_by_key()?.into_values().chain(context.data().bytes_by_key()?.into_values()).sum();
    let total = node.config.memory_file_bytes();
    Ok(Space { free: total.saturating_sub(used), total, files: None })
}

/// Classifies the free space: low below `free_min`, critical below half of it, and exhausted below the floor. A level is
/// left only at an eighth above its threshold.
#[must_use]
fn level(was: DiskSpace, free: u64, free_min: u64, unflushed: u64) -> DiskSpace {
    let is_below = |min: u64, level: DiskSpace| free < if was >= level { disk_resume_level(min) } else { min };
    // Unflushed data raises the floor only so far, because a running flush counts twice: in memory and on the disk.
    if is_below((floor(free_min) + unflushed).min(free_min / 4), DiskSpace::None) {
        DiskSpace::None
    } else if is_below(disk_critical_level(free_min), DiskSpace::Critical) {
        DiskSpace::Critical
    } else if is_below(free_min, DiskSpace::Low) {
        DiskSpace::Low
    } else {
        DiskSpace::Plenty
    }
}

/// Like [`level`], but low also if accepted deletions need the space above `free_min`.
fn level_of(was: DiskSpace, Measurement { space, free_min, unflushed, reserved }: Measurement) -> DiskSpace {
    let after_deletions = level(was, space.free.saturating_sub(reserved), free_min, unflushed);
    level(was, space.free, free_min, unflushed).max(after_deletions.min(DiskSpace::Low))
}

/// Returns which writes a durable node refuses while it is short of space, and what the client can do.
fn restriction(
    room: DiskSpace,
    Measurement { space, free_min, unflushed, reserved }: Measurement,
    scarcity: &str,
) -> ReadOnly {
    // The copies that deletions make are in memory at first, where the free space does not show them.
    let has_room_for_copies =
        room == DiskSpace::Low && space.free.saturating_sub(unflushed + reserved) >= disk_critical_level(free_min);
    let (refuses_from, advice) = if room == DiskSpace::None {
        (DiskUse::Frees, "even deletions need more: free other files, or grow the disk".to_owned())
    } else if has_room_for_copies {
        (DiskUse::Adds, format!("delete keys or a keyspace, add a node, or grow the disk. {RETENTION_ADVICE}"))
    } else {
        let advice = "grow the disk, or delete a keyspace or keys that keep no old versions";
        (DiskUse::Copies, format!("{advice}. {RETENTION_ADVICE}"))
    };
    ReadOnly { why: format!("{scarcity}: {advice}"), refuses_from }
}

/// Returns the time until the next poll.
#[must_use]
fn pause(room: DiskSpace, free: u64, free_min: u64, interval: Duration) -> Duration {
    let next = match room {
        DiskSpace::Plenty => free_min,
        DiskSpace::Low => disk_critical_level(free_min),
        DiskSpace::Critical => floor(free_min),
        DiskSpace::None => return interval,
    };
    let left = Duration::from_secs_f64(free.saturating_sub(next) as f64 / FILLS_PER_SECOND as f64);
    if next == 0 { interval } else { left.max(POLL_INTERVAL_MIN).min(interval) }
}

/// Describes the shortage of space or inodes.
fn scarcity(space: Space, free_min: u64, files: DiskSpace, folder: &Path) -> String {
    let folder = folder.display();
    match space.files {
        Some(left) if files != DiskSpace::Plenty => {
            format!("{left} more files can be created under {folder} (inodes), {FILES_MIN} are needed")
        }
        Some(_) | None => {
            let needed = disk_resume_level(free_min);
            format!("{} MiB of disk are free under {folder}, {} MiB are needed", space.free >> 20, needed >> 20)
        }
    }
}

fn memory_scarcity(space: Space, free_min: u64) -> String {
    format!(
        "this memory node has filled its {} MiB for data: delete keys, or restart it with a larger --memory-budget",
        space.total.saturating_sub(free_min) >> 20
    )
}

/// Polls `measure` until cancelled. Calls `report` after every poll. If space is short, it gets the shortage and
/// the effect on writes.
pub async fn watch(
    config: Arc<Config>,
    measure: impl Fn() -> std::io::Result<Measurement> + Clone + Send + 'static,
    readiness: Arc<Readiness>,
    stop: CancellationToken,
    report: impl Fn(DiskSpace, Option<(String, ReadOnly)>),
) {
    let interval = config.disk_check_interval;
    let medium = if config.is_in_memory() { "memory for data" } else { "disk" };
    let mut bytes = DiskSpace::Plenty;
    let mut files = DiskSpace::Plenty;
    let mut room = DiskSpace::Plenty;
    let mut until_next = Duration::ZERO;
    while stop.run_until_cancelled(ticks::sleep(until_next)).await.is_some() {
        until_next = interval;
        let Ok(measured) = kv_raft::blocking::spawn_blocking(measure.clone()).await else { continue };
        stalls::record("disk monitor", measured.as_ref().err());
        let measured = match measured {
            Ok(measured) => measured,
            Err(error) => {
                log::warn!(folder = %config.data_dir.display(), %error, "cannot determine the free disk space");
                continue;
            }
        };
        let Measurement { space, free_min, reserved, .. } = measured;
        let space = Space { free: space.free.saturating_sub(reserved), ..space };
        bytes = level_of(bytes, measured);
        files = level(files, space.files.unwrap_or(u64::MAX), FILES_MIN, 0);
        until_next = pause(bytes, space.free, free_min, interval);
        let was = std::mem::replace(&mut room, bytes.max(files));
        let why = (room != DiskSpace::Plenty).then(|| {
            if config.is_in_memory() {
                memory_scarcity(space, free_min)
            } else {
                scarcity(space, free_min, files, &config.data_dir)
            }
        });
        if room != was {
            let why = why.as_deref().unwrap_or_default();
            match room {
                DiskSpace::Plenty => log::info!("the {medium} has free space again: the node accepts writes"),
                DiskSpace::Low => log::error!(why, "the {medium} is nearly full: the node refuses writes"),
                DiskSpace::Critical => {
                    log::error!(why, "the {medium} is full: the node also refuses replicated entries");
                }
                DiskSpace::None => log::error!(why, "the {medium} is full: the node has used up its reserve"),
            }
        }
        if room != was || room != DiskSpace::Plenty {
            readiness.set("disk", why.clone().map_or(Check::Passed, Check::Warned));
        }
        // Nothing but deletions can give a memory node space.
        let read_only = |why: &str| {
            if config.is_in_memory() {
                ReadOnly { why: format!("{why}. {RETENTION_ADVICE}"), refuses_from: DiskUse::Adds }
            } else {
                restriction(room, measured, why)
            }
        };
        report(room, why.map(|why| (why.clone(), read_only(&why))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_level_is_left_only_with_an_eighth_more_free_space() {
        assert_eq!(level(DiskSpace::Plenty, 800, 800, 0), DiskSpace::Plenty);
        assert_eq!(level(DiskSpace::Plenty, 799, 800, 0), DiskSpace::Low);
        assert_eq!(level(DiskSpace::Low, 899, 800, 0), DiskSpace::Low);
        assert_eq!(level(DiskSpace::Low, 900, 800, 0), DiskSpace::Plenty);
        assert_eq!(level(DiskSpace::Low, 399, 800, 0), DiskSpace::Critical);
        assert_eq!(level(DiskSpace::Critical, 449, 800, 0), DiskSpace::Critical);
        assert_eq!(level(DiskSpace::Critical, 450, 800, 0), DiskSpace::Low);
        assert_eq!(level(DiskSpace::Critical, 900, 800, 0), DiskSpace::Plenty);
        assert_eq!(level(DiskSpace::Critical, 99, 800, 0), DiskSpace::None);
        assert_eq!(level(DiskSpace::None, 111, 800, 0), DiskSpace::None);
        assert_eq!(level(DiskSpace::None, 112, 800, 0), DiskSpace::Critical);
        assert_eq!(level(DiskSpace::Critical, 149, 800, 50), DiskSpace::None, "a flush would pass the floor");
        assert_eq!(level(DiskSpace::Low, 390, 800, 400), DiskSpace::Critical, "a flush is running");
        assert_eq!(level(DiskSpace::Plenty, 0, 0, 0), DiskSpace::Plenty, "a threshold of 0 switches it off");
    }

    #[test]
    fn deletions_that_keep_old_versions_stop_before_their_flush_would_use_half_of_the_reserve() {
        let refused = |room, free, unflushed| {
            let measured =
                Measurement { space: Space { free, total: 9000, files: None }, free_min: 800, unflushed, reserved: 0 };
            restriction(room, measured, "").refuses_from
        };
        assert_eq!(refused(DiskSpace::Low, 700, 300), DiskUse::Adds);
        assert_eq!(refused(DiskSpace::Low, 700, 301), DiskUse::Copies);
        assert_eq!(refused(DiskSpace::Critical, 399, 0), DiskUse::Copies);
        assert_eq!(refused(DiskSpace::None, 99, 0), DiskUse::Frees);
    }

    #[test]
    fn reserved_space_stops_writes_but_not_replication() {
        let level = |free, reserved| {
            let space = Space { free, total: 9000, files: None };
            level_of(DiskSpace::Plenty, Measurement { space, free_min: 800, unflushed: 0, reserved })
        };
        assert_eq!(
            [level(1000, 200), level(1000, 201), level(1000, 1000)],
            [DiskSpace::Plenty, DiskSpace::Low, DiskSpace::Low]
        );
        assert_eq!(level(399, 10), DiskSpace::Critical);
    }

    #[test]
    fn a_disk_is_checked_again_before_it_can_fill_up() {
        let second = Duration::from_secs(1);
        let (gib, mib) = (1 << 30, 1 << 20);
        assert_eq!(pause(DiskSpace::Plenty, 100 * gib, 256 * mib, second), second);
        assert_eq!(pause(DiskSpace::Plenty, gib + 256 * mib, 256 * mib, second), second / 4);
        assert_eq!(pause(DiskSpace::Plenty, 257 * mib, 256 * mib, second), POLL_INTERVAL_MIN);
        assert_eq!(pause(DiskSpace::Low, 128 * mib + gib, 256 * mib, second), second / 4);
        assert_eq!(pause(DiskSpace::None, 0, 256 * mib, second), second, "there is nothing more to notice soon");
        assert_eq!(pause(DiskSpace::Plenty, 0, 0, second), second, "a threshold of 0 switches it off");
        assert_eq!(pause(DiskSpace::Plenty, 0, mib, Duration::from_millis(1)), Duration::from_millis(1));
    }

    #[test]
    fn the_scarce_resource_is_reported() {
        let reported = |space, files| scarcity(space, 256 << 20, files, Path::new("/data"));
        let space = Space { free: 10 << 20, total: 1 << 30, files: Some(3) };
        assert_eq!(reported(space, DiskSpace::Plenty), "10 MiB of disk are free under /data, 288 MiB are needed");
        assert_eq!(
            reported(space, DiskSpace::None),
            "3 more files can be created under /data (inodes), 256 are needed"
        );
    }

    #[tokio::test]
    async fn a_nearly_full_disk_is_reported_with_the_shortfall() {
        let folder = tempfile::tempdir().unwrap();
        let config = Config {
            data_dir: folder.path().to_owned(),
            disk_check_interval: Duration::from_millis(1),
            ..Config::default()
        };
        let (stop, reported) = (CancellationToken::new(), parking_lot::Mutex::new(None));
        let directory = config.data_dir.clone();
        let watching = watch(
            Arc::new(config),
            move || Ok(Measurement { space: space(&directory)?, free_min: u64::MAX / 2, unflushed: 0, reserved: 0 }),
            Arc::default(),
            stop.clone(),
            |room, why| {
                *reported.lock() = Some((room, why));
                stop.cancel();
            },
        );
        tokio::time::timeout(kv_tier::HANG_TIMEOUT, watching).await.unwrap();
        let (room, why) = reported.into_inner().unwrap();
        assert!(room >= DiskSpace::Critical);
        assert!(why.unwrap().0.contains("MiB are needed"));
    }
}
