//! `bench`: how fast the cluster is under a load of one's choice, and what that costs.
//!
//! Invariants: what a run wrote is gone when it ends, also when somebody ends it, unless it was told to keep it.
//!
//! Not here: where it writes (room), how operations are drawn, sent and timed (kv-load), the comparison with other systems (`tests/bench`).

mod room;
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
use crate::io::exit::{Exit, Explain as _, Failure};
use crate::io::progress::Progress;

use self::room::Room;
use self::view::View;

/// Keys in one batch while loading: large enough to share an entry, small enough to spread over the shards.
const LOAD_BATCH: u64 = 500;

/// The command line.
#[derive(Clone, Debug, Args)]
pub(crate) struct BenchArgs {
    /// What to do
    workload: Workload,
    /// Operations under way at once
    #[arg(long, short, default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    clients: u32,
    /// Connections to each node that the clients share
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=256))]
    connections: u32,
    /// How long to measure
    #[arg(long, short, default_value = "10s", value_parser = kv_proto::duration::parse_timer)]
    duration: Duration,
    /// How long to run before measuring
    #[arg(long, default_value = "2s", value_parser = kv_proto::duration::parse_timer)]
    warm_up: Duration,
    /// Different keys
    #[arg(long, default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    keys: u64,
    /// Bytes of a key
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(2..=4096))]
    key_bytes: u32,
    /// Bytes of a value
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u32).range(0..=1_048_576))]
    value_bytes: u32,
    /// How keys are drawn; the YCSB workloads say so themselves
    #[arg(long, default_value = "uniform")]
    distribution: Distribution,
    /// Share of reads in the mixed workload, in percent
    #[arg(long, default_value_t = 90, value_parser = clap::value_parser!(u32).range(0..=100))]
    reads: u32,
    /// Puts in a batch
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=4096))]
    batch: u32,
    /// Keys in a scan
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    page: u32,
    /// Operations a second in all (open loop: latency counts from when each was due); without it, as fast as answers come
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Process ids of nodes on this machine, to report their processor time and memory
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
    /// Do not write the keys that reads expect first: a run with --keep left them; implies --keep
    #[arg(long)]
    no_load: bool,
    /// Overwrite, and in the end delete, keys named as the run's own that are there already
    #[arg(long)]
    overwrite: bool,
    /// Leave the keys where they are, for a later run with --no-load
    #[arg(long)]
    keep: bool,
    /// Seed of keys and values
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

impl BenchArgs {
    fn distribution(&self) -> Distribution {
        if self.workload.is_ycsb() { Distribution::Zipfian } else { self.distribution }
    }
}

/// Ready once somebody wants the run to end.
type Stop = Shared<LocalBoxFuture<'static, Exit>>;

impl Context {
    /// `bench`. Who ends it waits until it has tidied up; who ends it twice does not.
    pub(crate) async fn bench(&self, args: &BenchArgs) -> Result<Exit, Failure> {
        let stop = signals::requested(self.session).boxed_local().shared();
        let again = async {
            stop.clone().await;
            signals::requested(self.session).await
        };
        self.unless(again, self.bench_until(&stop, args)).await
    }

    async fn bench_until(&self, stop: &Stop, args: &BenchArgs) -> Result<Exit, Failure> {
        let room = if self.unless(stop.clone(), self.lacks_room(args)).await? {
            self.make_room().await?
        } else {
            self.unless(stop.clone(), self.find_room(args)).await?
        };
        self.if_stopped(room.left_behind());
        let measured = self.load_and_measure(stop, args, &room).await;
        self.tidy_up(args, &room, measured.as_ref().map_or(args.keys, |report| report.keys)).await?;
        if let Some(exit) = stop.clone().now_or_never() {
            return Err(Failure::interrupted(format!("interrupted; {}", room.afterwards(args))).ending(exit));
        }
        let report = measured?;
        let view = View { args, keyspace: room.keyspace.name(), report: &report };
        self.output.show(view.json(), |look| view.text(look))?;
        Ok(Exit::Ok)
    }

    async fn load_and_measure(&self, stop: &Stop, args: &BenchArgs, room: &Room) -> Result<Report, Failure> {
        self.unless(stop.clone(), self.enter(room)).await?;
        let plan = plan(args);
        let targets = self.targets(args, room).await?;
        let first = targets.first().ok_or_else(|| Failure::usage("at least one connection"))?;
        if plan.mix.needs_keys() && !args.no_load {
            let progress = Progress::share(&self.output, plan.keys);
            let tell = |written| progress.set(written, "loading keys");
            let loaded = load_keys_until(stop.clone().map(drop), &plan, first, LOAD_BATCH, tell);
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

    /// One client library instance per connection: each keeps one stream to each node.
    async fn targets(&self, args: &BenchArgs, room: &Room) -> Result<Vec<ClusterTarget>, Failure> {
        let consistency = self.consistency().await?;
        let connect = |_| {
            let client = client(&self.global, &self.tls, self.credentials.clone())?;
            Ok(ClusterTarget::new(client.keyspace(room.keyspace.name()), consistency))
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
