//! A `kv-node --dev` process on ports that the system chooses, started as an application's test would start it.
//!
//! Not here: nodes with a data directory (`node`).

use std::process::{ExitStatus, Stdio};

use anyhow::{Context as _, Result};
use kv_client::Client;
use kv_tier::HANG_TIMEOUT;
use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, kill_process, waitid};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use crate::servers::node::{binary, worker_threads};

/// A running memory node, which is killed when it is dropped.
pub struct DevNode {
    /// The node's process.
    pub process: Child,
    /// The gRPC address.
    pub grpc: String,
    /// The HTTP address.
    pub http: String,
    /// The Redis address.
    pub redis: String,
    /// The line that the node printed after its addresses.
    pub ready_line: String,
}

impl DevNode {
    /// Returns the command that starts a node. Its settings are variables, so that the caller's flags override them.
    pub fn command() -> Result<Command> {
        let mut command = Command::new(binary("kv-node")?);
        command.envs(["KV_LISTEN", "KV_HTTP_LISTEN", "KV_REDIS_LISTEN"].map(|name| (name, "127.0.0.1:0")));
        command.env("KV_WORKER_THREADS", worker_threads().to_string());
        command.arg("--dev").env("KV_MEMORY_BUDGET", "512MiB").stdin(Stdio::null()).kill_on_drop(true);
        Ok(command)
    }

    /// Runs a [`DevNode::command`], and waits until the node has printed its addresses.
    pub async fn start(command: &mut Command) -> Result<Self> {
        let mut process = command.stdout(Stdio::piped()).spawn()?;
        let mut lines = BufReader::new(process.stdout.take().context("no standard output")?).lines();
        let mut values = Vec::new();
        for label in ["gRPC: ", "HTTP: ", "Redis: ", ""] {
            let line = tokio::time::timeout(HANG_TIMEOUT, lines.next_line()).await??.context("the node has exited")?;
            values.push(line.strip_prefix(label).with_context(|| format!("{line:?} lacks {label:?}"))?.to_owned());
        }
        let [grpc, http, redis, ready_line] = <[String; 4]>::try_from(values).expect("there are four labels");
        Ok(Self { process, grpc, http, redis, ready_line })
    }

    /// Connects a client.
    pub async fn client(&self) -> Result<Client> {
        Ok(Client::builder().endpoints(vec![self.grpc.clone()]).timeout(HANG_TIMEOUT).connect().await?)
    }

    /// Sends SIGTERM, and waits until the node has exited.
    pub async fn stop(mut self) -> Result<ExitStatus> {
        kill_process(self.pid().context("the node has exited")?, Signal::TERM)?;
        Ok(tokio::time::timeout(HANG_TIMEOUT, self.process.wait()).await??)
    }

    fn pid(&self) -> Option<Pid> {
        Pid::from_raw(self.process.id()?.try_into().ok()?)
    }
}

/// Waits for the killed process. It shares the test's standard error, and needs time to release its memory, so the test
/// runner would otherwise report a leak.
impl Drop for DevNode {
    fn drop(&mut self) {
        if let Some(pid) = self.pid()
            && self.process.start_kill().is_ok()
        {
            // Tokio reaps the process.
            let _ = waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
        }
    }
}
