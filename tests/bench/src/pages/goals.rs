//! Defines the project's performance goals and checks benchmark results against them.
//!
//! Not here: measuring.

use crate::markdown::{decimals, range, spread, spread_of};
use crate::measurements::scaling::{GET, MIXED, PUT};
use crate::record::Served::{Grpc, Kvrocks, Replicated, Resp, Single};
use crate::record::{Idle, Layout, Record, Sample, Scaling, Served, Versus, failures, median, most, whole};

/// The memory budget that the test harness gives each node.
const BUDGET_MIB: f64 = 512.0;

/// One row of the table.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Goal {
    /// "SUBJECT: detail".
    pub(crate) what: &'static str,
    pub(crate) goal: &'static str,
    /// The result, or "not measured". A ratio is followed by the figure and its baseline.
    pub(crate) measured: String,
    /// None if not measured.
    pub(crate) met: Option<bool>,
}

/// A figure and the baseline that its goal refers to.
#[derive(Default)]
struct Comparison {
    figure: f64,
    baseline: f64,
    /// Failed operations, on either side.
    failed: u64,
    /// The ratio in each round, if both sides were measured in the same rounds.
    ratios: Vec<f64>,
}

impl Comparison {
    fn of(subject: &[Sample], baseline: &[Sample], figure: &dyn Fn(&Sample) -> f64) -> Self {
        Self {
            figure: median(subject.iter().map(figure)),
            baseline: median(baseline.iter().map(figure)),
            failed: failures(subject) + failures(baseline),
            ratios: subject.iter().zip(baseline).map(|(ours, theirs)| figure(ours) / figure(theirs)).collect(),
        }
    }

    /// Describes the ratio and both figures. A failed operation misses the goal.
    fn verdict(self, is_met: impl Fn(f64) -> bool) -> (String, bool) {
        let ratio = if self.baseline > 0.0 { self.figure / self.baseline } else { 0.0 };
        let show = |value: f64| if value < 100.0 { format!("{value:.1}") } else { whole(value) };
        let mut text = format!("{ratio:.2} x ({} / {})", show(self.figure), show(self.baseline));
        text.extend(range(&self.ratios, |ratio| format!("{ratio:.2}")).map(|range| format!(", rounds {range} x")));
        if self.failed == 0 { (text, is_met(ratio)) } else { (format!("{text}, {} failed", self.failed), false) }
    }
}

/// All goals, in their order.
pub(crate) fn goals(record: &Record) -> Vec<Goal> {
    let mut goals = vec![
        throughput(record, PUT, "puts: throughput, 256 clients", 8.0, "at least 8 x etcd"),
        latency(record, PUT, "puts: p99, 256 clients", |sample| sample.p99_us, 1.0 / 3.0, "at most a third of etcd's"),
        latency(record, "put-1", "puts: median, 1 client", |sample| sample.p50_us, 0.6, "at most 0.6 x etcd's"),
        latency(
            record,
            PUT,
            "puts: CPU, 256 clients",
            |sample| sample.nodes_us,
            1.0 / 6.0,
            "at most a sixth of etcd's",
        ),
        group_commit(record),
        throughput(record, GET, "linearizable gets: 256 clients", 6.0, "at least 6 x etcd"),
        throughput(record, "mixed-256", "mixed load: 256 clients", 6.0, "at least 6 x etcd"),
        batches(record),
        gaps(record),
        row(
            "many shards: CPU per put, 8 shards",
            "at most 1.5 x one shard",
            shard_cost(record.shards.as_ref(), 8, PUT, 1.5),
        ),
        row(
            "many shards: CPU per put, 64 shards",
            "at most 3.5 x one shard",
            shard_cost(record.shards.as_ref(), 64, PUT, 3.5),
        ),
        row(
            "many shards: CPU per operation of the mixed load, 8 shards",
            "at most 1.8 x one shard",
            shard_cost(record.shards.as_ref(), 8, MIXED, 1.8),
        ),
        row(
            "many shards: CPU per get, 1,000 gets/s over 300 shards",
            "at most 2 x one shard",
            shard_cost(record.light.as_ref(), 300, GET, 2.0),
        ),
        idle(record, "idle shards: 1,000", |idle| (most(&idle.node_percent), most(&idle.replica_kib))),
        idle(record, "idle shards: 1,000, all watched", |idle| {
            (most(&idle.watched_node_percent), most(&idle.watched_replica_kib))
        }),
        expiry_delay(record),
        expiry_latency(record),
        split_pause(record),
        two_shards(record),
        payments(record),
        watched_puts(record),
        empty(record),
        million(record),
        large(record),
        row("connections: idle Redis client", "at most 2 KiB", connection_memory(record, "Redis", 2.0)),
        row("connections: idle gRPC client", "at most 8 KiB", connection_memory(record, "gRPC", 8.0)),
    ];
    goals.extend(REDIS_GOALS.iter().map(|goal| redis_goal(record, goal)));
    goals
}

