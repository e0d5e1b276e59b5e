//! Benchmark results, as saved in docs/bench/latest.json.
//!
//! Not here: evaluating results (goals).

mod background;
pub(crate) mod connections;
pub(crate) mod large;
pub(crate) mod large_data;
pub(crate) mod overload;

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kv_load::Report;
use serde::{Deserialize, Serialize};

pub(crate) use self::background::{Backups, Expiring, Splitting, Watched, WatchedSystem};
use crate::machine::Machine;

/// By workload: one sample a round.
pub(crate) type LoadSamples = BTreeMap<String, Vec<Sample>>;

/// The results of a benchmark that is repeated as a whole, each time on new clusters.
pub(crate) type EachRound<T> = Vec<T>;

/// Everything measured.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Record {
    /// One for each benchmark that has results.
    pub(crate) runs: Vec<Run>,
    /// Load shapes on both systems, by the shape's name.
    pub(crate) shapes: BTreeMap<String, Versus>,
    /// Machine limits, by name.
    pub(crate) limits: BTreeMap<String, Vec<Limit>>,
    /// One for each shard whose leader was killed.
    pub(crate) failover: Vec<Gap>,
    pub(crate) transactions: Vec<Transactions>,
    pub(crate) expiring: Option<EachRound<Expiring>>,
    pub(crate) capacity: Option<EachRound<Vec<Prediction>>>,
    pub(crate) overload: Option<overload::Overload>,
    pub(crate) large_data: Option<EachRound<large_data::LargeData>>,
    pub(crate) splitting: Option<EachRound<Splitting>>,
    pub(crate) backups: Option<EachRound<Backups>>,
    pub(crate) watched: Option<EachRound<Watched>>,
    pub(crate) redis: Option<Redis>,
    pub(crate) idle: Option<EachRound<Idle>>,
    pub(crate) connections: Option<EachRound<Vec<connections::IdleConnections>>>,
    pub(crate) reconnects: Option<EachRound<Vec<connections::ReconnectStorm>>>,
    pub(crate) memory: Option<EachRound<Memory>>,
    pub(crate) large: Option<large::Large>,
    pub(crate) shards: Option<Scaling>,
    pub(crate) nodes: Option<Scaling>,
    pub(crate) light: Option<Scaling>,
    pub(crate) on_disk: Option<OnDisk>,
    /// Each cluster's title and samples. The first is the baseline.
    pub(crate) security: Option<Vec<(String, LoadSamples)>>,
    /// By benchmark.
    pub(crate) tables: BTreeMap<String, SavedTable>,
}

/// Results that their benchmark has formatted, with the figures that the README may quote.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct SavedTable {
    /// Markdown.
    pub(crate) text: String,
    /// The number of clients, objects, watches, stores or GiB.
    pub(crate) size: f64,
    /// The names of the system under test and of its baseline.
    pub(crate) systems: [String; 2],
    /// The rounds of both systems, by the title of their row.
    pub(crate) figures: BTreeMap<String, [Vec<f64>; 2]>,
    /// Whether a final check failed, such as the verification or the count of the data.
    pub(crate) has_failed: bool,
}

impl From<String> for SavedTable {
    fn from(text: String) -> Self {
        Self { text, ..Self::default() }
    }
}

/// The circumstances of one benchmark's results.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Run {
    pub(crate) benchmark: String,
    pub(crate) date: String,
    pub(crate) machine: Machine,
    /// The number of rounds and their seconds, which are 0 if a round does a fixed amount of work.
    pub(crate) rounds: Option<(u64, f64)>,
    /// The nodes' `flush_interval`, if it was shortened to fit into a round.
    pub(crate) flush_seconds: Option<u64>,
    /// The version of etcd, if it took part.
    pub(crate) etcd: String,
    /// Failed operations, in all rounds and systems.
    pub(crate) failed: u64,
    /// The MiB that the mean node flushed and compacted in each of kv's write rounds, if the benchmark observes it.
    #[serde(default)]
    pub(crate) flushed_mib: Vec<f64>,
    pub(crate) conditions: Option<Conditions>,
    /// The factor on the limits for disturbances with which the run was published.
    pub(crate) tolerance: f64,
}

