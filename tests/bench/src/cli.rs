//! The command line.
//!
//! Not here: acting on it (run, benchmarks).

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use crate::etcd::Spread;
use crate::measurements::bulk::large_data::{self, Selectable, Values};
use crate::measurements::bulk::{hundred_million, large};
use crate::measurements::{emulated, etcd_api, failover, many_keys};
use crate::ours::Guard;
use crate::rounds::Rounds;
use crate::smoke::Size;

/// The upper bound of `--gib`, like that of the sizes in MiB.
const GIB_MAX: f64 = 1024.0;
/// The scattered order of a load permutes only so many keys.
const KEYS_MAX: u64 = 2_000_000_000;
const WARM_UP_MAX: Duration = Duration::from_secs(1);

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
    /// Duration of a round in seconds. Rounds without writes take at most 5
    #[arg(long)]
    pub(crate) seconds: Option<f64>,
    /// Compare with the kv-node in this directory instead of etcd: puts, gets, batches and idle shards (five minutes),
    /// --only large-data, which also needs that build's kvctl, or comparisons of the etcd API
    #[arg(long, value_name = "DIR", conflicts_with_all = ["quick", "all", "render"])]
    pub(crate) against: Option<PathBuf>,
    /// With --against and --only large-data: the title of the other build's column, such as "release 07e7b54f"
    #[arg(long, value_name = "NAME", requires = "against")]
    pub(crate) against_name: Option<String>,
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
    /// Number of faults of each kind in the failover benchmark
    #[arg(long, default_value_t = failover::KILLS)]
    pub(crate) kills: usize,
    /// Number of streams in the watches benchmark, with 100 watches each
    #[arg(long, default_value_t = 100)]
    pub(crate) streams: u64,
    /// Data size of the large benchmark in GiB; the disk needs four times that. Below 1, such as 0.04, is a short trial
    #[arg(long, default_value_t = large::DEFAULT_GIB)]
    pub(crate) gib: f64,
    /// Number of keys in many-keys and hundred-million. Below 2000000 and 10000000 is a short trial
    /// [default: 2000000 and 100000000]
    #[arg(long, value_parser = clap::value_parser!(u64).range(hundred_million::KEYS_MIN..=KEYS_MAX))]
    pub(crate) keys: Option<u64>,
    /// Memory budget of a node in the on-disk benchmark in MiB; the data is ten times as large
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(128..=1_048_576))]
    pub(crate) budget_mib: u64,
    /// Size of the large values of large-data in MiB; the small values have half of it. Below 128 is a short trial
    /// [default: 1024]
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(2..=1_048_576))]
    pub(crate) data_mib: Option<u64>,
    /// In large-data, also load this many MiB of large values, to show how the cost per MiB grows
    #[arg(long, value_name = "MIB", value_parser = clap::value_parser!(u64).range(2..=1_048_576))]
    pub(crate) larger_mib: Option<u64>,
    /// In large-data, measure only this data set
    #[arg(long, conflicts_with = "publish")]
    pub(crate) values: Option<Values>,
    /// In large-data, run only these phases and those that they need, comma-separated
    #[arg(long, value_delimiter = ',', conflicts_with = "publish")]
    pub(crate) phases: Vec<Selectable>,
    /// Update this docs directory and the README beside it. Resumes an earlier run, and repeats disturbed benchmarks
    #[arg(long, value_name = "DIR", conflicts_with_all = ["quick", "lines", "kills", "streams", "etcd_connections"])]
    pub(crate) publish: Option<PathBuf>,
    /// Test the benchmarks at minimal size, and publish into a copy of the pages in DIR/smoke
    #[arg(long, value_name = "DIR", conflicts_with_all = ["publish", "against", "encrypt_at_rest"])]
    pub(crate) smoke: Option<PathBuf>,
    /// The time limit when publishing; 0 publishes saved attempts without measuring [default: 150, or 370 with --all,
    /// plus the duration of etcd-hour]
    #[arg(long)]
    pub(crate) minutes: Option<u32>,
    /// Replace the figures of another build even if benchmarks are missing, and show these as not measured.
    /// Implied by --smoke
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
    /// Regenerate the pages and charts from the saved results, without measuring
    #[arg(long, requires = "publish")]
    pub(crate) render: bool,
    /// Run the echo server for the limits benchmark
    #[arg(long, hide = true)]
    pub(crate) echo_server: Option<String>,
    /// Run a client process for the connections benchmark
    #[arg(long, hide = true)]
    pub(crate) hold_connections: Option<String>,
    #[command(flatten)]
    pub(crate) etcd_api: etcd_api::setup::Options,
}

