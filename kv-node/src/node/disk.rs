//! Watches the free space under the data folder, so that the node stops filling it before the engines fail.
//!
//! Invariants: each level is left at a higher threshold than it is entered at, so that it does not flap; a disk is looked at
//! again before it can be filled from here down to the next level.
//!
//! Not here: what a level means for a request (admission, local), for leadership (host, leading) and for entries from
//! other nodes (kv-raft, replica); what happens once it is full all the same (full_disk).

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kv_raft::replica::Room;
use tokio_util::sync::CancellationToken;

use crate::config::Config;
use crate::observe::readiness::{Check, Readiness};

/// More bytes in a second than the log, flushes and compactions together write to any disk.
const FILLS_PER_SECOND: u64 = 4 << 30;

/// Between looks at a disk that is about to pass a threshold. What is written meanwhile is a part of the room that is left.
const LOOK_MIN: Duration = Duration::from_millis(10);

/// Files that must be free to be made, on a file system that has a limit (inodes). The node has some hundred in all.
const FILES_MIN: u64 = 256;

/// What a file system still takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes that unprivileged processes may still write.
    pub free: u64,
    /// All bytes of it.
    pub total: u64,
    /// Files they may still make; None if only the bytes limit them.
    pub files: Option<u64>,
}

/// Asks the file system a folder lies on.
pub fn space(folder: &Path) -> std::io::Result<Space> {
    let stats = rustix::fs::statvfs(folder)?;
    let files = (stats.f_files > 0).then_some(stats.f_favail);
    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    Ok(Space { free: bytes(stats.f_bavail), total: bytes(stats.f_blocks), files })
}

/// How much the disk takes: below the minimum it is low, below half of it there is no room. A level is left only once
/// there is an eighth more.
#[must_use]
fn level(was: Room, free: u64, free_min: u64) -> Room {
    let is_below = |min: u64, was_below: bool| free < if was_below { min.saturating_add(min / 8) } else { min };
    if is_below(free_min / 2, was == Room::None) {
        Room::None
    } else if is_below(free_min, was != Room::Plenty) {
        Room::Low
    } else {
        Room::Plenty
    }
}

/// How long a disk need not be looked at.
#[must_use]
fn pause(room: Room, free: u64, free_min: u64, interval: Duration) -> Duration {
    let next = match room {
        Room::Plenty => free_min,
        Room::Low => free_min / 2,
        Room::None => return interval,
    };
    let left = Duration::from_secs_f64(free.saturating_sub(next) as f64 / FILLS_PER_SECOND as f64);
    if next == 0 { interval } else { left.max(LOOK_MIN).min(interval) }
}

/// What is scarce, for people.
fn scarcity(space: Space, free_min: u64, files: Room, folder: &Path) -> String {
    let folder = folder.display();
    match space.files {
        Some(left) if files != Room::Plenty => {
            format!("{left} more files can be made under {folder} (inodes), {FILES_MIN} are needed")
        }
        Some(_) | None => {
            format!("{} MiB of disk are free under {folder}, {} MiB are needed", space.free >> 20, free_min >> 20)
        }
    }
}