/// The state of the machine during a run. Percentages are of all CPUs.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Conditions {
    pub(crate) steal_percent: f64,
    pub(crate) others_percent: f64,
    /// The time of a fixed computation: the mean of before and after the run.
    pub(crate) calibration_us: f64,
}

/// One shape on both systems: one sample a round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Versus {
    pub(crate) kv: Vec<Sample>,
    pub(crate) etcd: Vec<Sample>,
}

/// One short run of a load.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Sample {
    pub(crate) per_second: f64,
    pub(crate) keys_per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
    pub(crate) max_us: f64,
    /// CPU time of all nodes per operation.
    pub(crate) nodes_us: f64,
    /// CPU time of the load generator per operation.
    pub(crate) own_us: f64,
    /// The MiB that the mean node flushed and compacted, in a write round of kv.
    pub(crate) flushed_mib: Option<f64>,
    pub(crate) failed: u64,
}

/// One sample of a machine limit.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Limit {
    pub(crate) per_second: f64,
    pub(crate) p50_us: f64,
    pub(crate) p99_us: f64,
}

/// How long no write of a shard was acknowledged.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Gap {
    pub(crate) shard: u64,
    pub(crate) ms: f64,
}

/// Results of one workload of the transaction benchmark.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Transactions {
    pub(crate) what: String,
    pub(crate) clients: usize,
    /// Mean attempts per commit, in each round.
    pub(crate) attempts: Vec<f64>,
    pub(crate) rounds: Vec<Sample>,
}

/// The CPU use of the busiest node, as `kvctl capacity` predicted it and as it was then measured.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Prediction {
    pub(crate) load: String,
    pub(crate) scenario: String,
    pub(crate) per_second: f64,
    pub(crate) expected_cores: f64,
    pub(crate) max_cores: f64,
    pub(crate) measured_cores: f64,
}

/// Results of the Redis benchmark.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Redis {
    /// The name and version of Valkey or Redis, or empty if it was skipped.
    pub(crate) version: String,
    /// The name and version of Kvrocks, or empty if it was skipped.
    #[serde(default)]
    pub(crate) kvrocks_version: String,
    /// By the load's name: one sample a round.
    pub(crate) loads: BTreeMap<String, BTreeMap<Served, Vec<Sample>>>,
}

/// A system in the Redis benchmark.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Served {
    /// The kv cluster, through its Redis port.
    Resp,
    /// The kv cluster, through kv-client.
    Grpc,
    /// One redis-server.
    Single,
    /// A redis-server with two replicas that every write waits for.
    Replicated,
    /// One Kvrocks server.
    Kvrocks,
}

/// Results of the benchmark of idle shards, by node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Idle {
    pub(crate) shards: u32,
    /// CPU use in percent of one core.
    pub(crate) node_percent: Vec<f64>,
    /// The memory growth per replica.
    pub(crate) replica_kib: Vec<f64>,
    /// CPU use while a watch covers all shards.
    #[serde(default)]
    pub(crate) watched_node_percent: Vec<f64>,
    /// Memory per replica while a watch covers all shards.
    #[serde(default)]
    pub(crate) watched_replica_kib: Vec<f64>,
}

/// Resident memory by node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Memory {
    pub(crate) empty_mib: Vec<f64>,
    /// Resident memory some time after a million keys were written.
    pub(crate) million_mib: Vec<f64>,
    /// Peak resident memory up to that time.
    pub(crate) million_peak_mib: Vec<f64>,
}

/// The size of a cluster and of the keyspace under load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Layout {
    pub(crate) nodes: usize,
    pub(crate) shards: u32,
}

/// Results of the same workloads on several layouts.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Scaling {
    /// The first layout is the baseline.
    pub(crate) kv: Vec<LayoutSamples>,
}

/// One layout's results.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct LayoutSamples {
    pub(crate) layout: Layout,
    pub(crate) loads: LoadSamples,
}

/// Results with a data set of ten times the memory budget.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct OnDisk {
    pub(crate) budget_mib: u64,
    /// The size of all values, before replication.
    pub(crate) data_mib: u64,
    pub(crate) load_seconds: f64,
    /// CPU time of all nodes for loading and the compactions that followed.
    pub(crate) load_cpu_seconds: f64,
    /// The mean node's disk writes for loading and the compactions that followed.
    pub(crate) written_mib: f64,
    /// The mean node's SST and blob files after loading.
    pub(crate) stored_mib: f64,
    pub(crate) loads: LoadSamples,
    /// The same loads on a cluster whose data fits in its caches.
    #[serde(default)]
    pub(crate) cached_loads: LoadSamples,
    /// Peak resident memory by node, before the replacement.
    pub(crate) peak_mib: Vec<f64>,
    /// From the start of an empty node until it is a voter of every shard.
    pub(crate) replace_seconds: f64,
}

