//! Measures the size and free space of a file system. The simulation gets constants, so that its runs do not depend on
//! the host's disk.
//!
//! Not here: the thresholds at which a node refuses writes (kv-node, `node::disk`).

pub mod account;

use std::io;
use std::path::Path;

/// The limit of the [`floor`]: two segments of the Raft log.
const FLOOR_BYTES_MAX: u64 = 32 << 20;

/// The capacity and free space of a file system.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Space {
    /// Bytes that unprivileged processes may still write.
    pub free: u64,
    /// Total size in bytes.
    pub total: u64,
    /// Free inodes; `None` if the file system does not limit them.
    pub files: Option<u64>,
}

/// Returns the free space that not even deletions and the catalog may use.
#[must_use]
pub fn floor(free_min: u64) -> u64 {
    (free_min / 8).min(FLOOR_BYTES_MAX)
}

/// Queries the file system that holds a directory.
pub fn space(directory: &Path) -> io::Result<Space> {
    if cfg!(feature = "sim") {
        // Replica placement depends on the free space, and log retention on the total size.
        return Ok(Space { free: 1 << 39, total: 1 << 40, files: None });
    }
    let stats = rustix::fs::statvfs(directory)?;
    let files = (stats.f_files > 0).then_some(stats.f_favail);
    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    Ok(Space { free: bytes(stats.f_bavail), total: bytes(stats.f_blocks), files })
}
