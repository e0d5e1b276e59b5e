//! Writes `docs/proof.md` and the README's summary from the results of the long tier in `tests/proof`.
//!
//! The output depends on those files alone, so parts may run on different days and machines. The headline counts only
//! operations of the product whose result a checker judged, and only the faults of the same runs.
//!
//! Not here: running anything (`scripts/proof`).

mod goals;
mod sections;
mod kinds;
mod parts;
mod sums;
mod text;

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use self::parts::{Outcome, Part};
use self::sums::{Run, Sum};
use self::text::{counted, list, number, percent};

/// The README's summary stands between these lines.
const MARKS: (&str, &str) = ("<!-- proof -->\n", "<!-- /proof -->");

const INTRODUCTION: &str = "# Results of the long test tier

`scripts/proof` generates this page from the results in [tests/proof](../tests/proof). [guarantees.md](guarantees.md) lists
each promise and its test, and [testing/README.md](testing/README.md) describes the tiers.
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
    Ok(format!("{before}{begin}{}{end}{after}", summary(parts)))
}

fn page(parts: &[Part]) -> String {
    format!(
        "{INTRODUCTION}\n{}{}\n## Goals\n\n{}\n\n{}{}",
        summary(parts),
        lines(&highlights(&parts::runs(parts))),
        goals::tally(parts),
        goals::table(parts),
        sections::all(parts)
    )
}

/// Ends each sentence with a full stop and a line break.
fn lines(sentences: &[String]) -> String {
    sentences.iter().flat_map(|sentence| [sentence.as_str(), ".\n"]).collect()
}

/// What was tested, how much of it checkers verified, what did not pass and what has not run.
fn summary(parts: &[Part]) -> String {
    let mut sentences = vec![tested(parts), verified(parts)];
    let exceptions = [
        ("**Failed**", titles(parts, |part| part.result == Outcome::Failed)),
        ("Failed earlier on the same code", titles(parts, |part| part.earlier.contains("failed"))),
        ("Incomplete", titles(parts, |part| matches!(part.result, Outcome::Incomplete | Outcome::Unfinished))),
    ];
    for (label, names) in exceptions.into_iter().filter(|(_, names)| !names.is_empty()) {
        sentences.push(format!("{label}: {}", list(&names)));
    }
    for part in parts.iter().filter(|part| !part.predates.is_empty()) {
        sentences.push(format!("The result for {} predates {}", parts::title(&part.name), part.predates));
    }
    let without_result = parts::NAMES.into_iter().filter(|name| parts.iter().all(|part| part.name != *name));
    let not_run: Vec<&str> = goals::omitted(parts).into_iter().chain(without_result.map(parts::title)).collect();
    if !not_run.is_empty() {
        sentences.push(format!("No long run is recorded for {}", list(&not_run)));
    }
    lines(&sentences)
}

/// The titles of the parts that meet a condition.
fn titles(parts: &[Part], is_wanted: impl Fn(&Part) -> bool) -> Vec<&str> {
    parts::names(parts, is_wanted).into_iter().map(parts::title).collect()
}

/// The parts that have a result, and the violations that any of their attempts found.
fn tested(parts: &[Part]) -> String {
    let dates: BTreeSet<&str> = parts.iter().map(|part| part.date.as_str()).collect();
    let Some((first, last)) = dates.first().zip(dates.last()) else {
        return "The long test tier has no results".to_owned();
    };
    format!(
        "The latest long test runs ({}, on {} of the code) found **{}** in {}",
        if first == last { (*first).to_owned() } else { format!("{first} to {last}") },
        counted(parts::versions(parts), "version"),
        counted(Sum::of(parts.iter().flat_map(|part| &part.runs)).total("violations"), "violation"),
        list(&titles(parts, |_| true))
    )
}

/// The operations that checkers judged, the faults of the same runs, and the parts whose counts are left out.
fn verified(parts: &[Part]) -> String {
    let judged = parts::runs(parts).only(Run::is_judged);
    let settings = judged.grouped(|run| kinds::setting(&run.kind));
    let shares = settings.iter().map(|(setting, sum)| {
        let share = if settings.len() == 1 { "all".to_owned() } else { number(sum.checked()) };
        format!("{share} {setting}")
    });
    let count = if settings.is_empty() {
        "No run has a count of verified operations".to_owned()
    } else {
        format!(
            "Checkers verified **{}** under {}, {}",
            counted(judged.checked(), "operation"),
            counted(judged.faults(), "injected fault"),
            list(&Vec::from_iter(shares))
        )
    };
    let left_out = titles(parts, |part| part.includes_unjudged);
    if left_out.is_empty() {
        return count;
    }
    format!("{count}; the counts for {} are left out, because they include unjudged requests", list(&left_out))
}

/// A sentence each on the soak, the mutants and coverage, if they ran.
fn highlights(runs: &Sum<'_>) -> Vec<String> {
    let [soak, mutants, coverage] = ["soak-protocol", "mutants", "coverage"].map(|kind| runs.of_kind(kind));
    let mut sentences = Vec::new();
    if soak.count() > 0 {
        let length = counted(soak.least("seconds") / 60, "minute");
        sentences.push(format!("A soak of {length} served {} requests", goals::served_shares(&soak, "requests")));
    }
    if mutants.count() > 0 {
        sentences.push(format!("Tests caught {} of {} planted bugs", mutants.total("caught"), mutants.count()));
    }
    if coverage.count() > 0 {
        let share = percent(coverage.total("lines_covered"), coverage.total("lines"), 1);
        sentences.push(format!("Line coverage is {share}"));
    }
    sentences
}

#[cfg(test)]
mod tests;