impl Layout {
    pub(crate) const fn new(nodes: usize, shards: u32) -> Self {
        Self { nodes, shards }
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{} nodes, {} shard{}", self.nodes, self.shards, if self.shards == 1 { "" } else { "s" })
    }
}

impl Scaling {
    /// Empty if the workload was not measured on this layout.
    pub(crate) fn samples(&self, layout: Layout, load: &str) -> &[Sample] {
        let system = self.kv.iter().find(|system| system.layout == layout);
        system.and_then(|system| system.loads.get(load)).map_or(&[], Vec::as_slice)
    }
}

impl Run {
    pub(crate) fn starting_now(benchmark: &str, machine: &Machine) -> Self {
        let date = kv_proto::datetime::format_seconds(std::time::SystemTime::now());
        Self { benchmark: benchmark.to_owned(), date, machine: machine.clone(), ..Self::default() }
    }

    pub(crate) fn day(&self) -> &str {
        self.date.split('T').next().unwrap_or_default()
    }
}

impl Record {
    pub(crate) fn run(&self, benchmark: &str) -> Option<&Run> {
        self.runs.iter().find(|run| run.benchmark == benchmark)
    }

    /// Empty if the load was not measured.
    pub(crate) fn transaction_rounds(&self, what: &str, clients: usize) -> &[Sample] {
        let load = self.transactions.iter().find(|load| load.what == what && load.clients == clients);
        load.map_or(&[], |load| &load.rounds)
    }

    /// Returns the rounds of each workload on each system.
    pub(crate) fn series(&self) -> impl Iterator<Item = &Vec<Sample>> {
        let layouts = [&self.shards, &self.nodes, &self.light].into_iter().flatten().flat_map(|scaling| &scaling.kv);
        layouts
            .flat_map(|layout| layout.loads.values())
            .chain(self.shapes.values().flat_map(|versus| [&versus.kv, &versus.etcd]))
            .chain(self.security.iter().flatten().flat_map(|(_, loads)| loads.values()))
            .chain(self.redis.iter().flat_map(|redis| redis.loads.values()).flat_map(BTreeMap::values))
            .chain(self.on_disk.iter().flat_map(|disk| disk.loads.values().chain(disk.cached_loads.values())))
            .chain(self.transactions.iter().map(|load| &load.rounds))
    }

    /// Returns the mean deviation of a round's throughput from its median, for the median series. One erratic series
    /// is a property of its system, whereas a disturbance affects most of them.
    pub(crate) fn spread_percent(&self) -> f64 {
        median(self.series().filter_map(|samples| {
            let usual = median(samples.iter().map(|sample| sample.per_second));
            let deviations: f64 = samples.iter().map(|sample| (sample.per_second - usual).abs()).sum();
            (usual > 0.0).then(|| 100.0 * deviations / usual / samples.len() as f64)
        }))
    }

    /// Merges in the results of a later run.
    pub(crate) fn update(&mut self, measured: Self) {
        self.runs.retain(|run| measured.run(&run.benchmark).is_none());
        self.runs.extend(measured.runs);
        self.tables.extend(measured.tables);
        self.security = measured.security.or(self.security.take());
        self.shapes.extend(measured.shapes);
        self.limits.extend(measured.limits);
        if !measured.failover.is_empty() {
            self.failover = measured.failover;
        }
        if !measured.transactions.is_empty() {
            self.transactions = measured.transactions;
        }
        self.expiring = measured.expiring.or(self.expiring.take());
        self.capacity = measured.capacity.or(self.capacity.take());
        self.overload = measured.overload.or(self.overload.take());
        self.large_data = measured.large_data.or(self.large_data.take());
        self.splitting = measured.splitting.or(self.splitting.take());
        self.backups = measured.backups.or(self.backups.take());
        self.watched = measured.watched.or(self.watched.take());
        self.redis = measured.redis.or(self.redis.take());
        self.idle = measured.idle.or(self.idle.take());
        self.connections = measured.connections.or(self.connections.take());
        self.reconnects = measured.reconnects.or(self.reconnects.take());
        self.memory = measured.memory.or(self.memory.take());
        self.large = measured.large.or(self.large.take());
        self.shards = measured.shards.or(self.shards.take());
        self.nodes = measured.nodes.or(self.nodes.take());
        self.light = measured.light.or(self.light.take());
        self.on_disk = measured.on_disk.or(self.on_disk.take());
    }

