//! The command line.
//!
//! Not here: acting on it (run, benchmarks).

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::etcd::Spread;
use crate::failover;
use crate::ours::Guard;
use crate::versus::Rounds;

/// Command-line arguments.
#[derive(Debug, clap::Parser)]
#[command(name = "kv-bench", args_override_self = true)]
#[command(about = "Benchmark a new local cluster against etcd, Redis and the machine's limits")]
pub(crate) struct Arguments {
    /// Run fewer workloads in shorter rounds (two to three minutes)
    #[arg(long)]
    pub(crate) quick: bool,
    /// Include the benchmarks outside the standard set
    #[arg(long, conflicts_with = "quick")]
    pub(crate) all: bool,
    /// Run only these benchmarks, comma-separated (see --list)
    #[arg(long, value_delimiter = ',')]
    pub(crate) only: Vec<String>,
    /// List the benchmarks
    #[arg(long)]
    pub(crate) list: bool,
    /// Rounds per workload and system
    #[arg(long)]
    pub(crate) rounds: Option<u64>,
    /// Duration of a round in seconds
    #[arg(long)]
    pub(crate) seconds: Option<f64>,
    /// Compare with the kv-node in this directory instead of etcd: puts, gets, batches and idle shards (five minutes)
    #[arg(long, value_name = "DIR", conflicts_with_all = ["quick", "all", "publish", "render"])]
    pub(crate) against: Option<PathBuf>,
    /// With --against: the security mode of this build's cluster; the other cluster is insecure
    #[arg(long, default_value = "insecure", requires = "against")]
    pub(crate) guard: Guard,
    /// The same as --only compression
    #[arg(long, conflicts_with_all = ["quick", "all", "only", "against"])]
    pub(crate) compression: bool,
    /// Compare a secure cluster with encrypt_at_rest ("this") with one without it ("other"), as --against does
    #[arg(long, conflicts_with_all = ["quick", "all", "publish", "render", "against"])]
    pub(crate) encrypt_at_rest: bool,
    /// The etcd binary to compare with; "none" skips etcd
    #[arg(long, default_value = "etcd")]
    pub(crate) etcd: String,
    /// Where etcd's client sends puts and linearizable gets [default: both, and the faster counts]
    #[arg(long)]
    pub(crate) etcd_connections: Option<Spread>,
    /// The Valkey or Redis server to compare with; "none" skips it
    #[arg(long, value_name = "BINARY", default_value = "valkey-server")]
    pub(crate) redis: String,
    /// The Kvrocks server to compare with; "none" skips it
    #[arg(long, value_name = "BINARY", default_value = "kvrocks")]
    pub(crate) kvrocks: String,
    /// Add a line to every node's configuration file, such as 'data_cache = "64MiB"'
    #[arg(long = "set")]
    pub(crate) lines: Vec<String>,
    /// Number of leader kills in the failover benchmark
    #[arg(long, default_value_t = failover::KILLS)]
    pub(crate) kills: usize,
    /// Number of streams in the watches benchmark, with 100 watches each
    #[arg(long, default_value_t = 100)]
    pub(crate) streams: u64,
    /// Data size of the large benchmark in GiB
    #[arg(long, default_value_t = 10)]
    pub(crate) gib: u64,
    /// Memory budget of a node in the on-disk benchmark in MiB; the data is ten times as large
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(128..=1_048_576))]
    pub(crate) budget_mib: u64,
    /// Update this docs directory and the README beside it. Resumes an earlier run, and repeats disturbed benchmarks
    #[arg(long, value_name = "DIR", conflicts_with_all = ["quick", "lines", "kills", "streams", "etcd_connections"])]
    pub(crate) publish: Option<PathBuf>,
    /// Test the benchmarks at minimal size, and publish into a copy of the pages in DIR/smoke
    #[arg(long, value_name = "DIR", conflicts_with_all = ["publish", "against", "encrypt_at_rest"])]
    pub(crate) smoke: Option<PathBuf>,
    /// The time limit when publishing; 0 publishes saved attempts without measuring [default: 45, or 90 with --all]
    #[arg(long)]
    pub(crate) minutes: Option<u32>,
    /// Replace the figures of another build even if benchmarks are missing, and show these as not measured
    #[arg(long)]
    pub(crate) allow_missing: bool,
    /// Multiply the limits for disturbances, also for saved attempts; the page states the factor
    #[arg(long, value_name = "FACTOR", default_value_t = 1.0)]
    pub(crate) tolerance: f64,
    /// How kv-node was built, such as "production" or "release", for the pages
    #[arg(long, value_name = "KIND", default_value = "custom")]
    pub(crate) build: String,
    /// The commit of kv-node, if its --version names none
    #[arg(long)]
    pub(crate) commit: Option<String>,
    /// Regenerate the pages and plot from the saved results, without measuring
    #[arg(long, requires = "publish")]
    pub(crate) render: bool,
    /// Run the echo server for the limits benchmark
    #[arg(long, hide = true)]
    pub(crate) echo_server: Option<String>,
    /// Run a client process for the connections benchmark
    #[arg(long, hide = true)]
    pub(crate) hold_connections: Option<String>,
}

impl Arguments {
    /// Returns whether `--only` has this name.
    pub(crate) fn names(&self, name: &str) -> bool {
        self.only.iter().any(|only| only == name)
    }

    /// Returns the rounds that the command line asks for, with these defaults.
    pub(crate) fn rounds(&self, count: u64, seconds: f64) -> Result<Rounds> {
        ensure!(self.rounds != Some(0) && self.seconds != Some(0.0), "--rounds and --seconds must be positive");
        let duration = Duration::try_from_secs_f64(self.seconds.unwrap_or(seconds)).context("invalid --seconds")?;
        Ok(Rounds { count: self.rounds.unwrap_or(count), warm_up: duration / 4, duration })
    }

    pub(crate) fn time_limit(&self) -> Duration {
        Duration::from_secs(60) * self.minutes.unwrap_or(if self.all { 90 } else { 45 })
    }
}
