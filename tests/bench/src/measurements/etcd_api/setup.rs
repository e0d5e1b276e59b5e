//! The options of the etcd API's benchmarks, the systems under test, and interleaved rounds on them.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::value_parser;
use kv_proto::etcd::DEFAULT_KEYSPACE;
use kv_proto::pb::admin::v1::{CreateKeyspaceRequest, KeyspaceKind};
use kv_tests::cluster::Cluster;
use kv_tests::cluster::settings::Settings;
use kv_tests::servers::node::NodeProcess;

use super::generator::{Generator, LoadResult};
use super::series::Series;
use crate::conditions::settle;
use crate::etcd::Etcd;
use crate::measurements::footprint::{high_water_mib, pids};
use crate::results::{BASELINE, KV, Results};
use crate::rounds::Rounds;
use crate::smoke::Size;
use crate::statistics::most;
use crate::storage::allocated_mib;

/// Selects the default retention of an etcd keyspace.
pub(super) const DEFAULT_RETENTION: u64 = 0;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Benchmarks of the etcd API")]
pub(crate) struct Options {
    /// The load generator, built from tests/bench/etcd-load
    #[arg(long, value_name = "BINARY", default_value = "etcd-load")]
    etcd_load: PathBuf,
    /// etcd-requests: concurrent clients
    #[arg(long, default_value_t = 96, value_parser = value_parser!(u32).range(1..=10_000))]
    pub(super) request_clients: u32,
    /// etcd-list: objects of 4 KiB
    #[arg(long, default_value_t = 200_000, value_parser = value_parser!(u32).range(1..))]
    pub(super) list_objects: u32,
    /// etcd-list and etcd-large: concurrent lists
    #[arg(long, default_value_t = 32, value_parser = value_parser!(u32).range(1..=1000))]
    pub(super) lists: u32,
    /// etcd-list and etcd-large: the share of the objects that each concurrent list reads
    #[arg(long, default_value_t = 4, value_parser = value_parser!(u32).range(1..=100))]
    pub(super) list_percent: u32,
    /// etcd-bursts: objects of the largest deletion
    #[arg(long, default_value_t = 1_000_000, value_parser = value_parser!(u32).range(1..))]
    pub(super) deleted_objects: u32,
    /// etcd-bursts: the size of each of those objects
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u32).range(12..=16_384))]
    pub(super) deleted_value_bytes: u32,
    /// etcd-events and etcd-bursts: open watches
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..))]
    pub(super) event_watches: u32,
    /// etcd-list, etcd-events, etcd-bursts, etcd-large and etcd-hour: writes per second
    #[arg(long, default_value_t = 200, value_parser = value_parser!(u32).range(1..))]
    pub(super) write_rate: u32,
    /// etcd-large: the size of all values in MiB
    #[arg(long, default_value_t = 12 << 10, value_parser = value_parser!(u32).range(1..=1_048_576))]
    pub(super) store_mib: u32,
    /// etcd-large: the share of each value that does not compress
    #[arg(long, default_value_t = 50, value_parser = value_parser!(u32).range(1..=100))]
    pub(super) random_percent: u32,
    /// etcd-large and etcd-stores: the memory budget of a node in MiB
    #[arg(long, default_value_t = 1024, value_parser = value_parser!(u32).range(128..))]
    pub(super) store_budget_mib: u32,
    /// etcd-stores: the number of stores, of which a tenth is busy
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(3..=1000))]
    pub(super) stores: u32,
    /// etcd-hour: the period of compactions; the retention is twice as long
    #[arg(long, default_value_t = 300, value_parser = value_parser!(u32).range(1..=3600))]
    pub(super) compact_seconds: u32,
    /// etcd-hour: the duration, in periods of compactions
    #[arg(long, default_value_t = 12, value_parser = value_parser!(u32).range(3..=1000))]
    pub(super) compact_periods: u32,
}

impl Options {
    /// Returns these options, or minimal ones in a smoke test.
    pub(crate) fn sized(&self) -> Self {
        let smoke = Self {
            request_clients: 6,
            list_objects: 1200,
            lists: 3,
            deleted_objects: 500,
            event_watches: 20,
            store_mib: 8,
            stores: 4,
            compact_seconds: 2,
            compact_periods: 3,
            ..self.clone()
        };
        Size { full: self.clone(), smoke }.get()
    }

    pub(crate) fn churn_seconds(&self) -> u32 {
        self.compact_seconds * self.compact_periods
    }
}

/// Everything that the command line says about a run.
pub(crate) struct Setup<'a> {
    pub(crate) options: Options,
    pub(crate) rounds: Rounds,
    /// Further lines of every node's configuration file.
    pub(crate) lines: &'a [String],
    /// The etcd binary, unless etcd is skipped.
    pub(crate) etcd: Option<&'a Path>,
    /// The directory of another build, which replaces etcd as the baseline.
    pub(crate) against: Option<&'a Path>,
}

enum Servers {
    Kv(Box<Cluster>),
    Etcd(Etcd),
}

/// Three servers of the etcd API.
pub(super) struct System {
    pub(super) name: String,
    servers: Servers,
}

/// The system under test and its baseline.
pub(super) struct Pair {
    pub(super) subject: System,
    pub(super) baseline: Option<System>,
}

