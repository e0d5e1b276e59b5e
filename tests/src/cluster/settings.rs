//! What a test's cluster is made of.

use std::path::PathBuf;

/// The gate's election timeouts: a node that waits a second for a busy CPU keeps its leadership.
const PATIENT_ELECTIONS: [&str; 2] = ["election_timeout_min = \"1500ms\"", "election_timeout_max = \"2s\""];

/// Nodes and the lines of their configuration file.
#[derive(Clone, Debug)]
pub struct Settings {
    /// How many begin together.
    pub nodes: usize,
    /// Shards of the default keyspace.
    pub default_shards: u32,
    /// Further lines of every node's file.
    pub lines: Vec<String>,
    /// Parts of lines of WARN and ERROR that this test provokes.
    pub expected: Vec<String>,
    /// Whether the network goes through proxies and, where that is allowed, each node has a small disk of its own.
    pub breakable: bool,
    /// Whether each node has a disk whose power can be cut.
    pub mains: bool,
    /// Whether the cluster has a secret, and so asks callers who they are.
    pub closed: bool,
    /// The folder of the nodes' program, if it is not the one beside this program.
    pub binaries: Option<PathBuf>,
    /// Whether nodes keep their default election timeouts in the gate too, as they always do in the long tier.
    pub production_timeouts: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            nodes: 3,
            default_shards: 3,
            lines: Vec::new(),
            expected: Vec::new(),
            breakable: false,
            mains: false,
            closed: false,
            binaries: None,
            production_timeouts: kv_tier::is_long(),
        }
    }
}

impl Settings {
    /// With another number of nodes.
    #[must_use]
    pub fn nodes(mut self, nodes: usize) -> Self {
        self.nodes = nodes;
        self
    }

    /// With another number of shards of the default keyspace.
    #[must_use]
    pub fn shards(mut self, shards: u32) -> Self {
        self.default_shards = shards;
        self
    }

    /// With a network and disks that can be broken.
    #[must_use]
    pub fn breakable(mut self) -> Self {
        self.breakable = true;
        self
    }

    /// With a disk for each node whose power can be cut, where that is allowed.
    #[must_use]
    pub fn mains(mut self) -> Self {
        self.mains = true;
        self
    }

    /// With a secret: callers must say who they are.
    #[must_use]
    pub fn closed(mut self) -> Self {
        self.closed = true;
        self
    }

    /// With a secret, and with encryption at rest from the first start.
    #[must_use]
    pub fn encrypted(self) -> Self {
        self.closed().line("encrypt_at_rest = true")
    }

    /// With a line in every node's file, as in `flush_interval = "200ms"`.
    #[must_use]
    pub fn line(mut self, line: impl Into<String>) -> Self {
        self.lines.push(line.into());
        self
    }

    /// With the default election timeouts in the gate too. The test must tolerate an election at any time.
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
            lines.extend(PATIENT_ELECTIONS.map(str::to_owned));
        }
        lines
    }

    /// With elections that take more than five seconds: what is done sooner was done without one.
    #[must_use]
    pub fn rare_elections(self) -> Self {
        let lines =
            ["heartbeat_interval = \"200ms\"", "election_timeout_min = \"6s\"", "election_timeout_max = \"7s\""];
        lines.into_iter().fold(self, Self::line)
    }

    /// Lines of WARN and ERROR with this part are no surprise; `*` joins parts that must all be there.
    #[must_use]
    pub fn expect(mut self, part: impl Into<String>) -> Self {
        self.expected.push(part.into());
        self
    }

    /// The same of what a crash at a failpoint leaves in the log of the node that crashes, and what others say of it.
    #[must_use]
    pub fn expect_crashes(self) -> Self {
        ["failpoint", "panic", "stack backtrace", "WARN"].into_iter().fold(self, Self::expect)
    }
}
