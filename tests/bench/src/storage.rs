//! Measures the disk writes and file sizes of storage servers, waits for their compactions, and evicts their files from
//! the page cache.
//!
//! Not here: the benchmarks that need this (bulk, `etcd_api`), memory use (footprint).

use std::convert::Infallible;
use std::fs::{self, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kv_load::process::usage;
use kv_tests::cluster::Cluster;
use kv_tests::servers::node::NodeProcess;
use kv_tests::wait;
use rustix::fs::{Advice, fadvise};

pub(crate) const MEBIBYTE: f64 = 1024.0 * 1024.0;
/// Bounds the waits for compactions and for a new node.
pub(crate) const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(1800);
/// Longer than the pause between two compactions of a busy server.
pub(crate) const QUIET_INTERVAL: Duration = Duration::from_secs(2);
/// A compaction that drops most of its input writes little, so the mean server must also use less CPU than this.
const QUIET_CORES: f64 = 0.05;
const STAT_BLOCK_BYTES: u64 = 512;
const EVICTION_INTERVAL: Duration = Duration::from_millis(250);

/// Fails unless the disk of the temporary directory has this many bytes free.
pub(crate) fn check_disk_space(needed_bytes: u64) -> Result<()> {
    let directory = std::env::temp_dir();
    let facts = rustix::fs::statvfs(&directory)?;
    let free_bytes = facts.f_bavail * facts.f_frsize;
    ensure!(
        free_bytes >= needed_bytes,
        "{} has {} MiB free of the {} MiB this needs: set TMPDIR to a larger disk",
        directory.display(),
        free_bytes >> 20,
        needed_bytes >> 20
    );
    Ok(())
}

/// Kills the nodes and removes their data.
pub(crate) async fn remove_cluster(mut cluster: Cluster, keep_logs: bool) -> Result<()> {
    if !keep_logs {
        return cluster.discard().await;
    }
    cluster.kill_all().await?;
    // A cluster that is dropped keeps its directory, but the next cluster needs the space.
    cluster.nodes().filter(|node| node.data_dir().exists()).try_for_each(NodeProcess::wipe)
}

/// Waits for an `interval` in which the mean process writes less than 1 MiB and is almost idle.
pub(crate) async fn compactions_finished(pids: &[u32], interval: Duration) -> Result<()> {
    wait::until("compactions to finish", BACKGROUND_TIMEOUT, || async {
        let (written_before, cpu_before) = (written_mib(pids)?, mean_cpu_seconds(pids)?);
        tokio::time::sleep(interval).await;
        let written = written_mib(pids)? - written_before;
        ensure!(written < 1.0, "a server wrote {written:.0} MiB in {interval:?}");
        let cores = (mean_cpu_seconds(pids)? - cpu_before) / interval.as_secs_f64();
        ensure!(cores < QUIET_CORES, "a server uses {cores:.2} cores");
        Ok(())
    })
    .await
}

/// Returns the mean of the CPU time that the processes have used.
pub(crate) fn mean_cpu_seconds(pids: &[u32]) -> Result<f64> {
    let mut seconds = 0.0;
    for pid in pids {
        seconds += usage(&pid.to_string())?.processor.as_secs_f64();
    }
    Ok(seconds / pids.len() as f64)
}

/// Returns the mean of the bytes that the processes have written to storage, as the kernel counts them.
pub(crate) fn written_mib(pids: &[u32]) -> Result<f64> {
    let mut bytes = 0.0;
    for pid in pids {
        let path = format!("/proc/{pid}/io");
        let text = fs::read_to_string(&path).with_context(|| format!("reading {path}"))?;
        let field = text.lines().find_map(|line| line.strip_prefix("write_bytes: "));
        bytes += field.with_context(|| format!("{path} has no write_bytes"))?.parse::<f64>()?;
    }
    Ok(bytes / MEBIBYTE / pids.len() as f64)
}

/// Returns the mean size of a node's SST and blob files.
pub(crate) fn stored_mib(directories: &[PathBuf]) -> f64 {
    let files = directories.iter().flat_map(|directory| data_files(directory));
    let bytes: u64 = files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum();
    bytes as f64 / MEBIBYTE / directories.len() as f64
}

/// Returns the disk space of a file or directory, as `du` does. Skips files that a running server deletes meanwhile.
pub(crate) fn allocated_mib(path: &Path) -> f64 {
    let own = path.metadata().map_or(0, |metadata| metadata.blocks() * STAT_BLOCK_BYTES) as f64 / MEBIBYTE;
    own + fs::read_dir(path).into_iter().flatten().flatten().map(|entry| allocated_mib(&entry.path())).sum::<f64>()
}

/// Runs `work` while the SST and blob files below `directories` are evicted from the page cache at intervals.
pub(crate) async fn uncached<T>(directories: &[PathBuf], work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        done = work => done,
        failed = keep_evicting(directories) => match failed? {},
    }
}

async fn keep_evicting(directories: &[PathBuf]) -> Result<Infallible> {
    loop {
        evict(directories.to_vec()).await?;
        tokio::time::sleep(EVICTION_INTERVAL).await;
    }
}

/// Evicts the SST and blob files below `directories` from the page cache once.
pub(crate) async fn evict(directories: Vec<PathBuf>) -> Result<()> {
    let evicted = tokio::task::spawn_blocking(move || {
        let paths = directories.iter().flat_map(|directory| data_files(directory));
        paths.filter_map(|path| File::open(path).ok()).try_for_each(|file| fadvise(&file, 0, None, Advice::DontNeed))
    });
    Ok(evicted.await??)
}

/// Lists the SST and blob files below a directory. Skips files that a running node deletes during the listing.
fn data_files(directory: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for path in fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.extension().is_some_and(|extension| extension == "sst" || extension == "blob") {
            files.push(path);
        } else if path.is_dir() {
            files.extend(data_files(&path));
        }
    }
    files
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_size_counts_sst_and_blob_files_but_no_logs() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("data")).unwrap();
        for (name, mib) in [("data/1.sst", 1), ("data/2.blob", 2), ("3.log", 4)] {
            File::create(directory.path().join(name)).unwrap().set_len(mib << 20).unwrap();
        }
        assert_eq!(stored_mib(&[directory.path().to_owned()]), 3.0);
    }
}
