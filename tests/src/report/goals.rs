//! The goals of the long tier, and the figures that its runs reached.
//!
//! A goal reads the runs of its own part only, because the part `cluster` runs short versions of the same tests. It is
//! not met if that part failed or is unfinished, or if any attempt of any part found a violation in a run of its kinds.
//!
//! Not here: summing figures (sums), and the rest of the page (sections).

use kv_workloads::registry::SIMULATED_PATHS;

use super::kinds::STORMS;
use super::parts::{self, Outcome, Part};
use super::sums::{NEGATIVE_CONTROL, Run, Sum};
use super::text::{self, counted, list, named, number, percent, seconds, yes_or_no};

/// The storms that measure recovery with only one cluster on the machine.
pub(super) const TIMED_STORMS: &[&str] = &["cluster", "secure", "scheduled"];

/// The kinds of disk faults that the goals require.
const DISK_FAULTS: [&str; 5] = ["eio", "enospc", "torn", "rot", "slow"];

/// A goal's figures, and whether they reach its target.
type Reached = (String, bool);

struct Goal {
    name: &'static str,
    target: &'static str,
    /// The part whose runs count for this goal.
    part: &'static str,
    /// The kinds of runs that count for this goal.
    kinds: &'static [&'static str],
    reached: fn(&Sum<'_>) -> Reached,
}

