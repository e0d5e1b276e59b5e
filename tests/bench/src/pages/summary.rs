//! Generates the README's headline figures, and the sentences that say which build and run a figure comes from.
//!
//! Not here: the benchmarks' tables (`load_tables`, `scale_tables`).

use crate::benchmarks::is_standalone;
use crate::machine::Machine;
use crate::markdown::{header, line, spread, spread_of};
use crate::measurements::scaling::{GET, PUT};
use crate::record::{Conditions, Layout, Record, Run, Sample, Served, median, rate, whole};

const MIXED_BUILDS: &str =
    "**These figures come from several earlier builds, and must not be compared across tables.**";

const PIPELINING: &str = "Part of the lead with many clients comes from pipelining: kv's client packs concurrent requests into shared messages,
whereas etcd's API takes one call for each. Separate client processes would not benefit from it.";

const COSTS_INTRODUCTION: &str =
    "The next table shows what costs throughput. Contended transactions are especially slow.";

/// The positions of the clusters in the results of the benchmark `security`.
const INSECURE: usize = 0;
const SECURE: usize = 1;
const ENCRYPTED: usize = 2;

/// A row of the README's second table: the rounds of two loads of one benchmark, each `None` if it was not measured.
struct Cost {
    load: String,
    compared_with: String,
    per_second: Option<Vec<f64>>,
    baseline: Option<Vec<f64>>,
}

fn shared_runs(record: &Record) -> impl Iterator<Item = &Run> {
    record.runs.iter().filter(|run| !is_standalone(&run.benchmark))
}

/// Returns the build and machine that all benchmarks share, apart from the standalone ones.
fn single_build(record: &Record) -> Option<&Machine> {
    let first = &shared_runs(record).next()?.machine;
    shared_runs(record).all(|run| run.machine.is_comparable(first)).then_some(first)
}

/// Describes the build, the machine and its conditions.
pub(crate) fn build(record: &Record) -> String {
    let Some(machine) = single_build(record) else {
        return format!(
            "{MIXED_BUILDS}\nEach table names its build. These runs predate the checks for disturbances, and \
            some shared the machine. etcd was Debian's build, with one connection to each member.\n\
            They omit the operations in flight at the end of a round, which understates slow systems."
        );
    };
    let mut days: Vec<&str> = shared_runs(record).map(Run::day).collect();
    days.sort_unstable();
    days.dedup();
    let worst = |figure: fn(Conditions) -> f64| {
        shared_runs(record).filter_map(|run| run.conditions).map(figure).fold(0.0, f64::max)
    };
    let mut text = format!(
        "All figures come from one {machine}, with {:.0} GiB of memory, Linux {} and {} ({}).\n\
        The SHA-256 of kv-node begins with `{:.16}`.\n\
        In the worst benchmark, steal time took {:.1} % of the CPUs and other processes {:.1} %. A round typically \
        deviated from its median by {:.0} %.",
        machine.memory_gib,
        machine.kernel,
        machine.file_system,
        days.join(", "),
        machine.binary_sha256,
        worst(|conditions| conditions.steal_percent),
        worst(|conditions| conditions.others_percent),
        record.spread_percent(),
    );
    let tolerance = shared_runs(record).map(|run| run.tolerance).fold(1.0, f64::max);
    if tolerance > 1.0 {
        text += &format!(" The [limits for disturbances](#disturbed-runs) were multiplied by {tolerance}.");
    }
    text
}

/// Names the benchmarks behind a table, with their rounds. Leaves out a build that the top of the page names.
pub(crate) fn caption(record: &Record, benchmarks: &[&str], page_names_build: bool) -> String {
    let describe = |run: &Run| {
        let mut facts = vec![format!("`{}`", run.benchmark)];
        facts.push(match run.rounds {
            Some((count @ 2.., seconds)) if seconds > 0.0 => format!("{count} rounds of {seconds} s"),
            Some((count @ 2.., _)) => format!("{count} rounds"),
            Some(_) | None => "one run".to_owned(),
        });
        facts.extend(run.flush_seconds.map(|seconds| format!("a `flush_interval` of {seconds} s")));
        if !run.flushed_mib.is_empty() {
            let flushing = run.flushed_mib.iter().filter(|mib| **mib > 0.0).count();
            facts.push(format!(
                "with flushes or compactions in {flushing} of kv's {} write rounds",
                run.flushed_mib.len()
            ));
        }
        if !run.etcd.is_empty() {
            facts.push(format!("etcd {}", run.etcd));
        }
        if !page_names_build || single_build(record).is_none() || is_standalone(&run.benchmark) {
            facts.push(format!("{} ({})", run.machine, run.day()));
        }
        // The top of docs/performance.md states the tolerance of the other benchmarks.
        if let Some(conditions) = run.conditions.filter(|_| run.tolerance > 1.0 && is_standalone(&run.benchmark)) {
            let Conditions { steal_percent, others_percent, .. } = conditions;
            facts.push(format!(
                "while steal time took {steal_percent:.1} % of the CPUs and other processes {others_percent:.1} %"
            ));
        }
        if run.failed > 0 {
            facts.push(format!("**{} operations failed**", run.failed));
        }
        facts.join(", ")
    };
    let runs: Vec<String> = benchmarks.iter().filter_map(|name| record.run(name)).map(describe).collect();
    if runs.is_empty() { String::new() } else { format!("Measured by {}.", runs.join("; ")) }
}

