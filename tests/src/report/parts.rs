//! The parts of the long tier, and the last result of each as `scripts/proof` left it in `tests/proof`.
//!
//! `PART.json` records how the part ended, and `PART.jsonl` holds its runs. Any other JSON file is an error, so that a
//! renamed part cannot drop out of the page unnoticed.
//!
//! Not here: totals of the runs (sums, goals).

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

use super::sums::{Run, Sum};

/// All parts, in the order of the page.
pub(super) const NAMES: [&str; 13] = [
    "cluster",
    "storms",
    "disks",
    "pressure",
    "failpoints",
    "simulation",
    "outside",
    "servers",
    "mutants",
    "fuzz",
    "coverage",
    "leaks",
    "soak",
];

/// Describes a part for readers who do not know the parts' names.
pub(super) fn title(name: &str) -> &str {
    match name {
        "cluster" => "the unit and cluster tests",
        "storms" => "fault storms",
        "disks" => "disk faults",
        "pressure" => "bulk operations under pressure",
        "failpoints" => "crashes at chosen points in the code",
        "simulation" => "deterministic simulation",
        "outside" => "the client and deployment tests",
        "servers" => "tests against third-party servers",
        "mutants" => "mutation tests",
        "fuzz" => "fuzzing",
        "coverage" => "line coverage",
        "leaks" => "leak checks",
        "soak" => "a soak test",
        _ => name,
    }
}

/// How a part ended.
#[derive(Clone, Copy, Debug, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub(super) enum Outcome {
    Passed,
    Failed,
    /// Nothing failed, but something could not run.
    Incomplete,
    /// It was interrupted before a stage failed.
    Unfinished,
}

/// The last result of one part.
#[derive(Debug, Deserialize)]
pub(super) struct Part {
    #[serde(rename = "part")]
    pub(super) name: String,
    pub(super) commit: String,
    /// `STAGE@COMMIT` for each stage whose result comes from other code than `commit`.
    #[serde(default)]
    pub(super) older_steps: String,
    #[serde(default)]
    pub(super) seed: String,
    pub(super) date: String,
    pub(super) seconds: u64,
    pub(super) result: Outcome,
    pub(super) failed_steps: String,
    pub(super) not_run: String,
    /// The failed and interrupted attempts on the same code.
    #[serde(default)]
    pub(super) earlier: String,
    pub(super) machine: String,
    /// A remark on the conditions of the run.
    #[serde(default)]
    pub(super) scope: String,
    /// Whether other work ran on the same CPUs. The summary mentions this for the soak.
    #[serde(default)]
    pub(super) shared_cpus: bool,
    /// The features that the tested build did not have yet.
    #[serde(default)]
    pub(super) predates: String,
    /// The `operations` of its runs include requests that no checker judged, so the report does not count them.
    #[serde(default)]
    pub(super) includes_unjudged: bool,
    #[serde(skip)]
    pub(super) runs: Vec<Run>,
}

impl Part {
    /// The stages that ran on other code than the part's last attempt, by commit.
    pub(super) fn older_stages(&self) -> BTreeMap<&str, Vec<&str>> {
        let mut stages: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (stage, commit) in self.older_steps.split_whitespace().filter_map(|entry| entry.split_once('@')) {
            stages.entry(commit).or_default().push(stage);
        }
        stages
    }
}

/// Reads the parts that have a result, in the order of [`NAMES`].
pub(super) fn read(directory: &Path) -> Result<Vec<Part>> {
    for entry in fs::read_dir(directory).with_context(|| format!("reading {}", directory.display()))? {
        let file = entry?.path();
        if file.extension().is_some_and(|extension| extension == "json" || extension == "jsonl") {
            let is_known = NAMES.iter().any(|name| file.file_stem().is_some_and(|stem| stem == *name));
            ensure!(is_known, "{} belongs to none of the parts {}", file.display(), NAMES.join(", "));
            ensure!(file.with_extension("json").is_file(), "{} has no result beside it", file.display());
        }
    }
    let mut parts = Vec::new();
    for name in NAMES {
        let file = directory.join(format!("{name}.json"));
        if file.is_file() {
            let part =
                read_part(&file).with_context(|| format!("reading the part {name} in {}", directory.display()))?;
            ensure!(part.name == name, "{} holds the result of the part {}", file.display(), part.name);
            parts.push(part);
        }
    }
    Ok(parts)
}

fn read_part(file: &Path) -> Result<Part> {
    let mut part: Part = serde_json::from_str(&fs::read_to_string(file)?)?;
    let runs = file.with_extension("jsonl");
    let runs = if runs.is_file() { fs::read_to_string(runs)? } else { String::new() };
    for line in runs.lines().filter(|line| !line.trim().is_empty()) {
        let mut run: Run = serde_json::from_str(line).with_context(|| format!("the run {line}"))?;
        run.includes_unjudged = part.includes_unjudged;
        part.runs.push(run);
    }
    Ok(part)
}

/// The runs whose figures count.
pub(super) fn runs<'p>(parts: impl IntoIterator<Item = &'p Part>) -> Sum<'p> {
    Sum::of(parts.into_iter().flat_map(|part| &part.runs).filter(|run| !run.superseded))
}

/// The names of the parts that meet a condition.
pub(super) fn names(parts: &[Part], is_wanted: impl Fn(&Part) -> bool) -> Vec<&str> {
    parts.iter().filter(|part| is_wanted(part)).map(|part| part.name.as_str()).collect()
}
