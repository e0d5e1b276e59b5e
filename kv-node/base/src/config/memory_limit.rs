//! Finds how much memory this process can use: the lowest of the machine's memory and the limits of its cgroups.
//!
//! A cgroup's limit also binds its descendants, so every visible ancestor counts. In cgroup v2, `memory.high` counts
//! like `memory.max`, because the kernel throttles a process above it. Swap does not count.
//!
//! Invariants: a missing or malformed file sets no limit, and is never an error.
//!
//! Not here: choosing the budget (`memory`); CPU quotas (`cpu_quota`).

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use super::cgroups::{self, Cgroup, text_of};

/// cgroup v1 reports "no limit" as a number just below 2^63, which depends on the page size.
const UNLIMITED_BYTES: u64 = 1 << 62;

/// The memory that a process can use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemoryLimit {
    /// The limit in bytes.
    pub bytes: u64,
    /// The file that states the limit.
    pub source: PathBuf,
}

impl MemoryLimit {
    /// Returns this process's limit as it was at the first call, or `None` if it is unknown.
    pub(super) fn of_process() -> Option<Self> {
        static LIMIT: LazyLock<Option<MemoryLimit>> = LazyLock::new(|| MemoryLimit::below(Path::new("/")));
        LIMIT.clone()
    }

    /// Reads the limit from the file system at `root`.
    pub(super) fn below(root: &Path) -> Option<Self> {
        let machine = Self::read(root.join("proc/meminfo"), "MemTotal:");
        let machine = machine.map(|total| Self { bytes: total.bytes.saturating_mul(1024), ..total });
        let cgroups = cgroups::of_process(root, "memory").into_iter().flat_map(limits);
        machine.into_iter().chain(cgroups).min_by_key(|limit| limit.bytes)
    }

    /// Reads the number after `label` at the start of a line. cgroup v2 reports "no limit" as `max`.
    fn read(source: PathBuf, label: &str) -> Option<Self> {
        let text = text_of(&source);
        let value = text.lines().find_map(|line| line.strip_prefix(label))?;
        let bytes: u64 = value.split_whitespace().next()?.parse().ok()?;
        (bytes < UNLIMITED_BYTES).then_some(Self { bytes, source })
    }
}

/// Returns the limits that one hierarchy sets for the process.
fn limits(cgroup: Cgroup) -> Vec<MemoryLimit> {
    let (files, levels) = if cgroup.is_v2 {
        ([("memory.max", ""), ("memory.high", "")], usize::MAX)
    } else {
        // The hierarchical limit includes all ancestors, even those outside the mounted subtree.
        ([("memory.limit_in_bytes", ""), ("memory.stat", "hierarchical_memory_limit ")], 1)
    };
    let read = |directory: &PathBuf| files.map(|(file, label)| MemoryLimit::read(directory.join(file), label));
    cgroup.directories.iter().take(levels).flat_map(read).flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "40 36 0:36 / /v1 rw - cgroup cgroup rw,hugetlb,memory\n";
    const V2: &str = "46 36 0:42 / /v2 rw,nosuid shared:9 - cgroup2 cgroup2 rw,nsdelegate\n";
    const MACHINE: &str = "8192 proc/meminfo";

    /// Returns the limit and its source on a machine with 8,192 bytes.
    fn limit(mounts: &str, memberships: &str, files: &[(&str, &str)]) -> String {
        let root = tempfile::tempdir().unwrap();
        let process = [
            ("proc/meminfo", "MemTotal:       8 kB\nMemFree:        1 kB\n"),
            ("proc/self/mountinfo", mounts),
            ("proc/self/cgroup", memberships),
        ];
        for (name, text) in process.iter().chain(files) {
            let file = root.path().join(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
        }
        let limit = MemoryLimit::below(root.path()).unwrap();
        format!("{} {}", limit.bytes, limit.source.strip_prefix(root.path()).unwrap().display())
    }

    #[test]
    fn the_lowest_v2_limit_of_any_ancestor_applies() {
        let files = [
            ("v2/a/memory.max", "4000\n"),
            ("v2/a/b/memory.max", "5000\n"),
            ("v2/a/b/memory.high", "max\n"),
            ("v2/a/c:d/memory.high", "3000\n"),
            ("v2/large/memory.max", "9000\n"),
        ];
        assert_eq!(limit(V2, "0::/a/b/leaf\n", &files), "4000 v2/a/memory.max");
        assert_eq!(limit(V2, "0::/a/c:d\n", &files), "3000 v2/a/c:d/memory.high");
        assert_eq!(limit(V2, "0::/large\n", &files), MACHINE);
    }

    #[test]
    fn v1_limits_apply_beside_an_empty_v2_hierarchy() {
        let files = [
            ("v1/memory.limit_in_bytes", "9223372036854771712\n"),
            ("v1/a/memory.limit_in_bytes", "4000\n"),
            ("v1/a/b/memory.limit_in_bytes", "5000\n"),
            ("v1/a/b/memory.stat", "rss 1\nhierarchical_memory_limit 4000\n"),
        ];
        let of = |path: &str| limit(&[V2, V1].concat(), &format!("5:cpu:/c\n4:hugetlb,memory:{path}\n0::/\n"), &files);
        assert_eq!(of("/"), MACHINE);
        assert_eq!(of("/a"), "4000 v1/a/memory.limit_in_bytes");
        assert_eq!(of("/a/b"), "4000 v1/a/b/memory.stat");
    }

    #[test]
    fn a_mounted_subtree_applies_only_to_processes_inside_it() {
        let files = [("v2/memory.max", "4000\n"), ("v 1/memory.limit_in_bytes", "3000\n")];
        assert_eq!(limit(V2, "0::/\n", &files), "4000 v2/memory.max");
        assert_eq!(limit(V2, "0::/../other\n", &files), MACHINE);
        let subtree = r"40 36 0:36 /pod\134x2d1 /v\0401 ro - cgroup cgroup rw,memory";
        assert_eq!(limit(subtree, r"4:memory:/pod\x2d1", &files), "3000 v 1/memory.limit_in_bytes");
        assert_eq!(limit(subtree, r"4:memory:/pod\x2d12", &files), MACHINE);
    }

    #[test]
    fn missing_and_malformed_files_set_no_limit() {
        assert_eq!(MemoryLimit::below(tempfile::tempdir().unwrap().path()), None);
        assert_eq!(limit("1 - cgroup2 a b\n - \n", "0\n", &[]), MACHINE);
        assert_eq!(limit(V2, "0::/\n", &[("v2/memory.max", ""), ("v2/memory.high", "-1\n")]), MACHINE);
    }
}
