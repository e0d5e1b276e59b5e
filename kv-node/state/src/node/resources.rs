//! Reports this node's resource limits for capacity planning, and names each limit so that nodes which share it can
//! be recognised, also from different containers.
//!
//! Not here: the use of CPU, memory and disk (`status`); the capacity model (kv-view).

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use kv_node_base::config::CpuQuota;
use kv_proto::pb::admin::v1::NodeResources;

use super::shared::NodeShared;

/// Returns the node's limits. Blocking: reads /proc and the cgroup files.
pub(super) fn node_resources(shared: &NodeShared) -> NodeResources {
    let config = &shared.config;
    let memory = config.memory_limit.as_ref();
    let cores = std::thread::available_parallelism().map_or(0.0, |cores| cores.get() as f64);
    let cpus = allowed_cpus();
    let quota = CpuQuota::below(Path::new("/")).filter(|quota| quota.cores < count_cpus(&cpus) as f64);
    NodeResources {
        host_id: std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().to_owned(),
        cores: quota.as_ref().map_or(cores, |quota| quota.cores),
        cpu_pool: quota.map_or(cpus, |quota| cgroup_pool(&quota.cgroup)),
        memory_limit_bytes: memory.map_or(0, |limit| limit.bytes),
        memory_budget_bytes: config.memory_budget(),
        memory_pool: match memory {
            Some(limit) if limit.source.starts_with("/proc") => "host".to_owned(),
            Some(limit) => cgroup_pool(&limit.source),
            None => String::new(),
        },
        disk_pool: config.data_dir.metadata().map(|directory| directory.dev().to_string()).unwrap_or_default(),
        connections: u32::try_from(shared.connections.get()).unwrap_or(0),
        connection_limit: shared.connection_limit(),
        client_connections: shared.connection_limiter.get().map_or(0, |limiter| limiter.clients()),
    }
}

/// Names a cgroup by an inode, because each container sees its own cgroup under the same path.
fn cgroup_pool(path: &Path) -> String {
    path.metadata().map(|file| format!("cgroup {}", file.ino())).unwrap_or_default()
}

/// Returns the CPUs on which this process may run, such as `0-3,8`.
fn allowed_cpus() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap_or_default().trim().to_owned()
}

fn count_cpus(list: &str) -> usize {
    let count = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some((first.parse::<u32>().ok()?..=last.parse().ok()?).count())
    };
    list.split(',').filter_map(count).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_lists_are_counted() {
        assert_eq!(["", "3", "0-3,8,10-11"].map(count_cpus), [0, 1, 7]);
    }
}
