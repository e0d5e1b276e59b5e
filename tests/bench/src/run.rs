//! Parses the command line and runs the selected benchmarks in order.
//!
//! Not here: the individual benchmarks.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kv_tests::settings::Settings;
use tokio::signal::unix::{SignalKind, signal};

use crate::against::Builds;
use crate::awake::Awake;
use crate::backups;
use crate::capacity;
use crate::compression;
use crate::connections;
use crate::etcd::{Etcd, Spread};
use crate::expiring;
use crate::failover;
use crate::footprint;
use crate::goals::goals;
use crate::large;
use crate::limits;
use crate::machine::Machine;
use crate::memory_node;
use crate::on_disk;
use crate::ours::{Guard, KvCluster};
use crate::page;
use crate::record::{Record, Run, Scaling};
use crate::redis;
use crate::redis::servers::{Peers, Program};
use crate::scaling::{self, Comparison};
use crate::shapes::{SHAPES, Shape};
use crate::splitting;
use crate::table;
use crate::transactions;
use crate::versus::{Rounds, Systems};
use crate::watched;
use crate::watched::Extent;

/// Names and descriptions of the benchmarks other than the workloads in [`SHAPES`].
const PARTS: [(&str, &str); 19] = [
    (LIMITS, "machine limits: fsync, RocksDB and gRPC on their own"),
    (FAILOVER, "the leader is killed under load, 20 times"),
    (TRANSACTIONS, "single-shard, cross-shard and contended transactions, and snapshots"),
    (EXPIRY, "a million keys that expire within a minute"),
    (BACKUPS, "backup and restore speed, and put latency during backups and archiving"),
    (CAPACITY, "the predictions of kvctl capacity, compared with four times the load and with a node lost"),
    (SPLITS, "100 shard splits under load"),
    (WATCHES, "puts with 10,000 open watches, some of them stalled"),
    (
        REDIS,
        "the Redis port compared with gRPC, Valkey (alone and with two replicas) and Kvrocks, all with synced writes",
    ),
    (SHARDS, "puts, gets and a mix on 1, 8, 64 and 256 shards, and on etcd"),
    (NODES, "puts, gets and a mix on 3, 6 and 9 nodes, and on etcd"),
    (LIGHT, "1,000 gets per second on one shard and on 300 shards"),
    (ON_DISK, "ten times more data than memory: gets, scans, puts, write amplification and replacing a node"),
    (IDLE, "1,000 idle shards on each of three nodes, without and with a watch"),
    (DEV, "kv-node --dev: the time to its first writes, and its memory under overwrites; printed, not saved"),
    (CONNECTIONS, "idle Redis and gRPC connections: 1,000, 10,000 and as many as the file limit allows"),
    (RECONNECTS, "10,000 clients connect to the new leader at once after a failover"),
    (MEMORY, "nodes without data, then with a million keys"),
    (LARGE, "10 GiB of data; slow and needs 50 GiB of disk, so it runs only with --all or --only"),
];
const LIMITS: &str = "limits";
const FAILOVER: &str = "failover";
const TRANSACTIONS: &str = "transactions";
const EXPIRY: &str = "expiry";
const CAPACITY: &str = "capacity";
const SPLITS: &str = "splits";
const BACKUPS: &str = "backups";
const WATCHES: &str = "watches";
const REDIS: &str = "redis";
const SHARDS: &str = "shards";
const NODES: &str = "nodes";
const LIGHT: &str = "light";
const ON_DISK: &str = "on-disk";
const IDLE: &str = "idle";
const DEV: &str = "dev";
const CONNECTIONS: &str = "connections";
const RECONNECTS: &str = "reconnects";
const MEMORY: &str = "memory";
const LARGE: &str = "large";

