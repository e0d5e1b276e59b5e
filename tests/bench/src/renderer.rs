//! Runs scripts/results/bench.py, which prints results, judges them by the goals, and writes them into the pages.
//!
//! Not here: the format that it reads (results).

use std::io::{Seek as _, Write as _};
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::results::Run;

/// Relative to the working directory, because kv-bench may have been built in another checkout.
const PROGRAM: &str = "scripts/results/bench.py";

/// Fails unless the renderer runs, so that no time is spent on results that cannot be shown.
pub(crate) fn check() -> Result<()> {
    ensure!(Path::new(PROGRAM).is_file(), "{PROGRAM} is missing: run kv-bench in the repository's root");
    print("--tables", &[])
}

pub(crate) fn print_tables(run: &Run) -> Result<()> {
    print("--tables", std::slice::from_ref(run))
}

/// Prints the goals that these runs have measured.
pub(crate) fn print_goals(runs: &[Run]) -> Result<()> {
    print("--goals", runs)
}

/// Rewrites the pages and charts from the results that are saved below `docs`.
pub(crate) fn publish(docs: &Path) -> Result<()> {
    execute(command("--render").arg("--publish").arg(docs))
}

fn print(action: &str, runs: &[Run]) -> Result<()> {
    let mut input = tempfile::tempfile()?;
    input.write_all(&serde_json::to_vec(runs)?)?;
    input.rewind()?;
    execute(command(action).stdin(input))
}

fn command(action: &str) -> Command {
    let mut command = Command::new("python3");
    command.args(["-B", PROGRAM, action]);
    command
}

fn execute(command: &mut Command) -> Result<()> {
    let status = command.status().context("cannot start python3, which renders the results: install Python 3")?;
    ensure!(status.success(), "{PROGRAM} ended with {status}: its error is printed above");
    Ok(())
}