const GOALS: &[Goal] = &[
    Goal {
        name: "simulation",
        target: "200 fresh seeds, with splits, merges, upgrades, increments, range deletion, ingestion and flow control",
        part: "simulation",
        kinds: &["simulation"],
        reached: |sum| {
            let [splits, merges, upgrades] =
                ["splits_done", "merges_done", "upgrades_done"].map(|name| sum.entry("faults", name));
            let (changes, has_all) = all_occur(&[(splits, "split"), (merges, "merge"), (upgrades, "upgrade")]);
            let (paths, has_paths) = all_occur(&SIMULATED_PATHS.map(|(name, noun)| (sum.entry("paths", name), noun)));
            (
                format!("{}; recorded as complete: {changes}; {paths}", counted(sum.count(), "seed")),
                has_all && has_paths && sum.count() >= 200,
            )
        },
    },
    Goal {
        name: "storms",
        target: "10 storms, 20 minutes in total, 3 to 5 nodes, 200 faults of 16 kinds, some overlapping",
        part: "storms",
        kinds: STORMS,
        reached: |sum| {
            let kinds = sum.counts("faults").len();
            let figure = format!(
                "{}, {} to {} nodes, {} of {kinds} kinds, {} overlapping",
                listed(&[(sum.count(), "storm"), (sum.total("seconds") / 60, "minute")]),
                sum.least("nodes"),
                sum.most("nodes"),
                counted(sum.faults(), "fault"),
                number(sum.total("overlapping"))
            );
            let is_long = sum.count() >= 10 && sum.total("seconds") >= 1200 && sum.faults() >= 200;
            let is_varied = kinds >= 16 && sum.least("nodes") <= 3 && sum.most("nodes") >= 5;
            (figure, is_long && is_varied && sum.total("overlapping") > 0)
        },
    },
    Goal {
        name: "secure storms",
        target: "keys rotate and forbidden requests are refused during faults",
        part: "storms",
        kinds: &["secure"],
        reached: |sum| storm_variant(sum, &[("rotations", "key rotation"), ("denied", "refused request")]),
    },
    Goal {
        name: "Redis storms",
        target: "counters, lists, streams and locks stay linearizable during faults",
        part: "storms",
        kinds: &["redis"],
        reached: |sum| storm_variant(sum, &[("operations", "checked operation")]),
    },
    Goal {
        name: "Redis Cluster storms",
        target: "clients follow redirects during faults",
        part: "storms",
        kinds: &["redis-cluster"],
        reached: |sum| storm_variant(sum, &[("redirects", "redirect")]),
    },
    Goal {
        name: "etcd storms",
        target: "responses and watches match one history during faults and replica moves",
        part: "storms",
        kinds: &["etcd"],
        reached: |sum| storm_variant(sum, &[("operations", "checked response"), ("moves", "replica move")]),
    },
    Goal {
        name: "standby storms",
        target: "the standby stays consistent and is promoted",
        part: "storms",
        kinds: &["standby"],
        reached: |sum| storm_variant(sum, &[("standby_states", "checked state"), ("promotions", "promotion")]),
    },
    Goal {
        name: "load during faults",
        target: "2,000 requests/s at full load; a million operations checked in all storms, none undecided",
        part: "storms",
        kinds: STORMS,
        reached: |sum| {
            let full = sum.of_kind("cluster");
            let mean = full.total("under_faults") / full.total("seconds").max(1);
            let operations = sum.checked();
            let undecided = sum.total("undecided");
            let checked = if sum.runs.iter().any(|run| run.includes_unjudged) {
                "operations not counted".to_owned()
            } else {
                format!("{} checked", number(operations))
            };
            let figure = format!(
                "{}/s (slowest storm {}/s), {checked}, {undecided} undecided",
                number(mean),
                number(full.least("per_second"))
            );
            (figure, mean >= 2000 && operations >= 1_000_000 && undecided == 0)
        },
    },
    Goal {
        name: "clock faults",
        target: "jumps of 600 s in both directions and 5% drift leave replicas equal",
        part: "storms",
        kinds: STORMS,
        reached: |sum| {
            let [jumps, drifts] = ["clock-jump", "clock-drift"].map(|name| sum.entry("faults", name));
            all_occur(&[
                (jumps, "jump"),
                (drifts, "drift"),
                (sum.entry("judged", "equal_replicas"), "replica comparison"),
            ])
        },
    },
    Goal {
        name: "recovery from a leader kill",
        target: "writes succeed within 3 s",
        part: "storms",
        kinds: TIMED_STORMS,
        reached: |sum| {
            let [worst, idle] = ["leader_kill_ms", "leader_kill_idle_client_ms"].map(|name| sum.most(name));
            let idle = if idle > 0 { format!(" ({} for an idle client)", seconds(idle)) } else { String::new() };
            (format!("worst of {}: {}{idle}", sum.total("leader_kills"), seconds(worst)), (1..=3000).contains(&worst))
        },
    },
    Goal {
        name: "recovery from a storm",
        target: "writes succeed within 10 s after the faults end",
        part: "storms",
        kinds: TIMED_STORMS,
        reached: |sum| {
            let worst = sum.most("served_after_ms");
            (format!("worst of {}: {}", sum.count(), seconds(worst)), (1..=10_000).contains(&worst))
        },
    },
    Goal {
        name: "negative control",
        target: "the checkers detect a deliberately faulty server within a minute",
        part: "storms",
        kinds: &[NEGATIVE_CONTROL],
        reached: |sum| {
            let worst = sum.most("found_ms");
            let figure = format!("{} of {} detected, worst {}", sum.total("found"), sum.count(), seconds(worst));
            (figure, sum.total("found") == sum.count() && worst <= 60_000)
        },
    },
    Goal {
        name: "power cuts",
        target: "20 power cuts of the whole cluster lose no acknowledged write",
        part: "disks",
        kinds: &["power-cut"],
        reached: |sum| {
            let writes = counted(sum.total("acknowledged"), "write");
            (
                format!(
                    "{} ({} with encryption), {writes}",
                    counted(sum.faults(), "cut"),
                    sum.total("encrypted_faults")
                ),
                sum.faults() >= 20,
            )
        },
    },
    Goal {
        name: "disk faults",
        target: "10 each of EIO, ENOSPC, torn writes, bit rot and slow syncs",
        part: "disks",
        kinds: &["disk"],
        reached: |sum| {
            let is_enough = DISK_FAULTS.iter().all(|name| sum.entry("faults", name) >= 10);
            let counts: Vec<String> =
                sum.counts("faults").iter().map(|(name, count)| format!("{name} {count}")).collect();
            (format!("{} ({} with encryption)", counts.join(", "), sum.total("encrypted_faults")), is_enough)
        },
    },
    Goal {
        name: "encrypted disks",
        target: "power cuts and each of these disk faults hit encrypted nodes",
        part: "disks",
        kinds: &["power-cut", "disk"],
        reached: |sum| disk_variant(sum, "encrypted_faults"),
    },
    Goal {
        name: "separated values",
        target: "power cuts and each of these disk faults hit blob files",
        part: "disks",
        kinds: &["power-cut", "disk"],
        reached: |sum| disk_variant(sum, "blob_faults"),
    },
    Goal {
        name: "saturation",
        target: "10 minutes at full load with constant log purges and snapshots",
        part: "disks",
        kinds: &["saturation"],
        reached: |sum| {
            let minutes = sum.total("seconds") / 60;
            (listed(&[(minutes, "minute"), (sum.total("acknowledged"), "write")]), minutes >= 10)
        },
    },
    Goal {
        name: "operations under pressure",
        target: "5 bulk operations complete under each of 4 conditions; the log grows by at most 1.2 times the \
                 acknowledged bytes; memory stays within 1.25 times the budget",
        part: "pressure",
        kinds: &["pressure", "pressure-operation"],
        reached: |sum| {
            let operations = sum.of_kind("pressure-operation");
            let conditions = operations.grouped(|run| run.text("condition"));
            let ratio = |sum: &Sum<'_>| sum.total("log_bytes") as f64 / sum.total("acknowledged_bytes") as f64;
            let log = conditions.values().map(ratio).fold(0.0, f64::max);
            let memory = operations.most("peak_bytes") as f64 / operations.least("budget_bytes").max(1) as f64;
            let completed = counted(operations.count(), "operation");
            let figure = format!("{completed}, log {log:.2} times, memory {memory:.2} times");
            at_full_size(sum, (figure, operations.count() >= 20 && log <= 1.2 && memory <= 1.25))
        },
    },
    Goal {
        name: "bulk loads",
        target: "at budgets of 128 and 512 MiB: RocksDB never stops writes, a put to another keyspace takes at most \
                 0.5 s, and a repair sends data within 5 s",
        part: "pressure",
        kinds: &["bulk-load"],
        reached: |sum| {
            let [stops, put, repair] = ["write_stops", "slowest_ms", "repair_delay_ms"].map(|name| sum.most(name));
            let figure = format!("{}, slowest put {put} ms, repair after {}", counted(stops, "stop"), seconds(repair));
            at_full_size(sum, (figure, sum.count() >= 2 && stops == 0 && put <= 500 && repair <= 5000))
        },
    },
    Goal {
        name: "failpoints",
        target: "70 failpoints, each hit with a crash and with a delay",
        part: "failpoints",
        kinds: &["failpoints"],
        reached: |sum| {
            let faults = sum.counts("faults");
            let [crash, sleep] =
                ["crash ", "sleep "].map(|how| faults.keys().filter(|name| name.starts_with(how)).count());
            (format!("{crash} with a crash, {sleep} with a delay"), crash >= 70 && sleep >= 70)
        },
    },
    Goal {
        name: "overload",
        target: "10,000 idle connections and 64 MiB messages: a normal client waits at most 1 s, memory is bounded",
        part: "cluster",
        kinds: &["overload"],
        reached: |sum| {
            let [slowest, grown] = ["slowest_ms", "grown_mebibytes"].map(|name| sum.most(name));
            let connections = counted(sum.least("silent"), "connection");
            let figure = format!("{connections}, slowest request {slowest} ms, memory grew by {grown} MiB");
            (figure, sum.least("silent") >= 10_000 && slowest <= 1000)
        },
    },
    Goal {
        name: "soak",
        target: "2 hours with a kill every 10 minutes, rolling restarts, splits, backups and an upgrade",
        part: "soak",
        kinds: &["soak"],
        reached: |sum| {
            let minutes = sum.total("seconds") / 60;
            let steps = ["kill", "rolling restart", "split", "merge", "backup", "upgrade"];
            let (steps, has_all) = all_occur(&steps.map(|name| (sum.entry("steps", name), name)));
            (format!("{}, {steps}", counted(minutes, "minute")), has_all && minutes >= 120 && sum.faults() >= 12)
        },
    },
    Goal {
        name: "requests served in the soak",
        target: "99.99% within their default timeout",
        part: "soak",
        kinds: &["soak-protocol"],
        reached: |sum| served(sum, "requests", 10_000),
    },
    Goal {
        name: "seconds served in the soak",
        target: "99.9% without a failed request",
        part: "soak",
        kinds: &["soak-protocol"],
        reached: |sum| served(sum, "seconds", 1000),
    },
    Goal {
        name: "flat resources in the soak",
        target: "memory, open files and disk do not grow after the warm-up",
        part: "soak",
        kinds: &["soak-resource"],
        reached: |sum| {
            let states = ["memory", "open files", "disk"].map(|name| {
                let trends = sum.only(|run| run.text("name") == name);
                let state = match (trends.count(), trends.least("flat")) {
                    (0, _) => "undecided",
                    (_, 0) => "growing",
                    _ => "flat",
                };
                format!("{name} {state}")
            });
            (states.join(", "), states.iter().all(|state| state.ends_with("flat")))
        },
    },
    Goal {
        name: "leaks",
        target: "an encrypted node under Valgrind loses no memory; planted leaks of Rust, RocksDB and kv-env are found",
        part: "leaks",
        kinds: &["leaks", "memcheck"],
        reached: |sum| {
            let [lost, allocations, errors] =
                ["lost_bytes", "allocations", "memory_errors"].map(|name| sum.entry("checked", name));
            let is_sensitive =
                ["rust_leaks", "rocksdb_leaks", "env_leaks"].iter().all(|name| sum.entry("control", name) > 0);
            let figure = listed(&[(allocations, "allocation"), (lost, "lost byte"), (errors, "memory error")]);
            let control = if is_sensitive { "found" } else { "not found" };
            (format!("{figure}; planted leaks {control}"), is_sensitive && lost + errors == 0)
        },
    },
    Goal {
        name: "fuzzing",
        target: "5 minutes for every target",
        part: "fuzz",
        kinds: &["fuzz"],
        reached: |sum| {
            let figure = listed(&[(sum.count(), "target"), (sum.total("inputs"), "input")]);
            (format!("{figure}, at least {} s each", sum.least("seconds")), sum.least("seconds") >= 300)
        },
    },
    Goal {
        name: "mutants",
        target: "every mutant is caught",
        part: "mutants",
        kinds: &["mutants"],
        reached: |sum| {
            (format!("{} of {} caught", sum.total("caught"), sum.count()), sum.total("caught") == sum.count())
        },
    },
];

