//! Runs a command to completion and captures its output.

use anyhow::{Context as _, Result};
use tokio::process::Command;

/// The exit code and the output of a finished command.
#[derive(Debug)]
pub struct CommandOutput {
    /// The exit code; `None` if a signal ended the process.
    pub code: Option<i32>,
    /// The standard output.
    pub stdout: String,
    /// The standard error.
    pub stderr: String,
}

impl CommandOutput {
    /// Runs the command and waits for it to exit.
    pub async fn of(command: &mut Command) -> Result<Self> {
        let output = command.output().await.with_context(|| format!("running {command:?}"))?;
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        Ok(Self { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) })
    }
}
