//! Writes `docs/proof.md` and the README's summary from the results of the long tier in `tests/proof`.
//!
//! The output depends on those files alone, so parts may run on different days and machines. The headline counts only
//! operations of the product that a checker verified from a history, and only the faults of the same runs.
//!
//! Not here: running anything (`scripts/proof`).

mod goals;
mod parts;
mod sums;
mod text;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use self::parts::{Outcome, Part};
use self::sums::{NEGATIVE_CONTROL, Run, Sum};
use self::text::{counted, list, named, number};

/// The README's summary stands between these lines.
const MARKS: (&str, &str) = ("<!-- proof -->\n", "<!-- /proof -->");

/// The most seeds that the page shows for one kind of run.
const SEEDS_SHOWN: usize = 10;

const INTRODUCTION: &str = "# Results of the long test tier

`scripts/proof` generates this page from the results in [tests/proof](../tests/proof). [guarantees.md](guarantees.md) lists
each promise and its test, and [testing/README.md](testing/README.md) describes the tiers.
";

const RUNS_LEGEND: &str = "\"Operations checked\" are the requests in a recorded history that the checkers examined, failed requests included. A test
without a history counts its acknowledged writes and the values that it read back and compared. The hours of the
simulation are simulated time. An empty cell means none, or not recorded.
";

/// Writes `docs/proof.md` and the README's summary from the results in `directory`.
pub fn write(directory: &Path, workspace: &Path) -> Result<()> {
    let parts = parts::read(directory)?;
    let readme = workspace.join("README.md");
    let text = with_summary(&fs::read_to_string(&readme)?, &parts)?;
    fs::write(workspace.join("docs/proof.md"), page(&parts))?;
    fs::write(readme, text)?;
    Ok(())
}

/// The README with the summary of these parts between its marks.
fn with_summary(readme: &str, parts: &[Part]) -> Result<String> {
    let (begin, end) = MARKS;
    let (before, rest) = readme.split_once(begin).with_context(|| format!("the README lacks {begin}"))?;
    let (_, after) = rest.split_once(end).with_context(|| format!("the README lacks {end}"))?;
    Ok(format!("{before}{begin}{}[Results by goal](docs/proof.md).\n{end}{after}", summary(parts)))
}

fn page(parts: &[Part]) -> String {
    format!(
        "{INTRODUCTION}\n{}\n## Goals\n\n{}\n## Parts\n\n{}\n## Runs\n\n{RUNS_LEGEND}\n{}",
        summary(parts),
        goals::table(parts),
        parts_table(parts),
        runs_table(parts)
    )
}

/// The headline figure, what it covers, and the parts that did not pass; one sentence a line.
fn summary(parts: &[Part]) -> String {
    let runs = || parts.iter().flat_map(|part| &part.runs);
    let judged = Sum::of(runs().filter(|run| run.is_judged()));
    let contributing: Vec<&Part> = parts.iter().filter(|part| part.runs.iter().any(Run::is_judged)).collect();
    let mut summary = String::new();
    if contributing.is_empty() {
        summary.push_str("The long test tier has no run in which checkers verified a history.\n");
    } else {
        let kinds: Vec<String> = sums::by_kind(runs().filter(|run| run.is_judged()))
            .iter()
            .map(|(kind, sum)| format!("{} {}", number(sum.total("operations")), setting_of(kind)))
            .collect();
        let _ = writeln!(
            summary,
            "In the long test tier, checkers verified **{}** under {} at {} ({}): {}.",
            counted(judged.total("operations"), "operation"),
            counted(judged.faults(), "injected fault"),
            named("commit", &Vec::from_iter(&judged.commits)),
            dates(&contributing),
            list(&kinds)
        );
    }
    let _ = writeln!(summary, "The tier found **{}**.", counted(Sum::of(runs()).total("violations"), "violation"));
    for (scope, names) in grouped(contributing.iter().copied(), |part| &part.scope) {
        let _ = writeln!(summary, "Scope of the {}: {scope}.", named("part", &names));
    }
    let ended = |result: Outcome| -> Vec<&str> {
        parts.iter().filter(|part| part.result == result).map(|part| part.name.as_str()).collect()
    };
    let states = [
        ("**Failed**", ended(Outcome::Failed)),
        ("Incomplete", ended(Outcome::Incomplete)),
        ("Never run", parts::never_run(parts, &parts::NAMES)),
    ];
    for (state, names) in states.into_iter().filter(|(_, names)| !names.is_empty()) {
        let _ = writeln!(summary, "{state}: {}.", named("part", &names));
    }
    summary
}

/// Where the operations of a kind of run took place, in the reader's words.
fn setting_of(kind: &str) -> String {
    match kind {
        "cluster" => "in fault storms on real clusters".to_owned(),
        "disk" => "under disk faults".to_owned(),
        "power-cut" => "across power cuts".to_owned(),
        "simulation" => "in the simulation".to_owned(),
        _ => format!("in {kind} tests"),
    }
}

