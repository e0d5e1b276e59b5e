//! Observes how much kv's nodes flush and compact during a round, from the kernel's I/O counters of RocksDB's threads.
//!
//! The two cannot be told apart: urgent flushes leave the threads `rocksdb:high` for a pool that also runs compactions.
//!
//! Not here: all disk writes of a server, and waiting for compactions (storage).

use std::fs;
use std::path::Path;
use std::time::Duration;

use tokio::time::sleep;

use crate::statistics::rounded;
use crate::storage::MEBIBYTE;

const THREAD_PREFIX: &str = "rocksdb:";

/// Runs beside a round, and returns the MiB that the mean node flushes and compacts after the warm-up. Returns `None`
/// for a round without writes, and for servers other than kv.
pub(crate) async fn observe(pids: &[u32], writes: bool, warm_up: Duration, duration: Duration) -> Option<f64> {
    if !writes {
        return None;
    }
    let total = || pids.iter().map(|pid| flushed_bytes(Path::new(&format!("/proc/{pid}")))).sum::<Option<u64>>();
    sleep(warm_up).await;
    let before = total()?;
    sleep(duration).await;
    Some(rounded(total()?.saturating_sub(before) as f64 / MEBIBYTE / pids.len() as f64))
}

fn flushed_bytes(process: &Path) -> Option<u64> {
    let is_named =
        |task: &Path, name: &str| fs::read_to_string(task.join("comm")).is_ok_and(|own| own.starts_with(name));
    if !is_named(process, "kv-node") {
        return None;
    }
    let threads = fs::read_dir(process.join("task")).ok()?.flatten().map(|entry| entry.path());
    let mut bytes = 0;
    for thread in threads.filter(|thread| is_named(thread, THREAD_PREFIX)) {
        let counters = fs::read_to_string(thread.join("io")).ok()?;
        bytes += counters.lines().find_map(|line| line.strip_prefix("wchar: "))?.parse::<u64>().ok()?;
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_rocksdb_threads_of_a_kv_node_count() {
        let process = tempfile::tempdir().unwrap();
        for (name, bytes) in [("rocksdb:high", 1), ("log-writer", 2), ("rocksdb:low", 4)] {
            let thread = process.path().join(format!("task/{bytes}"));
            fs::create_dir_all(&thread).unwrap();
            fs::write(thread.join("comm"), format!("{name}\n")).unwrap();
            fs::write(thread.join("io"), format!("rchar: 9\nwchar: {bytes}\n")).unwrap();
        }
        for (name, expected) in [("kv-node\n", Some(5)), ("kvrocks\n", None)] {
            fs::write(process.path().join("comm"), name).unwrap();
            assert_eq!(flushed_bytes(process.path()), expected);
        }
    }
}
