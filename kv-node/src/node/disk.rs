//! Monitors the free space and inodes of the data directory, so that the node refuses writes before the disk is full.
//! The disk of a memory node is a share of its memory budget.
//!
//! Invariants: the thresholds have hysteresis, so the state does not flap; the disk is polled again before writes could
//! fill it to the next threshold.
//!
//! Not here: the effect on requests (`admission`), leadership (`cluster::host::leading`) and replication (kv-raft);
//! recovering from a disk that filled up anyway (`run::full_disk`).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kv_raft::disk_space::{Space, space};
use kv_raft::replica::DiskSpace;
use kv_raft::ticks;
use tokio_util::sync::CancellationToken;

use super::shared::NodeShared;
use crate::config::Config;
use crate::observe::readiness::{Check, Readiness};

/// Upper bound on the bytes per second that the log, flushes and compactions write together.
const FILLS_PER_SECOND: u64 = 4 << 30;

/// Poll interval near a threshold. The writes of one interval use only part of the remaining space.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);

/// Minimum number of free inodes, on file systems that limit them. A node has a few hundred files.
const FILES_MIN: u64 = 256;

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

/// Classifies the free space: low below `free_min`, and exhausted below half of it. A level is left only at an eighth
/// above its threshold.
#[must_use]
fn level(was: DiskSpace, free: u64, free_min: u64) -> DiskSpace {
    let is_below = |min: u64, was_below: bool| free < if was_below { min.saturating_add(min / 8) } else { min };
    if is_below(free_min / 2, was == DiskSpace::None) {
        DiskSpace::None
    } else if is_below(free_min, was != DiskSpace::Plenty) {
        DiskSpace::Low
    } else {
        DiskSpace::Plenty
    }
}

/// Returns the time until the next poll.
#[must_use]
fn pause(room: DiskSpace, free: u64, free_min: u64, interval: Duration) -> Duration {
    let next = match room {
        DiskSpace::Plenty => free_min,
        DiskSpace::Low => free_min / 2,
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
            format!("{} MiB of disk are free under {folder}, {} MiB are needed", space.free >> 20, free_min >> 20)
        }
    }
}

fn memory_scarcity(space: Space, free_min: u64) -> String {
    format!(
        "this memory node has filled its {} MiB for data: delete keys, or restart it with a larger --memory-budget",
        space.total.saturating_sub(free_min) >> 20
    )
}

/// Polls `measure` until cancelled. Calls `report` after every poll, with a reason if space is short.
pub async fn watch(
    config: Arc<Config>,
    measure: impl Fn() -> std::io::Result<Space> + Clone + Send + 'static,
    readiness: Arc<Readiness>,
    stop: CancellationToken,
    report: impl Fn(DiskSpace, Option<String>),
) {
    let interval = config.disk_check_interval;
    let free_min = config.disk_free_min;
    let medium = if config.is_in_memory() { "memory for data" } else { "disk" };
    let mut bytes = DiskSpace::Plenty;
    let mut files = DiskSpace::Plenty;
    let mut room = DiskSpace::Plenty;
    let mut until_next = Duration::ZERO;
    while stop.run_until_cancelled(ticks::sleep(until_next)).await.is_some() {
        until_next = interval;
        let space = match kv_raft::blocking::spawn_blocking(measure.clone()).await {
            Ok(Ok(space)) => space,
            Ok(Err(error)) => {
                tracing::warn!(folder = %config.data_dir.display(), %error, "cannot determine the free disk space");
                continue;
            }
            Err(_) => continue,
        };
        bytes = level(bytes, space.free, free_min);
        files = level(files, space.files.unwrap_or(u64::MAX), FILES_MIN);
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
                DiskSpace::Plenty => tracing::info!("the {medium} has free space again: the node accepts writes"),
                DiskSpace::Low => tracing::error!(why, "the {medium} is nearly full: the node refuses writes"),
                DiskSpace::None => {
                    tracing::error!(why, "the {medium} is full: the node also refuses replicated entries")
                }
            }
        }
        if room != was || room != DiskSpace::Plenty {
            readiness.set("disk", why.clone().map_or(Check::Passed, Check::Warned));
        }
        report(room, why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_is_left_only_once_there_is_an_eighth_more() {
        assert_eq!(level(DiskSpace::Plenty, 800, 800), DiskSpace::Plenty);
        assert_eq!(level(DiskSpace::Plenty, 799, 800), DiskSpace::Low);
        assert_eq!(level(DiskSpace::Low, 899, 800), DiskSpace::Low);
        assert_eq!(level(DiskSpace::Low, 900, 800), DiskSpace::Plenty);
        assert_eq!(level(DiskSpace::Low, 399, 800), DiskSpace::None);
        assert_eq!(level(DiskSpace::None, 449, 800), DiskSpace::None);
        assert_eq!(level(DiskSpace::None, 450, 800), DiskSpace::Low);
        assert_eq!(level(DiskSpace::None, 900, 800), DiskSpace::Plenty);
        assert_eq!(level(DiskSpace::Plenty, 0, 0), DiskSpace::Plenty, "a threshold of 0 switches it off");
    }

    #[test]
    fn a_disk_is_looked_at_again_before_it_can_be_filled() {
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
    fn what_is_scarce_is_reported() {
        let reported = |space, files| scarcity(space, 256 << 20, files, Path::new("/data"));
        let space = Space { free: 10 << 20, total: 1 << 30, files: Some(3) };
        assert_eq!(reported(space, DiskSpace::Plenty), "10 MiB of disk are free under /data, 256 MiB are needed");
        assert_eq!(
            reported(space, DiskSpace::None),
            "3 more files can be created under /data (inodes), 256 are needed"
        );
    }

    #[tokio::test]
    async fn a_nearly_full_disk_is_reported_with_what_is_missing() {
        let folder = tempfile::tempdir().unwrap();
        let config = Config {
            data_dir: folder.path().to_owned(),
            disk_free_min: u64::MAX / 2,
            disk_check_interval: Duration::from_millis(1),
            ..Config::default()
        };
        let (stop, reported) = (CancellationToken::new(), parking_lot::Mutex::new(None));
        let directory = config.data_dir.clone();
        let watching = watch(
            Arc::new(config),
            move || space(&directory),
            Arc::default(),
            stop.clone(),
            |room, why| {
                *reported.lock() = Some((room, why));
                stop.cancel();
            },
        );
        tokio::time::timeout(kv_tier::HANG_TIMEOUT, watching).await.unwrap();
        let (room, why) = reported.into_inner().unwrap();
        assert_eq!(room, DiskSpace::None);
        assert!(why.unwrap().contains("MiB are needed"));
    }
}