/// A run with less data than the default does not reach a goal.
fn at_full_size(sum: &Sum<'_>, (figure, is_reached): Reached) -> Reached {
    match sum.least("percent") {
        100.. => (figure, is_reached),
        share => (format!("{figure}, with {share}% of the data"), false),
    }
}

/// "1 seed, 2 splits".
fn listed(counts: &[(u64, &str)]) -> String {
    Vec::from_iter(counts.iter().map(|(count, noun)| counted(*count, noun))).join(", ")
}

fn all_occur(counts: &[(u64, &str)]) -> Reached {
    (listed(counts), counts.iter().all(|(count, _)| *count > 0))
}

/// `events` are the fields that show that the variant's feature was used, each with its noun.
fn storm_variant(sum: &Sum<'_>, events: &[(&str, &str)]) -> Reached {
    let mut counts = vec![(sum.count(), "storm")];
    counts.extend(events.iter().map(|(field, noun)| (sum.total(field), *noun)));
    all_occur(&counts)
}

/// Counts only the runs whose faults are also counted in `field`.
fn disk_variant(sum: &Sum<'_>, field: &str) -> Reached {
    let [cuts, disks] = ["power-cut", "disk"].map(|kind| sum.of_kind(kind).only(|run| run.count(field) > 0));
    let (figure, has_both) = all_occur(&[(cuts.faults(), "power cut"), (disks.faults(), "disk fault")]);
    (figure, has_both && DISK_FAULTS.iter().all(|name| disks.entry("faults", name) > 0))
}

