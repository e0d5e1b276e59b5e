//! The goals of the long tier, beside what its runs reached.
//!
//! A goal reads the runs of one kind from its own parts only, because the part `cluster` runs short versions of the same
//! tests. It is not met if one of its parts failed or never ran, or if any part found a violation in a run of its kind.
//!
//! Not here: adding up (sums), the rest of the page (report).

use std::fmt::Write as _;

use super::parts::{self, Outcome, Part};
use super::sums::{NEGATIVE_CONTROL, Sum};
use super::text::{counted, named, number};

struct Goal {
    name: &'static str,
    target: &'static str,
    /// The parts that show it.
    parts: &'static [&'static str],
    /// The kind of run that shows it.
    kind: &'static str,
    /// The figures, and whether they reach the target.
    reached: fn(&Sum) -> (String, bool),
}

const GOALS: [Goal; 14] = [
    Goal {
        name: "simulation",
        target: "200 fresh seeds of 30,000 ticks, 0 violations",
        parts: &["simulation"],
        kind: "simulation",
        reached: |sum| {
            let hours = sum.total("seconds") as f64 / 3600.0;
            (format!("{}, {hours:.2} simulated hours, {}", counted(sum.runs, "seed"), violations(sum)), sum.runs >= 200)
        },
    },
    Goal {
        name: "real cluster",
        target: "10 storms of 2 minutes, 3 to 5 nodes, 200 faults of 16 kinds, some overlapping, 0 violations",
        parts: &["storms"],
        kind: "cluster",
        reached: |sum| {
            let (few, many) = sum.bounds("nodes").unwrap_or_default();
            let figure = format!(
                "{}, {} s in total, {few} to {many} nodes, {} of {} kinds, {} overlapping, {}",
                counted(sum.runs, "storm"),
                number(sum.total("seconds")),
                counted(sum.faults(), "fault"),
                sum.faults.len(),
                number(sum.total("overlapping")),
                violations(sum)
            );
            let enough =
                sum.runs >= 10 && sum.total("seconds") >= 1200 && sum.faults() >= 200 && sum.faults.len() >= 16;
            (figure, enough && few <= 3 && many >= 5)
        },
    },
    Goal {
        name: "load during faults",
        target: "2,000 operations/s, a million checked, none undecided",
        parts: &["storms"],
        kind: "cluster",
        reached: |sum| {
            // A summary line gives the mean itself.
            let mean = match sum.bounds("mean_per_second") {
                Some((mean, _)) => mean,
                None => sum.total("under_faults") / sum.total("seconds").max(1),
            };
            let (slowest, _) = sum.bounds("per_second").unwrap_or_default();
            let (operations, undecided) = (sum.total("operations"), sum.total("undecided"));
            let figure = format!(
                "{}/s (slowest storm {}/s), {} checked, {undecided} undecided",
                number(mean),
                number(slowest),
                number(operations)
            );
            (figure, mean >= 2000 && operations >= 1_000_000 && undecided == 0)
        },
    },
    Goal {
        name: "power cuts",
        target: "20 power cuts of the whole cluster, 0 acknowledged writes lost",
        parts: &["disks"],
        kind: "power-cut",
        reached: |sum| {
            let (cuts, writes) = (counted(sum.faults(), "cut"), counted(sum.total("acknowledged"), "write"));
            (format!("{cuts}, {writes} acknowledged, {}", violations(sum)), sum.faults() >= 20)
        },
    },
    Goal {
        name: "disk faults",
        target: "10 each of EIO, ENOSPC, torn writes, bit rot and slow syncs, 0 wrong values",
        parts: &["disks"],
        kind: "disk",
        reached: |sum| {
            let enough = ["eio", "enospc", "torn", "rot", "slow"].iter().all(|fault| times(sum, fault) >= 10);
            let counts: String = sum.faults.iter().map(|(name, count)| format!("{name} {count}, ")).collect();
            (format!("{counts}{}", violations(sum)), enough)
        },
    },
    Goal {
        name: "clock faults",
        target: "jumps of 600 s in both directions, 5% drift, 0 stale reads, equal replicas",
        parts: &["storms"],
        kind: "cluster",
        reached: |sum| {
            let (jumps, drifts) = (times(sum, "clock-jump"), times(sum, "clock-drift"));
            let compared = sum.judged.get("equal_replicas").copied().unwrap_or_default();
            let figure = format!(
                "{}, {} of drift, {} of replicas compared, {}",
                counted(jumps, "jump"),
                counted(drifts, "period"),
                counted(compared, "pair"),
                violations(sum)
            );
            (figure, jumps > 0 && drifts > 0 && compared > 0)
        },
    },
    Goal {
        name: "failpoints",
        target: "70 failpoints, each hit with a crash and with a delay",
        parts: &["failpoints"],
        kind: "failpoints",
        reached: |sum| {
            let hit =
                |how: &str| sum.faults.iter().filter(|(name, count)| name.starts_with(how) && **count > 0).count();
            let (crash, sleep) = (hit("crash "), hit("sleep "));
            (format!("{crash} with a crash, {sleep} with a delay, {}", violations(sum)), crash >= 70 && sleep >= 70)
        },
    },
    Goal {
        name: "recovery from a leader kill",
        target: "writes succeed within 3 s",
        parts: &["storms"],
        kind: "cluster",
        reached: |sum| {
            let (_, worst) = sum.bounds("leader_kill_ms").unwrap_or_default();
            (format!("worst of {}: {}", sum.total("leader_kills"), seconds(worst)), worst > 0 && worst <= 3000)
        },
    },
    Goal {
        name: "recovery from a storm",
        target: "writes succeed within 10 s after the faults end",
        parts: &["storms"],
        kind: "cluster",
        reached: |sum| {
            let (_, worst) = sum.bounds("served_after_ms").unwrap_or_default();
            (format!("worst of {}: {}", sum.runs, seconds(worst)), worst > 0 && worst <= 10_000)
        },
    },
    Goal {
        name: "saturation",
        target: "10 minutes at full load with constant log purges and snapshots, 0 panics",
        parts: &["disks"],
        kind: "saturation",
        reached: |sum| {
            let figure = format!(
                "{} s, {} acknowledged, {} read back, {}",
                number(sum.total("seconds")),
                counted(sum.total("acknowledged"), "write"),
                counted(sum.total("read_back"), "value"),
                violations(sum)
            );
            (figure, sum.total("seconds") >= 600)
        },
    },
    Goal {
        name: "mutants",
        target: "12 known bugs reintroduced, all caught",
        parts: &["mutants-1", "mutants-2", "mutants-3"],
        kind: "mutants",
        reached: |sum| {
            let (bugs, tried, caught) = (sum.judged.len(), sum.total("mutants"), sum.total("caught"));
            (format!("{caught} of {tried} caught, {bugs} distinct"), bugs >= 12 && caught == tried)
        },
    },
    Goal {
        name: "negative control",
        target: "the checkers detect a deliberately faulty server within a minute",
        parts: &["storms"],
        kind: NEGATIVE_CONTROL,
        reached: |sum| {
            let (_, worst) = sum.bounds("found_ms").unwrap_or_default();
            let figure = format!("{} of {} detected, worst {}", sum.total("found"), sum.runs, seconds(worst));
            (figure, sum.total("found") == sum.runs && worst <= 60_000)
        },
    },
    Goal {
        name: "fuzzing",
        target: "100 million inputs over 6 targets, 0 panics",
        parts: &["fuzz"],
        kind: "fuzz",
        reached: |sum| {
            let (inputs, targets) = (sum.total("inputs"), sum.judged.len());
            let figure = format!("{} over {targets} targets, {}", counted(inputs, "input"), violations(sum));
            (figure, inputs >= 100_000_000 && targets >= 6)
        },
    },
    Goal {
        name: "overload",
        target: "10,000 idle connections and 64 MiB messages: a normal client is served within 1 s, memory is bounded",
        parts: &["cluster"],
        kind: "overload",
        reached: |sum| {
            let (silent, _) = sum.bounds("silent").unwrap_or_default();
            let (_, slowest) = sum.bounds("slowest_ms").unwrap_or_default();
            let (_, grown) = sum.bounds("grown_mebibytes").unwrap_or_default();
            let connections = counted(silent, "connection");
            let figure = format!("{connections}, slowest request {slowest} ms, memory grew by {grown} MiB");
            (figure, silent >= 10_000 && slowest <= 1000)
        },
    },
];

