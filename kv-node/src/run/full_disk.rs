//! Recovery after a write failed on a full disk: the node waits for free space and then restarts.
//!
//! In-memory state cannot be trusted after a failed write, so the process re-executes itself and recovers as after a
//! crash. Its process id stays the same, so a supervisor sees no exit.
//!
//! Invariants: while waiting, the node serves only its health endpoints and leaves its data unchanged.
//!
//! Not here: keeping the disk from filling up (`node::disk`).

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kv_node_base::config::Config;
use kv_node_base::open_files::OpenFiles;
use kv_node_listeners::Listener as _;
use kv_node_listeners::http::{Http, Status};
use kv_node_state::observe::readiness::{Check, Readiness};
use kv_raft::disk_space;
use rustix::io::Errno;

use crate::run::ports::listen;
use crate::run::{RunError, Signals, web};

/// Free space needed for a restart, which writes files of its own and then replays the log.
const RESTART_FREE_BYTES: u64 = 64 << 20;

/// Delay before a restart even without enough space. Startup deletes half-written files, which may free enough.
const RESTART_DELAY_MAX: Duration = Duration::from_secs(30);

/// Delay before a restart if space never appeared to be short. It may be insufficient or unavailable to this user, and
/// every failed start reads the whole log.
const RESTART_BACKOFF: Duration = Duration::from_secs(10);

/// Interval between checks of the free space.
const SPACE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The temporary file that tests whether the disk accepts writes.
const PROBE: &str = "room.probe";
const PROBE_BYTES: usize = 1 << 20;

/// Returns whether an error message reports a full disk or an exceeded disk quota. RocksDB exposes these only as the
/// operating system's text.
#[must_use]
pub fn is_cause(why: &str) -> bool {
    let is_said = |errno: Errno| {
        let text = io::Error::from(errno).to_string();
        text.split(" (os error").next().is_some_and(|text| why.contains(text))
    };
    is_said(Errno::NOSPC) || is_said(Errno::DQUOT)
}

/// Serves the health endpoints until a restart is worth trying. Returns false if a stop signal arrives first.
pub async fn wait(config: &Config, why: &str) -> Result<bool, RunError> {
    let directory = config.data_dir.display();
    tracing::error!(
        why,
        "the disk is full: the node restarts once space is available. Free space or grow the disk; delete \
         nothing in {directory}"
    );
    let mut signals = Signals::new()?;
    let readiness = Arc::new(Readiness::default());
    let full = format!("the disk is full: free space, but delete nothing in {directory}");
    readiness.set("disk", Check::Failed(full));
    let status = Arc::new(Status::new(Arc::default(), readiness, web::render_error));
    let http = Http::start(listen(config.http_listen).await?, status, Arc::default(), OpenFiles::of_process().probes);
    let began = Instant::now();
    let free_space = async {
        let mut was_short = false;
        loop {
            tokio::time::sleep(SPACE_POLL_INTERVAL).await;
            let directory = config.data_dir.clone();
            let free = kv_raft::blocking::spawn_blocking(move || free_space(&directory)).await.ok().flatten();
            let has_space = free.is_some_and(|free| free >= RESTART_FREE_BYTES);
            let waited = began.elapsed();
            if has_space && (was_short || waited >= RESTART_BACKOFF) || waited >= RESTART_DELAY_MAX {
                break;
            }
            was_short |= !has_space;
        }
    };
    let has_space = tokio::select! {
        () = free_space => true,
        () = signals.next() => false,
    };
    http.close().await;
    Ok(has_space)
}

/// Returns the free bytes, or `None` if a test write runs out of space. The next start reports any other disk error.
fn free_space(directory: &Path) -> Option<u64> {
    let probe = directory.join(PROBE);
    let written = std::fs::create_dir_all(directory).and_then(|()| File::create(&probe)).and_then(|mut file| {
        file.write_all(&vec![1; PROBE_BYTES])?;
        file.sync_all()
    });
    // A leftover file is harmless, and the next probe overwrites it.
    let _ = std::fs::remove_file(&probe);
    match written {
        Err(error) if matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) => None,
        Ok(()) | Err(_) => Some(disk_space::space(directory).map_or(u64::MAX, |space| space.free)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_disk_is_recognised_from_os_and_rocksdb_errors() {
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
    fn a_writable_disk_has_room_and_the_probe_leaves_no_file() {
        let dir = tempfile::tempdir().unwrap();
        assert!(free_space(dir.path()).is_some_and(|free| free > 0));
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
