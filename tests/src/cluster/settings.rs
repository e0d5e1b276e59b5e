//! The configuration of a test cluster.

use std::path::PathBuf;

/// The gate's election timeouts: a node that waits a second for a busy CPU keeps its leadership.
const GATE_ELECTION_TIMEOUTS: [&str; 2] = ["election_timeout_min = \"1500ms\"", "election_timeout_max = \"2s\""];

/// The size of a test cluster, its fault injection, and the lines of its nodes' configuration files.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The initial number of nodes.
    pub nodes: usize,
    /// The number of shards of the default keyspace.
    pub default_shards: u32,
    /// Additional lines of every node's configuration file.
    pub lines: Vec<String>,
    /// Patterns of the WARN and ERROR log lines that this test provokes.
    pub expected: Vec<String>,
    /// Whether connections go through fault-injecting proxies and, where mounting is allowed, each node has a small
    /// disk of its own.
    pub breakable: bool,
    /// Whether each node has a disk whose power can be cut.
    pub power_cuts: bool,
    /// Whether the cluster has a secret, and therefore requires authentication.
    pub is_secure: bool,
    /// The directory with the kv-node binary, if it is not the current build.
    pub binaries: Option<PathBuf>,
    /// Whether nodes keep their default election timeouts in the gate too, as they always do in the long tier.
    pub production_timeouts: bool,
    /// The keyspaces for which each node has an etcd port.
    pub etcd_keyspaces: Vec<String>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            nodes: 3,
            default_shards: 3,
            lines: Vec::new(),
            expected: Vec::new(),
            breakable: false,
            power_cuts: false,
            is_secure: false,
            binaries: None,
            production_timeouts: kv_tier::is_long(),
            etcd_keyspaces: Vec::new(),
        }
    }
}

impl Settings {
    /// Sets the number of nodes.
    #[must_use]
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.nodes = nodes;
        self
    }

    /// Sets the number of shards of the default keyspace.
    #[must_use]
    pub fn shards(mut self, shards: u32) -> Self {
        self.default_shards = shards;
        self
    }

    /// Enables network faults and fillable disks.
    #[must_use]
    pub fn breakable(mut self) -> Self {
        self.breakable = true;
        self
    }

    /// Gives each node a disk whose power can be cut, where mounting is allowed.
    #[must_use]
    pub fn power_cuts(mut self) -> Self {
        self.power_cuts = true;
        self
    }

    /// Makes the cluster secure: it has a secret, and callers must authenticate.
    #[must_use]
    pub fn secure(mut self) -> Self {
        self.is_secure = true;
        self
    }

    /// Makes the cluster secure, with encryption at rest from the first start.
    #[must_use]
    pub fn encrypted(self) -> Self {
        self.secure().line("encrypt_at_rest = true")
    }

    /// Gives each node an etcd port that serves this keyspace.
    #[must_use]
    pub fn etcd_port(mut self, keyspace: &str) -> Self {
        self.etcd_keyspaces.push(keyspace.to_owned());
        self
    }

    /// Adds a line, such as `flush_interval = "200ms"`, to every node's configuration file.
    #[must_use]
    pub fn line(mut self, line: impl Into<String>) -> Self {
        self.lines.push(line.into());
        self
    }

    /// Keeps the default election timeouts in the gate too. The test must tolerate an election at any time.
    #[must_use]
    pub fn production_timeouts(mut self) -> Self {
        self.production_timeouts = true;
        self
    }

    /// The lines of every node's file: the test's own, and the election timeouts of the tier unless the test sets them.
    #[must_use]
    pub fn node_lines(&self) -> Vec<String> {
        let mut lines = self.lines.clone();
        if !self.production_timeouts && !lines.iter().any(|line| line.starts_with("election_timeout")) {
            lines.extend(GATE_ELECTION_TIMEOUTS.map(str::to_owned));
        }
        lines
    }

    /// Sets election timeouts above five seconds, so that a faster leader change cannot have come from a timeout.
    #[must_use]
    pub fn rare_elections(self) -> Self {
        let lines =
            ["heartbeat_interval = \"200ms\"", "election_timeout_min = \"6s\"", "election_timeout_max = \"7s\""];
        lines.into_iter().fold(self, Self::line)
    }

    /// Allows WARN and ERROR log lines that match this pattern: substrings joined by `*`, which must all occur.
    #[must_use]
    pub fn expect(mut self, part: impl Into<String>) -> Self {
        self.expected.push(part.into());
        self
    }

    /// Allows the log lines that a crash at a failpoint causes, on the crashing node and on its peers.
    #[must_use]
    pub fn expect_crashes(self) -> Self {
        ["failpoint", "panic", "stack backtrace", "WARN"].into_iter().fold(self, Self::expect)
    }
}
