//! Stores the figures of long-tier runs, one JSON line for each run, as the input of docs/results/tests.md.
//!
//! Invariants: [`record`] writes nothing unless the directory is set, so a test behaves the same in both tiers.
//!
//! Not here: generating the page (`scripts/results`).

use std::fs::{self, OpenOptions};
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use serde_json::Value;

/// The environment variable that names the directory. `scripts/proof` sets it.
const DIRECTORY_VARIABLE: &str = "KV_PROOF_RUNS";

/// Appends a run of this kind to `KIND.jsonl`. docs/testing/results.md describes the format.
pub fn record(kind: &str, mut run: Value) -> Result<()> {
    let Some(directory) = std::env::var_os(DIRECTORY_VARIABLE) else { return Ok(()) };
    run.as_object_mut().context("a run is an object")?.insert("kind".to_owned(), kind.into());
    let path = PathBuf::from(directory).join(format!("{kind}.jsonl"));
    let file = OpenOptions::new().create(true).append(true).open(&path);
    let mut file = file.with_context(|| format!("opening {}", path.display()))?;
    // One write, so that the lines of tests that run side by side do not mix.
    Ok(file.write_all(format!("{run}\n").as_bytes())?)
}

/// Atomically replaces a file with these runs, for a program that updates its figures while it runs.
pub(crate) fn replace(file: &Path, runs: &[Value]) -> Result<()> {
    let unfinished = file.with_extension("new");
    fs::write(&unfinished, runs.iter().map(|run| run.to_string() + "\n").collect::<String>())?;
    Ok(fs::rename(unfinished, file)?)
}
