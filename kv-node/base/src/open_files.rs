//! Divides the process's file descriptor limit (`ulimit -n`) among storage, peers, HTTP, administrators and clients.
//!
//! Invariants: client connections cannot use the descriptors that the Raft log, table files, peers and
//! administrators need.
//!
//! Not here: enforcing the connection limits (`connections`).

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::log;

/// Descriptors reserved for the Raft log, locks, snapshots in transit, compaction output and the runtime.
const RESERVED: u64 = 128;

/// A fraction of the descriptor limit, with an upper bound.
struct Share {
    divisor: u64,
    max: u64,
}

/// For the data engine's table files, which get the larger of two shares. 16,384 files hold a terabyte.
const TABLES: Share = Share { divisor: 4, max: 4096 };
const MANY_TABLES: Share = Share { divisor: 16, max: 1 << 18 };

/// For connections between nodes: up to five in each direction per peer.
const NODES: Share = Share { divisor: 8, max: 1024 };

/// For HTTP connections, such as health probes.
const PROBES: Share = Share { divisor: 16, max: 256 };

/// For the connections of administrators while clients are at their limit.
const ADMINISTRATORS: Share = Share { divisor: 64, max: 32 };

/// The shares of a process's file descriptor limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OpenFiles {
    /// The total limit.
    pub limit: u64,
    /// Tables that the data engine keeps open.
    pub tables: u32,
    /// Incoming connections from peers. The same number is reserved for outgoing ones.
    pub nodes: u32,
    /// Connections over HTTP.
    pub probes: u32,
    /// Connections of administrators beyond the limit of clients.
    pub administrators: u32,
    /// Connections of clients.
    pub clients: u32,
}

impl OpenFiles {
    /// Divides this process's current limit.
    #[must_use]
    pub fn of_process() -> Self {
        Self::of(getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX))
    }

    fn of(limit: u64) -> Self {
        let share = |Share { divisor, max }| (limit / divisor).clamp(1, max);
        let tables = share(TABLES).max(share(MANY_TABLES));
        let [nodes, probes, administrators] = [NODES, PROBES, ADMINISTRATORS].map(share);
        let clients = limit.saturating_sub(RESERVED + tables + nodes + probes + administrators).max(1);
        let [tables, nodes, probes, administrators, clients] =
            [tables, nodes.div_ceil(2), probes, administrators, clients]
                .map(|files| u32::try_from(files).unwrap_or(u32::MAX));
        Self { limit, tables, nodes, probes, administrators, clients }
    }

    /// Returns a warning if the limit allows fewer client connections than `connections_max`.
    #[must_use]
    pub fn too_few_for(&self, connections_max: u32) -> Option<String> {
        let Self { limit, clients, .. } = self;
        (*clients < connections_max).then(|| {
            format!(
                "this process may open {limit} files, which leaves {clients} for clients instead of connections_max = \
                 {connections_max}: raise the hard limit (ulimit -Hn; LimitNOFILE= of systemd; --ulimit nofile= of docker)"
            )
        })
    }
}

/// Raises the soft limit to the hard limit. Shells and service managers default to 1,024 for the sake of old programs.
pub fn raise_limit() {
    let limit = getrlimit(Resource::Nofile);
    if let Err(error) = setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit }) {
        log::warn!(%error, ?limit, "cannot raise the open file limit");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_get_the_file_descriptors_that_the_node_does_not_reserve() {
        for limit in [0, 64, 256, 1024, 4096, 20_000, 1 << 30, u64::MAX] {
            let OpenFiles { tables, nodes, probes, administrators, clients, .. } = OpenFiles::of(limit);
            let all =
                RESERVED + [tables, 2 * nodes, probes, administrators, clients].map(u64::from).iter().sum::<u64>();
            assert!(limit < 256 || all <= limit, "{limit}: {all}");
            assert!([tables, nodes, probes, administrators, clients].iter().all(|share| *share > 0), "{limit}");
        }
        assert_eq!(OpenFiles::of(1024).clients, 432);
    }

    #[test]
    fn open_tables_follow_the_limit() {
        let tables = [1024, 20_000, 65_536, 524_288, u64::MAX].map(|limit| OpenFiles::of(limit).tables);
        assert_eq!(tables, [256, 4096, 4096, 32_768, 262_144]);
    }

    #[test]
    fn a_limit_below_the_configured_need_is_reported_with_its_remedy() {
        let files = OpenFiles::of(1024);
        assert_eq!(files.too_few_for(432), None);
        let told = files.too_few_for(8192).unwrap();
        assert!(
            ["1024 files", "432 for clients", "connections_max = 8192", "LimitNOFILE="]
                .iter()
                .all(|part| told.contains(part)),
            "{told}"
        );
        assert_eq!(OpenFiles::of(1 << 20).too_few_for(8192), None);
    }
}
