//! Generates the README's headline figures, and the sentences that say which build and run a figure comes from.
//!
//! Not here: the benchmarks' tables (`load_tables`, `scale_tables`).

use crate::benchmarks::is_standalone;
use crate::goals::goals;
use crate::machine::Machine;
use crate::markdown::{header, line};
use crate::record::{Conditions, Layout, Record, Run, Sample, Served, median, rate, whole};
use crate::scaling::{GET, PUT};

const MIXED_BUILDS: &str =
    "**These figures come from several earlier builds, and must not be compared across tables.**";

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
        let rounds = run.rounds.filter(|(count, _)| *count > 1);
        facts.extend(rounds.map(|(count, seconds)| format!("{count} rounds of {seconds} s")));
        if !run.etcd.is_empty() {
            facts.push(format!("etcd {}", run.etcd));
        }
        if !page_names_build || single_build(record).is_none() {
            facts.push(format!("{} ({})", run.machine, run.day()));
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
            let [kv, etcd] = [&versus.kv, &versus.etcd].map(|samples| whole(median(samples.iter().map(figure))));
            line(&mut text, &[title, &kv, &etcd]);
        }
    };
    row("Durable puts per second, 256 clients", PUT, |sample| sample.per_second);
    row("Linearizable gets per second, 256 clients", GET, |sample| sample.per_second);
    row("Median latency of a put in µs, one client", "put-1", |sample| sample.p50_us);
    text += &match single_build(record) {
        Some(machine) => format!("\nAll figures come from one {machine}.\n\n"),
        None => format!("\nThe table is from an earlier {}, and the list from other builds.\n\n", run.machine),
    };
    for item in [shards(record), security(record), redis(record), Some(missed_goals(record))].into_iter().flatten() {
        text += &format!("- {item}\n");
    }
    Some(text)
}

fn shards(record: &Record) -> Option<String> {
    let puts = |shards| rate(record.shards.as_ref()?.samples(Layout::new(3, shards), PUT));
    Some(format!(
        "On the same CPUs, 8 shards reach {:.2} times the put throughput of one shard, and 64 shards {:.2} times.",
        puts(8)? / puts(1)?,
        puts(64)? / puts(1)?
    ))
}

fn security(record: &Record) -> Option<String> {
    let mut puts = record.security.as_ref()?.iter().map(|(_, loads)| rate(loads.get(PUT)?));
    let insecure = puts.next()??;
    Some(format!(
        "With TLS and API keys, puts reach {:.2} times the insecure throughput, and {:.2} times with encryption at rest.",
        puts.next()?? / insecure,
        puts.next()?? / insecure
    ))
}

fn redis(record: &Record) -> Option<String> {
    let redis = record.redis.as_ref()?;
    let ratio = |load| Some(rate(redis.samples(load, Served::Resp))? / rate(redis.samples(load, Served::Single))?);
    Some(format!(
        "The Redis port reaches {:.2} times the SET and {:.2} times the GET throughput of one {} with `appendfsync always`.",
        ratio("set-256")?,
        ratio("get-256")?,
        redis.version
    ))
}

fn missed_goals(record: &Record) -> String {
    let goals = goals(record);
    let with = |met| goals.iter().filter(move |goal| goal.met == met);
    let mut subjects: Vec<&str> = with(Some(false)).filter_map(|goal| goal.what.split(':').next()).collect();
    subjects.dedup();
    let counts = format!(
        "[Goals](docs/performance.md#goals): {} met, {} not measured, **{} missed**",
        with(Some(true)).count(),
        with(None).count(),
        with(Some(false)).count()
    );
    if subjects.is_empty() { counts + "." } else { format!("{counts} ({}).", subjects.join(", ")) }
}

#[cfg(test)]
mod tests {
    use super::*;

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
        record.runs.push(Run { failed: 7, ..run("shards", "ccc") });
        assert!(build(&record).starts_with(MIXED_BUILDS));
        assert!(caption(&record, &["redis"], true).contains("`aaa`"));
        assert!(caption(&record, &["shards"], true).contains("7 operations failed"));
    }
}