/// Command-line arguments.
#[derive(Debug, clap::Parser)]
#[command(name = "kv-bench", about = "Benchmark a new local cluster against etcd, Redis and the machine's limits")]
pub(crate) struct Arguments {
    /// Run fewer workloads in shorter rounds (two to three minutes)
    #[arg(long)]
    quick: bool,
    /// Include the slow benchmarks
    #[arg(long, conflicts_with = "quick")]
    all: bool,
    /// Run only these benchmarks, comma-separated (see --list)
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// List the benchmarks
    #[arg(long)]
    list: bool,
    /// Rounds per workload and system
    #[arg(long)]
    rounds: Option<u64>,
    /// Duration of a round in seconds
    #[arg(long)]
    seconds: Option<f64>,
    /// Compare with the kv-node in this directory instead of etcd: puts, gets, batches and idle shards (five minutes)
    #[arg(long, value_name = "DIR", conflicts_with_all = ["quick", "all", "publish", "render"])]
    against: Option<PathBuf>,
    /// With --against: the security mode of this build's cluster; the other cluster is insecure
    #[arg(long, default_value = "insecure", requires = "against")]
    guard: Guard,
    /// Measure only compression on the wire: bytes and CPU time in each mode (four minutes)
    #[arg(long, exclusive = true)]
    compression: bool,
    /// Compare a secure cluster with encrypt_at_rest ("this") with one without it ("other"), as --against does
    #[arg(long, conflicts_with_all = ["quick", "all", "publish", "render", "against"])]
    encrypt_at_rest: bool,
    /// The etcd binary to compare with; "none" skips etcd
    #[arg(long, default_value = "etcd")]
    etcd: String,
    /// Where etcd's client sends puts and linearizable gets
    #[arg(long, default_value = "members")]
    etcd_connections: Spread,
    /// The Valkey or Redis server to compare with; "none" skips it
    #[arg(long, value_name = "BINARY", default_value = "valkey-server")]
    redis: String,
    /// The Kvrocks server to compare with; "none" skips it
    #[arg(long, value_name = "BINARY", default_value = "kvrocks")]
    kvrocks: String,
    /// Add a line to every node's configuration file, such as 'data_cache = "64MiB"'
    #[arg(long = "set")]
    lines: Vec<String>,
    /// Number of leader kills in the failover benchmark
    #[arg(long, default_value_t = failover::KILLS)]
    kills: usize,
    /// Number of streams in the watches benchmark, with 100 watches each
    #[arg(long, default_value_t = 100)]
    streams: u64,
    /// Data size of the large benchmark in GiB
    #[arg(long, default_value_t = 10)]
    gib: u64,
    /// Memory budget of a node in the on-disk benchmark in MiB; the data is ten times as large
    #[arg(long, default_value_t = 128, value_parser = clap::value_parser!(u64).range(128..=1_048_576))]
    budget_mib: u64,
    /// Update the pages, plot and saved results in this docs directory; results of other benchmarks are kept
    #[arg(long)]
    publish: Option<PathBuf>,
    /// Regenerate the pages and plot from the saved results, without measuring
    #[arg(long, requires = "publish")]
    render: bool,
    /// Run the echo server for the limits benchmark
    #[arg(long, hide = true)]
    echo_server: Option<String>,
    /// Run a client process for the connections benchmark
    #[arg(long, hide = true)]
    hold_connections: Option<String>,
}