/// The day on which the parts ran, or the first and the last.
fn dates(parts: &[&Part]) -> String {
    let dates: BTreeSet<&str> = parts.iter().map(|part| part.date.as_str()).collect();
    match (dates.first(), dates.last()) {
        (Some(first), Some(last)) if first != last => format!("{first} to {last}"),
        _ => dates.iter().copied().collect(),
    }
}

/// The names of the parts by the value of one field. Parts in which the field is empty are left out.
fn grouped<'p>(
    parts: impl IntoIterator<Item = &'p Part>,
    field: fn(&Part) -> &String,
) -> BTreeMap<&'p str, Vec<&'p str>> {
    let mut groups: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for part in parts.into_iter().filter(|part| !field(part).is_empty()) {
        groups.entry(field(part).as_str()).or_default().push(part.name.as_str());
    }
    groups
}

fn parts_table(parts: &[Part]) -> String {
    let mut table = "| part | commit | date | minutes | result |\n|---|---|---|--:|---|\n".to_owned();
    for name in parts::NAMES {
        let Some(part) = parts.iter().find(|part| part.name == name) else {
            let _ = writeln!(table, "| {name} | | | | never run |");
            continue;
        };
        let mut result = match part.result {
            Outcome::Passed => "passed".to_owned(),
            Outcome::Failed => "**failed**".to_owned(),
            Outcome::Incomplete => "incomplete".to_owned(),
        };
        for (label, steps) in [("failed steps", &part.failed_steps), ("not run", &part.not_run)] {
            if !steps.is_empty() {
                let _ = write!(result, "; {label}: {}", steps.replace('|', "\\|"));
            }
        }
        let minutes = part.seconds as f64 / 60.0;
        let _ = writeln!(table, "| {name} | {} | {} | {minutes:.1} | {result} |", part.commit, part.date);
    }
    table.push('\n');
    for (machine, names) in grouped(parts, |part| &part.machine) {
        let _ = writeln!(table, "- The {} ran on `{machine}`.", named("part", &names));
    }
    table
}

/// One row for each kind of run in each part, then the figures that have no column.
fn runs_table(parts: &[Part]) -> String {
    let mut table =
        "| part | kind | commit | runs | hours | operations checked | writes acknowledged | values read back | \
                     faults | violations |\n|---|---|---|--:|--:|--:|--:|--:|--:|--:|\n"
            .to_owned();
    let mut notes = String::new();
    let cell = |value: u64| if value > 0 { number(value) } else { String::new() };
    for part in parts {
        for (kind, sum) in sums::by_kind(&part.runs) {
            let hours = sum.total("seconds") as f64 / 3600.0;
            let cells = [
                list(&Vec::from_iter(&sum.commits)),
                number(sum.runs),
                if hours > 0.0 { format!("{hours:.2}") } else { String::new() },
                if kind == NEGATIVE_CONTROL { String::new() } else { cell(sum.total("operations")) },
                cell(sum.total("acknowledged")),
                cell(sum.total("read_back")),
                cell(sum.faults()),
                number(sum.total("violations")),
            ];
            let _ = writeln!(table, "| {} | {kind} | {} |", part.name, cells.join(" | "));
            let facts = facts(kind, &sum);
            if !facts.is_empty() {
                let _ = writeln!(notes, "- Part {}, kind {kind}: {}.", part.name, facts.join("; "));
            }
        }
    }
    format!("{table}\n{notes}")
}

/// The figures of one kind of run that the tables do not show.
fn facts(kind: &str, sum: &Sum) -> Vec<String> {
    let mut facts = Vec::new();
    if kind == NEGATIVE_CONTROL {
        let operations = counted(sum.total("operations"), "operation");
        facts.push(format!("{operations} against a deliberately faulty server, which no total includes"));
    }
    if sum.faults.len() > 1 {
        facts.push(format!("{} kinds of faults", sum.faults.len()));
    }
    for (name, most) in sum.longest() {
        let time = match name {
            "leader_kill" => "recovery from a leader kill",
            "served_after" => "recovery from a storm",
            "longest_gap" => "gap between acknowledged writes",
            "found" => "time to detection",
            "slowest" => "request",
            _ => name,
        };
        facts.push(format!("longest {time} {} ms", number(most)));
    }
    for (property, what) in [("feed_complete", "changes delivered to watches"), ("fenced", "writes guarded by locks")] {
        let judged = sum.judged.get(property).filter(|judged| **judged > 0);
        facts.extend(judged.map(|judged| format!("{} {what}", number(*judged))));
    }
    if sum.total("unknown") > 0 {
        facts.push(format!("{} of unknown outcome", counted(sum.total("unknown"), "request")));
    }
    if !sum.seeds.is_empty() {
        let seeds: Vec<String> = sum.seeds.iter().take(SEEDS_SHOWN).map(u64::to_string).collect();
        let more = if sum.runs > seeds.len() as u64 { " and more" } else { "" };
        facts.push(format!("seeds {}{more}", seeds.join(", ")));
    }
    facts
}

#[cfg(test)]
mod tests;
