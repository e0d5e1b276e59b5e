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
use self::text::{counted, list, named, number, percent};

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
    Ok(format!("{before}{begin}{}[Results by goal](docs/proof.md).\n{end}{after}", summary(parts)))
}

fn page(parts: &[Part]) -> String {
    format!("{INTRODUCTION}\n{}\n## Goals\n\n{}{}", summary(parts), goals::table(parts), sections::all(parts))
}

/// The headline figures, the goals that were missed and the parts that did not pass; one sentence a line.
fn summary(parts: &[Part]) -> String {
    let runs = parts::runs(parts);
    let violations = Sum::of(parts.iter().flat_map(|part| &part.runs)).total("violations");
    let mut sentences = vec![headline(parts), format!("The tier found **{}**", counted(violations, "violation"))];
    sentences.extend(highlights(&runs));
    for scope in BTreeSet::from_iter(parts.iter().map(|part| &part.scope).filter(|scope| !scope.is_empty())) {
        let names = parts::names(parts, |part| part.scope == *scope);
        sentences.push(format!("Scope of the {}: {scope}", named("part", &names)));
    }
    let ended = |result: Outcome| parts::names(parts, |part| part.result == result);
    let is_missing = |name: &&str| parts.iter().all(|part| part.name != *name);
    let exceptions = [
        ("Goals missed", goals::missed(parts)),
        ("**Failed** parts", ended(Outcome::Failed)),
        ("Parts with an earlier failure on the same code", parts::names(parts, |part| part.earlier.contains("failed"))),
        ("Incomplete parts", [ended(Outcome::Incomplete), ended(Outcome::Unfinished)].concat()),
        ("Parts without a result", parts::NAMES.into_iter().filter(is_missing).collect()),
    ];
    for (label, names) in exceptions.into_iter().filter(|(_, names)| !names.is_empty()) {
        sentences.push(format!("{label}: {}", names.join(", ")));
    }
    sentences.join(".\n") + ".\n"
}

fn headline(parts: &[Part]) -> String {
    let contributing = parts.iter().filter(|part| part.runs.iter().any(Run::is_judged));
    let dates: BTreeSet<&str> = contributing.map(|part| part.date.as_str()).collect();
    let Some((first, last)) = dates.first().zip(dates.last()) else {
        return "The long test tier has no run in which checkers verified a history".to_owned();
    };
    let judged = parts::runs(parts).only(Run::is_judged);
    let settings = judged.grouped(|run| kinds::setting(&run.kind)).into_iter();
    let shares = settings.map(|(setting, sum)| format!("{} {setting}", number(sum.total("operations"))));
    format!(
        "In the long test tier ({}), checkers verified **{}** under {}:\n{}",
        if first == last { (*first).to_owned() } else { format!("{first} to {last}") },
        counted(judged.total("operations"), "operation"),
        counted(judged.faults(), "injected fault"),
        list(&Vec::from_iter(shares))
    )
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
