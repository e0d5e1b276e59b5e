//! What becomes of a node whose disk was full when it had to write: it waits for room and begins anew.
//!
//! Memory cannot be trusted after a write that failed, so the process starts its own program again, under its own id: whoever
//! looks after it sees a node that goes on. That node reads its folder as after any crash.
//!
//! Invariants: nothing is served meanwhile but how the node is; the data folder is left as it is.
//!
//! Not here: how a disk is kept from being full (disk).

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_net::listen::bind;
use rustix::io::Errno;

use crate::config::Config;

use crate::listen::Listener as _;
use crate::listen::http::{Http, Status};
use crate::node::disk;
use crate::observe::readiness::{Check, Readiness};
use crate::open_files::OpenFiles;
use crate::run::{RunError, Signals};

/// A start writes some of it, and then the rows that are applied again from the log.
const ROOM: u64 = 64 << 20;

/// A start also deletes what was left half written, so with less room it is tried all the same, but seldom.
const TRY: Duration = Duration::from_secs(30);

/// Room that was there all the time may not be enough, or not for this user: each start that fails reads the whole log.
const HAD_ROOM: Duration = Duration::from_secs(10);

/// Between looks.
const LOOK: Duration = Duration::from_secs(1);

/// A file of this name is written and removed to see whether the disk takes anything.
const PROBE: &str = "room.probe";
const PROBE_BYTES: usize = 1 << 20;

/// Whether a failure, as it is told, is that the disk is full or what this user may take of it. RocksDB tells its errors apart by
/// text only, which is the system's.
#[must_use]
pub fn is_cause(why: &str) -> bool {
    let is_said = |errno: Errno| {
        let text = io::Error::from(errno).to_string();
        text.split(" (os error").next().is_some_and(|text| why.contains(text))
    };
    is_said(Errno::NOSPC) || is_said(Errno::DQUOT)
}

/// Until there is room; false if the node is told to stop before. Says how the node is where that is asked.
pub async fn wait(config: &Config, why: &str) -> Result<bool, RunError> {
    let folder = config.data_dir.display();
    tracing::error!(
        why,
        "the disk is full: the node begins anew once there is room. Free space or grow the disk; delete nothing in {folder}"
    );
    let mut signals = Signals::new()?;
    let readiness = Arc::new(Readiness::default());
    let full = format!("the disk is full: free space, but delete nothing in {folder}");
    readiness.set("disk", Check::Failed(full));
    let status = Arc::new(Status::new(Arc::default(), readiness));
    let http = Http::start(bind(config.http_listen).await?, status, Arc::default(), OpenFiles::of_process().probes);
    let began = Instant::now();
    let room = async {
        let mut was_short = false;
        loop {
            tokio::time::sleep(LOOK).await;
            let folder = config.data_dir.clone();
            let free = kv_raft::blocking::spawn_blocking(move || room(&folder)).await.ok().flatten();
            let has_room = free.is_some_and(|free| free >= ROOM);
            let waited = began.elapsed();
            if has_room && (was_short || waited >= HAD_ROOM) || waited >= TRY {
                break;
            }
            was_short |= !has_room;
        }
    };
    let has_room = tokio::select! {
        () = room => true,
        () = signals.next() => false,
    };
    http.close().await;
    Ok(has_room)
}

/// The free bytes if the disk takes a write. What else may be wrong with it the next start tells.
fn room(folder: &Path) -> Option<u64> {
    let probe = folder.join(PROBE);
    let written = std::fs::create_dir_all(folder).and_then(|()| File::create(&probe)).and_then(|mut file| {
        file.write_all(&vec![1; PROBE_BYTES])?;
        file.sync_all()
    });
    // It is only in the way of nobody; the next one writes it again.
    let _ = std::fs::remove_file(&probe);
    match written {
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => None,
        Ok(()) | Err(_) => Some(disk::space(folder).map_or(u64::MAX, |space| space.free)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_known_by_what_the_system_and_rocksdb_say_of_it() {
        for full in [
            "the log does not open: cannot use /d/log: No space left on device (os error 28)",
            "data engine: /d/data: IO error: No space left on device: While appending to file: /d/data/000012.sst: No space left on device",
            "IO error: While appending to file: /d/data/000012.sst: Disk quota exceeded",
        ] {
            assert!(is_cause(full), "{full}");
        }
        assert!(!is_cause("/d/LOCK: cannot open: Read-only file system (os error 30)"));
    }

    #[test]
    fn a_disk_that_takes_a_write_has_room_and_keeps_nothing_of_the_probe() {
        let dir = tempfile::tempdir().unwrap();
        assert!(room(dir.path()).is_some_and(|free| free > 0));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