/// A goal for the throughput of the Redis port: its title, load, baseline, minimum ratio and text.
type RedisGoal = (&'static str, &'static str, (&'static str, Served), f64, &'static str);

#[rustfmt::skip]
const REDIS_GOALS: [RedisGoal; 12] = [
    ("Redis clients: SET", "set-256", ("set-256", Single), 1.0, "at least 1 x one Valkey"),
    ("Redis clients: GET", "get-256", ("get-256", Single), 1.0, "at least 1 x one Valkey"),
    ("Redis clients: SET on all nodes", "set-256-spread", ("set-256", Resp), 0.8, "at least 0.8 x on the leader"),
    ("Redis clients: pipelined SET", "set-pipelined", ("set-pipelined", Single), 0.75, "at least 0.75 x one Valkey"),
    ("Redis clients: pipelined SET", "set-pipelined", ("set-pipelined", Replicated), 1.0, "at least 1 x with WAIT 2"),
    ("Redis clients: pipelined GET", "get-pipelined", ("get-pipelined", Single), 0.6, "at least 0.6 x one Valkey"),
    ("Redis clients: pipelined GET", "get-pipelined", ("get-pipelined", Kvrocks), 1.0, "at least 1 x Kvrocks"),
    ("Redis clients: LPUSH", "lpush-256", ("lpush-256", Single), 0.9, "at least 0.9 x one Valkey"),
    ("Redis clients: HSET", "hset-256", ("hset-256", Single), 0.6, "at least 0.6 x one Valkey"),
    ("Redis clients: ZADD", "zadd-256", ("zadd-256", Single), 0.5, "at least 0.5 x one Valkey"),
    ("Redis clients: SET", "set-256", ("set-256", Grpc), 0.95, "at least 0.95 x gRPC"),
    ("Redis clients: GET", "get-256", ("get-256", Grpc), 0.95, "at least 0.95 x gRPC"),
];

fn row(what: &'static str, goal: &'static str, measured: Option<(String, bool)>) -> Goal {
    let met = measured.as_ref().map(|(_, met)| *met);
    Goal { what, goal, measured: measured.map_or_else(|| "not measured".to_owned(), |(text, _)| text), met }
}

/// Compares kv's median with etcd's, if both were measured.
fn with_etcd(record: &Record, shape: &str, figure: impl Fn(&Sample) -> f64) -> Option<Comparison> {
    let Versus { kv, etcd } = record.shapes.get(shape)?;
    Some(Comparison::of(kv, etcd, &figure)).filter(|found| found.figure > 0.0 && found.baseline > 0.0)
}

/// Judges the median of the rounds, if there are any.
fn at_least(rounds: impl Iterator<Item = f64>, goal: f64, unit: &str) -> Option<(String, bool)> {
    let rounds: Vec<f64> = rounds.collect();
    (!rounds.is_empty()).then(|| (format!("{} {unit}", spread(&rounds, whole)), median(rounds) >= goal))
}

/// Judges the worst of the rounds, if there are any.
fn at_most(rounds: impl Iterator<Item = f64>, limit: f64, unit: &str) -> Option<(String, bool)> {
    let rounds: Vec<f64> = rounds.collect();
    (!rounds.is_empty()).then(|| (format!("{} {unit}", spread(&rounds, decimals::<1>)), most(&rounds) <= limit))
}

fn throughput(record: &Record, shape: &str, what: &'static str, least: f64, goal: &'static str) -> Goal {
    let found = with_etcd(record, shape, |sample| sample.per_second);
    row(what, goal, found.map(|found| found.verdict(|ratio| ratio >= least)))
}

fn latency(
    record: &Record,
    shape: &str,
    what: &'static str,
    figure: impl Fn(&Sample) -> f64,
    most: f64,
    goal: &'static str,
) -> Goal {
    row(what, goal, with_etcd(record, shape, figure).map(|found| found.verdict(|ratio| ratio <= most)))
}

fn group_commit(record: &Record) -> Goal {
    let limit = median(record.limits.get("rocksdb-64").into_iter().flatten().map(|limit| limit.per_second));
    let ours = record.shapes.get("put-256").map(|versus| median(versus.kv.iter().map(|sample| sample.per_second)));
    let found =
        ours.filter(|_| limit > 0.0).map(|figure| Comparison { figure, baseline: limit, ..Comparison::default() });
    let measured = found.map(|found| found.verdict(|ratio| ratio >= 1.0 / 3.0));
    row("puts: throughput, 256 clients", "at least a third of RocksDB's with 64 threads", measured)
}

fn batches(record: &Record) -> Goal {
    let rounds = record.shapes.get("batch-1").into_iter().flat_map(|versus| &versus.kv);
    let measured = at_least(rounds.map(|sample| sample.keys_per_second), 150_000.0, "keys/s");
    row("batches: 100 puts, 1 client", "at least 150,000 keys/s", measured)
}

fn gaps(record: &Record) -> Goal {
    let gaps: Vec<f64> = record.failover.iter().map(|gap| gap.ms).collect();
    let middle = median(gaps.iter().copied());
    let worst = most(&gaps);
    let measured = (!gaps.is_empty()).then(|| {
        let text = format!("{} ms, over {} shards that lost their leader", spread(&gaps, whole), gaps.len());
        (text, middle < 1000.0 && worst < 2000.0)
    });
    let what = "failover: pause of writes";
    row(what, "median below 1 s, worst of 20 kills below 2 s", measured)
}

/// Compares a time in microseconds with its baseline, given both for each round.
fn relative(rounds: impl Iterator<Item = (f64, f64)>, ratio_max: f64) -> Option<(String, bool)> {
    let (times, baselines): (Vec<f64>, Vec<f64>) = rounds.unzip();
    let ratios = times.iter().zip(&baselines).map(|(time, baseline)| time / baseline).collect();
    let found = Comparison { figure: median(times), baseline: median(baselines), failed: 0, ratios };
    (found.figure > 0.0 && found.baseline > 0.0).then(|| found.verdict(|ratio| ratio <= ratio_max))
}

/// Compares the CPU time per operation on `shards` shards with one shard.
fn shard_cost(results: Option<&Scaling>, shards: u32, load: &str, ratio_max: f64) -> Option<(String, bool)> {
    let many = results?.samples(Layout::new(3, shards), load);
    let one = results?.samples(Layout::new(3, 1), load);
    let found = Comparison::of(many, one, &|sample| sample.nodes_us);
    (found.figure > 0.0 && found.baseline > 0.0).then(|| found.verdict(|ratio| ratio <= ratio_max))
}

/// `cost` returns the percent of a core and the KiB per replica.
fn idle(record: &Record, what: &'static str, cost: fn(&Idle) -> (f64, f64)) -> Goal {
    let measured = record.idle.as_ref().map(|rounds| {
        let (percent, kib): (Vec<f64>, Vec<f64>) = rounds.iter().map(cost).unzip();
        let text = format!("{} % of a core, {} KiB per replica", spread(&percent, decimals::<2>), spread(&kib, whole));
        (text, most(&percent) < 1.0 && most(&kib) < 150.0)
    });
    row(what, "below 1% of one core per node, below 150 KiB per replica", measured)
}

fn expiry_delay(record: &Record) -> Goal {
    let seconds = record.expiring.iter().flatten().map(|round| round.gone_after_seconds);
    row("expiry: removal after the last expiry", "at most 15 s", at_most(seconds, 15.0, "s"))
}

fn expiry_latency(record: &Record) -> Goal {
    let rounds = record.expiring.iter().flatten().map(|puts| (puts.during_p99_us, puts.before_p99_us));
    row("expiry: p99 of other puts", "at most 2 x without expiry", relative(rounds, 2.0))
}

fn split_pause(record: &Record) -> Goal {
    // The p99 of 100 splits is the worst split.
    let worst = record.splitting.iter().flatten().map(|splits| splits.moved_p99_ms.max(splits.stayed_p99_ms));
    row("splits: worst pause", "at most 50 ms", at_most(worst, 50.0, "ms"))
}

fn two_shards(record: &Record) -> Goal {
    let latencies = |what| record.transaction_rounds(what, 1).iter().map(|round| round.p50_us);
    let measured = relative(latencies("two keys in two shards").zip(latencies("put of one key")), 2.2);
    row("transactions: median over two shards, 1 client", "at most 2.2 x a put", measured)
}

fn payments(record: &Record) -> Goal {
    let rounds = record.transaction_rounds("payment between two of ten accounts", 64);
    let measured = at_least(rounds.iter().map(|round| round.per_second), 1000.0, "per second");
    row("transactions: payments among ten accounts, 64 clients", "at least 1,000/s", measured)
}

fn watched_puts(record: &Record) -> Goal {
    let puts = record.watched.iter().flatten().filter(|round| round.watches >= 10_000).map(|round| &round.kv);
    let measured = relative(puts.map(|puts| (puts.watched_p99_ms * 1e3, puts.alone_p99_ms * 1e3)), 1.1);
    row("watches: p99 of puts", "at most 1.1 x without watches", measured)
}

fn connection_memory(record: &Record, clients: &str, limit_kib: f64) -> Option<(String, bool)> {
    let rounds = record.connections.iter().flatten();
    let largest = rounds.filter_map(|rows| rows.iter().rfind(|row| row.clients == clients && row.nodes == 1));
    at_most(largest.map(|row| row.connection_kib), limit_kib, "KiB")
}

fn empty(record: &Record) -> Goal {
    let mib = record.memory.iter().flatten().map(|round| most(&round.empty_mib));
    row("memory: no data", "below 100 MiB", at_most(mib, 100.0, "MiB"))
}

fn million(record: &Record) -> Goal {
    let measured = record.memory.as_ref().and_then(|rounds| {
        let (peak, is_met) = at_most(rounds.iter().map(|round| most(&round.million_peak_mib)), BUDGET_MIB, "MiB")?;
        let mib = spread_of(rounds, |round| most(&round.million_mib), decimals::<1>);
        Some((format!("{mib} MiB, with a peak of {peak}"), is_met))
    });
    row("memory: a million keys", "within the budget of 512 MiB", measured)
}

fn large(record: &Record) -> Goal {
    let measured = record.large.as_ref().map(|large| {
        let failed: u64 = large.requests().map(|requests| requests.failed).sum();
        let gib = large.data_mib / 1024.0;
        let text = format!("{:.0} MiB at most, {failed} requests failed ({gib:.1} GiB)", large.peak_mib());
        (text, large.failures().is_empty() && gib >= 10.0)
    });
    let goal = "within the budget of 512 MiB, and no request fails";
    row("memory: 10 GiB of data", goal, measured)
}

/// Compares the Redis port's throughput with that of `other`, if both were measured.
fn resp_throughput(record: &Record, load: &str, (other_load, other): (&str, Served)) -> Option<Comparison> {
    let redis = record.redis.as_ref()?;
    let [ours, theirs] = [redis.samples(load, Resp), redis.samples(other_load, other)];
    (!ours.is_empty() && !theirs.is_empty()).then(|| Comparison::of(ours, theirs, &|sample| sample.per_second))
}

fn redis_goal(record: &Record, &(title, load, baseline, ratio_min, goal): &RedisGoal) -> Goal {
    row(title, goal, resp_throughput(record, load, baseline).map(|found| found.verdict(|ratio| ratio >= ratio_min)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::LayoutSamples;

    fn sample(per_second: f64, p99_us: f64) -> Sample {
        Sample { per_second, p99_us, ..Sample::default() }
    }

    #[test]
    fn a_goal_for_many_shards_is_relative_to_one_shard_and_allows_no_failure() {
        let kv = [(1, 10.0, 0), (8, 15.0, 0), (64, 15.0, 1)].map(|(shards, nodes_us, failed)| LayoutSamples {
            layout: Layout::new(3, shards),
            loads: [(PUT.to_owned(), vec![Sample { nodes_us, failed, ..Sample::default() }])].into(),
        });
        let results = Scaling { kv: kv.into() };
        let met = |shards, ratio_max| shard_cost(Some(&results), shards, PUT, ratio_max).map(|(_, met)| met);
        assert_eq!(
            [met(8, 1.5), met(8, 1.4), met(64, 4.0), met(256, 4.0)],
            [Some(true), Some(false), Some(false), None]
        );
    }

    #[test]
    fn one_round_above_a_limit_misses_its_goal() {
        let measured = at_most([1.0, 3.0, 1.5].into_iter(), 2.0, "s");
        assert_eq!(measured, Some(("1.5 (1.0 to 3.0) s".to_owned(), false)));
    }

    #[test]
    fn a_goal_of_redis_clients_needs_all_its_figures_and_no_failure() {
        let mut record = Record::default();
        let mut met_with = |load: &str, served, per_second, failed| {
            let load = record.redis.get_or_insert_default().loads.entry(load.to_owned()).or_default();
            load.insert(served, vec![Sample { per_second, failed, ..Sample::default() }]);
            let goals = goals(&record).into_iter().filter(|goal| goal.what.starts_with("Redis clients"));
            goals.take(3).map(|goal| goal.met).collect::<Vec<_>>()
        };
        met_with("get-256", Single, 100.0, 0);
        assert_eq!(met_with("set-256", Resp, 96.0, 0), [None; 3]);
        assert_eq!(met_with("set-256", Single, 100.0, 0), [Some(false), None, None]);
        assert_eq!(met_with("set-256", Single, 90.0, 0), [Some(true), None, None]);
        assert_eq!(met_with("set-256-spread", Resp, 80.0, 0), [Some(true), None, Some(true)]);
        assert_eq!(met_with("get-256", Resp, 200.0, 1), [Some(true), Some(false), Some(true)]);
    }

    #[test]
    fn a_goal_is_met_by_medians_and_open_while_a_system_is_missing() {
        let mut record = Record::default();
        assert!(goals(&record).iter().all(|goal| goal.met.is_none() && goal.measured == "not measured"));
        let etcd = vec![sample(1000.0, 900.0), sample(1.0, 900.0), sample(1000.0, 900.0)];
        let kv = vec![sample(8000.0, 301.0), sample(8000.0, 301.0), sample(90_000.0, 1.0)];
        record.shapes.insert("put-256".to_owned(), Versus { kv, etcd });
        let found = goals(&record);
        assert_eq!(found[0].met, Some(true), "{found:?}");
        assert_eq!(found[0].measured, "8.00 x (8,000 / 1,000), rounds 8.00 to 8000.00 x");
        assert_eq!(found[1].met, Some(false), "{found:?}");
        assert_eq!(found[3].met, None);
        record.shapes.get_mut("put-256").unwrap().etcd.clear();
        assert_eq!(goals(&record)[0].met, None);
    }
}
