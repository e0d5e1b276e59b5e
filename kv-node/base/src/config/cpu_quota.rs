//! Finds the lowest CPU quota of this process's cgroups. Unlike `std::thread::available_parallelism`, it keeps
//! fractions of a core and names the cgroup.
//!
//! Invariants: a missing or malformed file sets no quota.
//!
//! Not here: finding the cgroups (`cgroups`).

use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use super::cgroups::{self, text_of};

/// The CPU time that the processes of a cgroup can use together.
pub struct CpuQuota {
    /// The number of cores, which may be fractional.
    pub cores: f64,
    /// The cgroup's directory.
    pub cgroup: PathBuf,
}

impl CpuQuota {
    /// Reads the quota from the file system at `root`.
    pub fn below(root: &Path) -> Option<Self> {
        let quotas = cgroups::of_process(root, "cpu").into_iter().flat_map(|cgroup| {
            let files: &[&str] = if cgroup.is_v2 { &["cpu.max"] } else { &["cpu.cfs_quota_us", "cpu.cfs_period_us"] };
            cgroup.directories.into_iter().filter_map(move |directory| Self::read(directory, files))
        });
        quotas.min_by(|left, right| left.cores.total_cmp(&right.cores))
    }

    /// Reads a quota and its period. The kernel reports "no quota" as `max` or `-1`.
    fn read(cgroup: PathBuf, files: &[&str]) -> Option<Self> {
        let text: String = files.iter().map(|file| text_of(&cgroup.join(file)) + " ").collect();
        let mut words = text.split_whitespace();
        let quota: NonZeroU32 = words.next()?.parse().ok()?;
        let period: NonZeroU32 = words.next()?.parse().ok()?;
        Some(Self { cores: f64::from(quota.get()) / f64::from(period.get()), cgroup })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_quota_of_all_ancestors_applies() {
        let root = tempfile::tempdir().unwrap();
        let mounts = "1 0 0:1 / /v1 rw - cgroup cgroup rw,cpu,cpuacct\n2 0 0:2 / /v2 rw - cgroup2 cgroup2 rw\n";
        for (name, text, expected) in [
            ("proc/self/mountinfo", mounts, None),
            ("proc/self/cgroup", "4:cpu,cpuacct:/a\n0::/pod/node\n", None),
            ("v2/pod/node/cpu.max", "max 100000\n", None),
            ("v1/a/cpu.cfs_period_us", "100000\n", None),
            ("v1/a/cpu.cfs_quota_us", "-1\n", None),
            ("v2/pod/cpu.max", "150000 100000\n", Some((1.5, "v2/pod"))),
            ("v1/a/cpu.cfs_quota_us", "50000\n", Some((0.5, "v1/a"))),
        ] {
            let file = root.path().join(name);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, text).unwrap();
            let found = CpuQuota::below(root.path()).map(|quota| (quota.cores, quota.cgroup));
            assert_eq!(found, expected.map(|(cores, cgroup)| (cores, root.path().join(cgroup))), "{name}");
        }
    }
}