/// Watches until cancelled; `tell` is told at every look, with the reason unless there is plenty of room.
pub async fn watch(
    config: Arc<Config>,
    readiness: Arc<Readiness>,
    stop: CancellationToken,
    tell: impl Fn(Room, Option<String>),
) {
    let (interval, free_min) = (config.disk_check_interval, config.disk_free_min);
    let (mut bytes, mut files, mut room) = (Room::Plenty, Room::Plenty, Room::Plenty);
    let mut until_next = Duration::ZERO;
    while stop.run_until_cancelled(tokio::time::sleep(until_next)).await.is_some() {
        until_next = interval;
        let folder = config.data_dir.clone();
        let space = match kv_raft::blocking::spawn_blocking(move || space(&folder)).await {
            Ok(Ok(space)) => space,
            Ok(Err(error)) => {
                tracing::warn!(folder = %config.data_dir.display(), %error, "cannot tell the free disk space");
                continue;
            }
            Err(_) => continue,
        };
        bytes = level(bytes, space.free, free_min);
        files = level(files, space.files.unwrap_or(u64::MAX), FILES_MIN);
        until_next = pause(bytes, space.free, free_min, interval);
        let was = std::mem::replace(&mut room, bytes.max(files));
        let why = (room != Room::Plenty).then(|| scarcity(space, free_min, files, &config.data_dir));
        if room != was {
            let why = why.as_deref().unwrap_or_default();
            match room {
                Room::Plenty => tracing::info!("the disk has room again: the node takes writes"),
                Room::Low => tracing::error!(why, "the disk is nearly full: the node takes no writes"),
                Room::None => tracing::error!(why, "the disk is full: the node takes no entries either"),
            }
        }
        if room != was || room != Room::Plenty {
            readiness.set("disk", why.clone().map_or(Check::Passed, Check::Warned));
        }
        tell(room, why);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_is_left_only_once_there_is_an_eighth_more() {
        assert_eq!(level(Room::Plenty, 800, 800), Room::Plenty);
        assert_eq!(level(Room::Plenty, 799, 800), Room::Low);
        assert_eq!(level(Room::Low, 899, 800), Room::Low);
        assert_eq!(level(Room::Low, 900, 800), Room::Plenty);
        assert_eq!(level(Room::Low, 399, 800), Room::None);
        assert_eq!(level(Room::None, 449, 800), Room::None);
        assert_eq!(level(Room::None, 450, 800), Room::Low);
        assert_eq!(level(Room::None, 900, 800), Room::Plenty);
        assert_eq!(level(Room::Plenty, 0, 0), Room::Plenty, "a threshold of 0 switches it off");
    }

    #[test]
    fn a_disk_is_looked_at_again_before_it_can_be_filled() {
        let second = Duration::from_secs(1);
        let (gib, mib) = (1 << 30, 1 << 20);
        assert_eq!(pause(Room::Plenty, 100 * gib, 256 * mib, second), second);
        assert_eq!(pause(Room::Plenty, gib + 256 * mib, 256 * mib, second), second / 4);
        assert_eq!(pause(Room::Plenty, 257 * mib, 256 * mib, second), LOOK_MIN);
        assert_eq!(pause(Room::Low, 128 * mib + gib, 256 * mib, second), second / 4);
        assert_eq!(pause(Room::None, 0, 256 * mib, second), second, "there is nothing more to notice soon");
        assert_eq!(pause(Room::Plenty, 0, 0, second), second, "a threshold of 0 switches it off");
        assert_eq!(pause(Room::Plenty, 0, mib, Duration::from_millis(1)), Duration::from_millis(1));
    }

    #[test]
    fn what_is_scarce_is_told() {
        let told = |space, files| scarcity(space, 256 << 20, files, Path::new("/data"));
        let space = Space { free: 10 << 20, total: 1 << 30, files: Some(3) };
        assert_eq!(told(space, Room::Plenty), "10 MiB of disk are free under /data, 256 MiB are needed");
        assert_eq!(told(space, Room::None), "3 more files can be made under /data (inodes), 256 are needed");
    }

    #[tokio::test]
    async fn a_nearly_full_disk_is_told_with_what_is_missing() {
        let folder = tempfile::tempdir().unwrap();
        let config = Config {
            data_dir: folder.path().to_owned(),
            disk_free_min: u64::MAX / 2,
            disk_check_interval: Duration::from_millis(1),
            ..Config::default()
        };
        let (stop, told) = (CancellationToken::new(), parking_lot::Mutex::new(None));
        let watching = watch(Arc::new(config), Arc::default(), stop.clone(), |room, why| {
            *told.lock() = Some((room, why));
            stop.cancel();
        });
        tokio::time::timeout(kv_tier::HANG_TIMEOUT, watching).await.unwrap();
        let (room, why) = told.into_inner().unwrap();
        assert_eq!(room, Room::None);
        assert!(why.unwrap().contains("MiB are needed"));
    }
}
