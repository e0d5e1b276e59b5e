//! Runs Python programs with the gRPC library, to test the API as clients in other languages see it.
//!
//! `KV_PYTHON` names the interpreter; the test scripts install the pinned packages and set it.
//!
//! Not here: plain gRPC from Rust (raw, bare).

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use tokio::process::Command;
use tokio::time::timeout;

use crate::command_output::CommandOutput;
use crate::source_tree::workspace;

/// A Python interpreter, and a directory with the stubs generated from the schema.
#[derive(Debug)]
pub struct Python {
    interpreter: PathBuf,
    directory: tempfile::TempDir,
}

impl Python {
    /// Generates the stubs. Returns `None`, and reports a skip, if no interpreter is configured.
    pub async fn with_grpc() -> Result<Option<Self>> {
        let Some(interpreter) = std::env::var_os("KV_PYTHON").map(PathBuf::from) else {
            kv_tier::skip("KV_PYTHON names no Python interpreter with the packages of tests/compat/requirements.txt")?;
            return Ok(None);
        };
        let python = Self { interpreter, directory: tempfile::tempdir()? };
        let schema = workspace().join("kv-proto/proto");
        let schema = format!("-I{}", schema.display());
        let generate = ["-m", "grpc_tools.protoc", &schema, "--python_out=.", "--grpc_python_out=.", "kv/v1/kv.proto"];
        python.execute(&generate).await?;
        Ok(Some(python))
    }

    /// Runs a program with these arguments, requires it to succeed, and returns its standard output.
    pub async fn run(&self, program: &str, arguments: &[String]) -> Result<String> {
        let arguments = ["-c", program].into_iter().chain(arguments.iter().map(String::as_str));
        self.execute(&arguments.collect::<Vec<_>>()).await
    }

    async fn execute(&self, arguments: &[&str]) -> Result<String> {
        let mut command = Command::new(&self.interpreter);
        let run = CommandOutput::of(command.current_dir(self.directory.path()).args(arguments).kill_on_drop(true));
        let CommandOutput { code, stdout, stderr } =
            timeout(kv_tier::HANG_TIMEOUT, run).await.context("a Python program hangs")??;
        ensure!(code == Some(0), "Python ended with {code:?}:\n{stdout}\n{stderr}");
        Ok(stdout)
    }
}