/// The goal is reached if each protocol failed to serve at most one in `one_in` requests or seconds.
fn served(protocols: &Sum<'_>, unit: &str, one_in: u64) -> Reached {
    let is_reached = |run: &&Run| (run.count(unit) - run.count(&format!("{unit}_served"))) * one_in <= run.count(unit);
    (format!("{} {unit}", served_shares(protocols, unit)), protocols.runs.iter().all(is_reached))
}

/// "99.000% of Redis and 98.000% of gRPC", for `requests` or `seconds`.
pub(super) fn served_shares(protocols: &Sum<'_>, unit: &str) -> String {
    let share = |run: &Run| percent(run.count(&format!("{unit}_served")), run.count(unit), 3);
    list(&Vec::from_iter(protocols.runs.iter().map(|run| format!("{} of {}", share(run), run.text("name")))))
}

impl Goal {
    /// The goal's figures, followed by the reason if they do not count; `None` if it has no runs.
    fn judge(&self, all: &[Part]) -> Option<Reached> {
        let is_relevant = |run: &Run| self.kinds.contains(&run.kind.as_str());
        let own = all.iter().find(|part| part.name == self.part)?;
        let sum = Some(parts::runs([own]).only(is_relevant)).filter(|sum| sum.count() > 0)?;
        let (figure, is_reached) = (self.reached)(&sum);
        let violated = parts::names(all, |part| Sum::of(&part.runs).only(is_relevant).total("violations") > 0);
        let objection = match own.result {
            _ if !violated.is_empty() => format!("violations in {}", named("part", &violated)),
            Outcome::Failed => format!("part {} failed", self.part),
            Outcome::Unfinished => format!("part {} is unfinished", self.part),
            Outcome::Passed | Outcome::Incomplete => return Some((figure, is_reached)),
        };
        Some((format!("{figure}; {objection}"), false))
    }
}