impl Arguments {
    /// Rejects the combinations that depend on the options' values, which clap cannot express.
    pub(crate) fn check(&self) -> Result<()> {
        let is_published = self.publish.is_some();
        if self.only.iter().any(|name| emulated::includes(name)) {
            ensure!(!self.encrypt_at_rest, "emulated clusters are insecure: leave out --encrypt-at-rest");
            ensure!(self.against.is_none(), "compare builds with scripts/bench --emulate BENCHMARK --against DIR");
        }
        if self.names_etcd_api() {
            let is_insecure = self.guard == Guard::Insecure && !self.encrypt_at_rest;
            ensure!(is_insecure, "the etcd API is measured without TLS: leave out --guard and --encrypt-at-rest");
            ensure!(
                self.against.is_none() || self.only.iter().all(|name| etcd_api::COMPARISONS.contains(&name.as_str())),
                "to compare the etcd API of two builds, select only from {}",
                etcd_api::COMPARISONS.join(", ")
            );
        }
        if self.names(large_data::NAME) {
            let is_insecure = self.guard == Guard::Insecure && !self.encrypt_at_rest;
            ensure!(is_insecure, "large-data measures insecure clusters: leave out --guard and --encrypt-at-rest");
            if self.against.is_some() {
                ensure!(self.only.len() == 1, "with --against, large-data runs alone: use --only large-data");
                ensure!(!is_published || self.against_name.is_some(), "name the other build with --against-name");
            }
        } else {
            ensure!(!is_published || self.against.is_none(), "--against can be published only with --only large-data");
        }
        ensure!(
            !is_published || !self.large_data().is_trial(),
            "a trial cannot be published: pass a --data-mib of at least {}",
            large_data::MEASURED_MIB_MIN
        );
        ensure!((large::GIB_MIN..=GIB_MAX).contains(&self.gib), "--gib must be from {} to {GIB_MAX}", large::GIB_MIN);
        ensure!(
            !is_published || self.gib >= large::MEASURED_GIB_MIN,
            "a trial cannot be published: pass a --gib of at least {}",
            large::MEASURED_GIB_MIN
        );
        for (name, least) in
            [(many_keys::NAME, many_keys::DEFAULT_KEYS), (hundred_million::NAME, hundred_million::MEASURED_KEYS_MIN)]
        {
            let is_trial = (self.all || self.names(name)) && self.keys.is_some_and(|keys| keys < least);
            ensure!(!is_published || !is_trial, "a trial of {name} cannot be published: pass --keys {least} or more");
            let is_compared = self.against.is_some() || self.encrypt_at_rest;
            ensure!(!self.names(name) || !is_compared, "{name} compares no builds: run it once with each KV_BINARIES");
        }
        ensure!(
            self.larger_mib.is_none() || self.values != Some(Values::Small),
            "--larger-mib loads large values: leave out --values small"
        );
        Ok(())
    }

