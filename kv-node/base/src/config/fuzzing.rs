//! Gives the fuzz targets in tests/fuzz access to the readers of `/proc` and cgroups.

use std::path::{Path, PathBuf};

use super::cpu_quota::CpuQuota;
use super::memory_limit::MemoryLimit;

/// Returns the paths that set the memory limit and the CPU quota in the file system at `root`.
pub fn limit_sources(root: &Path) -> Vec<PathBuf> {
    let memory = MemoryLimit::below(root).map(|limit| limit.source);
    memory.into_iter().chain(CpuQuota::below(root).map(|quota| quota.cgroup)).collect()
}
