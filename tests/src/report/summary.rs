//! The summary of the long tier, which the README and the top of `docs/results/tests.md` share.
//!
//! It is for readers who do not know the tests. It counts every injected fault, but only the operations of the product
//! whose result a checker judged.
//!
//! Not here: whether figures reach their targets (goals), the tables (sections).

use std::collections::BTreeSet;

use super::goals;
use super::kinds::STORMS;
use super::parts::{self, Outcome, Part};
use super::sums::Sum;
use super::text::{alternatives, counted, lines, list, number, seconds};

/// The parts that examine the code or its tests with a tool, as opposed to running a suite of tests.
const ANALYSES: [&str; 4] = ["mutants", "fuzz", "coverage", "leaks"];

/// Summarizes the tests and their findings, the parts that did not pass, and the parts that have not run.
pub(super) fn summary(parts: &[Part]) -> String {
    let sentences = [leader_kill_pause(parts).into_iter().collect(), not_passed(parts), not_run(parts)].concat();
    format!("{}\n{}", tested(parts), lines(&sentences))
}

/// The violations that any attempt found, above a list of the parts that have a result.
fn tested(parts: &[Part]) -> String {
    let dates: BTreeSet<&str> = parts.iter().map(|part| part.date.as_str()).collect();
    let Some((first, last)) = dates.first().zip(dates.last()) else {
        return "The long test tier has no results.\n".to_owned();
    };
    let dates = if first == last { (*first).to_owned() } else { format!("{first} to {last}") };
    let found = match Sum::of(parts.iter().flat_map(|part| &part.runs)).total("violations") {
        0 => "no violation".to_owned(),
        violations => counted(violations, "violation"),
    };
    let mut items = Vec::new();
    let mut without_figures = Vec::new();
    for part in parts {
        let title = parts::title(&part.name);
        match (figures(part), part.predates.as_str()) {
            (None, "") => without_figures.push(title),
            (Some(figures), "") => items.push(figures),
            (figures, features) => {
                items.push(format!("{}, last tested before kv had {features}", figures.as_deref().unwrap_or(title)));
            }
        }
    }
    if !without_figures.is_empty() {
        items.push(list(&without_figures));
    }
    format!("The latest long runs ({dates}, on earlier commits) found **{found}** in:\n\n- {}.\n", items.join(";\n- "))
}

/// The size of the fuzzing, or of a part that injects faults; `None` for other parts, and if it injected none.
fn figures(part: &Part) -> Option<String> {
    let runs = parts::runs([part]);
    if part.name == "fuzz" && runs.count() > 0 {
        return Some(format!(
            "{} of {}",
            counted(runs.total("inputs"), "generated input"),
            counted(runs.count(), "fuzz target")
        ));
    }
    if runs.faults() == 0 {
        return None;
    }
    match part.name.as_str() {
        "storms" => {
            let storms = runs.only(|run| STORMS.contains(&run.kind.as_str()));
            Some(format!("{} on real clusters, {}", counted(storms.count(), "storm"), with_faults(&storms, "fault")))
        }
        "disks" => {
            let nouns = [("disk", "disk fault"), ("power-cut", "power cut"), ("saturation", "node pause")];
            let counts = nouns.into_iter().map(|(kind, noun)| (runs.of_kind(kind).faults(), noun));
            let counts = counts.filter(|(count, _)| *count > 0).map(|(count, noun)| counted(count, noun));
            Some(list(&Vec::from_iter(counts)))
        }
        "failpoints" => {
            Some(format!("{} crashes, delays and errors at chosen points in the code", number(runs.faults())))
        }
        "simulation" => Some(format!("{}, {}", counted(runs.count(), "simulated run"), with_faults(&runs, "fault"))),
        "soak" => {
            let soak = runs.of_kind("soak");
            let conditions = if part.shared_cpus { " on shared CPUs" } else { "" };
            Some(format!(
                "{} of load{conditions}, {}",
                counted(soak.total("seconds") / 60, "minute"),
                with_faults(&soak, "node kill")
            ))
        }
        _ => None,
    }
}

/// "with 2 faults", followed by the checked operations if the runs have a count of them.
fn with_faults(runs: &Sum<'_>, noun: &str) -> String {
    let faults = counted(runs.faults(), noun);
    match runs.checked() {
        0 => format!("with {faults}"),
        operations => format!("with {faults} and {}", counted(operations, "checked operation")),
    }
}

fn leader_kill_pause(parts: &[Part]) -> Option<String> {
    let storms = parts::runs(parts.iter().filter(|part| part.name == "storms"));
    let worst = storms.only(|run| goals::TIMED_STORMS.contains(&run.kind.as_str())).most("leader_kill_ms");
    (worst > 0).then(|| {
        format!("At the end of a storm, writes took **up to {}** to resume after a leader was killed", seconds(worst))
    })
}

fn not_passed(parts: &[Part]) -> Vec<String> {
    let sentence = |label: &str, is_wanted: fn(&Part) -> bool| {
        let titles: Vec<&str> = parts::names(parts, is_wanted).into_iter().map(parts::title).collect();
        (!titles.is_empty()).then(|| format!("{label}: {}", list(&titles)))
    };
    let sentences = [
        sentence("**Failed**", |part| part.result == Outcome::Failed),
        sentence("Failed earlier on the same code", |part| part.earlier.contains("failed")),
        sentence("Incomplete", |part| matches!(part.result, Outcome::Incomplete | Outcome::Unfinished)),
    ];
    sentences.into_iter().flatten().collect()
}

/// Names the parts without a result, and the goals that the other parts have no runs for.
fn not_run(parts: &[Part]) -> Vec<String> {
    let mut storm_features = Vec::new();
    let mut suites = Vec::new();
    let mut checks = Vec::new();
    for goal in goals::omitted(parts) {
        match goals::storm_feature(goal) {
            Some(feature) => storm_features.push(feature),
            None => suites.push(format!("for {goal}")),
        }
    }
    if !storm_features.is_empty() {
        suites.insert(0, format!("for storms with {}", alternatives(&storm_features)));
    }
    for name in parts::NAMES.into_iter().filter(|name| parts.iter().all(|part| part.name != *name)) {
        if ANALYSES.contains(&name) {
            checks.push(parts::title(name));
        } else {
            suites.push(format!("for {}", parts::title(name)));
        }
    }
    let mut sentences = Vec::new();
    if !suites.is_empty() {
        sentences.push(format!("No long run is recorded {}", alternatives(&suites)));
    }
    if !checks.is_empty() {
        sentences.push(format!("There is no result for {}", alternatives(&checks)));
    }
    sentences
}