/// Returns the README's figures.
pub(crate) fn headline(record: &Record) -> Option<String> {
    let run = record.run("etcd")?;
    let mut text = header(1, &["", "kv", &format!("etcd {}", run.etcd)]);
    let mut row = |title: &str, shape: &str, figure: fn(&Sample) -> f64| {
        if let Some(versus) = record.shapes.get(shape) {
            let [kv, etcd] = [&versus.kv, &versus.etcd].map(|samples| spread_of(samples, figure, whole));
            line(&mut text, &[title, &kv, &etcd]);
        }
    };
    row("Durable puts per second, 256 clients", PUT, |sample| sample.per_second);
    row("Linearizable gets per second, 256 clients", GET, |sample| sample.per_second);
    row("Median latency of a put in µs, one client", "put-1", |sample| sample.p50_us);
    text += &format!("\n{PIPELINING}\n\n{}", costs(record));
    text += &match single_build(record) {
        Some(machine) => format!("All figures come from one {machine}."),
        None => format!("The comparison with etcd is from an earlier {}, and the rest from other builds.", run.machine),
    };
    Some(text)
}

/// Returns the table of costs with its introduction, or nothing if none was measured.
fn costs(record: &Record) -> String {
    let all = [shards(record), security(record), transactions(record), redis(record)];
    let mut rows = String::new();
    for cost in all.into_iter().flatten() {
        let Some((rounds, baseline)) = cost.per_second.zip(cost.baseline) else { continue };
        let ratio = format!("{:.2}", median(rounds.iter().copied()) / median(baseline.iter().copied()));
        line(&mut rows, &[cost.load, cost.compared_with, spread(&rounds, whole), spread(&baseline, whole), ratio]);
    }
    if rows.is_empty() {
        return rows;
    }
    let titles = header(2, &["Load", "Baseline", "Load/s", "Baseline/s", "Ratio"]);
    let notes: String =
        [flush_note(record), encryption_note(record), replicas_note(record)].into_iter().flatten().collect();
    format!("{COSTS_INTRODUCTION}\n\n{titles}{rows}\n{notes}")
}

/// Returns a line about a shortened `flush_interval`, because the table of costs has no caption that would state it.
fn flush_note(record: &Record) -> Option<String> {
    let mut runs = ["shards", "security", "transactions", "redis"].into_iter().filter_map(|name| record.run(name));
    runs.any(|run| run.flush_seconds.is_some())
        .then(|| "For this table, kv's `flush_interval` was shortened to fit into a round.\n".to_owned())
}

/// Returns a line that calls the cost of encryption at rest noise, if its median is within the rounds of TLS alone.
fn encryption_note(record: &Record) -> Option<String> {
    let encrypted = rate(security_puts(record, ENCRYPTED)?)?;
    let mut rounds = security_puts(record, SECURE)?.iter().map(|sample| sample.keys_per_second);
    let is_noise = rounds.clone().any(|round| round <= encrypted) && rounds.any(|round| round >= encrypted);
    is_noise.then(|| "The difference between the two TLS rows is noise.\n".to_owned())
}

/// Returns a line with the throughput of the Redis baseline when it replicates.
fn replicas_note(record: &Record) -> Option<String> {
    let redis = record.redis.as_ref()?;
    let sets = whole(rate(redis.samples("set-256", Served::Replicated))?);
    Some(format!(
        "{} syncs every write. When it also waits for two replicas (`WAIT 2`), it reaches {sets} SETs a second.\n",
        redis.version
    ))
}

fn rates(samples: &[Sample]) -> Option<Vec<f64>> {
    (!samples.is_empty()).then(|| samples.iter().map(|sample| sample.keys_per_second).collect())
}

fn shards(record: &Record) -> Vec<Cost> {
    let puts = |shards| rates(record.shards.as_ref()?.samples(Layout::new(3, shards), PUT));
    let cost = |shards| Cost {
        load: format!("Puts on {shards} shards"),
        compared_with: "1 shard".to_owned(),
        per_second: puts(shards),
        baseline: puts(1),
    };
    [8, 256].map(cost).into()
}

fn security_puts(record: &Record, cluster: usize) -> Option<&[Sample]> {
    record.security.as_ref()?.get(cluster)?.1.get(PUT).map(Vec::as_slice)
}