    /// Reads saved results. Returns an empty record if the file does not exist.
    pub(crate) fn load(file: &Path) -> Result<Self> {
        if !file.exists() {
            return Ok(Self::default());
        }
        let text = fs::read_to_string(file)?;
        serde_json::from_str(&text).with_context(|| format!("{} is not a valid benchmark results file", file.display()))
    }

    /// Writes all results to `file`.
    pub(crate) fn save(&self, file: &Path) -> Result<()> {
        if let Some(directory) = file.parent() {
            fs::create_dir_all(directory)?;
        }
        fs::write(file, serde_json::to_string_pretty(self)? + "\n").with_context(|| format!("{}", file.display()))
    }
}

impl Redis {
    /// Empty if it was not measured.
    pub(crate) fn samples(&self, load: &str, served: Served) -> &[Sample] {
        self.loads.get(load).and_then(|load| load.get(&served)).map_or(&[], Vec::as_slice)
    }
}

impl Served {
    /// In the order they are shown.
    pub(crate) const ALL: [Self; 5] = [Self::Resp, Self::Grpc, Self::Single, Self::Replicated, Self::Kvrocks];

    /// Returns the short name for progress output.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Resp => "kv",
            Self::Grpc => "kv grpc",
            Self::Single => "redis",
            Self::Replicated => "redis+2",
            Self::Kvrocks => "kvrocks",
        }
    }
}

impl From<&Report> for Sample {
    #[allow(clippy::cast_precision_loss)]
    fn from(report: &Report) -> Self {
        let all = report.all();
        let micros = |percentile| all.latency.value_at_percentile(percentile) as f64;
        // Counts the successful operations that began in the round. `done` omits the last one of each client, which
        // in a short round penalises the system with the higher latency.
        let operations = all.latency.len();
        let keys_each = all.keys.max(1) as f64 / all.done.max(1) as f64;
        let micros_each = |spent: Duration| rounded(spent.as_secs_f64() * 1e6 / operations.max(1) as f64);
        Self {
            per_second: rounded(report.per_second(operations)),
            keys_per_second: rounded(report.per_second(operations) * keys_each),
            p50_us: micros(50.0),
            p99_us: micros(99.0),
            max_us: all.latency.max() as f64,
            nodes_us: micros_each(report.cost.nodes.unwrap_or_default()),
            own_us: micros_each(report.cost.own),
            flushed_mib: None,
            failed: all.failed,
        }
    }
}

/// Returns the median CPU time of all nodes per operation, if it was measured.
pub(crate) fn cpu_us(samples: &[Sample]) -> Option<f64> {
    Some(median(samples.iter().map(|sample| sample.nodes_us))).filter(|cost| *cost > 0.0)
}

/// Returns the median keys per second, if it was measured.
pub(crate) fn rate(samples: &[Sample]) -> Option<f64> {
    Some(median(samples.iter().map(|sample| sample.keys_per_second))).filter(|rate| *rate > 0.0)
}

/// Returns the number of operations that failed in all rounds.
pub(crate) fn failures(samples: &[Sample]) -> u64 {
    samples.iter().map(|sample| sample.failed).sum()
}

/// Returns the maximum, or 0 for no values.
pub(crate) fn most(figures: &[f64]) -> f64 {
    figures.iter().copied().fold(0.0, f64::max)
}

/// Rounds to two decimals, which is finer than the noise.
pub(crate) fn rounded(figure: f64) -> f64 {
    (figure * 100.0).round() / 100.0
}