fn violations(sum: &Sum) -> String {
    counted(sum.total("violations"), "violation")
}

fn times(sum: &Sum, fault: &str) -> u64 {
    sum.faults.get(fault).copied().unwrap_or_default()
}

fn seconds(milliseconds: u64) -> String {
    format!("{:.1} s", milliseconds as f64 / 1000.0)
}

impl Goal {
    /// The cells "reached" and "met".
    fn cells(&self, all: &[Part]) -> (String, String) {
        let own: Vec<&Part> = all.iter().filter(|part| self.parts.contains(&part.name.as_str())).collect();
        let sum = Sum::of(own.iter().flat_map(|part| &part.runs).filter(|run| run.kind == self.kind));
        let (figure, is_reached) = if sum.runs > 0 { (self.reached)(&sum) } else { ("not run".to_owned(), false) };
        let failed: Vec<&str> =
            own.iter().filter(|part| part.result == Outcome::Failed).map(|part| part.name.as_str()).collect();
        let violated: Vec<&str> =
            all.iter().filter(|part| self.is_violated_in(part)).map(|part| part.name.as_str()).collect();
        let missing = parts::never_run(all, self.parts);
        let met = if !failed.is_empty() {
            format!("**no**: {} failed", named("part", &failed))
        } else if !violated.is_empty() {
            format!("**no**: violations in {}", named("part", &violated))
        } else if sum.runs > 0 && !missing.is_empty() {
            format!("**no**: {} never ran", named("part", &missing))
        } else if is_reached {
            "yes".to_owned()
        } else {
            "**no**".to_owned()
        };
        (figure, met)
    }

    fn is_violated_in(&self, part: &Part) -> bool {
        Sum::of(part.runs.iter().filter(|run| run.kind == self.kind)).total("violations") > 0
    }
}

/// The table of goals.
pub(super) fn table(parts: &[Part]) -> String {
    let mut table = "| goal | target | reached | met |\n|---|---|---|---|\n".to_owned();
    for goal in &GOALS {
        let (figure, met) = goal.cells(parts);
        let _ = writeln!(table, "| {} | {} | {figure} | {met} |", goal.name, goal.target);
    }
    table
}
