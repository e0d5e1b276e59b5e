//! The list of benchmarks: selects them by the command line, and runs one of them once.
//!
//! Not here: repeating and publishing (run).

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use self::Group::{Standalone, Standard};
use crate::awake::Awake;
use crate::cli::Arguments;
use crate::etcd::{Etcd, Spread};
use crate::machine::Machine;
use crate::measurements::bulk::{hundred_million, large, large_data, on_disk};
use crate::measurements::etcd_api::setup::Setup;
use crate::measurements::redis::servers::{Peers, Program};
use crate::measurements::watched::Extent;
use crate::measurements::{
    backups, capacity, compression, connections, contention, emulated, etcd_api, expiring, failover, footprint, growth,
    limits, many_keys, memory_node, overload, payments, redis, rejoin, scaling, security, splitting, transactions,
    versus, watched,
};
use crate::results::Run;
use crate::rounds::Rounds;
use crate::shapes::{SHAPES, Shape};
use crate::smoke::Size;

/// For a benchmark that repeats a fixed amount of work.
const UNTIMED: Option<(u64, f64)> = Some((3, 0.0));
/// These benchmarks have too many loads for rounds that span the default `flush_interval`, so they shorten it.
const SHORT_FLUSH_INTERVAL: [&str; 11] = [
    "shards",
    "security",
    "redis",
    "transactions",
    "payments",
    "contention",
    "separate-clients",
    "backups",
    "watches",
    "etcd-events",
    "etcd-stores",
];
/// The longest round of `--quick`.
const QUICK_SECONDS: f64 = 2.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Group {
    /// Runs by default.
    Standard,
    /// Runs on request. Its results may come from another build than the standard set, which their caption names.
    Standalone,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Benchmark {
    pub(crate) name: &'static str,
    pub(crate) group: Group,
    /// An estimate for two cores.
    pub(crate) expected_duration: Duration,
    /// The default number of rounds and their seconds, if the benchmark has rounds.
    rounds: Option<(u64, f64)>,
    pub(crate) title: &'static str,
}

const fn row(
    name: &'static str,
    group: Group,
    seconds: u64,
    rounds: Option<(u64, f64)>,
    title: &'static str,
) -> Benchmark {
    Benchmark { name, group, expected_duration: Duration::from_secs(seconds), rounds, title }
}

/// In the order in which they run and are repeated: the README's figures come first. Rounds of 31 s span a node's
/// default `flush_interval`. The writes of `on-disk` and `dev` fill a memtable within a shorter round. The rounds on
/// emulated machines are in emulated seconds.
#[rustfmt::skip]
pub(crate) const BENCHMARKS: [Benchmark; 40] = [
    row("etcd", Standard, 1150, Some((3, 31.0)), "puts, gets, a mix and batches on kv and on etcd"),
    row("shards", Standard, 380, Some((3, 10.0)), "puts, gets and a mix on 1, 8, 64 and 256 shards"),
    row("security", Standard, 390, Some((3, 10.0)), "insecure, secure and encrypted clusters"),
    row("redis", Standard, 950, Some((3, 8.0)), "the Redis port, gRPC, Valkey and Kvrocks, all with synced writes"),
    row("transactions", Standard, 320, Some((3, 8.0)), "cross-shard transactions, and snapshots"),
    row("light", Standard, 55, Some((3, 4.0)), "1,000 gets per second on one shard and on 300 shards"),
    row("limits", Standard, 25, Some((3, 1.0)), "machine limits: fsync, RocksDB and gRPC on their own"),
    row("splits", Standard, 100, UNTIMED, "100 shard splits under load"),
    row("backups", Standard, 255, Some((3, 15.0)), "backup and restore speed, and puts during backups and archiving"),
    row("watches", Standard, 170, Some((3, 10.0)), "puts with 10,000 open watches, some of them stalled"),
    row("expiry", Standard, 465, UNTIMED, "a million keys that expire within a minute"),
    row("memory", Standard, 60, UNTIMED, "nodes without data, then with a million keys"),
    row("idle", Standard, 260, UNTIMED, "1,000 idle shards on each of three nodes, without and with a watch"),
    row("connections", Standard, 365, UNTIMED, "idle Redis and gRPC connections, up to the file limit"),
    row("reconnects", Standard, 100, UNTIMED, "10,000 clients connect to the new leader at once after a failover"),
    row("on-disk", Standard, 280, Some((3, 10.0)), "ten times more data than memory, and replacing a node"),
    row("failover", Standalone, 270, None, "the pause of writes when a leader is killed or frozen, beside etcd"),
    row("sick-node", Standalone, 600, UNTIMED, "a leader's disk hangs or is slow, or a firewall hides it, beside etcd"),
    row("rejoin", Standalone, 100, UNTIMED, "writes after two nodes return at new addresses, with stale DNS"),
    row("payments", Standalone, 120, Some((3, 5.0)), "bounded add on one shard, beside blind puts and PostgreSQL"),
    row("contention", Standalone, 130, Some((3, 8.0)), "transactions on two keys, at their peak and at ten times it"),
    row("separate-clients", Standalone, 150, Some((3, 10.0)), "unary calls from 256 connections, beside etcd"),
    row("capacity", Standalone, 630, UNTIMED, "the predictions of kvctl capacity, compared with real loads"),
    row("overload", Standalone, 180, None, "1, 2 and 10 times the capacity for puts, and the recovery"),
    row("scale-out", Standalone, 560, Some((3, 0.25)), "3, 6 and 12 emulated machines, with equal clients per node"),
    row("redis-shards", Standalone, 140, Some((3, 0.25)), "Redis on one shard and on three, on emulated machines"),
    row("growth", Standalone, 420, None, "a cluster grows from 3 to 12 nodes under load, and shrinks again"),
    row("large-data", Standalone, 2700, UNTIMED, "loading, reading, backing up, repairing and deleting a GiB of data"),
    row("dev", Standalone, 150, Some((3, 20.0)), "kv-node --dev: the time to its first writes, and its memory"),
    row("compression", Standalone, 480, UNTIMED, "compression on the wire: bytes and CPU time in each mode"),
    row("large", Standalone, 1600, None, "10 GiB: splits, backup, node replacement and restarts under load"),
    row("many-keys", Standalone, 630, Some((3, 4.0)), "two million keys on a slow disk: YCSB beside Kvrocks, and more"),
    row("hundred-million", Standalone, 3600, None, "100 million keys: load, TTLs, backup, crash and node replacement"),
    row("etcd-requests", Standalone, 260, Some((3, 31.0)), "etcd API: Kubernetes' updates, and gets, beside etcd"),
    row("etcd-list", Standalone, 480, UNTIMED, "etcd API: 200,000 objects listed in pages, beside etcd"),
    row("etcd-events", Standalone, 160, Some((3, 10.0)), "etcd API: from put to event with 1,000 watches, beside etcd"),
    row("etcd-bursts", Standalone, 400, UNTIMED, "etcd API: large deletions, and 1,000 resuming watches, beside etcd"),
    row("etcd-large", Standalone, 1800, Some((3, 31.0)), "etcd API: a store of 12 GiB with a memory budget of 1 GiB"),
    row("etcd-stores", Standalone, 280, Some((3, 10.0)), "etcd API: 100 stores, ten of them busy"),
    row("etcd-hour", Standalone, 3630, None, "etcd API: an hour of updates with compaction, beside etcd"),
];

pub(crate) fn is_standalone(name: &str) -> bool {
    BENCHMARKS.iter().any(|benchmark| benchmark.name == name && benchmark.group == Standalone)
}

/// Returns the benchmarks that the command line selects. The name of a workload selects `etcd`.
pub(crate) fn selected(arguments: &Arguments) -> Result<Vec<Benchmark>> {
    for name in &arguments.only {
        let mut known = BENCHMARKS.iter().map(|benchmark| benchmark.name).chain(SHAPES.map(|shape| shape.name));
        ensure!(known.any(|known| known == name), "unknown benchmark {name:?}: see --list");
    }
    let names_workload = SHAPES.iter().any(|shape| arguments.names(shape.name));
    ensure!(!names_workload || arguments.publish.is_none(), "single workloads cannot be published: use --only etcd");
    let is_selected = |benchmark: &Benchmark| match benchmark.name {
        name if arguments.compression => name == "compression",
        name if !arguments.only.is_empty() => arguments.names(name) || (name == "etcd" && names_workload),
        name if arguments.quick => matches!(name, "etcd" | "limits"),
        _ => arguments.all || benchmark.group == Standard,
    };
    Ok(BENCHMARKS.into_iter().filter(is_selected).collect())
}

impl Benchmark {
    /// Runs the benchmark on new clusters.
    pub(crate) async fn measure(&self, arguments: &Arguments, machine: &Machine) -> Result<Run> {
        let (count, seconds) = Size { full: self.rounds.unwrap_or((1, 0.0)), smoke: (1, 0.4) }.get();
        let rounds = arguments.rounds(count, if arguments.quick { seconds.min(QUICK_SECONDS) } else { seconds })?;
        let mut run = Run::starting_now(self.name, machine);
        run.round_count = if self.rounds.is_some() { rounds.count } else { 1 };
        if self.rounds.is_some_and(|(_, seconds)| seconds > 0.0) {
            run.round_seconds = rounds.duration.as_secs_f64();
        }
        let mut lines = arguments.lines.clone();
        if SHORT_FLUSH_INTERVAL.contains(&self.name) && !lines.iter().any(|line| line.contains("flush_interval")) {
            run.flush_seconds = rounds.flush_seconds();
            lines.extend(run.flush_seconds.map(|seconds| format!("flush_interval = \"{seconds}s\"")));
        }
        let lines = lines.as_slice();
        run.results = match self.name {
            "etcd" => {
                let etcd = start_etcd(arguments).await?;
                let spreads = arguments.etcd_connections.map_or(vec![Spread::Members, Spread::Leader], |one| vec![one]);
                versus::compare(lines, &shapes(arguments)?, rounds, etcd.as_ref(), &spreads).await?
            }
            "separate-clients" => {
                let etcd = start_etcd(arguments).await?;
                let shapes: Vec<_> = SHAPES.into_iter().filter(|shape| shape.separate).collect();
                versus::compare(lines, &shapes, rounds, etcd.as_ref(), &[Spread::Leader]).await?
            }
            "shards" => scaling::SHARDS.measure(lines, rounds).await?,
            "security" => security::measure(lines, rounds).await?,
            "redis" => {
                let peers = Peers {
                    redis: Program::find(&arguments.redis, "--redis").await?,
                    kvrocks: Program::find(&arguments.kvrocks, "--kvrocks").await?,
                };
                redis::measure(lines, rounds, &peers).await?
            }
            "failover" => {
                let kills = Size { full: arguments.kills, smoke: 1 }.get();
                run.round_count = kills as u64;
                let rounds = Rounds { count: run.round_count, ..rounds };
                failover::measure(lines, rounds, start_etcd(arguments).await?).await?
            }
            "sick-node" => {
                let etcd = (arguments.etcd != "none").then(|| Path::new(&arguments.etcd));
                rounds.repeat(async || failover::sick_node::measure(lines, etcd).await).await?
            }
            "rejoin" => rounds.repeat(async || rejoin::measure(lines).await).await?,
            "payments" => rounds.repeat(async || payments::measure(lines, rounds).await).await?,
            "contention" => rounds.repeat(async || contention::measure(lines, rounds).await).await?,
            "transactions" => rounds.repeat(async || transactions::measure(lines, rounds).await).await?,
            "light" => scaling::LIGHT.measure(lines, rounds).await?,
            "limits" => rounds.repeat(async || limits::round(rounds.duration).await).await?,
            "splits" => rounds.repeat(async || splitting::measure(lines).await).await?,
            "backups" => rounds.repeat(async || backups::measure(lines, rounds.duration).await).await?,
            "watches" => {
                let streams = Size { full: arguments.streams, smoke: 10 }.get();
                let round = async || {
                    let etcd = start_etcd(arguments).await?;
                    watched::measure(lines, Extent { streams, round: rounds.duration }, etcd.as_ref()).await
                };
                rounds.repeat(round).await?
            }
            "expiry" => rounds.repeat(async || expiring::measure(lines).await).await?,
            "memory" => rounds.repeat(async || footprint::memory(lines).await).await?,
            "idle" => rounds.repeat(async || footprint::idle(lines).await).await?,
            "connections" => rounds.repeat(async || connections::idle(lines).await).await?,
            "reconnects" => rounds.repeat(async || connections::storms(lines).await).await?,
            "on-disk" => on_disk::measure(lines, arguments.budget_mib, rounds).await?,
            "capacity" => rounds.repeat(async || capacity::measure(lines).await).await?,
            "overload" => overload::measure(lines).await?,
            "growth" => growth::measure(lines).await?,
            large_data::NAME => {
                let round = async || {
                    let kvrocks = Program::find(&arguments.kvrocks, "--kvrocks").await?;
                    large_data::measure(&arguments.large_data(), kvrocks).await
                };
                rounds.repeat(round).await?
            }
            "dev" => memory_node::measure(rounds).await?,
            "compression" => compression::measure(rounds).await?,
            large::NAME => {
                let gib = Size { full: arguments.gib, smoke: large::GIB_MIN }.get();
                large::measure(lines, gib).await?
            }
            many_keys::NAME => {
                let keys = Size { full: arguments.keys.unwrap_or(many_keys::DEFAULT_KEYS), smoke: 5000 }.get();
                many_keys::measure(lines, keys, rounds, Program::find(&arguments.kvrocks, "--kvrocks").await?).await?
            }
            hundred_million::NAME => {
                let full = arguments.keys.unwrap_or(hundred_million::DEFAULT_KEYS);
                hundred_million::measure(lines, Size { full, smoke: hundred_million::KEYS_MIN }.get()).await?
            }
            name if emulated::includes(name) => emulated::measure(name, lines, rounds).await?,
            name if etcd_api::includes(name) => {
                let etcd = (arguments.etcd != "none").then(|| Path::new(&arguments.etcd));
                let against = arguments.against.as_deref();
                let setup = Setup { options: arguments.etcd_api.sized(), rounds, lines, etcd, against };
                etcd_api::measure(name, &setup).await?
            }
            name => bail!("the benchmark {name} is listed, but not implemented"),
        };
        Ok(run)
    }
}

/// Returns the selected workloads. One that this machine cannot run is skipped, or is an error if `--only` names it.
fn shapes(arguments: &Arguments) -> Result<Vec<Shape>> {
    let takes_defaults = arguments.only.is_empty() || arguments.names("etcd");
    let is_default = |shape: &Shape| takes_defaults && if arguments.quick { shape.quick } else { shape.is_published() };
    let mut shapes: Vec<_> =
        SHAPES.into_iter().filter(|shape| is_default(shape) || arguments.names(shape.name)).collect();
    if shapes.iter().any(|shape| shape.awake)
        && let Err(error) = Awake::keep().context("cannot disable CPU sleep states")
    {
        if !takes_defaults {
            return Err(error);
        }
        eprintln!("skipping the workloads with CPU sleep off: {error:#}");
        shapes.retain(|shape| !shape.awake);
    }
    Ok(shapes)
}

/// Starts etcd unless it is skipped.
async fn start_etcd(arguments: &Arguments) -> Result<Option<Etcd>> {
    if arguments.etcd == "none" {
        return Ok(None);
    }
    Etcd::start(Path::new(&arguments.etcd)).await.map(Some)
}