/// Returns the median, or 0 for no values.
pub(crate) fn median(figures: impl IntoIterator<Item = f64>) -> f64 {
    let mut figures: Vec<f64> = figures.into_iter().collect();
    figures.sort_by(f64::total_cmp);
    let middle = figures.len() / 2;
    match figures.get(middle) {
        None => 0.0,
        Some(upper) if figures.len() % 2 == 1 => *upper,
        Some(upper) => f64::midpoint(figures.get(middle - 1).copied().unwrap_or(*upper), *upper),
    }
}

/// Formats a figure as `12,345`. Returns an empty string for 0, which means "not measured".
pub(crate) fn whole(figure: f64) -> String {
    if figure <= 0.0 {
        return String::new();
    }
    let digits = format!("{figure:.0}");
    let mut grouped = String::new();
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped
}

#[cfg(test)]
mod tests {
    use kv_load::{Cost, Kind, Stats};

    use super::*;

    #[test]
    fn operations_in_flight_at_the_end_of_a_round_count() {
        // 100 clients with a latency of 250 ms complete 400 batches per second, of which 300 lie wholly in the round.
        let mut stats = Stats { done: 300, keys: 3000, ..Stats::default() };
        stats.latency.record_n(250_000, 400).unwrap();
        let cost = Cost { own: Duration::ZERO, nodes: Some(Duration::from_secs(1)), resident: Vec::new() };
        let report = Report { seconds: 1.0, results: [(Kind::Put, stats)].into(), cost, unsent: 0, keys: 1 };
        let sample = Sample::from(&report);
        assert_eq!([sample.per_second, sample.keys_per_second, sample.nodes_us], [400.0, 4000.0, 2500.0]);
    }

    #[test]
    fn results_with_former_key_names_still_load() {
        let saved = r#"{
            "writes_per_second": 1, "alone_p50_ms": 1, "alone_p99_ms": 1, "watched_p50_ms": 1, "watched_p99_ms": 1,
            "told": 7, "told_p50_ms": 8, "told_p99_ms": 9, "node_mib": 1
        }"#;
        let system: WatchedSystem = serde_json::from_str(saved).unwrap();
        assert_eq!((system.events, system.delivery_p50_ms, system.delivery_p99_ms), (7, 8.0, 9.0));
        assert_eq!(serde_json::from_str::<Machine>(r#"{"processor": "EPYC"}"#).unwrap().cpu, "EPYC");
    }

    #[test]
    fn a_median_is_the_middle() {
        assert_eq!(median([]), 0.0);
        assert_eq!(median([3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median([4.0, 1.0, 2.0, 3.0]), 2.5);
    }

    #[test]
    fn a_part_is_of_the_last_run_that_measured_it() {
        let run = |commit: &str, parts: &[&str]| {
            let machine = Machine { commit: commit.to_owned(), ..Machine::default() };
            Record { runs: parts.iter().map(|part| Run::starting_now(part, &machine)).collect(), ..Record::default() }
        };
        let mut kept = Record::default();
        for (commit, parts) in [("a", vec!["put-1", "idle"]), ("b", vec!["large"]), ("c", vec!["idle", "large"])] {
            kept.update(run(commit, &parts));
        }
        let stand: Vec<_> = kept.runs.iter().map(|run| (run.machine.commit.as_str(), run.benchmark.as_str())).collect();
        assert_eq!(stand, [("a", "put-1"), ("c", "idle"), ("c", "large")]);
    }

    #[test]
    fn the_figures_that_are_kept_load_and_take_those_of_redis() {
        let mut kept =
            Record::load(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/bench/latest.json")).unwrap();
        let loads = [("set-1".to_owned(), [(Served::Single, vec![Sample::default()])].into())].into();
        kept.update(Record {
            redis: Some(Redis { version: "7.0.15".to_owned(), loads, ..Redis::default() }),
            ..Record::default()
        });
        kept.update(Record::default());
        let read: Record = serde_json::from_str(&serde_json::to_string(&kept).unwrap()).unwrap();
        assert!(!read.shapes.is_empty());
        assert_eq!(read.redis.unwrap().samples("set-1", Served::Single).len(), 1);
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("deep/record.json");
        assert!(Record::load(&file).unwrap().shapes.is_empty());
        let mut record = Record::default();
        record.shapes.insert("put-1".to_owned(), Versus { kv: vec![Sample::default()], etcd: vec![] });
        record.save(&file).unwrap();
        assert_eq!(Record::load(&file).unwrap().shapes.len(), 1);
    }
}