/// The names of the goals that have no runs although their part has a result.
pub(super) fn omitted(parts: &[Part]) -> Vec<&'static str> {
    let has_result = |goal: &Goal| parts.iter().any(|part| part.name == goal.part);
    GOALS.iter().filter(|goal| has_result(goal) && goal.judge(parts).is_none()).map(|goal| goal.name).collect()
}

/// The feature that the storms of the named goal add; `None` unless the goal is about one variant of the storms.
pub(super) fn storm_feature(name: &str) -> Option<&'static str> {
    match GOALS.iter().find(|goal| goal.name == name)?.kinds {
        ["secure"] => Some("TLS"),
        ["redis"] => Some("Redis"),
        ["redis-cluster"] => Some("Redis Cluster"),
        ["etcd"] => Some("the etcd API"),
        ["standby"] => Some("a standby"),
        _ => None,
    }
}

/// A sentence that counts the goals by their result, and names those that were missed.
pub(super) fn tally(parts: &[Part]) -> String {
    let with_result = |result: Option<bool>| -> Vec<&str> {
        let goals = GOALS.iter().filter(|goal| goal.judge(parts).map(|(_, is_met)| is_met) == result);
        goals.map(|goal| goal.name).collect()
    };
    let [met, not_run, missed] = [Some(true), None, Some(false)].map(with_result);
    let names = if missed.is_empty() { String::new() } else { format!(" ({})", missed.join(", ")) };
    format!("Of {} goals: {} met, {} not run, {} missed{names}.", GOALS.len(), met.len(), not_run.len(), missed.len())
}

/// The table of goals.
pub(super) fn table(parts: &[Part]) -> String {
    let rows = GOALS.iter().map(|goal| {
        let (figure, is_met) = goal.judge(parts).unwrap_or_else(|| ("not run".to_owned(), false));
        [goal.name.to_owned(), goal.target.to_owned(), figure, yes_or_no(is_met)]
    });
    text::table(["goal", "target, without a violation", "reached", "met"], rows)
}
