//! Runs the Go program `etcd-load` and reads its results.
//!
//! Invariants: dropping a generator kills its process.

use std::path::Path;
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use tokio::io::{AsyncBufReadExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};

/// The result of a workload, or of one interval of it.
#[derive(Clone, Copy, Debug, Default, Deserialize)]
pub(super) struct LoadResult {
    pub(super) operations: f64,
    pub(super) errors: f64,
    pub(super) seconds: f64,
    pub(super) rate: f64,
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
    pub(super) max_ms: f64,
    pub(super) client_cpu_seconds: f64,
    pub(super) server_cpu_seconds: f64,
    pub(super) event_p99_ms: f64,
    pub(super) event_max_ms: f64,
    pub(super) compactions: f64,
    /// `None` if the deletion failed.
    pub(super) deletion_seconds: Option<f64>,
}

impl LoadResult {
    pub(super) fn server_us(&self) -> f64 {
        self.server_cpu_seconds * 1e6 / self.operations
    }

    pub(super) fn client_us(&self) -> f64 {
        self.client_cpu_seconds * 1e6 / self.operations
    }
}

/// A running workload.
pub(super) struct Generator {
    child: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Generator {
    /// Starts the program. Spaces separate its arguments.
    pub(super) fn start(program: &Path, arguments: &str) -> Result<Self> {
        let mut command = Command::new(program);
        command.args(arguments.split_whitespace()).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child =
            command.spawn().with_context(|| format!("starting {}: check --etcd-load", program.display()))?;
        let lines = BufReader::new(child.stdout.take().context("etcd-load has no output pipe")?).lines();
        Ok(Self { child, lines })
    }

    pub(super) async fn next_result(&mut self) -> Result<LoadResult> {
        let line = self.lines.next_line().await?.context("etcd-load failed: its error is printed above")?;
        serde_json::from_str(&line).with_context(|| format!("etcd-load printed {line:?}"))
    }

    /// Returns the final result. Ends a workload that has the option `-background`.
    pub(super) async fn finish(mut self) -> Result<LoadResult> {
        drop(self.child.stdin.take());
        let result = self.next_result().await?;
        let status = self.child.wait().await?;
        ensure!(status.success(), "etcd-load ended with {status}");
        Ok(result)
    }
}
