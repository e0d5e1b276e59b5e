//! Reports what occupies this node's data directory, and the progress of its requested compactions.
//!
//! Not here: estimating the content of files (kv-raft, `data_engine`); reclaiming space (`rewrites`); watching the
//! free space (`disk`).

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::LazyLock;
use std::{fs, io};

use kv_node_base::stalls;
use kv_node_base::time::now_ms;
use kv_proto::ids::{KeyspaceId, ShardId};
use kv_proto::pb::admin::v1::{DataUsage, DiskPin, KeyspaceDiskUsage, NodeCompaction, NodeDiskUsage};
use kv_proto::phrases::REWRITE_JOB;
use kv_raft::data_engine::Usage;

use super::disk::node_space;
use super::shared::NodeShared;

/// Distinguishes this process from the node's earlier ones. A process id would not, because it repeats in containers.
static RUN_ID: LazyLock<u64> = LazyLock::new(now_ms);

/// Measures the node. Blocking.
pub fn measure(shared: &NodeShared) -> io::Result<NodeDiskUsage> {
    let usage = shared.host.context().data().usage()?;
    let space = node_space(shared)?;
    let log_bytes = log_bytes(shared)?;
    let other_bytes = if shared.config.is_in_memory() {
        let Usage { live, retained, pinned, garbage } = usage.bytes;
        (space.total - space.free).saturating_sub(live + retained + pinned + garbage + log_bytes)
    } else {
        other_bytes(&shared.config.data_dir) + usage.unreferenced_bytes
    };
    Ok(NodeDiskUsage {
        node_id: shared.node().0,
        data: Some(sum([usage.bytes])),
        log_bytes,
        other_bytes,
        disk_free_bytes: space.free,
        disk_total_bytes: space.total,
        read_only: shared.is_read_only(),
        files: usage.files,
        unreferenced_files: usage.unreferenced_files,
        unreferenced_bytes: usage.unreferenced_bytes,
        keyspaces: keyspaces(shared, &usage.replicas),
    })
}

/// Returns the progress of the job that rewrites files.
#[must_use]
pub fn compaction(shared: &NodeShared) -> NodeCompaction {
    let status = shared.rewrites.status();
    let panicking = || stalls::current().into_iter().find(|job| job.name == REWRITE_JOB).map(|job| job.reason);
    NodeCompaction {
        node_id: shared.node().0,
        run_id: *RUN_ID,
        requested: status.requested,
        completed: status.completed,
        pending_bytes: status.pending_bytes,
        rewritten_bytes: status.rewritten_bytes,
        stall_reason: status.stall.map(|stall| stall.reason).or_else(panicking).unwrap_or_default(),
    }
}

/// Returns the size of the Raft log, with its spare files. Blocking.
pub fn log_bytes(shared: &NodeShared) -> io::Result<u64> {
    if shared.config.is_in_memory() {
        return Ok(shared.host.context().log().bytes_by_key()?.into_values().sum());
    }
    Ok(bytes_below(&shared.config.data_dir.join("log"), &|_| false))
}

/// Returns the size of a data directory without the log and RocksDB's SST and blob files. Blocking.
#[must_use]
pub fn other_bytes(directory: &Path) -> u64 {
    let log = directory.join("log");
    let data = directory.join("data");
    let is_data_file = |path: &Path| path.parent() == Some(data.as_path()) && is_sst_or_blob(path);
    bytes_below(directory, &|path| path == log || is_data_file(path))
}

/// Returns the size of the log and of RocksDB's SST files, blob files and manifest. It opens no file and takes no lock,
/// so it does not wait for a write that hangs. Blocking.
pub(super) fn engine_bytes(directory: &Path) -> u64 {
    let is_manifest =
        |path: &Path| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"MANIFEST-"));
    let is_other = |path: &Path| !is_sst_or_blob(path) && !is_manifest(path);
    bytes_below(&directory.join("log"), &|_| false) + bytes_below(&directory.join("data"), &is_other)
}

fn is_sst_or_blob(path: &Path) -> bool {
    path.extension().is_some_and(|found| found == "sst" || found == "blob")
}

/// Omits entries that vanish meanwhile, or that the node may not read, such as `lost+found`.
fn bytes_below(directory: &Path, is_excluded: &dyn Fn(&Path) -> bool) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.filter(|entry| !is_excluded(&entry.path())).map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => bytes_below(&entry.path(), is_excluded),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    });
    sizes.sum()
}

fn sum(parts: impl IntoIterator<Item = Usage>) -> DataUsage {
    parts.into_iter().fold(DataUsage::default(), |sum, part| DataUsage {
        live_bytes: sum.live_bytes + part.live,
        retained_bytes: sum.retained_bytes + part.retained,
        pinned_bytes: sum.pinned_bytes + part.pinned,
        garbage_bytes: sum.garbage_bytes + part.garbage,
    })
}

fn keyspaces(shared: &NodeShared, replicas: &BTreeMap<ShardId, Usage>) -> Vec<KeyspaceDiskUsage> {
    let view = shared.view.load_full();
    let mut groups: BTreeMap<KeyspaceId, Vec<ShardId>> = BTreeMap::new();
    for shard in shared.host.replicas().iter().filter_map(|replica| view.shard(replica.shard())) {
        groups.entry(shard.keyspace()).or_default().push(shard.id());
    }
    let usages = groups.into_iter().filter_map(|(id, shards)| {
        let keyspace = view.keyspace_by_id(id)?;
        Some(KeyspaceDiskUsage {
            name: keyspace.name.clone(),
            data: Some(sum(shards.iter().filter_map(|shard| replicas.get(shard).copied()))),
            retention_seconds: keyspace.retention_seconds,
            pins: pins(shared, &shards),
        })
    });
    usages.collect()
}

/// Returns one pin for each holder, which spans all its snapshots in these shards.
fn pins(shared: &NodeShared, shards: &[ShardId]) -> Vec<DiskPin> {
    let now_ms = now_ms();
    let all = shards.iter().flat_map(|shard| shared.host.context().data().pinned_snapshots(*shard));
    let mut by_holder = BTreeMap::new();
    for pin in all.filter(|pin| pin.until.millis() > now_ms) {
        let first = DiskPin { timestamp: pin.at.0, expires_ms: 0, holder: pin.holder.clone() };
        let span = by_holder.entry(pin.holder).or_insert(first);
        span.timestamp = span.timestamp.min(pin.at.0);
        span.expires_ms = span.expires_ms.max(pin.until.millis());
    }
    by_holder.into_values().collect()
}
