//! Writes `docs/results/tests.md` and the README's summary from the results of the long tier in `tests/proof`.
//!
//! The output depends on those files alone, so parts may run on different days and machines.
//!
//! Not here: running anything (`scripts/proof`).

mod summary;
mod goals;
mod sections;
mod ages;
mod kinds;
mod parts;
mod sums;
mod text;

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

use self::ages::Ages;
use self::parts::Part;
use self::summary::summary;
use self::sums::Sum;
use self::text::{counted, lines, percent};

/// The README's summary is between these two lines.
const MARKS: (&str, &str) = ("<!-- proof -->\n", "<!-- /proof -->");

const INTRODUCTION: &str = "# Results of the long test tier

`scripts/proof` generates this page from the results in [tests/proof](../tests/proof). [guarantees.md](guarantees.md) lists
each promise and its test, and [testing/README.md](testing/README.md) describes the tiers.
";

/// Writes `docs/results/tests.md` and the README's summary from the results in `directory`.
pub fn write(directory: &Path, workspace: &Path) -> Result<()> {
    let parts = parts::read(directory)?;
    let readme = workspace.join("README.md");
    let text = with_summary(&fs::read_to_string(&readme)?, &parts)?;
    fs::write(workspace.join("docs/results/tests.md"), page(&parts, &Ages::read(directory)?))?;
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

fn page(parts: &[Part], ages: &Ages) -> String {
    format!(
        "{INTRODUCTION}\n{}{}\n## Goals\n\n{}\n\n{}{}",
        summary(parts),
        lines(&highlights(&parts::runs(parts))),
        goals::tally(parts),
        goals::table(parts),
        sections::all(parts, ages)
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