impl System {
    /// Starts kv with a store for each etcd port of the settings.
    pub(super) async fn start_kv(name: &str, settings: Settings, retention_seconds: u64) -> Result<Self> {
        let cluster = Cluster::start(settings.clone()).await?;
        for name in settings.etcd_keyspaces {
            let kind = KeyspaceKind::Range.into();
            let request = CreateKeyspaceRequest { name, kind, retention_seconds, etcd: true, ..Default::default() };
            cluster.admin().await?.create_keyspace(request).await?;
        }
        cluster.voters(settings.nodes).await?;
        cluster.ready().await?;
        Ok(Self { name: name.to_owned(), servers: Servers::Kv(Box::new(cluster)) })
    }

    /// Returns a store's addresses, separated by commas. etcd has only one store.
    pub(super) fn endpoints(&self, store: &str) -> String {
        match &self.servers {
            Servers::Kv(cluster) => {
                cluster.nodes().map(|node| cluster.etcd_address(node.number(), store)).collect::<Vec<_>>().join(",")
            }
            Servers::Etcd(etcd) => etcd.addresses().join(","),
        }
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        match &self.servers {
            Servers::Kv(cluster) => pids(cluster),
            Servers::Etcd(etcd) => etcd.pids(),
        }
    }

    /// Returns the highest resident memory of any server since its start.
    pub(super) fn peak_mib(&self) -> Result<f64> {
        let peaks: Option<Vec<f64>> = self.pids().into_iter().map(high_water_mib).collect();
        Ok(most(&peaks.with_context(|| format!("a server of {} has exited", self.name))?))
    }

    /// Returns the mean size of a server's data directory, including its Raft log.
    pub(super) fn disk_mib(&self) -> f64 {
        let directories = match &self.servers {
            Servers::Kv(cluster) => cluster.nodes().map(NodeProcess::data_dir).collect(),
            Servers::Etcd(etcd) => etcd.data_directories(),
        };
        directories.iter().map(|directory| allocated_mib(directory)).sum::<f64>() / directories.len() as f64
    }

    pub(super) async fn stop(self) -> Result<()> {
        match self.servers {
            Servers::Kv(cluster) => cluster.discard().await,
            Servers::Etcd(_) => Ok(()),
        }
    }
}

impl Pair {
    pub(super) fn systems(&self) -> impl Iterator<Item = &System> {
        std::iter::once(&self.subject).chain(&self.baseline)
    }

    /// Returns results that name both systems, and have no rows yet.
    pub(super) fn results(&self) -> Results {
        let mut results = Results::default();
        for (role, system) in [KV, BASELINE].into_iter().zip(self.systems()) {
            results.set_name(role, &system.name);
        }
        results
    }

    pub(super) async fn stop(self) -> Result<()> {
        if let Some(baseline) = self.baseline {
            baseline.stop().await?;
        }
        self.subject.stop().await
    }
}

impl Setup<'_> {
    /// Returns the settings of a cluster with the default store.
    pub(super) fn settings(&self) -> Settings {
        Settings { lines: self.lines.to_vec(), ..Settings::default() }.shards(1).etcd_port(DEFAULT_KEYSPACE)
    }

    /// Starts this build, and etcd or the other build.
    pub(super) async fn start_pair(&self, retention_seconds: u64) -> Result<Pair> {
        let baseline = match (self.against, self.etcd) {
            (Some(directory), _) => {
                let settings = Settings { binaries: Some(directory.to_owned()), ..self.settings() };
                Some(System::start_kv("other build", settings, retention_seconds).await?)
            }
            (None, Some(binary)) => {
                let etcd = Etcd::start(binary).await?;
                Some(System { name: etcd.version().await?, servers: Servers::Etcd(etcd) })
            }
            (None, None) => None,
        };
        Ok(Pair { subject: System::start_kv("kv", self.settings(), retention_seconds).await?, baseline })
    }

    /// Starts one round on the default store. The options in `workload` can override the store and the duration.
    pub(super) fn start_load(&self, system: &System, workload: &str) -> Result<Generator> {
        let endpoints = system.endpoints(DEFAULT_KEYSPACE);
        let pids = system.pids().iter().map(u32::to_string).collect::<Vec<_>>().join(",");
        let (warm_up, duration) = (self.rounds.warm_up.as_millis(), self.rounds.duration.as_millis());
        let defaults = format!("-endpoints {endpoints} -pids {pids} -warm-up {warm_up}ms -duration {duration}ms");
        Generator::start(&self.options.etcd_load, &format!("{defaults} {workload}"))
    }

    /// Runs one round and prints its result.
    pub(super) async fn run(&self, system: &System, workload: &str) -> Result<LoadResult> {
        let title = format!("{}, {workload}", system.name);
        let result = self.start_load(system, workload)?.finish().await.context(title.clone())?;
        let LoadResult { rate, p99_ms, errors, .. } = result;
        eprintln!("  {title}: {rate:.1}/s, p99 {p99_ms:.2} ms, CPU {:.0} us, {errors} failed", result.server_us());
        Ok(result)
    }

    /// Adds a round on each system to the series. The systems take turns to go first.
    pub(super) async fn add_round(&self, pair: &Pair, workload: &str, series: &mut Series) -> Result<()> {
        let first = series.subject.len() % 2;
        let mut turns = [(Some(&pair.subject), &mut series.subject), (pair.baseline.as_ref(), &mut series.baseline)];
        turns.rotate_left(first);
        for (system, results) in turns {
            if let Some(system) = system {
                settle().await?;
                results.push(self.run(system, workload).await?);
            }
        }
        Ok(())
    }

    /// Runs all rounds of a workload.
    pub(super) async fn series(&self, pair: &Pair, workload: &str) -> Result<Series> {
        let mut series = Series::default();
        for _ in 0..self.rounds.count {
            self.add_round(pair, workload, &mut series).await?;
        }
        Ok(series)
    }
}
