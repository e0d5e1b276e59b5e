//! Runs the benchmarks that emulate a machine for each node, and reads their results.
//!
//! Not here: the emulation and the loads (tests/bench/emulation).

use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use kv_tests::servers::node::binary;
use tokio::process::Command;

use crate::results::Results;
use crate::rounds::Rounds;
use crate::smoke::Size;

const SCALE_OUT: &str = "scale-out";
const REDIS_SHARDS: &str = "redis-shards";
/// Relative to the working directory, like the renderer.
const PROGRAM: &str = "tests/bench/emulate.py";

pub(crate) fn includes(benchmark: &str) -> bool {
    [SCALE_OUT, REDIS_SHARDS].contains(&benchmark)
}

/// The duration of a round is in emulated time. Dropping the future kills the program, whose clusters then stop.
pub(crate) async fn measure(benchmark: &str, lines: &[String], rounds: Rounds) -> Result<Results> {
    let node = binary("kv-node")?;
    let mut command = Command::new("python3");
    command.args(["-B", PROGRAM, benchmark, "--json"]);
    command.arg(format!("--rounds={}", rounds.count)).arg(format!("--seconds={}", rounds.duration.as_secs_f64()));
    command.args(lines.iter().map(|line| format!("--set={line}")));
    if benchmark == SCALE_OUT {
        command.args(Size { full: None, smoke: Some("--nodes=4") }.get());
    }
    command.env("KV_BINARIES", node.parent().context("kv-node has no parent directory")?);
    let child = command.stdout(Stdio::piped()).kill_on_drop(true).spawn().context("starting python3")?;
    let output = child.wait_with_output().await?;
    ensure!(output.status.success(), "{PROGRAM} ended with {}: its error is printed above", output.status);
    serde_json::from_slice(&output.stdout).with_context(|| format!("{PROGRAM} printed malformed results"))
}