fn security(record: &Record) -> Vec<Cost> {
    let puts = |cluster: usize| rates(security_puts(record, cluster)?);
    let cost = |(cluster, features): (usize, &str)| Cost {
        load: format!("Puts with {features}"),
        compared_with: "no security".to_owned(),
        per_second: puts(cluster),
        baseline: puts(INSECURE),
    };
    [(SECURE, "TLS and API keys"), (ENCRYPTED, "TLS, API keys and encryption at rest")].map(cost).into()
}

fn transactions(record: &Record) -> Vec<Cost> {
    let per_second = |what: &str| {
        let rounds = record.transaction_rounds(what, 64);
        (!rounds.is_empty()).then(|| rounds.iter().map(|round| round.per_second).collect())
    };
    let cost = |(load, what): (&str, &str)| Cost {
        load: format!("{load}, 64 clients"),
        compared_with: "puts of one key, 64 clients".to_owned(),
        per_second: per_second(what),
        baseline: per_second("put of one key"),
    };
    let loads = [
        ("Transactions across 2 of 8 shards", "two keys in two shards"),
        ("Contended transactions: payments among ten accounts", "payment between two of ten accounts"),
    ];
    loads.map(cost).into()
}

fn redis(record: &Record) -> Vec<Cost> {
    let Some(redis) = &record.redis else { return Vec::new() };
    let cost = |(load, command): (&str, &str)| Cost {
        load: format!("Redis {command}"),
        compared_with: format!("unreplicated {}", redis.version),
        per_second: rates(redis.samples(load, Served::Resp)),
        baseline: rates(redis.samples(load, Served::Single)),
    };
    [("set-256", "SET"), ("get-256", "GET"), ("zadd-256", "ZADD")].map(cost).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{LayoutSamples, LoadSamples, Scaling, Versus};

    #[test]
    fn each_ratio_of_the_headline_has_the_baseline_of_its_own_benchmark() {
        let samples = |per_second| vec![Sample { per_second, keys_per_second: per_second, ..Sample::default() }];
        let mut record = Record { runs: vec![Run::starting_now("etcd", &Machine::default())], ..Record::default() };
        record.shapes.insert(PUT.to_owned(), Versus { kv: samples(30_000.0), etcd: samples(5_000.0) });
        assert!(!headline(&record).unwrap().contains("Baseline"), "nothing else was measured");
        let kv = [(1, 60_000.0), (8, 45_000.0)].map(|(shards, per_second)| LayoutSamples {
            layout: Layout::new(3, shards),
            loads: [(PUT.to_owned(), samples(per_second))].into(),
        });
        record.shards = Some(Scaling { kv: kv.into() });
        let text = headline(&record).unwrap();
        assert!(text.contains("| 30,000 | 5,000 |"), "{text}");
        assert!(text.contains("| Puts on 8 shards | 1 shard | 45,000 | 60,000 | 0.75 |"), "{text}");
        assert!(!text.contains("256 shards") && !text.contains("missed"), "{text}");
    }

    #[test]
    fn the_tls_rows_are_called_equal_only_if_their_rounds_agree() {
        let note = |encrypted: f64| {
            let clusters = [vec![50.0], vec![30.0, 35.0, 40.0], vec![encrypted]].map(|rounds| {
                let samples = rounds.into_iter().map(|keys_per_second| Sample { keys_per_second, ..Sample::default() });
                (String::new(), LoadSamples::from([(PUT.to_owned(), samples.collect())]))
            });
            encryption_note(&Record { security: Some(clusters.into()), ..Record::default() })
        };
        assert!(note(38.0).is_some());
        assert_eq!([note(29.0), note(41.0)], [None, None]);
    }

    #[test]
    fn a_caption_names_its_build_unless_the_whole_page_has_one() {
        let run = |name, commit: &str| {
            let machine = Machine { commit: commit.to_owned(), binary_sha256: commit.to_owned(), ..Machine::default() };
            Run { rounds: Some((3, 1.5)), ..Run::starting_now(name, &machine) }
        };
        let mut record = Record { runs: vec![run("redis", "aaa"), run("dev", "bbb")], ..Record::default() };
        assert!(build(&record).contains("`aaa`"));
        assert_eq!(caption(&record, &["redis"], true), "Measured by `redis`, 3 rounds of 1.5 s.");
        assert!(caption(&record, &["dev"], false).contains("`bbb`"));
        record.runs.push(Run { failed: 7, flushed_mib: vec![3.0, 0.0, 0.5], ..run("shards", "ccc") });
        assert!(build(&record).starts_with(MIXED_BUILDS));
        assert!(caption(&record, &["redis"], true).contains("`aaa`"));
        assert!(caption(&record, &["shards"], true).contains("7 operations failed"));
        assert!(caption(&record, &["shards"], true).contains("flushes or compactions in 2 of kv's 3 write rounds"));
    }
}