    /// Returns the options of the benchmark `large-data`.
    pub(crate) fn large_data(&self) -> large_data::Options<'_> {
        let name = self.against_name.as_deref().unwrap_or("other build");
        large_data::Options {
            lines: &self.lines,
            data_mib: Size { full: self.data_mib.unwrap_or(large_data::DEFAULT_MIB), smoke: 4 }.get(),
            larger_mib: Size { full: self.larger_mib, smoke: Some(8) }.get(),
            values: self.values,
            phases: &self.phases,
            baseline: self.against.as_deref().map(|directory| large_data::Baseline { name, directory }),
        }
    }

    /// Returns whether the benchmarks' expected durations apply, so that a much longer run must be hanging.
    pub(crate) fn has_default_sizes(&self) -> bool {
        let has_default_data = self.data_mib.is_none()
            && self.larger_mib.is_none()
            && self.keys.is_none()
            && self.gib <= large::DEFAULT_GIB
            && !self.names_etcd_api();
        self.rounds.is_none() && self.seconds.is_none() && self.against.is_none() && has_default_data
    }

    /// Describes the options that affect the published figures of a benchmark.
    pub(crate) fn options_of(&self, benchmark: &str) -> String {
        let own = match benchmark {
            "etcd" | "separate-clients" | "watches" | "failover" => self.etcd.clone(),
            "redis" => format!("{} {}", self.redis, self.kvrocks),
            "on-disk" => self.budget_mib.to_string(),
            large::NAME => self.gib.to_string(),
            many_keys::NAME => format!("{:?} {}", self.keys, self.kvrocks),
            hundred_million::NAME => format!("{:?}", self.keys),
            large_data::NAME => format!("{:?}", (self.data_mib, self.larger_mib, &self.against, &self.kvrocks)),
            name if etcd_api::includes(name) => format!("{} {:?}", self.etcd, self.etcd_api),
            _ => String::new(),
        };
        format!("rounds {:?}, seconds {:?}, {own}", self.rounds, self.seconds)
    }

    /// Returns whether `--only` has this name.
    pub(crate) fn names(&self, name: &str) -> bool {
        self.only.iter().any(|only| only == name)
    }

    /// Returns whether `--only` has a benchmark of the etcd API.
    pub(crate) fn names_etcd_api(&self) -> bool {
        self.only.iter().any(|name| etcd_api::includes(name))
    }

    /// Returns the rounds that the command line asks for, with these defaults.
    pub(crate) fn rounds(&self, count: u64, seconds: f64) -> Result<Rounds> {
        ensure!(self.rounds != Some(0) && self.seconds != Some(0.0), "--rounds and --seconds must be positive");
        let duration = Duration::try_from_secs_f64(self.seconds.unwrap_or(seconds)).context("invalid --seconds")?;
        Ok(Rounds { count: self.rounds.unwrap_or(count), warm_up: WARM_UP_MAX.min(duration / 4), duration })
    }

    pub(crate) fn time_limit(&self) -> Duration {
        let mut default = if self.all { 370 } else { 150 };
        if self.all || self.names(etcd_api::HOUR) {
            default += self.etcd_api.churn_seconds().div_ceil(60).max(60);
        }
        Duration::from_secs(60) * self.minutes.unwrap_or(default)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn check(line: &str) -> Result<()> {
        Arguments::try_parse_from(["kv-bench"].into_iter().chain(line.split(' ')))?.check()
    }

    #[test]
    fn another_build_replaces_etcd_only_in_unpublished_comparisons() {
        check("--only etcd-list,etcd-hour --against old").unwrap();
        for rest in ["etcd-large", "etcd-list,put-1", "etcd-list --publish docs", "etcd-list --guard secure"] {
            assert!(check(&format!("--against old --only {rest}")).is_err(), "{rest}");
        }
    }

    #[test]
    fn emulated_benchmarks_refuse_the_comparisons_of_real_clusters() {
        check("--only scale-out,redis-shards --publish docs").unwrap();
        assert!(check("--only scale-out --against old").unwrap_err().to_string().contains("--emulate"));
        assert!(check("--only redis-shards --encrypt-at-rest").is_err());
    }

    #[test]
    fn a_trial_with_few_keys_is_not_published() {
        check("--only many-keys,hundred-million --keys 1000000").unwrap();
        check("--only many-keys --keys 2000000 --publish docs").unwrap();
        for (line, advice) in [
            ("--only many-keys --keys 1000000 --publish docs", "--keys 2000000"),
            ("--all --keys 2000000 --publish docs", "--keys 10000000"),
            ("--only hundred-million --keys 1000", "200000"),
            ("--only many-keys --against old", "KV_BINARIES"),
        ] {
            let error = check(line).unwrap_err().to_string();
            assert!(error.contains(advice), "{line}: {error}");
        }
    }

    #[test]
    fn only_a_full_run_of_large_data_is_published_with_a_named_baseline() {
        check("--against old").unwrap();
        check("--only large-data --against old --data-mib 8 --values large --larger-mib 16").unwrap();
        check("--only large-data --against old --against-name 1.0 --publish docs").unwrap();
        for (line, advice) in [
            ("--against old --publish docs", "only with --only large-data"),
            ("--only large-data --against old --publish docs", "--against-name"),
            ("--only large-data,put-1 --against old", "runs alone"),
            ("--only large-data --against old --guard secure", "insecure"),
            ("--only large-data --data-mib 127 --publish docs", "at least 128"),
            ("--only large-data --values large --publish docs", "--values"),
            ("--only large-data --phases get,delete --publish docs", "--phases"),
            ("--only large --gib 0.5 --publish docs", "at least 1"),
            ("--only large --gib NaN", "from 0.01"),
            ("--only large-data --values small --larger-mib 16", "leave out --values small"),
        ] {
            let error = check(line).unwrap_err().to_string();
            assert!(error.contains(advice), "{line}: {error}");
        }
    }
}