/// Runs the command. SIGINT or SIGTERM stops it and its child processes.
pub(crate) async fn run(arguments: Arguments) -> Result<()> {
    if let Some(address) = &arguments.echo_server {
        return limits::echo::serve(address).await;
    }
    if let Some(plan) = &arguments.hold_connections {
        return connections::clients::hold(plan).await;
    }
    if arguments.list {
        list();
        return Ok(());
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        done = measure(&arguments) => done,
        _ = interrupt.recv() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}

fn list() {
    for (name, title) in parts() {
        println!("{name:<16} {title}");
    }
}

/// Returns the name and description of every benchmark.
fn parts() -> impl Iterator<Item = (&'static str, &'static str)> {
    SHAPES.into_iter().map(|shape| (shape.name, shape.title)).chain(PARTS)
}

async fn measure(arguments: &Arguments) -> Result<()> {
    let known: Vec<&str> = parts().map(|(name, _)| name).collect();
    for name in &arguments.only {
        ensure!(known.contains(&name.as_str()), "unknown benchmark {name:?}: choose from {}", known.join(", "));
    }
    if arguments.compression {
        println!("\n{}", compression::measure().await?);
        return Ok(());
    }
    if let Some(directory) = &arguments.against {
        return against(arguments, Builds::start(&arguments.lines, directory, arguments.guard).await?).await;
    }
    if arguments.encrypt_at_rest {
        return against(arguments, Builds::with_and_without_encryption(&arguments.lines).await?).await;
    }
    let mut record = Record::default();
    if !arguments.render {
        let shapes = arguments.shapes()?;
        // Look for Redis first, so that a missing binary does not waste a run.
        let redis = arguments.find_redis().await?;
        let others = PARTS.into_iter().map(|(name, _)| name).filter(|name| arguments.measures(name));
        let parts = shapes.iter().map(|shape| shape.name).chain(others).map(str::to_owned).collect();
        record.runs.push(Run { machine: Machine::detect(), parts });
        versus(arguments, &shapes, &mut record).await?;
        alone(arguments, &redis, &mut record).await?;
        println!("\n{}", table::text(&goals(&record)));
    }
    arguments.publish.as_ref().map_or(Ok(()), |docs| publish(arguments, record, docs))
}

/// Compares two clusters.
async fn against(arguments: &Arguments, builds: Builds) -> Result<()> {
    let asked = |name: &str, usual| if arguments.only.is_empty() { usual } else { arguments.measures(name) };
    let shapes: Vec<_> = SHAPES.into_iter().filter(|shape| asked(shape.name, shape.against)).collect();
    let duration = Duration::from_secs_f64(arguments.seconds.unwrap_or(2.0));
    let rounds = Rounds { count: arguments.rounds.unwrap_or(6), warm_up: duration / 4, duration };
    println!("\n{}", builds.compare(&shapes, rounds, asked(IDLE, true)).await?);
    Ok(())
}

fn publish(arguments: &Arguments, measured: Record, docs: &Path) -> Result<()> {
    let file = docs.join("bench/latest.json");
    let mut kept = Record::load(&file)?;
    if !arguments.render {
        kept.update(measured);
        kept.save(&file)?;
    }
    page::publish(&kept, docs)
}

/// Runs the benchmarks that need their own cluster.
async fn alone(arguments: &Arguments, peers: &Peers, record: &mut Record) -> Result<()> {
    let lines = &arguments.lines;
    if arguments.measures(FAILOVER) {
        eprintln!("{FAILOVER}");
        record.failover = failover::measure(lines, arguments.kills).await?;
    }
    if arguments.measures(TRANSACTIONS) {
        eprintln!("{TRANSACTIONS}");
        record.transactions = transactions::measure(lines).await?;
    }
    if arguments.measures(EXPIRY) {
        eprintln!("{EXPIRY}");
        record.expiring = Some(expiring::measure(lines).await?);
    }
    if arguments.measures(CAPACITY) {
        eprintln!("{CAPACITY}");
        record.capacity = Some(capacity::measure(lines, arguments.rounds().duration).await?);
    }
    if arguments.measures(SPLITS) {
        eprintln!("{SPLITS}");
        record.splitting = Some(splitting::measure(lines).await?);
    }
    if arguments.measures(BACKUPS) {
        eprintln!("{BACKUPS}");
        record.backups = Some(backups::measure(lines).await?);
    }
    if arguments.measures(WATCHES) {
        eprintln!("{WATCHES}");
        let etcd = arguments.start_etcd().await?;
        note_etcd(record, etcd.as_ref()).await?;
        record.watched = Some(watched::measure(lines, arguments.watches(), etcd.as_ref()).await?);
    }
    if arguments.measures(REDIS) {
        eprintln!("{REDIS}");
        record.redis = Some(redis::measure(lines, arguments.rounds(), peers).await?);
    }
    if arguments.measures(SHARDS) {
        eprintln!("{SHARDS}");
        record.shards = Some(beside_etcd(arguments, &scaling::SHARDS, record).await?);
    }
    if arguments.measures(NODES) {
        eprintln!("{NODES}");
        record.nodes = Some(beside_etcd(arguments, &scaling::NODES, record).await?);
    }
    if arguments.measures(LIGHT) {
        eprintln!("{LIGHT}");
        record.light = Some(scaling::LIGHT.measure(lines, arguments.rounds(), None).await?);
    }
    if arguments.measures(ON_DISK) {
        eprintln!("{ON_DISK}");
        record.on_disk = Some(on_disk::measure(lines, arguments.budget_mib, arguments.rounds()).await?);
    }
    if arguments.measures(IDLE) {
        eprintln!("{IDLE}");
        record.idle = Some(footprint::idle(lines).await?);
    }
    if arguments.measures(DEV) {
        eprintln!("{DEV}");
        memory_node::measure().await?;
    }
    if arguments.measures(CONNECTIONS) {
        eprintln!("{CONNECTIONS}");
        record.connections = Some(connections::idle(lines).await?);
    }
    if arguments.measures(RECONNECTS) {
        eprintln!("{RECONNECTS}");
        record.reconnects = Some(connections::storms(lines).await?);
    }
    if arguments.measures(MEMORY) {
        eprintln!("{MEMORY}");
        record.memory = Some(footprint::memory(lines).await?);
    }
    if arguments.measures(LARGE) {
        eprintln!("{LARGE}");
        record.large = Some(large::measure(lines, arguments.gib).await?);
    }
    Ok(())
}

/// Compares layouts with each other and with a new etcd cluster.
async fn beside_etcd(arguments: &Arguments, comparison: &Comparison, record: &mut Record) -> Result<Scaling> {
    let etcd = arguments.start_etcd().await?;
    note_etcd(record, etcd.as_ref()).await?;
    let peer = etcd.as_ref().map(|etcd| (etcd, arguments.etcd_connections));
    comparison.measure(&arguments.lines, arguments.rounds(), peer).await
}

/// Records etcd's version, if etcd takes part.
async fn note_etcd(record: &mut Record, etcd: Option<&Etcd>) -> Result<()> {
    let Some(etcd) = etcd else { return Ok(()) };
    let version = etcd.version().await?;
    record.runs.iter_mut().for_each(|run| run.machine.etcd.clone_from(&version));
    Ok(())
}

/// Runs the workloads and the limits benchmark in interleaved rounds.
async fn versus(arguments: &Arguments, shapes: &[Shape], record: &mut Record) -> Result<()> {
    let limits = arguments.measures(LIMITS);
    let rounds = arguments.rounds();
    let systems = if shapes.is_empty() { None } else { Some(arguments.start().await?) };
    let etcd = systems.as_ref().and_then(|systems| systems.etcd.as_ref());
    note_etcd(record, etcd.map(|(etcd, _)| etcd)).await?;
    let mut loaded = Vec::new();
    for round in 0..rounds.count {
        eprintln!("round {} of {}", round + 1, rounds.count);
        if limits {
            limits::round(rounds.duration / 2, record).await?;
        }
        for shape in shapes {
            if let Some(systems) = &systems {
                if !loaded.contains(&shape.keyspace) {
                    let plan = shape.plan(rounds.warm_up, rounds.duration, 0);
                    systems.load(shape.keyspace, &plan).await.context("loading the keys")?;
                    loaded.push(shape.keyspace);
                }
                systems.round(shape, rounds, round, record).await?;
            }
        }
    }
    match systems {
        Some(systems) => systems.kv.cluster.discard().await,
        None => Ok(()),
    }
}

impl Arguments {
    /// Returns whether a benchmark is selected.
    fn measures(&self, part: &str) -> bool {
        let is_quick = part == LIMITS || SHAPES.iter().any(|shape| shape.name == part && shape.quick);
        match part {
            _ if !self.only.is_empty() => self.only.iter().any(|name| name == part),
            LARGE => self.all,
            _ => is_quick || !self.quick,
        }
    }

    /// Returns the selected workloads. One that this machine cannot run is skipped, or is an error if `--only` names
    /// it.
    fn shapes(&self) -> Result<Vec<Shape>> {
        let mut shapes: Vec<_> = SHAPES.into_iter().filter(|shape| self.measures(shape.name)).collect();
        if shapes.iter().any(|shape| shape.awake)
            && let Err(error) = Awake::keep().context("cannot disable CPU sleep states")
        {
            if !self.only.is_empty() {
                return Err(error);
            }
            eprintln!("skipping the workloads with CPU sleep off: {error:#}");
            shapes.retain(|shape| !shape.awake);
        }
        Ok(shapes)
    }

    fn rounds(&self) -> Rounds {
        let (count, seconds) = if self.quick { (3, 2.0) } else { (5, 4.0) };
        let duration = Duration::from_secs_f64(self.seconds.unwrap_or(seconds));
        Rounds { count: self.rounds.unwrap_or(count), warm_up: duration / 4, duration }
    }

    fn watches(&self) -> Extent {
        let round = Duration::from_secs_f64(self.seconds.unwrap_or(8.0));
        Extent { streams: self.streams, rounds: self.rounds.unwrap_or(3), round }
    }

    async fn start(&self) -> Result<Systems> {
        let settings = Settings { lines: self.lines.clone(), ..Settings::default().shards(0) };
        let kv = KvCluster::start(settings, Guard::Insecure).await?;
        let etcd = self.start_etcd().await?.map(|etcd| (etcd, self.etcd_connections));
        Ok(Systems { kv, etcd })
    }

    async fn find_redis(&self) -> Result<Peers> {
        if !self.measures(REDIS) {
            return Ok(Peers::default());
        }
        Ok(Peers {
            redis: Program::find(&self.redis, "--redis").await?,
            kvrocks: Program::find(&self.kvrocks, "--kvrocks").await?,
        })
    }

    async fn start_etcd(&self) -> Result<Option<Etcd>> {
        match self.etcd.as_str() {
            "none" => Ok(None),
            binary => Etcd::start(Path::new(binary)).await.map(Some),
        }
    }
}
