//! `kvctl bench`: measures the cluster's throughput, latency and resource usage under a chosen workload.
//!
//! Invariants: a run deletes its keys when it ends, even after Ctrl-C, unless `--keep` is set.
//!
//! Not here: choosing and cleaning the keyspace (`keyspace`), generating and timing operations (kv-load), comparisons
//! with other systems (`tests/bench`).

mod keyspace;
mod view;

use std::time::Duration;

use clap::Args;
use futures::FutureExt as _;
use futures::future::{LocalBoxFuture, Shared};
use kv_load::{
    Chooser, ClusterTarget, Distribution, Mix, Plan, Report, RunError, Workload, load_keys_until, run_on_cluster,
};
use kv_view::human;

use crate::context::signals;
use crate::context::{Context, client};
use crate::io::duration;
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::progress::Progress;

use self::keyspace::BenchKeyspace;
use self::view::ReportView;

/// Keys in one batch while loading: large enough to share an entry, small enough to spread over the shards.
const LOAD_BATCH: u64 = 500;

/// Arguments of `bench`.
#[derive(Clone, Debug, Args)]
pub(crate) struct BenchArgs {
    /// The workload to run
    workload: Workload,
    /// Number of concurrent operations
    #[arg(long, short, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    clients: u32,
    /// Number of connections per node, shared by all clients
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    connections: u32,
    /// How long to measure
    #[arg(long, short, default_value = "10s", value_parser = duration::parse_timer)]
    duration: Duration,
    /// How long to run before measuring
    #[arg(long, default_value = "2s", value_parser = duration::parse_timer)]
    warm_up: Duration,
    /// Number of distinct keys
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    keys: u64,
    /// Key size in bytes
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(2..=4096))]
    key_bytes: u32,
    /// Value size in bytes
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u32).range(0..=1_048_576))]
    value_bytes: u32,
    /// Key distribution; YCSB workloads define their own
    #[arg(long, default_value = "uniform")]
    distribution: Distribution,
    /// Share of reads in the mixed workload, in percent
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u32).range(0..=100))]
    reads: u32,
    /// Puts per batch
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=4096))]
    batch: u32,
    /// Keys per scan
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    page: u32,
    /// Total operations per second (open loop: latency counts from each scheduled start). Default: as fast as responses
    /// arrive
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Process IDs of local nodes, to report their CPU time and memory
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
    /// Skip loading, and reuse the keys of an earlier run with --keep; implies --keep
    #[arg(long)]
    no_load: bool,
    /// Allow the run to overwrite, and then delete, existing keys that have the names it uses
    #[arg(long)]
    overwrite: bool,
    /// Keep the keys for a later run with --no-load
    #[arg(long)]
    keep: bool,
    /// Random seed for keys and values
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

impl BenchArgs {
    fn distribution(&self) -> Distribution {
        if self.workload.is_ycsb() { Distribution::Zipfian } else { self.distribution }
    }
}

/// Completes when a signal asks the run to stop.
type StopSignal = Shared<LocalBoxFuture<'static, Exit>>;

impl Context {
    /// Runs `bench`. The first signal stops the run and cleans up; a second one skips the cleanup.
    pub(crate) async fn bench(&self, args: &BenchArgs) -> Result<Exit, Failure> {
        let stop = signals::requested(self.session).boxed_local().shared();
        let again = async {
            stop.clone().await;
            signals::requested(self.session).await
        };
        self.unless(again, self.bench_until(&stop, args)).await
    }

    async fn bench_until(&self, stop: &StopSignal, args: &BenchArgs) -> Result<Exit, Failure> {
        let target = if self.unless(stop.clone(), self.needs_bench_keyspace(args)).await? {
            self.create_bench_keyspace().await?
        } else {
            self.unless(stop.clone(), self.existing_bench_keyspace(args)).await?
        };
        self.if_stopped(target.left_behind());
        let measured = self.load_and_measure(stop, args, &target).await;
        self.clean_up_bench(args, &target, measured.as_ref().map_or(args.keys, |report| report.keys)).await?;
        if let Some(exit) = stop.clone().now_or_never() {
            return Err(Failure::interrupted(format!("interrupted; {}", target.afterwards(args))).ending(exit));
        }
        let report = measured?;
        let view = ReportView { args, keyspace: target.keyspace.name(), report: &report };
        self.output.show(view.json(), |style| view.text(style))?;
        Ok(Exit::Ok)
    }

    async fn load_and_measure(
        &self,
        stop: &StopSignal,
        args: &BenchArgs,
        target: &BenchKeyspace,
    ) -> Result<Report, Failure> {
        self.unless(stop.clone(), self.await_bench_keyspace(target)).await?;
        let plan = plan(args);
        let targets = self.targets(args, target).await?;
        let first = targets.first().ok_or_else(|| Failure::usage("at least one connection is required"))?;
        if plan.mix.needs_keys() && !args.no_load {
            let progress = Progress::share(&self.output, plan.keys);
            let on_progress = |written| progress.set(written, "loading keys");
            let loaded = load_keys_until(stop.clone().map(drop), &plan, first, LOAD_BATCH, on_progress);
            loaded.await.map_err(|error| error.write("load the keys"))?;
        }
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let progress = Progress::share(&self.output, millis(plan.duration));
        let show = |elapsed, rate| progress.set(millis(elapsed), format!("{} operations/s", human::grouped(rate)));
        let report = run_on_cluster(stop.clone().map(drop).boxed_local(), plan, &targets, &args.pids, &show);
        report.await.map_err(|error| match error {
            RunError::Process(error) => Failure::usage(error.to_string()),
            RunError::NoTarget | RunError::Client(_) => Failure::unavailable(error.to_string()),
        })
    }

    /// Returns one client library instance per connection: each keeps one stream to each node.
    async fn targets(&self, args: &BenchArgs, target: &BenchKeyspace) -> Result<Vec<ClusterTarget>, Failure> {
        let consistency = self.consistency().await?;
        let connect = |_| {
            let client = client(&self.global, &self.tls, self.credentials.clone())?;
            Ok(ClusterTarget::new(client.keyspace(target.keyspace.name()), consistency))
        };
        (0..args.connections).map(connect).collect()
    }
}

fn plan(args: &BenchArgs) -> Plan {
    Plan {
        mix: Mix::of(args.workload, args.reads),
        chooser: Chooser::new(args.distribution(), args.keys),
        latest: args.workload.reads_latest(),
        clients: as_usize(args.clients),
        keys: args.keys,
        key_bytes: as_usize(args.key_bytes),
        value_bytes: as_usize(args.value_bytes),
        batch: as_usize(args.batch),
        page: as_usize(args.page),
        rate: args.rate.map(f64::from),
        warm_up: args.warm_up,
        duration: args.duration,
        seed: args.seed,
    }
}

fn as_usize(number: u32) -> usize {
    usize::try_from(number).expect("a machine of at least 32 bits")
}
